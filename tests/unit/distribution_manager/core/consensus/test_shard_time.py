"""A shard's time measures durations: clocks that stop, or are set, do not change how long messages stay in flight."""

from __future__ import annotations

from types import SimpleNamespace as Fake
from typing import Any

import pytest

from distribution_manager.core.consensus.shard_time import ShardTime
from distribution_manager.core.manager_messages import Verdict
from shadow_nodes.core.shard_clock import UNCONFIRMED_MS_MAX, ShardClock
from shadowq.now import Now
from shadowq.protocol.commands import Batch, Content, Receive, Send
from shadowq.protocol.node_messages import Append, Fence
from shadowq.protocol.versions import OLDEST_DATA
from tests.simulation.cluster.cluster import SHARD
from tests.simulation.cluster.process import EPOCH_MS
from tests.simulation.cluster.stopped_world import StoppedWorld, old_log
from tests.simulation.cluster.virtual_cluster import World

SEND = Send([Content("body")])
HIDDEN_MS = 30_000
PRECISION_MS = 30
MINUTE_MS = 60_000
DAY_MS = 24 * 60 * MINUTE_MS


def receive(world: World, manager: str = "m1") -> list[Any]:
    verdict, result, _ = world.ask(Receive(1, HIDDEN_MS), manager=manager, within_ms=9_000)
    assert verdict is Verdict.DONE
    assert isinstance(result, Batch)
    return result.messages


def stop_clock(world: World, manager: str, times: int) -> None:
    """The machine is paused for a second at a time, as by a live migration. Its Unix clock is set right afterwards."""
    process = world.managers[manager]
    for _ in range(times):
        process.pause()
        world.run(1_000)
        process.clock.boot_ms -= 1_000
        process.resume()
        world.run(500)


def set_clocks(world: World, offset_ms: int) -> None:
    for process in world.processes.values():
        process.clock.offset_ms = offset_ms


def assert_hidden_for_its_time(world: World, received_ms: int) -> None:
    """The only message returns at m2 when its visibility timeout has passed."""
    world.run(received_ms + HIDDEN_MS - PRECISION_MS - world.ms)
    assert receive(world, "m2") == []
    world.run(2 * PRECISION_MS)
    assert len(receive(world, "m2")) == 1


def test_time_that_the_owner_s_clock_has_lost_is_not_made_up_at_the_next_takeover() -> None:
    """P2: it would end visibility timeouts too early."""
    world = World(managers=2)
    world.ask(SEND)
    stop_clock(world, "m1", 40)
    assert len(receive(world)) == 1
    world.crash("m1")
    world.run(1_000)
    assert receive(world, "m2") == []
    world.run(HIDDEN_MS)
    assert len(receive(world, "m2")) == 1


def test_a_paused_replica_that_reads_an_old_append_does_not_set_the_next_owner_back() -> None:
    world = World(managers=2)
    world.ask(SEND)
    world.run(1_000)
    world.nodes["b"].pause()
    assert len(receive(world)) == 1
    received_ms = world.ms
    world.run(100)
    world.crash("a")
    world.crash("m1")
    world.run(15_000)
    world.nodes["b"].resume()
    assert_hidden_for_its_time(world, received_ms)


@pytest.mark.parametrize("restarted", [False, True])
def test_a_replica_that_was_not_told_of_lost_time_does_not_make_it_up(restarted: bool) -> None:
    """P2: b was rightly set back, though c and all Unix clocks say otherwise."""
    world = World(managers=2)
    world.ask(SEND)
    world.run(1_000)
    if not restarted:
        world.unlink("m1", "c")
    world.crash("m2")
    stop_clock(world, "m1", 15)
    world.run(2_000)
    assert len(receive(world)) == 1
    received_ms = world.ms
    world.run(100)
    world.crash("a")
    world.crash("m1")
    set_clocks(world, 15_000)
    if restarted:
        world.crash("c")
        world.start("c")
    world.start("m2")
    assert_hidden_for_its_time(world, received_ms)


@pytest.mark.parametrize("first_ms", [0, MINUTE_MS])
def test_only_an_owner_s_first_time_may_make_up_for_a_late_append(first_ms: int) -> None:
    clock, now = ShardClock(), Now(MINUTE_MS, MINUTE_MS)
    clock.hear(0, Now(0, 0))
    clock.hear(0, now)
    clock.promise(0, now)
    assert not clock.too_late(MINUTE_MS, 0, 0, now)
    clock.hear(first_ms, now)
    assert not clock.too_late(first_ms, 0, 0, now)
    assert clock.too_late(first_ms + HIDDEN_MS, 0, 0, now)


