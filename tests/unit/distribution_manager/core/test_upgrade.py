"""The cluster's version: it rises when an upgrade is finished or an old cluster has stopped, and never falls."""

from __future__ import annotations

from types import SimpleNamespace

import msgspec
import pytest

from distribution_manager.admin.disasters.recovery_survey import survey
from distribution_manager.admin.monitoring.readiness import ManagerHealth
from distribution_manager.core.etcd.records import (
    CLUSTER_VERSION_KEY,
    ClusterVersion,
    ManagerRecord,
    decode_record,
    encode_record,
    manager_key,
)
from distribution_manager.core.etcd.transactions import Outcome, Remove, Transaction
from distribution_manager.core.events import RecoveryNoticed
from distribution_manager.core.manager_messages import Verdict
from distribution_manager.core.upgrade import ABSENT_NODES_WAIT_MS
from shadowq.net.link_socket import CLOSE_REASON_BYTES_MAX
from shadowq.protocol.commands import Content, Receive, Send, Upgrade, decode_entry
from shadowq.protocol.errors import ProtocolError
from shadowq.protocol.node_messages import Fence, Hello, Token
from shadowq.protocol.versions import BOTH_WAYS, NEWEST, OLDEST_DATA, OLDEST_PEER
from tests.simulation.cluster.cluster import SHARD
from tests.simulation.cluster.stopped_world import StoppedWorld, old_log
from tests.simulation.cluster.virtual_cluster import World
from tests.unit.shadow_nodes import recorded_logs

OLD_VERSIONS = range(OLDEST_DATA, OLDEST_PEER)
SEND = Send([Content("body")])


def used() -> World:
    """m1 owns the queue. Both managers know every process."""
    world = World(managers=2, version=OLDEST_PEER)
    world.ask(SEND)
    world.run(1_000)
    return world


def finish(world: World, manager: str = "m1") -> list[Outcome | None]:
    outcomes: list[Outcome | None] = []
    process = world.managers[manager]
    assert process.core.upgrade.obstacles() == []
    process.step(process.core.env.transact, process.core.upgrade.finish(), outcomes.append)
    world.run(1_000)
    return outcomes


def shard_versions(world: World) -> set[int]:
    return {node.core.replicas[SHARD].machine.version for node in world.nodes.values()}


def etcd_version(world: World) -> int:
    found = world.etcd._items[CLUSTER_VERSION_KEY]
    return decode_record(ClusterVersion, found.key, found.value).version


def test_nothing_new_is_logged_before_the_upgrade_is_finished() -> None:
    world = used()
    world.crash("m1")
    world.ask(SEND, manager="m2", within_ms=9_000)
    entries = [decode_entry(item.data) for item in world.nodes["a"].store.read_log(SHARD, 0, 99, 1 << 20)]
    assert len(entries) > 2
    commands = [each.command for entry in entries for each in entry.operations]
    assert {one.version for one in commands if isinstance(one, Upgrade)} == {OLDEST_PEER}
    assert shard_versions(world) == {OLDEST_PEER}


def test_a_finished_upgrade_reaches_every_manager_and_every_shard() -> None:
    world = used()
    finish(world, "m2")
    assert etcd_version(world) == NEWEST
    assert {manager.core.env.version for manager in world.managers.values()} == {NEWEST}
    assert shard_versions(world) == {NEWEST}


def test_a_shard_without_an_owner_rises_at_its_next_takeover() -> None:
    world = used()
    world.crash("m1")
    manager = world.managers["m2"]
    manager.step(manager.core.env.transact, manager.core.upgrade.finish())
    world.run(100)
    assert (etcd_version(world), shard_versions(world)) == (NEWEST, {OLDEST_PEER})
    world.ask(SEND, manager="m2", within_ms=9_000)
    world.run(1_000)
    assert shard_versions(world) == {NEWEST}


