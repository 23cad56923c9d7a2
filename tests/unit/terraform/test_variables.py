"""The module's page names all inputs and outputs, and the local example has the variables of the one for AWS."""

from __future__ import annotations

import re
from pathlib import Path

MODULE = Path(__file__).parents[3] / "terraform"


def test_inputs_and_outputs_are_on_the_page() -> None:
    code = (MODULE / "variables.tf").read_text() + (MODULE / "outputs.tf").read_text()
    section = (MODULE / "README.md").read_text().partition("## Inputs and outputs")[2].partition("\n## ")[0]
    declared = re.findall(r'^(?:variable|output) "(\w+)"', code, re.MULTILINE)
    assert re.findall(r"^\| `(\w+)`", section, re.MULTILINE) == declared


def test_the_examples_have_the_same_variables() -> None:
    files = (MODULE / "examples" / name / "variables.tf" for name in ("local", "small", "three-regions"))
    assert len({file.read_text() for file in files}) == 1
