"""Nothing that a release has offered is gone."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from shadowq.deprecated import METRICS as DEPRECATED
from tests.integration.test_releases import needs_history
from tests.releases import REPOSITORY, Release, unpack, with_commits
from tests.surfaces import gone, probe, probe_release, recorded
from tools.reference.metrics import metrics_of

each_release = pytest.mark.parametrize("release", with_commits(), ids=lambda release: release.version)

GIVEN_UP = re.compile(r"terraform .*|metric manager shadowq_replica_lag_entries\{shard\}")
"""By release 0.2. Before it, Terraform's apply never worked. With the label, today's sums by node would count twice."""


def promised(release: Release) -> set[str]:
    return {line for line in recorded(release) if release.cluster_version > 1 or not GIVEN_UP.fullmatch(line)}


@pytest.fixture(scope="module")
def present(tmp_path_factory: pytest.TempPathFactory) -> set[str]:
    return probe(REPOSITORY, tmp_path_factory.mktemp("surface"))


@pytest.mark.cluster
@each_release
def test_all_that_a_release_has_offered_is_still_there(release: Release, present: set[str]) -> None:
    lacking = gone(promised(release), present)
    assert not lacking, "keep these as deprecated names (shadowq/deprecated.py):\n" + "\n".join(lacking)


@pytest.mark.cluster
@pytest.mark.parametrize("process", ["manager", "node"])
def test_the_reference_has_every_scraped_metric_with_its_type_and_labels(process: str, present: set[str]) -> None:
    found = re.findall(rf"^metric {process} (shadowq_\w+)[ {{](\w+)}}?$", "\n".join(present), re.MULTILINE)
    scraped = {(name, word) for name, word in found if name not in DEPRECATED and word != "le"}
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
@pytest.mark.cluster
@needs_history
@each_release
def test_a_recorded_surface_is_that_of_its_release(release: Release, tmp_path: Path) -> None:
    found, kept = probe_release(release, tmp_path), recorded(release)
    assert gone(kept, found) == []
    # whether a list in JSON or a metric has anything in it depends on the moment
    assert {line for line in found - kept if not re.match(r"json |metric .*(\}| is empty)$", line)} == set()


REMOVALS = {
    "option shadowq keys list --etcd-ca": ("shadowq/deprecated.py", '"--etcd-ca":', '"--other":'),
    "route manager POST /admin/replay": ("shadowq/admin/routes.py", '"/admin/replay"', '"/admin/other"'),
    "json manager GET /admin/status .nodes[].pid": ("shadowq/deprecated.py", '"pid"', '"other"'),
    "metric node shadowq_node_links gauge": ("shadow_nodes/server.py", '"shadowq_node_links"', '"shadowq_other"'),
    "terraform terraform variable package": ("terraform/variables.tf", 'variable "package"', 'variable "other"'),
    "chart .image": ("deploy/helm/shadowq/values.yaml", "\nimage:", "\nother:"),
    "python shadowq.watch_token": ("shadowq/__init__.py", '    "watch_token",\n', ""),
    "proto shadowq.v1.CancelRequest.task = 2": ("shadowq/v1/tasks_pb2.py", r"\x04task\x18\x02", r"\x04task\x18\x0f"),
}


@pytest.mark.long
@pytest.mark.cluster
@needs_history
def test_a_removal_of_each_kind_is_found(tmp_path: Path) -> None:
    unpack("HEAD", tree := tmp_path / "tree")
    for name, old, new in REMOVALS.values():
        text = (tree / name).read_text()
        assert old in text, name
        (tree / name).write_text(text.replace(old, new))
    lacking = gone(set().union(*map(promised, with_commits())), probe(tree, tmp_path))
    assert [removed for removed in REMOVALS if not any(line.startswith(removed) for line in lacking)] == []