def test_processes_that_do_not_know_the_new_version_are_named() -> None:
    world = used()
    upgrade, links = world.managers["m1"].core.upgrade, world.managers["m1"].core.env.links
    links.nodes["b"].welcome = msgspec.structs.replace(links.nodes["b"].welcome, newest=OLDEST_PEER, release="0.6.0")
    links.managers["m2"].newest = OLDEST_PEER
    assert upgrade.obstacles() == ["node b still runs release 0.6.0", "manager m2 still runs release "]
    world.crash("c")
    world.run(1_000)
    assert upgrade.obstacles()[1] == "node c is unreachable: start it, or forget it"


@pytest.mark.parametrize("survivors", [True, False])
def test_the_version_is_written_back_into_a_restored_etcd(survivors: bool) -> None:
    """If all managers were restarted as well, the nodes tell them."""
    world = used()
    backup = world.etcd.backup()
    finish(world)
    if not survivors:
        world.crash("m1")
        world.crash("m2")
    world.etcd.restore(backup)
    assert etcd_version(world) == OLDEST_PEER
    if not survivors:
        world.start("m1")
    world.run(2_000)
    assert etcd_version(world) == NEWEST


def test_the_cluster_gets_an_id_when_it_finishes_and_keeps_it_when_etcd_loses_it() -> None:
    def ids() -> set[int]:
        return {manager.core.upgrade.cluster_id for manager in world.managers.values()}

    world = used()
    backup = world.etcd.backup()
    assert ids() == {0}
    finish(world)
    (cluster_id,) = ids()
    world.crash("m1")
    world.etcd.restore(backup)
    world.run(2_000)
    world.start("m1")
    world.run(2_000)
    assert cluster_id
    assert ids() == {cluster_id}


def test_a_value_that_cannot_be_read_is_left_to_the_operator() -> None:
    """It may be a newer release's. The version that was known before stays in use."""
    world = used()
    finish(world)
    world.put(CLUSTER_VERSION_KEY, b'{"version": 99}')
    world.run(2_000)
    core = world.managers["m1"].core
    assert world.etcd._items[CLUSTER_VERSION_KEY].value == b'{"version": 99}'
    assert CLUSTER_VERSION_KEY in core.directory.unreadable
    assert core.env.version == NEWEST


def test_a_node_refuses_managers_that_could_not_read_its_logs() -> None:
    world = used()
    node = world.nodes["a"]
    old = Hello(OLDEST_DATA, "test", "old", 1, "a", OLDEST_PEER, OLDEST_PEER)
    node.core.connected(98, old, node.now())
    finish(world)
    with pytest.raises(ProtocolError, match=r"manager old runs an old release: start the new release there"):
        node.core.connected(99, old, node.now())
    with pytest.raises(ProtocolError, match="manager old runs an old release"):  # its link was up before
        node.core.receive(98, [Fence(SHARD, Token(99, 1))], node.now())


# --- from an older cluster -------------------------------------------------------------------------------------------


def bodies(world: World) -> list[str]:
    verdict, batch, _ = world.ask(Receive(10, 30_000), within_ms=9_000)
    assert verdict is Verdict.DONE
    return sorted(message.content.body for message in batch.messages)


@pytest.mark.parametrize(("newest", "version"), [(0, 0), (2, 2), (5, 5), (5, 1), (OLDEST_PEER, 5)])
def test_a_node_names_both_ways_to_a_manager_of_an_older_cluster(newest: int, version: int) -> None:
    node = StoppedWorld(4, old_log(4)).nodes["a"]
    with pytest.raises(ProtocolError) as refusal:
        node.core.connected(99, Hello(OLDEST_DATA, "test", "m" * 63, 1, "a", newest, version), node.now())
    assert BOTH_WAYS in str(refusal.value)[:CLOSE_REASON_BYTES_MAX]


