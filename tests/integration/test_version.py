"""Each process shows its version in several places, because a cluster has two versions during an upgrade."""

from __future__ import annotations

import json
from pathlib import Path
from platform import python_version
from urllib.request import urlopen

from shadowq.protocol.versions import NEWEST
from shadowq.version import VERSION
from shadowq_tools.local_cluster import status
from shadowq_tools.local_cluster.cluster import LocalCluster
from tests.waiting import wait_for

PROCESSES = ["node-r1", "manager-r1"]


def test_every_process_shows_its_version(tmp_path: Path) -> None:
    with LocalCluster(tmp_path, regions=["r1"], port=0) as cluster:
        for name in PROCESSES:
            url = f"http://127.0.0.1:{cluster.member(name).ports['link']}"
            with urlopen(f"{url}/healthz") as answer:
                assert json.load(answer)["version"] == VERSION
            with urlopen(f"{url}/readyz") as answer:
                assert (answer.read(), answer.headers["Server"]) == (b"ready\n", f"shadowq/{VERSION}")
            with urlopen(f"{url}/metrics") as answer:
                labels = f'python="{python_version()}",version="{VERSION}"'
                assert f"shadowq_build_info{{{labels}}} 1.0\n" in answer.read().decode()
            first = cluster.log_path(name).read_text().splitlines()[0]
            assert json.loads(first)["version"] == VERSION
        checkup = cluster.admin.checkup()
        assert [one["python"] for one in (checkup, *checkup["nodes"])] == [python_version()] * 2
        report = status.collect(cluster)
        wait_for(lambda: cluster.admin.upgrade_state()["version"] == NEWEST, 60, "a new cluster needs no upgrade")
    assert [each["version"] for each in [*report["nodes"], *report["managers"]]] == [VERSION, VERSION]
    assert status.render(report).count(f" {VERSION} ") == len(PROCESSES)
