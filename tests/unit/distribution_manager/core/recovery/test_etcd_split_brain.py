"""Managers that share their nodes, and use different etcd clusters."""

from __future__ import annotations

import pytest

from distribution_manager.admin.monitoring.readiness import STRANGERS_SECONDS, ManagerHealth
from distribution_manager.core.etcd.records import OperatorRecord, encode_record, manager_key, operator_key
from distribution_manager.core.etcd.transactions import Put, Remove, Transaction
from distribution_manager.core.events import EtcdSplitChanged, RecoveryNoticed
from distribution_manager.core.manager_messages import Verdict
from shadowq.protocol.node_messages import Ping
from tests.simulation.cluster.cluster import ClusterEtcd
from tests.simulation.cluster.faulty_etcd import FaultyEtcd
from tests.simulation.cluster.virtual_cluster import World
from tests.unit.distribution_manager.core.recovery.test_recovery import destroy, send

NOTICED_MS = 6_000


def started(managers: int = 3) -> World:
    """The last manager owns the queue."""
    world = World(managers=managers)
    world.ask(send("first"), manager=f"m{managers}")
    world.managers[f"m{managers}"].take(next(iter(world.managers["m1"].directory.shards)))
    world.run(1_000)
    return world


def remove(etcd: FaultyEtcd, *prefixes: str) -> None:
    keys = [item.key for prefix in prefixes for item in etcd.list_prefix(prefix).items]
    etcd.transact(Transaction([], list(map(Remove, keys))))


def copy_of(world: World, without: tuple[str, ...] = ("managers/",)) -> FaultyEtcd:
    other = FaultyEtcd()
    other.restore(world.etcd.backup())
    remove(other, *without)
    return other


def move(world: World, name: str, etcd: FaultyEtcd, *, restart: bool = False) -> None:
    """The manager's lease ends in its former etcd."""
    manager, first = world.managers[name], world.etcd
    former, world.etcd = manager.etcd.cluster, etcd
    if restart:
        world.crash(name)
        world.start(name)
    else:
        manager.etcd.close()
        manager.etcd = ClusterEtcd(manager, world)
        etcd.transact(manager.registration(), manager.etcd.lease)
    if former is not etcd:
        remove(former, manager_key(name))
    world.etcd = first


def serving(world: World) -> str:
    world.run(NOTICED_MS)
    alive = [name for name, one in world.managers.items() if one.alive]
    return " ".join(name for name in alive if world.ask(send(name), manager=name, within_ms=9_000)[0] is Verdict.DONE)


def alarms(world: World) -> list[str]:
    kinds = EtcdSplitChanged | RecoveryNoticed
    return [name for name, one in world.managers.items() if any(isinstance(event, kinds) for event in one.events)]


@pytest.mark.parametrize("restart", [False, True])
def test_the_minority_is_isolated_until_it_is_back(restart: bool) -> None:
    world = started()
    move(world, "m3", copy_of(world), restart=restart)
    assert serving(world) == "m1 m2"
    assert alarms(world) == ["m1", "m2", "m3"]
    world.run(25_000)
    assert list(world.managers["m1"].core.etcd_split.rivals.values()) == ["m3"]
    assert "another etcd cluster than m1, m2" in ManagerHealth(world.managers["m3"].core).not_ready()
    move(world, "m3", world.etcd, restart=restart)
    assert serving(world) == "m1 m2 m3"
    assert not any(one.core.etcd_split.rivals or one.core.etcd_split.report for one in world.managers.values())


@pytest.mark.parametrize(("moved", "left"), [("m1", "m2"), ("m2", "m1"), ("m1 m2", "m3 m4")])
def test_of_equal_sides_the_newcomers_are_isolated(moved: str, left: str) -> None:
    world = started(2 * len(moved.split()))
    other = copy_of(world)
    for name in moved.split():
        move(world, name, other, restart=True)
    assert serving(world) == left


def test_an_etcd_without_contents_loses_even_with_most_managers() -> None:
    world = started()
    empty = copy_of(world, ("managers/", "queues/", "meta/", "shards/"))
    for name in "m1", "m2":
        move(world, name, empty, restart=True)
    assert serving(world) == "m3"


def test_copied_registrations_do_not_count() -> None:
    world = started()
    other = copy_of(world, ())
    move(world, "m3", other, restart=True)
    for name in "m1", "m2":
        world.run(NOTICED_MS)
        assert alarms(world) == []
        remove(other, manager_key(name))
    assert serving(world) == "m1 m2"


