"""Nothing that the last release's user pages show is gone, unless the changelog has an upgrade step for it."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from tests.integration.surfaces import gone, probe, probe_release, recorded, shown
from tests.integration.test_releases import needs_history
from tests.releases import REPOSITORY, unpack, with_commits
from tools.reference.metrics import metrics_of

REMOVED: list[str] = []
"""Patterns of the lines that were removed since the last release. Each has an upgrade step in the changelog."""


def promised() -> set[str]:
    return {line for line in recorded() if not any(re.fullmatch(pattern, line) for pattern in REMOVED)}


@pytest.fixture(scope="module")
def present(tmp_path_factory: pytest.TempPathFactory) -> set[str]:
    return probe(REPOSITORY, tmp_path_factory.mktemp("surface"))


def test_all_that_the_last_release_shows_is_still_there(present: set[str]) -> None:
    lacking = gone(promised(), present)
    assert not lacking, "keep these, or give each an upgrade step and add it to REMOVED:\n" + "\n".join(lacking)


@pytest.mark.parametrize("process", ["manager", "node"])
def test_the_reference_has_every_scraped_metric_with_its_type_and_labels(process: str, present: set[str]) -> None:
    found = re.findall(rf"^metric {process} (shadowq_\w+)[ {{](\w+)}}?$", "\n".join(present), re.MULTILINE)
    scraped = {(name, word) for name, word in found if word != "le"}
    assert ("shadowq_build_info", "version") in scraped
    assert scraped <= {(metric.name, word) for metric in metrics_of(process) for word in (metric.type, *metric.labels)}


@pytest.mark.parametrize(
    ("former", "now", "is_gone"),
    [
        ("option shadowq up --port", "option shadowq up --ports", True),
        ("json status .nodes[].pid", "json status .nodes[].name", True),
        ("json status .nodes[].pid", "json status .nodes is empty", False),
        ("json status .nodes_up", "json status .nodes is empty", True),
        ("python f requires (a b)", "python f requires (a)", False),
        ("python f requires (a)", "python f requires (a b)", True),
        ("python f requires (a)", "python g requires (a)", True),
    ],
)
def test_what_counts_as_gone(former: str, now: str, is_gone: bool) -> None:
    assert gone({former}, {now}) == [former] * is_gone


@pytest.mark.long
@needs_history
def test_the_recorded_surface_is_that_of_the_last_release(tmp_path: Path) -> None:
    found, kept = probe_release(with_commits()[-1], tmp_path), recorded()
    assert gone(kept, found) == []
    # whether a list in JSON or a metric has anything in it depends on the moment
    more = shown(found, tmp_path / "tree") - kept
    assert {line for line in more if not re.match(r"json |metric .*\}$", line)} == set()


REMOVALS = {
    "option shadowq keys create --account": (
        "shadowq_tools/cli/access/keys.py",
        '"--account",',
        '"--other", dest="account",',
    ),
    "route manager POST /admin/replay": ("shadowq/admin/routes.py", '"/admin/replay"', '"/admin/other"'),
    "json manager GET /admin/status .nodes[].cpu": ("distribution_manager/admin/api.py", 'row["cpu"]', 'row["other"]'),
    "metric node shadowq_node_links gauge": ("shadow_nodes/server.py", '"shadowq_node_links"', '"shadowq_other"'),
    "terraform terraform variable package": ("terraform/variables.tf", 'variable "package"', 'variable "other"'),
    "chart .image": ("deploy/helm/shadowq/values.yaml", "\nimage:", "\nother:"),
    "python shadowq.watch_token": ("shadowq/__init__.py", '    "watch_token",\n', ""),
    "proto shadowq.v1.CancelRequest.task = 2": ("shadowq/v1/tasks_pb2.py", r"\x04task\x18\x02", r"\x04task\x18\x0f"),
}


@pytest.mark.long
@needs_history
def test_a_removal_of_each_kind_is_found(tmp_path: Path) -> None:
    unpack("HEAD", tree := tmp_path / "tree")
    for name, old, new in REMOVALS.values():
        text = (tree / name).read_text()
        assert old in text, name
        (tree / name).write_text(text.replace(old, new))
    lacking = gone(promised(), probe(tree, tmp_path))
    assert [removed for removed in REMOVALS if not any(line.startswith(removed) for line in lacking)] == []