def test_a_message_whose_timeout_ran_out_while_a_manager_s_clock_stood_still_is_not_given_out() -> None:
    """P2: another consumer has it by then."""
    world = World(managers=2)
    world.ask(SEND)
    world.run(1_000)
    late, paused = world.submit(Receive(1, 500), manager="m2"), world.managers["m2"]
    world.run(1)
    paused.pause()
    world.run(1_000)
    assert [message.delivery for message in receive(world)] == [2]
    paused.clock.boot_ms -= 1_000
    paused.resume()
    world.run(1_000)
    assert late == [(Verdict.DONE, Batch([]), None)]


def test_slow_answers_to_a_fence_make_up_no_time() -> None:
    """P2: the new owner's Unix clock is ahead of the shard's time, but by less than the answers take."""
    world = World(managers=2)
    world.ask(SEND)
    world.managers["m2"].clock.offset_ms = 2_000
    assert len(receive(world)) == 1
    received_ms = world.ms
    world.loses = lambda source, target, message: isinstance(message, Fence) and world.ms < received_ms + 3_000
    world.crash("m1")
    assert_hidden_for_its_time(world, received_ms)


def test_clocks_that_are_set_back_while_a_new_owner_is_cut_off_make_no_time_pass() -> None:
    """P2: no ping has measured them anew when the answers to its Fence come."""
    world = World(managers=2)
    world.ask(SEND)
    assert len(receive(world)) == 1
    received_ms = world.ms
    world.loses = lambda source, target, message: isinstance(message, Fence)
    world.crash("m1")
    world.run(500)
    for node in world.nodes:
        world.unlink("m2", node)
    set_clocks(world, -5_000)
    world.run(20_000)
    world.loses = lambda source, target, message: False
    for node in world.nodes:
        world.link("m2", node)
    assert_hidden_for_its_time(world, received_ms)


@pytest.mark.parametrize("takeover", [False, True])
def test_clocks_that_are_set_right_do_not_stop_a_shard(takeover: bool) -> None:
    world = World(managers=2)
    set_clocks(world, MINUTE_MS)
    world.ask(SEND)
    world.run(1_000)
    set_clocks(world, 0)
    if takeover:
        world.crash("m1")
    manager = "m2" if takeover else "m1"
    assert world.ask(SEND, manager=manager, within_ms=5_000) == (Verdict.DONE, None, None)
    world.run(2_000)
    world.ask(SEND, manager=manager)
    (message,) = receive(world, manager)
    assert abs(message.first_received_ms - (EPOCH_MS + world.ms)) < 2_000, "clients see the right Unix time"
    assert receive(world, manager)
    assert receive(world, manager)
    assert receive(world, manager) == []
    world.run(HIDDEN_MS + 1_000)
    assert receive(world, manager), "and timeouts last as long as they should"


def test_an_owner_whose_clock_runs_away_is_replaced() -> None:
    """P2: it could end every visibility timeout at once."""
    world = World(managers=2)
    world.ask(SEND)
    assert len(receive(world)) == 1
    world.managers["m1"].clock.boot_ms += MINUTE_MS
    world.submit(Receive(1, HIDDEN_MS))
    world.run(9_000)
    replica = world.nodes["b"].core.replicas[SHARD]
    assert replica.promised.epoch > 1
    assert abs(replica.machine.now_ms - EPOCH_MS - world.ms) < 12_000
    assert receive(world, "m2") == []


def test_a_clock_that_ran_away_does_not_lead_the_next_owner_astray() -> None:
    """P2: replicas had followed it, because they heard of a commit."""
    world = World(managers=2)
    world.ask(SEND)
    assert len(receive(world)) == 1
    world.managers["m1"].clock.boot_ms += MINUTE_MS
    world.run(2_000)
    world.crash("m1")
    assert receive(world, "m2") == []


def test_clocks_that_were_set_right_before_a_power_failure_do_not_end_timeouts() -> None:
    """P2: nodes that start take for passed what their clocks are ahead of the log."""
    world = World()
    set_clocks(world, -MINUTE_MS)
    world.ask(SEND)
    world.run(3_000)
    assert len(receive(world)) == 1
    set_clocks(world, 0)
    world.run(3_000)
    names = [*world.nodes, *world.managers]
    for name in names:
        world.crash(name)
    for name in names:
        world.start(name)
    assert receive(world) == []


