"""Verdicts on idle queues, and their advice. tests/simulation/test_verdicts.py has busy ones."""

from __future__ import annotations

import msgspec
import pytest

from distribution_manager.admin.monitoring.availability_counts import Verdicts
from distribution_manager.core.etcd.records import UnreadableValueError, encode_record, meta_key, shard_record_key
from distribution_manager.core.etcd.transactions import Transaction
from distribution_manager.core.manager_messages import Verdict
from distribution_manager.core.queue_config.shard_layout import ACKNOWLEDGE
from shadowq.protocol.commands import Content, Send
from shadowq.protocol.limits import TROUBLED_SHARDS_MAX
from shadowq.protocol.node_messages import Faults, Fenced, Load
from shadowq.protocol.verdicts import AVAILABLE, QueueVerdict
from tests.simulation.cluster.cluster import QUEUE_ID, SHARD
from tests.simulation.cluster.virtual_cluster import World


@pytest.fixture
def world() -> World:
    made = World(2)
    assert made.ask(Send([Content("kept")]))[0] is Verdict.DONE
    assert verdict(made) == AVAILABLE
    return made


def verdict(world: World) -> QueueVerdict:
    world.run(3_000)
    (found,) = {manager.core.judge().shard(SHARD) for manager in world.managers.values() if manager.alive}
    return found


def test_two_new_stores_leave_only_a_recovery(world: World) -> None:
    world.crash("m1")
    for name in "ab":
        world.replace_store(name)
    found = verdict(world)
    assert (found.state, found.cause) == ("unavailable", "no-votes")
    assert found.advice.startswith("Unless the original disks can be brought back: shadowq recover")


def test_nodes_that_are_away_can_be_brought_back(world: World) -> None:
    world.crash("a")
    assert verdict(world) == AVAILABLE
    world.crash("b")
    assert verdict(world).advice.startswith("Bring back a, b.")
    world.start("a")
    assert verdict(world) == AVAILABLE


def test_a_stuck_claim_counts_though_the_recorded_owner_is_back(world: World) -> None:
    world.loses = lambda source, target, message: source in "bc" and isinstance(message, Fenced)
    world.managers["m1"].pause()
    world.run(1_200)
    answers = world.submit(Send([Content("held")]), manager="m2")
    world.run(1_000)
    world.managers["m1"].resume()
    world.run(4_000)
    assert (answers, world.managers["m2"].core.judge().shard(SHARD).cause) == ([], "stalled")


def test_a_takeover_that_turns_requests_away_is_stalled(world: World) -> None:
    """m2 has the lock, but never hears of that."""
    world.loses = lambda source, target, message: (source, target) == ("etcd", "m2")
    world.managers["m2"].step(world.managers["m2"].core.ownership.take, SHARD)
    world.run(1_500)
    answers = world.submit(Send([Content("turned away")]))
    assert (verdict(world).cause, answers) == ("stalled", [])


@pytest.mark.parametrize(("managers", "cause_without_m2"), [(2, "stalled"), (3, "stale-view")])
def test_a_stuck_takeover_is_no_outage_while_a_later_owner_answers(managers: int, cause_without_m2: str) -> None:
    """m1's copy of etcd still names m1, so only its relayed requests show that m2 serves."""
    world = World(managers)
    assert world.ask(Send([Content("kept")]))[0] is Verdict.DONE
    first, second = world.managers["m1"], world.managers["m2"]
    first.etcd.watch.interrupted = True
    world.loses = lambda source, target, message: "etcd" in (source, target) and "m1" in (source, target)
    second.step(second.core.ownership.take, SHARD)
    world.run(1_000)
    assert world.ask(Send([Content("deposes m1")]), within_ms=10_000)[0] is Verdict.DONE
    first.directory.refute_hint(SHARD, second.core.env.me)
    first.step(first.core.ownership.take, SHARD)
    world.run(1_500)
    for _ in range(6):
        assert world.ask(Send([Content("relayed")]))[0] is Verdict.DONE
        world.run(500)
    assert first.owners[SHARD].waits_for_etcd
    assert verdict(world) == AVAILABLE
    world.crash("m2")
    world.run(10_000)
    assert first.core.judge().shard(SHARD).cause == cause_without_m2


