"""A shard's log knows its replica set. If etcd is restored to an older set, managers put the newer one back."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest

from distribution_manager.core.consensus.logged_members import as_logged, corrected
from distribution_manager.core.consensus.membership_changes import RecordChange
from distribution_manager.core.etcd.records import (
    ManagerProcess,
    ReplicaId,
    ShardRecord,
    encode_record,
    shard_record_key,
)
from distribution_manager.core.etcd.transactions import KeyValue, Outcome, Put, Remove, Transaction
from distribution_manager.core.limits import OUTBID_WITHOUT_QUORUM_MS, SET_LOGGED_TIMEOUT_MS
from distribution_manager.core.manager_messages import Verdict
from distribution_manager.core.quorum import always_meet
from shadowq.protocol.commands import NO_REPLICA_SET, Batch, Content, Note, Receive, Send
from tests.simulation.cluster.cluster import SHARD
from tests.simulation.cluster.faulty_etcd import Backup
from tests.simulation.cluster.virtual_cluster import World

SEND = Send([Content("body")])


def replicas(names: str) -> tuple[ReplicaId, ...]:
    return tuple(ReplicaId(node=name, incarnation=f"{name}1") for name in names)


def record(names: str, version: int, **more: Any) -> ShardRecord:
    return ShardRecord(primary=names[0], replicas=replicas(names), version=version, **more)


@pytest.mark.parametrize(
    ("known", "expected"),
    [
        (NO_REPLICA_SET, None),
        (as_logged(record("a", 1)), None),
        (as_logged(record("ab", 2, outside=("d",))), None),
        (as_logged(record("ab", 2, outside=("c",))), record("ab", 2, outside=("c", "d"))),
        (as_logged(record("ab", 4, outside=("d",))), record("ab", 4, outside=("d",))),
        (as_logged(record("abc", 3)), record("abc", 3, outside=("d",))),
        (as_logged(record("bcd", 5)), record("bcd", 5, outside=("a",))),
    ],
)
def test_a_record_older_than_the_log_is_corrected(known: Any, expected: ShardRecord | None) -> None:
    in_etcd = record("ab", 2, outside=("d",))
    assert corrected(in_etcd, known) == (in_etcd if expected is None else expected)


def test_a_learner_that_has_joined_is_not_a_learner_in_the_corrected_record() -> None:
    in_etcd = record("ab", 2, outside=("c",), learner="c")
    assert corrected(in_etcd, as_logged(record("abc", 3))) == record("abc", 3)


@pytest.mark.parametrize(
    ("one", "other", "meet"),
    [
        ("a", "ab", True),
        ("ab", "abc", True),
        ("abcd", "abc", True),
        ("abx", "aby", False),
        ("abcx", "abcy", True),
        ("abcdx", "abcdy", False),
    ],
)
def test_whether_quorums_of_successive_sets_always_share_a_member(one: str, other: str, meet: bool) -> None:
    """They do, except when one member of a set of odd size is replaced."""
    assert always_meet(replicas(one), replicas(other)) is meet


def test_a_living_owner_rewrites_its_record_after_a_restore_of_etcd() -> None:
    world = World(spares="de")
    world.ask(SEND)
    world.run(50)
    backup = world.etcd.backup()
    world.set_factor(4)
    world.run(5_000)
    assert (world.members, world.record.version) == ("abcde", 3)
    newest = world.record
    world.etcd.restore(backup)
    world.set_factor(4)
    world.run(1_000)
    assert world.record == newest
    assert world.managers["m1"].core.records_restored == 1


def test_a_takeover_uses_the_newest_set_that_its_replicas_know() -> None:
    """P1: a message that three of five replicas hold may be missing on a quorum of the original three."""
    world = World(managers=2, spares="de")
    world.run(50)
    backup = world.etcd.backup()
    world.ask(SEND)
    world.set_factor(4)
    world.run(5_000)
    assert world.members == "abcde"
    world.deaf |= {"a", "b"}
    assert world.ask(SEND)[0] is Verdict.DONE
    world.deaf.clear()
    world.crash("c")
    world.crash("m1")
    world.etcd.restore(backup)
    world.set_factor(4)
    verdict, result, _ = world.ask(Receive(10), manager="m2", within_ms=9_000)
    assert verdict is Verdict.DONE
    assert isinstance(result, Batch)
    assert len(result.messages) == 2
    assert world.managers["m2"].core.records_restored == 1


def _hold_uncommitted_set(world: World, nodes: str, version: int) -> bool:
    """Whether these nodes hold the entry that names the set, without knowing that it is committed."""
    tails = [world.nodes[node].core.replicas[SHARD].unapplied.values() for node in nodes]
    commands = [[operation.command for item in tail for operation in item.entry.operations] for tail in tails]
    return all(any(isinstance(item, Note) and item.version == version for item in tail) for tail in commands)


def test_a_takeover_finds_a_newer_set_in_the_chosen_log() -> None:
    """The owner knew that the entry with the set was committed, but died before it told the replicas."""
    world = World(managers=2, spares="de")
    world.ask(SEND)
    world.run(50)
    backup = world.etcd.backup()
    world.set_factor(4)
    for _ in range(5_000):
        if _hold_uncommitted_set(world, "abc", 2):
            break
        world.run(1)
    world.crash("m1")
    world.etcd.restore(backup)
    assert world.record.version == 1
    world.set_factor(3)
    assert world.ask(SEND, manager="m2", within_ms=9_000)[0] is Verdict.DONE
    assert (world.members, world.record.version) == ("abcd", 2)
    assert world.managers["m2"].core.records_restored == 2, "first d as a node outside the set, then the set itself"


def test_a_set_changes_again_only_after_it_is_in_the_log() -> None:
    """Otherwise, of three sets, a quorum of the first might include no replica that knows the second."""
    world = World(spares="de")
    world.ask(SEND)
    world.set_factor(4)
    for _ in range(5_000):
        if world.record.version == 2:
            break
        world.run(1)
    world.deaf |= {"b", "c"}
    world.run(1_000)
    assert (world.members, world.record.learner) == ("abcd", "")
    world.deaf.clear()
    for node in "bc":  # what a link has lost is only sent again over a new one
        world.unlink("m1", node)
        world.link("m1", node)
    world.run(10_000)
    assert world.members == "abcde"


def _with_unlogged_set() -> World:
    """The record has d instead of c, but no log has this set yet: the owner has died. m2 reaches only a and d."""
    world = World(managers=2, spares="d")
    world.ask(SEND)
    world.run(50)
    world.crash("m1")
    changed = msgspec.structs.replace(world.record, replicas=replicas("abd"), version=2, outside=("c",))
    world.etcd.transact(Transaction([], [Put(shard_record_key(SHARD), encode_record(changed))]))
    world.deaf |= {"b", "c"}
    return world


def test_until_the_new_set_is_logged_commits_need_a_quorum_of_the_old_one() -> None:
    """After a restore of etcd, b and c could form a quorum of the old set. They must not lack a committed entry."""
    world = _with_unlogged_set()
    answers = world.submit(SEND, manager="m2")
    world.run(SET_LOGGED_TIMEOUT_MS // 2)
    assert answers == []
    world.deaf.clear()
    world.run(SET_LOGGED_TIMEOUT_MS // 2 - 200)
    assert answers == [(Verdict.DONE, None, None)]
    assert world.nodes["b"].core.replicas[SHARD].machine.replica_set == as_logged(world.record, settled=True)


def test_an_owner_does_not_wait_for_ever_for_the_old_set() -> None:
    """P6: the new set has a quorum, so operations succeed before their deadline."""
    world = _with_unlogged_set()
    assert world.ask(SEND, manager="m2", within_ms=9_000)[0] is Verdict.DONE


def test_a_node_retires_only_after_the_remaining_members_know_the_new_set() -> None:
    """{a, b} becomes {a}. If b deleted its data before a knows the new set, a restored {a, b} would have no quorum."""
    world = World(managers=2, delays={("m1", "a"): 30})
    world.set_factor(1)
    world.ask(SEND)
    world.run(5_000)
    assert (world.members, world.record.version) == ("ab", 2)
    backup = world.etcd.backup()
    world.set_factor(0)
    b = world.nodes["b"].core
    for _ in range(5_000):
        if b.replicas[SHARD].blank:
            break
        world.run(1)
    assert (world.members, b.replicas[SHARD].blank) == ("a", True)
    world.crash("m1")
    world.crash("a")
    world.run(50)
    world.start("a")
    world.etcd.restore(backup)
    world.set_factor(0)
    verdict, result, _ = world.ask(Receive(10), manager="m2", within_ms=9_000)
    assert verdict is Verdict.DONE
    assert isinstance(result, Batch)
    assert len(result.messages) == 1


def _another_record_with_the_same_revision(world: World, backup: Backup) -> ShardRecord:
    """A restored etcd continues from the backup's revision, so another record gets the same mod_revision."""
    key = shard_record_key(SHARD)
    revision = world.etcd.transact(Transaction([], [], [key])).found[key].mod_revision
    world.etcd.restore(backup)
    while world.etcd.revision < revision - 1:
        world.etcd.transact(Transaction([], [Put("drains/region/nowhere", b"{}")]))
    other = msgspec.structs.replace(world.record, epoch=9, attempt=99, owner=ManagerProcess(manager="m9", process_id=9))
    assert world.etcd.transact(Transaction([], [Put(key, encode_record(other))])).revision == revision
    return other


