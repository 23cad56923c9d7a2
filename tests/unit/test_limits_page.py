"""The values in docs/limits.md are those of the code.

Each number in the column "value" is followed by a comment, which readers do not see, with the end of its module's path
and its constant: ``1 MiB<!--protocol.limits.MESSAGE_BYTES_MAX-->``. Several comments may follow one number.
"""

from __future__ import annotations

import importlib
import re
from pathlib import Path

ROOT = Path(__file__).parents[2]
PACKAGES = ("distribution_manager", "shadow_nodes", "shadowq", "shadowq_dev", "shadowq_tools")
VALUE = re.compile(r"(\d[\d,.]*) ?([A-Za-z]*)((?:<!--[\w.]+-->)+)")
CONSTANT = re.compile(r"<!--([\w.]+)\.(\w+)-->")
BYTES = {"KiB": 1 << 10, "MiB": 1 << 20, "GiB": 1 << 30}
SECONDS = {"ms": 0.001, "s": 1, "minutes": 60, "hour": 3_600, "hours": 3_600, "days": 86_400}


def value_cells() -> list[str]:
    lines = (ROOT / "docs/limits.md").read_text("utf-8").splitlines()
    return [line.split("|")[2] for line in lines if line.startswith("|") and not line.startswith(("| limit |", "| --"))]


def test_each_value_names_its_constant() -> None:
    cells = value_cells()
    assert cells
    assert [cell for cell in cells if not VALUE.search(cell) or re.search(r"\d", VALUE.sub("", cell))] == []


def test_each_value_is_that_of_its_constant() -> None:
    files = [file.relative_to(ROOT) for package in PACKAGES for file in (ROOT / package).rglob("*.py")]
    modules = [".".join(file.with_suffix("").parts).removesuffix(".__init__") for file in files]
    for number, unit, comments in VALUE.findall("|".join(value_cells())):
        for ending, name in CONSTANT.findall(comments):
            written = float(number.replace(",", "")) * BYTES.get(unit, 1)
            if unit in SECONDS:
                written *= SECONDS[unit] * (1_000 if "MS" in name.split("_") else 1)
            named = [importlib.import_module(module) for module in modules if f".{module}".endswith(f".{ending}")]
            assert {getattr(module, name) for module in named if hasattr(module, name)} == {round(written, 6)}, comments