@pytest.mark.parametrize("offset_ms", [-2 * MINUTE_MS, 2 * MINUTE_MS])
def test_clients_of_a_manager_with_a_wrong_clock_are_served(offset_ms: int) -> None:
    """Deadlines are compared with the time that most clocks show."""
    world = World(managers=2)
    world.ask(SEND)
    world.managers["m2"].clock.offset_ms = offset_ms
    world.run(2_000)
    assert world.ask(SEND, manager="m2") == (Verdict.DONE, None, None)


@pytest.mark.parametrize("lost", ["", "c"])
@pytest.mark.parametrize("offset_ms", [-60 * MINUTE_MS, 60 * MINUTE_MS])
def test_clients_of_other_regions_are_served_although_the_owner_s_region_has_a_wrong_time(
    lost: str, offset_ms: int
) -> None:
    """The owner and the node beside it agree. Deadlines of other managers must not seem to have passed."""
    world = World(managers=2)
    world.ask(SEND)
    world.run(2_000)
    if lost:
        world.crash(lost)
    world.managers["m1"].clock.offset_ms = world.nodes["a"].clock.offset_ms = offset_ms
    world.run(2_000)
    assert world.ask(SEND, manager="m2") == world.ask(SEND, manager="m1") == (Verdict.DONE, None, None)


def test_clocks_that_are_wrong_after_a_power_failure_do_not_expire_messages() -> None:
    world = World()
    world.ask(SEND)
    world.run(1_000)
    for name in [*world.managers, *world.nodes]:
        world.crash(name)
    set_clocks(world, 400 * DAY_MS)
    for name in [*world.nodes, *world.managers]:
        world.start(name)
    assert len(receive(world)) == 1
    assert world.nodes["a"].core.replicas[SHARD].machine.now_ms <= EPOCH_MS + world.ms + UNCONFIRMED_MS_MAX


@pytest.mark.parametrize("behind_ms", [20_000, 40 * DAY_MS])
def test_a_node_that_restarts_with_a_clock_that_is_behind_can_be_needed(behind_ms: int) -> None:
    """P6: a is lost, the queue was idle, and c does not know how much time has passed."""
    world = World(managers=2)
    world.ask(SEND)
    world.crash("a")
    world.run(30_000)
    world.crash("c")
    world.nodes["c"].clock.offset_ms = -behind_ms
    world.start("c")
    assert world.ask(SEND, within_ms=9_000)[0] is Verdict.DONE
    assert len(receive(world)) == 1
    assert len(receive(world)) == 1
    assert receive(world) == []
    world.run(HIDDEN_MS - 2_000)
    assert receive(world) == [], "nor does time jump"


@pytest.mark.parametrize("factor", [0, 1])
def test_a_new_owner_takes_no_time_that_a_needed_replica_would_refuse(factor: int) -> None:
    """All Unix clocks are set ahead, and outvote the only replica that has followed the shard's time."""
    world = World(managers=2)
    world.ask(SEND)
    world.set_factor(factor)
    world.run(5_000)
    assert len(receive(world)) == 1
    received_ms = world.ms
    world.managers["m2"].pause()
    world.crash("m1")
    set_clocks(world, 3 * MINUTE_MS)
    for node in "bc":
        world.crash(node)
        world.start(node)
    world.managers["m2"].resume()
    assert_hidden_for_its_time(world, received_ms)


def test_clocks_that_are_set_back_before_a_shard_s_first_commit_do_not_stop_it() -> None:
    """Its replicas have the Upgrade in their logs, but have not applied it."""
    world = World(managers=2)
    world.loses = lambda source, target, message: isinstance(message, Append) and message.commit_seq > 0
    world.submit(SEND)
    world.run(100)
    replica = world.nodes["b"].core.replicas[SHARD]
    assert (replica.log.last.seq, replica.committed.seq) == (1, 0)
    world.crash("m1")
    world.loses = lambda source, target, message: False
    set_clocks(world, -MINUTE_MS)
    assert world.ask(SEND, manager="m2")[0] is Verdict.DONE


@pytest.mark.parametrize("ahead_ms", [3_000, MINUTE_MS])
def test_a_log_of_version_1_that_is_ahead_of_all_clocks_can_be_upgraded(ahead_ms: int) -> None:
    """A queue that is restored from an empty log has such a log, too."""
    world = StoppedWorld(OLDEST_DATA, old_log(OLDEST_DATA, "body"))
    set_clocks(world, -ahead_ms)
    world.run(2_000)
    assert len(receive(world, "m2")) == 1


