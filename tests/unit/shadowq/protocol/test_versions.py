"""Code asks for a feature by its name in versions.py."""

import re
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[4]
PACKAGES = ("distribution_manager", "shadow_nodes", "shadowq", "shadowq_dev", "shadowq_tools")
BARE = re.compile(r"version(\(\)|\"\])? ([<>]=?|[=!]=) \d|\b\d ([<>]=?|[=!]=) [\w.]*version\b")


@pytest.mark.parametrize("code", ["state.version > 1", "cluster_version() != 3", "3 <= command.version"])
def test_a_bare_number_is_recognised(code: str) -> None:
    assert BARE.search(code)


def test_no_version_is_compared_with_a_bare_number() -> None:
    found = [
        f"{file.relative_to(ROOT)}: {line.strip()}"
        for package in PACKAGES
        for file in (ROOT / package).rglob("*.py")
        for line in file.read_text("utf-8").splitlines()
        if "version" in line and BARE.search(line)
    ]
    assert not found