def test_an_owner_does_not_overwrite_another_record_with_the_same_revision() -> None:
    world = World()
    world.ask(SEND)
    world.run(50)
    backup = world.etcd.backup()
    m1 = world.managers["m1"]
    for primary in "bc":
        m1.step(m1.leader(SHARD).membership.want_primary, primary, world.ms + 9_000, "asked")
        begun = world.transactions(m1.name)
        while world.transactions(m1.name) == begun:
            world.run(1)
        if primary == "b":
            world.run(3_000)
    assert world.record.primary == "b"
    other = _another_record_with_the_same_revision(world, backup)
    world.run(20)
    assert world.record == other


def test_a_takeover_does_not_overwrite_another_record_with_the_same_revision() -> None:
    world = World(managers=2)
    backup = world.etcd.backup()
    world.ask(SEND)
    world.run(50)
    m2 = world.managers["m2"]
    world.crash("m1")
    begun = world.transactions(m2.name)
    world.submit(SEND, manager="m2")
    while world.transactions(m2.name) == begun:
        world.run(1)
    other = _another_record_with_the_same_revision(world, backup)
    world.run(20)
    assert world.record == other


def test_a_record_formatted_differently_is_accepted() -> None:
    """Operators may have written it, or another version with other fields."""
    world = World(spares="d")
    written = b'{"later": 1, ' + encode_record(world.record)[1:].replace(b",", b" ,\n")
    world.etcd.transact(Transaction([], [Put(shard_record_key(SHARD), written)]))
    assert world.ask(SEND)[0] is Verdict.DONE
    written = b'{"later": 1, ' + encode_record(world.record)[1:].replace(b",", b" ,\n")
    world.etcd.transact(Transaction([], [Put(shard_record_key(SHARD), written)]))
    world.set_factor(3)
    world.run(5_000)
    assert world.members == "abcd"