def test_the_fence_outlasts_the_other_side_until_a_recovery() -> None:
    world = started()
    move(world, "m3", other := copy_of(world))
    world.run(NOTICED_MS)
    recoveries = world.managers["m3"].core.recoveries
    assert recoveries.foreign_managers() == ["m1", "m2"], "a recovery is refused"
    destroy(world, "m1")
    assert serving(world) == "m2"
    destroy(world, "m2")
    assert serving(world) == ""
    other.transact(recoveries.begin(None, []))
    world.start("m1")
    assert serving(world) == "m3"


def test_a_restarted_manager_is_not_ready_before_it_is_isolated_again() -> None:
    world = started()
    other = copy_of(world)
    for _ in range(2):
        move(world, "m3", other, restart=True)
        health = ManagerHealth(world.managers["m3"].core, now_s=lambda: world.ms / 1000)
        for _ in range(int(STRANGERS_SECONDS) * 12):
            world.run(100)
            assert health.not_ready()


def add(world: World, name: str, created_ms: int) -> None:
    record = OperatorRecord(role="look", token_sha256="0" * 64, created_ms=created_ms)
    world.put(operator_key(name), encode_record(record))


def test_a_manager_takes_its_revocations_along_to_a_second_cluster() -> None:
    world = started(1)
    for name in "revoked", "wiped-1", "wiped-2":
        add(world, name, 1)
    other, core = copy_of(world), world.managers["m1"].core
    for prefix in "revoked", "wiped":
        remove(world.etcd, operator_key(prefix))
    world.run(100)
    move(world, "m1", other)
    world.run(1_000)
    assert len(core.directory.operators) == 3, "so far, this is an ordinary restore"
    core.etcd_split.has_foreign_endpoint = lambda: True
    world.run(1_000)
    assert sorted(core.directory.operators) == ["wiped-1", "wiped-2"]


def test_a_revocation_on_either_side_holds_on_both() -> None:
    world = started()
    for name in "here", "there", "renewed":
        add(world, name, 1)
    move(world, "m3", other := copy_of(world))
    add(world, "renewed", 2)
    add(world, "later", 2)
    remove(world.etcd, operator_key("here"))
    for name in "there", "renewed":
        remove(other, operator_key(name))
    world.run(NOTICED_MS)
    assert sorted(world.managers["m1"].directory.operators) == ["later", "renewed"]
    assert world.managers["m3"].directory.operators == {}


@pytest.mark.parametrize(("recreations_ms", "kept"), [([2], False), ([2, 3], False), ([1], True)])
def test_a_rotated_token_is_revoked_on_both_sides_unless_restored(recreations_ms: list[int], kept: bool) -> None:
    world = started()
    add(world, "ada", 1)
    move(world, "m3", copy_of(world))
    for created_ms in recreations_ms:
        remove(world.etcd, operator_key("ada"))
        add(world, "ada", created_ms)
    world.managers["m1"].core.etcd_split.has_foreign_endpoint = lambda: True
    world.run(NOTICED_MS)
    assert "ada" in world.managers["m1"].directory.operators
    assert ("ada" in world.managers["m3"].directory.operators) == kept


@pytest.mark.parametrize("trouble", ["lagging watch", "no etcd", "restores"])
def test_one_etcd_raises_no_alarm_whatever_the_caches_say(trouble: str) -> None:
    """m3 believes that it is the only manager, and the others believe that it has left."""
    world = started()
    registrations = {item.key: item.value for item in world.etcd.list_prefix("managers/").items}
    sides, backups = (["m3"], ["m1", "m2"]), []
    for side in sides:
        remove(world.etcd, "managers/")
        world.etcd.transact(Transaction([], [Put(key, registrations[key]) for key in map(manager_key, side)]))
        world.run(100)
        backups.append(world.etcd.backup())
        for name in side:
            world.managers[name].etcd.close()
    if trouble == "lagging watch":
        world.write_key(manager_key("m3"), registrations[manager_key("m3")])
    elif trouble == "no etcd":
        world.loses = lambda source, target, _: (source, target) == ("m3", "etcd")
    else:
        for backup in backups * 3:
            world.etcd.restore(backup)
            world.run(2_000)
    assert serving(world) == "m1 m2 m3"
    assert {source for source, _, one in world.sent if isinstance(one, Ping) and one.etcd_report} == {*world.managers}
    assert alarms(world) == []
