"""``python -m tests.unit.shadow_nodes.recorded_logs VERSION ...`` records the logs of versions anew.

The logs of a released version stay, and the release computes their digests. New histories are added to them.
"""

from __future__ import annotations

import sys
import tempfile
from pathlib import Path

from tests.unit.shadow_nodes.recorded_logs import path_of, record

for version in map(int, sys.argv[1:]):
    with tempfile.TemporaryDirectory() as folder:
        record(version, Path(folder))
    print(path_of(version))
