"""``python -m tests.integration.surfaces`` records the surface of the last release in tests/releases.toml."""

from __future__ import annotations

import tempfile
from pathlib import Path

from tests.integration.surfaces import record
from tests.releases import with_commits

with tempfile.TemporaryDirectory() as folder:
    record(with_commits()[-1], Path(folder))
