"""The values in docs/limits.md are those of the constants that it names."""

from __future__ import annotations

import importlib
import re
from pathlib import Path

ROOT = Path(__file__).parents[2]
PACKAGES = ("distribution_manager", "shadow_nodes", "shadowq", "shadowq_dev", "shadowq_tools")
ROW = re.compile(r"\|[^|]+\| ([\d,.]+) ?(\w*)[^|]*\|[^|]+\| `([\w.]+)\.(\w+)` \|")
BYTES = {"KiB": 1 << 10, "MiB": 1 << 20, "GiB": 1 << 30}
SECONDS = {"ms": 0.001, "s": 1, "minutes": 60, "hour": 3_600, "hours": 3_600, "days": 86_400}


def test_each_row_has_the_value_of_its_constant() -> None:
    files = [file.relative_to(ROOT) for package in PACKAGES for file in (ROOT / package).rglob("*.py")]
    modules = [".".join(file.with_suffix("").parts).removesuffix(".__init__") for file in files]
    lines = (ROOT / "docs/limits.md").read_text("utf-8").splitlines()
    rows = [line for line in lines if line.startswith("|") and not line.startswith(("| limit |", "| ---"))]
    assert rows
    for row in rows:
        found = ROW.fullmatch(row)
        assert found, row
        number, unit, ending, name = found.groups()
        written = float(number.replace(",", "")) * BYTES.get(unit, 1)
        if unit in SECONDS:
            written *= SECONDS[unit] * (1_000 if "MS" in name.split("_") else 1)
        named = [importlib.import_module(module) for module in modules if f".{module}".endswith(f".{ending}")]
        assert {getattr(module, name) for module in named if hasattr(module, name)} == {round(written, 6)}, row
