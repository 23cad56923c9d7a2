"""How long a cluster waits for a member that is not ready."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from shadowq.client.admin import ClusterError
from shadowq_tools.local_cluster import cluster as cluster_module
from shadowq_tools.local_cluster import probes
from shadowq_tools.local_cluster.cluster import LOADING_BYTES_MIN, LocalCluster
from shadowq_tools.local_cluster.processes import identify, read_bytes
from shadowq_tools.local_cluster.state import ClusterState, Member, MemberKind


@pytest.mark.parametrize(("kind", "reads_mib", "rounds"), [("node", 42, 3), ("node", 6, 1), ("manager", 42, 1)])
def test_a_node_that_keeps_reading_gets_more_time(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, kind: MemberKind, reads_mib: int, rounds: int
) -> None:
    member = Member("one", kind, "r", {"link": 1}, identify(os.getpid()))
    cluster = LocalCluster(tmp_path)
    cluster._state = ClusterState("c", ["r"], {"one": member})
    now_s, checks, read = 0.0, 0, 0

    def ready(_: Member) -> bool:
        """Each check takes 10 s, so six make a timeout. After twelve checks the process reads nothing more."""
        nonlocal now_s, checks, read
        now_s += 10.0
        checks += 1
        if checks <= 12:
            read += reads_mib * 1024 * 1024 // 6
        return False

    monkeypatch.setattr(probes, "ready", ready)
    monkeypatch.setattr(cluster_module, "read_bytes", lambda _: read)
    monkeypatch.setattr(cluster_module.time, "monotonic", lambda: now_s)
    monkeypatch.setattr(cluster_module.time, "sleep", lambda _: None)
    printed: list[str] = []
    cluster.on_long_wait = printed.append
    with pytest.raises(ClusterError, match="one: not ready after 60 s, and not loading data"):
        cluster.wait_ready(timeout_s=60.0)
    assert checks == 6 * rounds
    assert printed == [f"one: still loading replicas, {reads_mib * n} MiB so far" for n in range(1, rounds)]


def test_what_a_process_reads_is_counted(tmp_path: Path) -> None:
    path = tmp_path / "file"
    path.write_bytes(bytes(LOADING_BYTES_MIN))
    before = read_bytes(identify(os.getpid()))
    path.read_bytes()
    assert read_bytes(identify(os.getpid())) - before >= LOADING_BYTES_MIN
    assert read_bytes(None) == 0


def test_the_start_ends_when_each_manager_knows_all_nodes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    one, both = {"nodes": [{"name": "node-a"}]}, {"nodes": [{"name": "node-a"}, {"name": "node-b"}]}
    reports = {"manager-a": [one, None, both], "manager-b": [one, both]}
    cluster = LocalCluster(tmp_path, regions=["a", "b"], port=0)
    monkeypatch.setattr(cluster, "_spawn", lambda _: None)
    monkeypatch.setattr(cluster, "wait_ready", lambda *_, **__: None)
    monkeypatch.setattr(cluster, "ask", lambda name, *_: reports[name].pop(0))
    with cluster:
        assert not any(reports.values())
