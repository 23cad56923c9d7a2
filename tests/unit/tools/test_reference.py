"""docs/reference/ is what the code says.

tests/integration/surfaces/ compares the metrics with those of a running cluster.
"""

from __future__ import annotations

import re

import pytest

from tools.reference import commands, metrics, queue_attributes
from tools.reference.__main__ import pages
from tools.reference.markdown import ROOT, bullets, prose, table
from tools.reference.settings import PROCESSES


def test_no_page_is_stale_or_depends_on_the_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in {"COLUMNS": "40", "FORCE_COLOR": "1", "HOME": "/home/a", "XDG_CONFIG_HOME": "/b"}.items():
        monkeypatch.setenv(name, value)
    generated = {ROOT / path: text for path, text in pages().items()}
    stale = [file.name for file, text in generated.items() if not file.exists() or file.read_text("utf-8") != text]
    assert not stale, "run: make reference"
    assert set(ROOT.glob("docs/reference/*.md")) <= set(generated)


def test_a_new_attribute_needs_a_description(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(queue_attributes, "KNOWN", queue_attributes.KNOWN | {"Colour"})
    with pytest.raises(ValueError, match="Colour"):
        queue_attributes.pages()


def test_a_metric_gets_the_help_text_that_was_assigned_last() -> None:
    source = 'text = "A"; L = ("x",); Counter("a", text, [*L, "y"]); text = "B"; Family("b", "gauge", text)'
    assert list(metrics.declared_in(source)) == [("a_total", "counter", ("x", "y"), "A"), ("b", "gauge", (), "B")]
    with pytest.raises(ValueError, match="help text of c"):
        list(metrics.declared_in(source + '; text = compute(); Gauge("c", text)'))


def test_help_text_is_not_taken_for_markup() -> None:
    row = table(["head"], [[prose("a|b <name> _srv._tcp *\n--dry-run ``x*``")]]).splitlines()[-1]
    assert row == r"| a\|b \<name> \_srv.\_tcp \* `--dry-run` `x*` |"


def test_a_page_that_a_help_text_names_becomes_a_link() -> None:
    assert prose("See docs/limits.md#tasks.") == "See [limits.md#tasks](../limits.md#tasks)."


def test_every_option_of_a_command_is_in_its_section_or_in_a_set_that_it_names() -> None:
    (text,) = commands.pages().values()
    sections = dict(part.split("\n", 1) for part in text.split("\n### ")[1:])
    for name, parser in commands._commands():
        if name not in PROCESSES and not commands._subcommands(parser):
            section = sections[" ".join(name.split()[:2])]
            usage = next(line for line in section.splitlines() if re.match(f"`{name}[ `]", line))
            described = section + "".join(sections[title] for title in commands.SHARED if f"[{title}]" in usage)
            for form, help_text in commands._options(parser).items():
                assert form == "--json" or bullets([(form, help_text)]) in described, (name, form)
