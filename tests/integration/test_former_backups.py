"""Backups and drill reports pass between this code and the releases that have them."""

from __future__ import annotations

import json
import shutil
import tempfile
from contextlib import closing
from pathlib import Path

import pytest

from shadowq_tools.drills.report.signature import verify
from shadowq_tools.drills.workload import make_client
from shadowq_tools.local_cluster.cluster import LocalCluster
from tests import releases
from tests.backups import Place
from tests.integration.test_releases import needs_history
from tests.integration.test_upgrade import Release, bodies, receive
from tests.waiting import wait_for

pytestmark = [pytest.mark.slow, needs_history]
REPORTS = Path(__file__).with_name("recorded_reports")
RELEASES = [one for one in releases.with_commits() if one.cluster_version > 1]
each_release = pytest.mark.parametrize("former", RELEASES, ids=lambda one: one.version)


def send(cluster: LocalCluster, body: str) -> None:
    with closing(make_client(cluster.endpoints["here"])) as sqs:
        sqs.send_message(QueueUrl=sqs.create_queue(QueueName="orders")["QueueUrl"], MessageBody=body)


def contents(cluster: LocalCluster, queue: str) -> list[str]:
    with closing(make_client(cluster.endpoints["here"])) as sqs:
        return bodies(receive(sqs, sqs.get_queue_url(QueueName=queue)["QueueUrl"], WaitTimeSeconds=5))


def test_backups_go_both_ways_until_the_upgrade_is_finished(tmp_path: Path) -> None:
    """There is no way back to an older release than the last. test_upgrade.py restores the backups of each."""
    former = RELEASES[-1]
    release = Release(former, tmp_path / "tree", tmp_path / "data")
    place = Place(tmp_path, "--data", release.data)
    with release.running("here") as cluster:
        send(cluster, "old")
        release.run("backup", "create", *place.options)
    with LocalCluster(release.data) as cluster:
        assert cluster.admin.upgrade_state()["version"] == former.cluster_version
        send(cluster, "new")
        place.backup("create")
    with release.running("here") as cluster:
        release.run("restore", *place.options, "--queue", "orders", "--as", "by-the-release")
        assert contents(cluster, "by-the-release") == ["new", "old"]
    with LocalCluster(release.data) as cluster:
        wait_for(lambda: not cluster.admin.finish_upgrade()["shards_behind"], within_s=30, what="the upgrade")
        place.restore("--backup", 1, "--queue", "orders", "--as", "by-this-code")
        assert contents(cluster, "by-this-code") == ["old"]


def drill(former: releases.Release, path: Path, recovery_s: int, pause_s: float, statuses: tuple[int, ...]) -> Path:
    """Returns the folder of its report."""
    (scenario := path / "test.toml").write_text(
        f'title = "Test"\npromises = {{recovery_s = {recovery_s}, return_s = 600}}\n'
        f"load = {{calm_s = 1, pause_s = {pause_s}}}\nlimits.outage_s = 90\n"
        f'steps = [{{fault = "kill", target = "region", region = "here", away_s = {recovery_s + 1}}}]'
    )
    release = Release(former, path / "tree", path / "data")
    with pytest.MonkeyPatch.context() as patch, release.running("here", "there", "elsewhere"):
        patch.setenv("XDG_CONFIG_HOME", str(path / "config"))
        release.run("drill", "run", str(scenario), "--out", str(path / "reports"), timeout_s=500, statuses=statuses)
    (folder,) = (path / "reports").iterdir()
    return folder


@each_release
def test_a_release_s_report_is_read_as_it_was_written(former: releases.Release, tmp_path: Path) -> None:
    """``python -m tests.integration.test_former_backups`` records the report of a new release, with any verdict."""
    shutil.unpack_archive(REPORTS / f"{former.version}.tar.xz", tmp_path)
    written, found = json.loads((tmp_path / "report.json").read_bytes()), verify(tmp_path)
    assert (found.report.verdict, found.unsigned) == (written["verdict"], [])
    assert [check.result for check in found.report.checks] == [check["result"] for check in written["checks"]] != []


@pytest.mark.long
@pytest.mark.timeout(600)
@each_release
def test_the_report_of_a_release_s_drill_is_verified(former: releases.Release, tmp_path: Path) -> None:
    folder = drill(former, tmp_path, recovery_s=60, pause_s=3, statuses=(0,))
    assert {check.result for check in verify(folder).report.checks} == {"kept"}


if __name__ == "__main__":
    for new in (one for one in RELEASES if not (REPORTS / f"{one.version}.tar.xz").exists()):
        with tempfile.TemporaryDirectory() as temporary:
            report = drill(new, Path(temporary), recovery_s=1, pause_s=0.5, statuses=(0, 1, 3))
            shutil.make_archive(str(REPORTS / new.version), "xztar", report)
