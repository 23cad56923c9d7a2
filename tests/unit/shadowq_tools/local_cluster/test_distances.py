"""The plan of a local cluster with distances and several members of etcd."""

from __future__ import annotations

import socket
from pathlib import Path

import pytest

from shadowq.client.admin import ClusterError
from shadowq_tools.cli import main
from shadowq_tools.local_cluster.commands import Commands
from shadowq_tools.local_cluster.distances import Distances, parse_distances
from shadowq_tools.local_cluster.latency_relay import plan_of
from shadowq_tools.local_cluster.plan import add_region, claim_ports, plan, remove_region
from shadowq_tools.local_cluster.state import ClusterState, load_state


def distant() -> ClusterState:
    state = plan(None, ["a", "b", "c"], 0, parse_distances("40, c : b = 80.5"), 3)
    claim_ports(state)
    return state


def delays(state: ClusterState) -> dict[str, float]:
    return {name: link.round_trip_ms for name, link in plan_of(state, {}).links.items()}


def test_regions_come_and_go_and_etcd_stays() -> None:
    state = distant()
    add_region(state, "d")
    assert remove_region(state, "a") == ["node-a", "manager-a"]
    assert [member.name for member in state.etcd] == ["etcd-a", "etcd-b", "etcd-c"]
    assert delays(state) == {"b|c": 80.5} | dict.fromkeys(["a|b", "a|c", "a|d", "b|d", "c|d"], 40)
    assert {target.name for target in plan_of(state, {}).targets} == set(state.members) - {"relay"}


def test_members_know_each_other_only_by_the_relays_ports() -> None:
    state = distant()
    add_region(state, "d")
    for member in state.members.values():
        command = " ".join(Commands().command(state, member, Path("data")))
        others = [
            port
            for other in state.members.values()
            if other not in (member, state.members["relay"])
            for port in other.ports.values()
        ]
        assert not [port for port in others if f":{port}" in command], member.name
    etcd = Commands().command(state, state.members["etcd-b"], Path("data"))
    assert {"--heartbeat-interval=200", "--election-timeout=2000"} <= set(etcd)
    manager = Commands().command(state, state.members["manager-b"], Path("data"))
    assert manager[manager.index("--etcd") + 1].startswith(
        f"127.0.0.1:{state.members['relay'].ports['etcd-b:client']},"
    )


def test_a_later_start_may_change_the_distances_but_not_etcd() -> None:
    state = distant()
    relayed = dict(state.members["relay"].ports)
    assert delays(plan(state, None, None))["b|c"] == 80.5
    assert set(delays(plan(state, None, None, Distances(7), 3)).values()) == {7}
    assert state.members["relay"].ports == relayed
    with pytest.raises(ClusterError, match="made with --etcd-members 3"):
        plan(state, None, None, None, 1)
    with (
        socket.create_server(("127.0.0.1", relayed["etcd-a:peer"])),
        pytest.raises(ClusterError, match="etcd's members"),
    ):
        claim_ports(state)


def test_a_directory_of_a_former_release_gets_no_relay(tmp_path: Path) -> None:
    (tmp_path / "cluster.json").write_text(
        '{"cluster": "c", "regions": ["a"], "supervisor": null, "members": {"etcd": '
        '{"name": "etcd", "kind": "etcd", "region": "", "ports": {"client": 1, "peer": 2}, "process": null}}}'
    )
    state = plan(load_state(tmp_path), None, None)
    command = Commands().command(state, state.members["etcd"], tmp_path)
    assert list(state.members) == ["etcd"]
    assert {f"--data-dir={tmp_path}/etcd", "--initial-cluster=etcd=http://127.0.0.1:2"} <= set(command)


@pytest.mark.parametrize(
    ("options", "reason"),
    [
        *((f"--round-trip-ms={text}", "neither") for text in ("", "-1", "nan", "40ms", "a=4", "a:b", "40,", "1e2")),
        ("--round-trip-ms=401", "400 ms at most"),
        ("--round-trip-ms=40,5", "second value for all pairs"),
        ("--round-trip-ms=a:b=1,b:a=2", "second value for b:a"),
        ("--round-trip-ms=a:a=1", "one region twice"),
        ("--round-trip-ms=a:mars=1", "'mars', but the regions are a, b"),
        ("--etcd-members=0", "above 0"),
        ("--etcd-members=2", "1 or 3 or 5"),
        ("--etcd-members=3", "--regions names 2"),
    ],
)
def test_a_bad_value_gets_one_line(
    options: str, reason: str, tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("signal.signal", lambda *_: None)
    try:
        status = main(["up", "--detach", "--port=0", "--regions=a,b", f"--data={tmp_path}", options])
    except SystemExit as error:
        status = error.code
    (line,) = capsys.readouterr().err.splitlines()
    assert (bool(status), reason in line, load_state(tmp_path)) == (True, True, None), line
