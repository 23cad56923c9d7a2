"""The wheel names the versions of uv.lock, for everything that a deployment installs."""

from __future__ import annotations

import re
import tomllib
from pathlib import Path

ROOT = Path(__file__).parents[2]


def test_constraints_are_those_of_the_lock_file() -> None:
    packages = tomllib.loads((ROOT / "uv.lock").read_text())["package"]
    extras = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["optional-dependencies"]
    locked, wanted = set(), [{"name": "shadowq", "extra": list(extras)}]
    while wanted:
        needed = wanted.pop()
        for package in (one for one in packages if one["name"] == needed["name"]):
            locked.add((package["name"], package.get("version")))
            wanted += package.get("dependencies", [])
            for extra in needed.get("extra", []):
                wanted += package["optional-dependencies"][extra]
    pinned = re.findall(r"^(\S+)==(\S+)", (ROOT / "shadowq" / "constraints.txt").read_text(), re.MULTILINE)
    assert set(pinned) == locked - {("shadowq", None)}, "run: make lock"


def test_the_lock_file_has_one_version_of_each_package() -> None:
    """The Makefile gives them all to pip as constraints, without their markers."""
    names = [package["name"] for package in tomllib.loads((ROOT / "uv.lock").read_text())["package"]]
    assert len(names) == len(set(names))


def test_the_pins_of_each_client_are_current() -> None:
    wishes = list((ROOT / "tests/integration/conformance/clients/requirements").glob("*.in"))
    assert wishes
    for file in wishes:
        wanted = re.sub(r"\[.*\]", "", re.sub(r"[._](?=.*==)", "-", file.read_text())).split()
        assert set(wanted) <= set(file.with_suffix(".txt").read_text().split()), "run: make lock"