def test_a_stuck_takeover_is_no_outage_while_an_owner_of_the_same_epoch_answers(world: World) -> None:
    """A restored etcd gives m2's epoch to m1 as well, and then fails. So no hint can name m2."""
    first, second = world.managers["m1"], world.managers["m2"]
    backup = world.etcd.backup()
    second.step(second.core.ownership.take, SHARD)
    world.run(1_000)
    assert world.ask(Send([Content("deposes m1")]))[0] is Verdict.DONE
    second.etcd.watch.interrupted = True
    world.etcd.restore(backup)
    world.loses = lambda source, target, message: target == "etcd" and world.record.epoch > 1
    world.run(1_500)
    for _ in range(6):
        assert world.ask(Send([Content("relayed")]))[0] is Verdict.DONE
        world.run(500)
    assert first.owners[SHARD].waits_for_etcd
    assert first.core.judge().shard(SHARD).state == "unknown"


def test_quarantined_replicas_do_not_count(world: World) -> None:
    for name, cause in (("c", ""), ("b", "quarantined")):
        core = world.nodes[name].core
        core.replicas[SHARD].quarantined = "planted"
        core._pending.touch(core.replicas[SHARD])
        assert verdict(world).cause == cause


@pytest.mark.parametrize(
    ("field", "report", "state"),
    [
        ("load", Load(has_room=False), "full"),
        ("faults", Faults(write_stalled=True), "unavailable"),
        ("faults", Faults(quarantined=("other/0",) * TROUBLED_SHARDS_MAX), "unknown"),
    ],
)
def test_what_a_majority_of_the_nodes_reports(world: World, field: str, report: object, state: str) -> None:
    core = world.managers["m1"].core
    for node, expected in (("c", "available"), ("b", state)):
        setattr(core.env.links.nodes[node], field, report)
        assert core.judge().shard(SHARD).state == expected


def test_an_idle_owner_without_etcd_lets_go(world: World) -> None:
    first = world.managers["m1"]
    first.etcd.watch.interrupted, first.directory.age_ms = True, 1
    world.run(12_000)
    assert [name for name, manager in world.managers.items() if SHARD in manager.owners] == ["m2"]
    assert world.ask(Send([Content("forwarded")]), manager="m1")[0] is Verdict.DONE


def test_an_owner_without_etcd_keeps_its_shard_while_the_other_manager_is_slow(world: World) -> None:
    first = world.managers["m1"]
    world.delays.update({way: 400 for node in "abc" for way in (("m2", node), (node, "m2"))})
    first.etcd.watch.interrupted, first.directory.age_ms = True, 1
    world.run(12_000)
    assert world.managers["m2"].core.ownership.takeovers == 0
    world.delays.clear()
    world.run(12_000)
    assert [name for name, manager in world.managers.items() if SHARD in manager.owners] == ["m2"]


@pytest.mark.parametrize(("slow", "attributes"), [(["m1", "m2"], {}), (["m2"], {ACKNOWLEDGE: "first"})])
def test_a_slow_manager_gets_a_shard_that_would_stay_there(world: World, slow: list[str], attributes: dict) -> None:
    world.put(meta_key(QUEUE_ID), encode_record(msgspec.structs.replace(world.queue, attributes=attributes, version=9)))
    first = world.managers["m1"]
    world.delays.update({way: 400 for name in slow for node in "abc" for way in ((name, node), (node, name))})
    first.etcd.watch.interrupted, first.directory.age_ms = True, 1
    world.run(20_000)
    assert [name for name, manager in world.managers.items() if SHARD in manager.owners] == ["m2"]


def test_without_etcd_an_unknown_key_is_not_called_revoked(world: World) -> None:
    directory = world.managers["m1"].directory
    assert directory.access_key("NEW") is None
    directory.age_ms = 1
    with pytest.raises(UnreadableValueError, match="cannot reach etcd"):
        directory.access_key("NEW")


