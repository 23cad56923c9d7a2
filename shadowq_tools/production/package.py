"""The release that hosts install: a wheel, and the versions of its dependencies that it was tested with."""

from __future__ import annotations

import os
import re
import subprocess
import sys
import tempfile
import zipfile
from pathlib import Path
from typing import Final, NamedTuple

from shadowq.protocol.errors import ConfigError

REPRODUCIBLE: Final = {"SOURCE_DATE_EPOCH": "1577836800"}
"""With a fixed date and umask, the same source gives the same wheel, which restarts nothing."""


class Package(NamedTuple):
    name: str
    wheel: bytes
    constraints: bytes
    extras: list[str]


def load_package(path: Path) -> Package:
    """From a wheel, or from a clone, which pip builds. Raises ConfigError, OSError."""
    if (path / "shadowq" / "constraints.txt").exists():
        return _build(path)
    wrong = ConfigError(f"--package: {path} is neither a clone of ShadowQ nor a wheel of it with its original name")
    if not (named := re.fullmatch(r"(shadowq-[\w.+]+)-py3-none-any\.whl", path.name)):
        raise wrong
    try:
        with zipfile.ZipFile(path) as wheel:
            extras = re.findall(r"^Provides-Extra: (\S+)", wheel.read(f"{named[1]}.dist-info/METADATA").decode(), re.M)
            return Package(path.name, path.read_bytes(), wheel.read("shadowq/constraints.txt"), extras)
    except (zipfile.BadZipFile, KeyError) as error:
        raise wrong from error


def _build(clone: Path) -> Package:
    with tempfile.TemporaryDirectory() as folder:
        command = [sys.executable, "-m", "pip", "wheel", "--quiet", "--no-deps", "-w", folder, str(clone.absolute())]
        done = subprocess.run(
            command, env=os.environ | REPRODUCIBLE, umask=0o22, stdout=subprocess.DEVNULL, check=False
        )
        if done.returncode:
            raise ConfigError(f"--package: pip cannot build {clone}: fix the error above, or name a wheel")
        return load_package(next(Path(folder).glob("*.whl")))
