"""``python -m tests.surfaces VERSION`` records the surface of a release of tests/releases.toml."""

from __future__ import annotations

import argparse
import tempfile
from pathlib import Path

from tests.releases import with_commits
from tests.surfaces import record

releases = {release.version: release for release in with_commits()}
parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("version", choices=releases)
with tempfile.TemporaryDirectory() as folder:
    record(releases[parser.parse_args().version], Path(folder))