@pytest.mark.parametrize("is_asynchronous", [False, True])
def test_one_survivor_corrects_the_set_though_the_last_owner_runs_and_has_let_go(is_asynchronous, monkeypatch):
    monkeypatch.setattr("distribution_manager.core.failover.evidence.is_asynchronous", lambda _: is_asynchronous)
    world = World(managers=2, spares="de", heal_after_ms=2_000)
    world.ask(SEND)
    backup = world.etcd.backup()
    for manager in map(world.managers.get, ("m2", "m1", "m2")):
        manager.step(manager.core.ownership.take, SHARD)
        world.run(1_500)
    for node in "ab":
        world.crash(node)
        world.run(15_000)
    world.etcd.transact(Transaction([], [Remove(shard_record_key(SHARD))]))
    world.run(50)
    world.etcd.restore(backup)
    world.run(50)
    world.submit(SEND)
    world.run(2 * OUTBID_WITHOUT_QUORUM_MS)
    assert (world.ask(SEND)[0], world.members) == (Verdict.DONE, "cde")


def test_a_restored_record_does_not_stay_as_a_delayed_change_expects_it() -> None:
    world, key = World(), shard_record_key(SHARD)
    world.ask(SEND)
    membership = world.managers["m1"].core.ownership.owners[SHARD].leader.membership
    ours, revision = membership.record, membership.revision

    def found(stored: ShardRecord, at: int) -> Any:
        item = KeyValue(key, encode_record(stored), at)
        return membership.answered(Outcome(succeeded=True, revision=at, found={key: item}))

    delayed = membership._begin(RecordChange(msgspec.structs.replace(ours, replicas=replicas("ab")), "test"))
    membership.answered(None)
    put_back = found(record("abc", 1), revision - 1)
    assert found(ours, revision) == Transaction(delayed.compares, put_back.changes, [key])
    assert found(ours, revision + 1).record == ours