async def test_an_idle_cluster_is_counted_again_when_a_report_changes(world: World) -> None:
    core = world.managers["m1"].core
    verdicts, core.env.idleness.is_idle = Verdicts(core), True
    first = await verdicts.tally()
    assert (first.count("available"), await verdicts.tally()) == (1, first)
    for link in core.env.links.nodes.values():
        link.load = Load(has_room=False)
    assert (await verdicts.tally()).count("full") == 1


def test_no_shard_is_handed_to_a_manager_that_could_not_commit(world: World) -> None:
    world.unlink("m2", "a")
    world.set_disk("b", "full")
    assert world.ask(Send([Content("fills b")]), within_ms=10_000)[:2] == (Verdict.DONE, None)
    first = world.managers["m1"]
    first.etcd.watch.interrupted, first.directory.age_ms = True, 1
    world.run(12_000)
    assert world.ask(Send([Content("served")]), within_ms=10_000)[:2] == (Verdict.DONE, None)
    assert SHARD not in world.managers["m2"].owners


def test_an_owner_that_has_not_reported_yet_may_reach_nodes_that_we_do_not(world: World) -> None:
    for node in "ab":
        world.unlink("m2", node)
    assert world.ask(Send([Content("forwarded")]), manager="m2")[0] is Verdict.DONE
    core = world.managers["m2"].core
    core.env.links.managers["m1"].view = None
    found = core.judge().shard(SHARD)
    assert (found.state, found.cause) == ("unknown", "stale-view")
    assert "recover" not in found.advice


def test_no_owner_gets_a_quorum_from_disks_that_hang(world: World) -> None:
    core = world.managers["m2"].core
    core.env.links.managers["m1"].view = None
    for node in "ab":
        core.env.links.nodes[node].faults = Faults(write_stalled=True)
    assert core.judge().shard(SHARD).cause == "no-quorum"


@pytest.mark.parametrize(("missed", "cause"), [(True, "stale-view"), (False, "no-quorum")])
@pytest.mark.parametrize("etcd_silent_ms", [0, 1])
def test_an_outage_is_judged_by_the_newest_records(
    world: World, cause: str, etcd_silent_ms: int, *, missed: bool
) -> None:
    world.managers["m2"].etcd.watch.interrupted = missed
    world.replace_store("b")
    world.run(5_000)
    reader, later = world.managers["m2"], shard_record_key("00000000000000ee/0")
    world.put(later, encode_record(world.record))
    reader.input_now(reader.core.env.transact, Transaction([], [], [later]))
    for manager in world.managers.values():
        manager.directory.age_ms = etcd_silent_ms
    for node in "c" if missed else "bc":
        world.crash(node)
    world.run(3_000)
    assert (world.managers["m1"].core.judge().shard(SHARD) == AVAILABLE) == missed
    assert world.managers["m2"].core.judge().shard(SHARD).cause == cause


@pytest.mark.parametrize(("read", "cause"), [("00000000000000ee/0", "stale-view"), (SHARD, "no-quorum")])
def test_a_lone_manager_knows_from_its_own_reads_that_its_watch_is_behind(world: World, read: str, cause: str) -> None:
    reader, key = world.managers["m2"], shard_record_key(read)
    reader.etcd.watch.interrupted = True
    world.put(key, encode_record(world.record))
    reader.input_now(reader.core.env.transact, Transaction([], [], [key]))
    for node in "bc":
        world.crash(node)
    world.run(3_000)
    reader.core.env.links.managers.clear()
    assert reader.core.judge().shard(SHARD).cause == cause


def test_revisions_from_before_a_restore_hide_no_outage(world: World) -> None:
    cut_off = world.managers["m1"].directory
    cut_off.age_ms, cut_off.shards_revision = 1, 1_000_000
    for node in "bc":
        world.crash(node)
    world.run(3_000)
    assert world.managers["m2"].core.judge().shard(SHARD).cause == "no-quorum"
