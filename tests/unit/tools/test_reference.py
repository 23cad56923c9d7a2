"""docs/reference/ is what the code says. tests/surfaces compares the metrics with those of a running cluster."""

from __future__ import annotations

import pytest

from tools.reference import metrics, queue_attributes
from tools.reference.__main__ import pages
from tools.reference.markdown import ROOT, prose, table


@pytest.mark.medium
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