@pytest.mark.parametrize("version", OLD_VERSIONS)
def test_a_stopped_cluster_is_raised_and_loses_nothing(version: int) -> None:
    """Node c is dead at first, and returns with a short log. Only node a has the last send."""
    world = StoppedWorld(version, old_log(version, "1", "2", "3"), {"b": 1, "c": 2})
    world.crash("c")
    world.run(ABSENT_NODES_WAIT_MS - 1_000)
    assert world.managers["m1"].core.upgrade.version == version
    world.run(3_000)
    assert etcd_version(world) == OLDEST_PEER
    assert world.ask(Send([Content("4")]), within_ms=9_000)[0] is Verdict.DONE
    assert bodies(world) == ["1", "2", "3", "4"]
    world.start("c")
    world.run(3_000)
    assert shard_versions(world) == {OLDEST_PEER}
    assert len({node.core.replicas[SHARD].machine.digest() for node in world.nodes.values()}) == 1


@pytest.mark.parametrize("version", OLD_VERSIONS)
def test_a_release_s_log_is_raised_before_any_new_command(version: int) -> None:
    log = recorded_logs.load(version)[0].entries
    world = StoppedWorld(version, log)
    world.run(2_000)
    world.ask(SEND, within_ms=9_000)
    stored = [item.data for item in world.nodes["a"].store.read_log(SHARD, 0, 999, 1 << 30)]
    assert stored[: len(log)] == log
    assert decode_entry(stored[len(log)]).operations[1].command == Upgrade(OLDEST_PEER)
    world.run(1_000)
    assert shard_versions(world) == {OLDEST_PEER}


@pytest.mark.parametrize("version", OLD_VERSIONS)
@pytest.mark.parametrize("old", ["manager", "node"])
async def test_beside_an_old_process_a_manager_changes_nothing_and_says_what_to_do(version: int, old: str) -> None:
    world = StoppedWorld(version, old_log(version, "kept"), managers=1)
    manager, key = world.managers["m1"], manager_key("old")
    if old == "manager":
        record = ManagerRecord(manager="old", process_id=1, region="a", address="old", endpoint="old")
        world.write_key(key, encode_record(record))
        manager.links["old"] = SimpleNamespace(welcomed=False, close_end=lambda _: None)
    else:
        manager.core.upgrade.old_nodes = ["old"]
    before = dict(world.etcd._items)
    world.run(2 * ABSENT_NODES_WAIT_MS)
    assert world.ask(SEND)[0] is not Verdict.DONE
    manager.step(manager.core.ownership.take_if_due, SHARD)
    world.run(1_000)
    assert world.etcd._items == before
    assert not [message for _, _, message in world.sent if isinstance(message, Fence)]
    reason = ManagerHealth(manager.core).not_ready()
    assert reason.endswith(f"{BOTH_WAYS}. Old processes: old")
    assert manager.events.count(RecoveryNoticed(reason)) == 1
    assert "docs/upgrading.md" in manager.core.judge().shard(SHARD).advice
    assert (
        (await survey(manager.core, None, etcd_serves=True)).plan.delays == manager.core.upgrade.obstacles() == [reason]
    )

    world.etcd.transact(Transaction([], [Remove(key)]))
    manager.core.upgrade.old_nodes = []
    world.run(2_000)
    assert bodies(world) == ["kept"]


def test_without_any_node_nothing_shows_that_the_old_cluster_has_stopped() -> None:
    world = StoppedWorld(4, old_log(4))
    for node in "abc":
        world.crash(node)
    world.run(2 * ABSENT_NODES_WAIT_MS)
    assert etcd_version(world) == 4


@pytest.mark.parametrize("version", [OLDEST_DATA, 4])
def test_an_etcd_from_before_the_raise_is_raised_again(version: int) -> None:
    """It lists a manager, but the shards show that the raise is past."""
    world = StoppedWorld(version, old_log(version, "kept"), managers=1)
    world.run(2_000)
    world.ask(SEND, within_ms=9_000)
    finish(world)
    world.crash("m1")
    world.etcd.transact(Transaction([], [Remove(CLUSTER_VERSION_KEY)]))
    if version > OLDEST_DATA:
        world.put(CLUSTER_VERSION_KEY, encode_record(ClusterVersion(version=version)))
    world.start("m1")
    world.run(2_000)
    assert etcd_version(world) == NEWEST
    assert bodies(world) == ["body", "kept"]