def test_paused_replicas_do_not_outvote_one_that_has_counted_the_time() -> None:
    world = World(managers=2)
    world.ask(SEND)
    assert len(receive(world)) == 1
    received_ms = world.ms
    world.run(1_000)
    for node in "ab":
        world.nodes[node].pause()
    world.submit(SEND)
    world.run(100)
    world.crash("m1")
    world.run(8_000)
    world.submit(SEND, manager="m2")
    for node in "ab":
        world.nodes[node].resume()
    world.run(2_000)
    world.ask(Receive(10, DAY_MS // 2), manager="m2")
    assert_hidden_for_its_time(world, received_ms)


def test_paused_replicas_do_not_make_up_for_an_owner_that_stood_still_with_them() -> None:
    """P2: they see the same as if the Append had waited for them during the whole pause."""
    world = World(managers=2)
    world.ask(SEND)
    world.run(1_000)
    owner = world.managers["m1"]
    for process in (*world.nodes.values(), owner):
        process.pause()
    world.run(8_000)
    owner.clock.boot_ms -= 8_000
    owner.clock.offset_ms -= 8_000
    owner.resume()
    answers, received_ms = world.submit(Receive(1, HIDDEN_MS)), world.ms
    world.run(5)
    for node in world.nodes.values():
        node.resume()
    world.run(20)
    assert answers
    world.crash("m1")
    assert_hidden_for_its_time(world, received_ms)


def test_a_restarted_replica_takes_no_later_step_of_its_unix_clock_for_downtime():
    clock, newest_ms, asked = ShardClock(), 50_000, Now(0, 52_000)
    clock.promise(clock.shard_ms(newest_ms, 0, asked), asked)
    assert clock.shard_ms(newest_ms, 0, Now(300, 232_300)) == 52_300
    assert clock.shard_ms(newest_ms, 0, Now(300, 51_000)) == 51_000, "a clock that was ahead may be corrected"


@pytest.mark.parametrize("stale", ["b", "bc"])
@pytest.mark.parametrize("lost_ms", [500, 900, 1_500, 5_000])
def test_time_that_the_last_owner_has_lost_is_not_made_up(stale, lost_ms):
    clocks = dict.fromkeys("abc", (50_000, 50_000))
    now = Fake(clock_ms=50_000, monotonic_ms=0)
    env = Fake(now=now, clock=Fake(hear=lambda node, *_: clocks[node], node_clocks=lambda: clocks))
    both = {"clock_ms": 50_000, "time_ms": 1, "leeway_ms": 0, "incarnation": "1"}
    answers = dict.fromkeys(stale, Fake(last=1, shard_ms=50_000, unix_offset_ms=0, **both))
    answers["a"] = Fake(last=2, shard_ms=50_000 - lost_ms, unix_offset_ms=lost_ms * (lost_ms >= 1_000), **both)
    time = ShardTime(env, answers)
    for node, answer in answers.items():
        time.hear(node, answer, 0)
    assert time.offset_ms() == 50_000 - lost_ms


def test_a_wiped_replica_cannot_stand_in_for_one_that_refuses_the_time() -> None:
    world = World()
    world.ask(SEND)
    world.run(2_000)
    world.crash("m1")
    set_clocks(world, 3 * MINUTE_MS)
    world.crash("b")
    world.start("b")
    world.replace_store("c")
    world.start("m1")
    world.run(500)
    assert world.ask(SEND)[0] is Verdict.DONE


@pytest.mark.parametrize("stopped_ms", [5_000, 9_000, 20_000])
def test_a_lone_witness_knows_that_the_owner_had_just_stood_still(stopped_ms: int) -> None:
    world = World(managers=2)
    world.ask(SEND)
    world.run(1_000)
    world.unlink("m1", "c")
    world.crash("m2")
    owner = world.managers["m1"]
    owner.pause()
    world.run(stopped_ms)
    owner.clock.boot_ms -= stopped_ms
    owner.resume()
    assert len(receive(world)) == 1
    visible_ms = world.ms + HIDDEN_MS
    for name in ("a", "m1"):
        world.crash(name)
    world.start("m2")
    assert receive(world, "m2") == []
    world.run(visible_ms - world.ms - 100)
    assert receive(world, "m2") == []


@pytest.mark.parametrize("restarted", ["c", "bc"])
def test_restarted_replicas_do_not_outvote_a_witness_after_all_clocks_were_set(restarted: str) -> None:
    world = World(managers=2)
    world.ask(SEND)
    world.run(1_000)
    assert len(receive(world)) == 1
    received_ms = world.ms
    world.run(100)
    for name in ("m1", "m2", *"bc"):
        world.crash(name)
    set_clocks(world, MINUTE_MS)
    for name in (*restarted, "m2"):
        world.start(name)
    assert_hidden_for_its_time(world, received_ms)
