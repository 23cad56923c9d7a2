"""Which regions of a local cluster are dark: the relay passes nothing between them and the rest.

Model: a dark region is an empty file DIR/dark.REGION. So any process can set it, without the lock on DIR.
"""

from __future__ import annotations

from pathlib import Path
from typing import Final

_PREFIX: Final = "dark."


def dark_regions(data_dir: Path) -> frozenset[str]:
    return frozenset(path.name.removeprefix(_PREFIX) for path in data_dir.glob(f"{_PREFIX}*"))


def set_dark(data_dir: Path, region: str, dark: bool) -> None:
    """Raises OSError."""
    path = data_dir / f"{_PREFIX}{region}"
    if dark:
        path.touch()
    else:
        path.unlink(missing_ok=True)
