"""A long poll costs nothing while it waits, and what its renewals once bounded is still bounded. m1 owns the queue."""

from collections import Counter

import pytest

from distribution_manager.core.limits import PINNED_RESULTS_MAX, WAIT_GRID_MS_MAX
from distribution_manager.core.manager_messages import Forward, Reply, Verdict
from distribution_manager.core.request import on_grid
from shadowq.protocol.commands import Batch, ChangeVisibility, Content, Receive, Send
from shadowq.protocol.limits import OPERATION_HOLD_MS, PULSE_INTERVAL_MS, WAIT_MS_MAX
from shadowq.protocol.node_messages import Append, Confirm, Stale
from tests.simulation.cluster.cluster import SHARD
from tests.simulation.cluster.sharded_world import ShardedWorld, bodies
from tests.simulation.cluster.virtual_cluster import World

EMPTY = (Verdict.DONE, Batch([]))
SEND = Send([Content("body", group_id="g", deduplication_id="d")])


def serving(name="q", **options):
    world = World(3, name, **options)
    world.ask(Receive())
    world.run(3_000)
    return world


def poll(world, manager):
    """Returns the poll, and the list that gets its answer."""
    polls, answers, one = [], [], world.managers[manager]
    one.step(
        lambda: polls.append(one.core.receive(SHARD, Receive(), WAIT_MS_MAX, lambda _, *rest: answers.append(rest)))
    )
    return polls[0], answers


def traffic(world, duration_ms):
    """Counts the messages by their type, and the managers' alarms."""
    world.sent.clear()
    alarms = sum(manager.alarms for manager in world.managers.values())
    world.run(duration_ms)
    alarms = sum(manager.alarms for manager in world.managers.values()) - alarms
    return Counter(type(message) for *_, message in world.sent) + Counter(alarms=alarms)


@pytest.mark.parametrize("make", [serving, lambda: serving("q.fifo"), ShardedWorld], ids=["standard", "fifo", "shards"])
def test_waiting_adds_no_message_to_those_of_an_idle_cluster(make):
    world = make()
    world.ask(Receive())
    world.run(8_000)
    idle = traffic(world, 10_000)
    answers = [world.submit(Receive(), WAIT_MS_MAX, manager) for manager in world.managers for _ in range(20)]
    world.run(5_000)
    waiting = traffic(world, 10_000)
    assert all(waiting[kind] <= idle[kind] for kind in (Forward, Reply, Confirm, Append))
    assert waiting.total() <= 1.02 * idle.total()
    assert waiting["alarms"] <= idle["alarms"] + 2
    assert not any(answers)
    world.run(6_000)
    assert {one[0][:2] == EMPTY for one in answers} == {True}


def test_waits_end_together():
    world, answers = serving(), []
    for _ in range(100):
        answers.append(world.submit(Receive(), 10_000, "m2"))
        world.run(10)
    assert traffic(world, 10_500)[Confirm] <= 3 * (1_000 // WAIT_GRID_MS_MAX + 2)
    assert all(answers)


@pytest.mark.parametrize("wait_ms", [0, 1, 31, 500, 1_000, 7_777, WAIT_MS_MAX])
def test_a_wait_never_becomes_shorter_or_much_longer(wait_ms):
    for now_ms in range(1_000, 1_300):
        assert 0 <= on_grid(now_ms + wait_ms, now_ms) - now_ms - wait_ms <= min(WAIT_GRID_MS_MAX, wait_ms // 32)


def test_shards_share_the_rounds_of_short_polls_and_counts():
    world = ShardedWorld(managers=1)
    shards, manager = world.stored.shard_keys, world.managers["m1"]
    answers = []
    world.sent.clear()
    for number in range(300):
        command = None if number % 2 else Receive()
        manager.step(manager.core.router.send, shards[number % 3], command, lambda *answer: answers.append(answer))
        world.run(1)
    world.run(300)
    assert len(answers) == 300
    assert sum(type(message) is Confirm for *_, message in world.sent) <= 3 * (300 // PULSE_INTERVAL_MS + 2)


def test_the_polls_of_a_frozen_manager_take_no_messages():
    world = serving()
    poll(world, "m2")
    world.run(100)
    world.managers["m2"].pause()
    world.run(1_500)
    world.ask(SEND)
    assert bodies(world.ask(Receive())) == ["body"]


def test_repeated_polls_leave_no_attempts_behind_that_delay_a_message():
    """The owner has only seemed to be silent, so it still has the first attempts."""
    world = serving()
    polls = [poll(world, "m2") for _ in range(20)]
    world.run(100)
    asker = world.managers["m2"]
    asker.step(asker.core.router.forwarding.recall, "m1")
    world.run(500)
    log = world.nodes["a"].core.replicas[SHARD].log
    before = log.last.seq
    world.ask(SEND)
    world.run(500)
    assert [bodies(answers[0]) for _, answers in polls if answers] == [["body"]]
    assert log.last.seq == before + 1


@pytest.mark.parametrize("manager", ["m1", "m2"])
@pytest.mark.parametrize("is_told", [True, False])
def test_an_owner_that_etcd_does_not_tell_of_its_successor_gives_its_polls_up(manager, is_told):
    """Without the nodes' notice, the wake-up would be lost."""
    world = serving()
    _, answers = poll(world, manager)
    world.run(100)
    world.delays["watch", "m1"] = world.delays["watch", "m2"] = 60_000
    world.loses = lambda source, target, message: not is_told and type(message) is Stale
    world.managers["m3"].take(SHARD)
    world.run(300)
    world.ask(SEND, manager="m3")
    world.run(1_500)
    assert list(map(bodies, answers)) == [["body"]] * is_told


def test_staggered_polls_pin_a_bounded_number_of_results():
    world, polls, most = serving(), [], 0
    for _ in range(24):
        polls.append(poll(world, "m2"))
        for _ in range(PINNED_RESULTS_MAX // 8):
            world.submit(ChangeVisibility([(1, 1, 1_000)]), manager="m2")
        world.run(250)
        sessions = world.nodes["a"].core.replicas[SHARD].machine._state.sessions.by_id.values()
        most = max(most, *(len(session.results) for session in sessions))
    assert PINNED_RESULTS_MAX // 2 < most <= 1.3 * PINNED_RESULTS_MAX
    assert not any(answers for _, answers in polls)


def test_a_long_wait_does_not_count_as_overload_when_a_backlog_appears():
    world = serving(delays={("m1", "m2"): 20, ("m2", "m1"): 20})
    answers = [world.submit(Receive(), WAIT_MS_MAX, "m2") for _ in range(100)]
    world.ask(Send([Content("x" * 100_000, delay_ms=10_000)] * 5))
    for _ in range(19):
        world.submit(Send([Content("x" * 100_000, delay_ms=10_000)] * 5))
    for _ in range(130):
        world.run(100)
        assert not world.managers["m2"].core.views.is_unanswered(SHARD)
    assert [len(bodies(one[0])) for one in answers] == [1] * 100


@pytest.mark.parametrize("manager", ["m1", "m2"])
def test_a_wait_can_be_ended_without_a_log_entry(manager):
    world = serving()
    begun, answers = poll(world, manager)
    world.run(100)
    world.managers[manager].step(begun.end_wait)
    assert not traffic(world, 50)[Append]
    assert [answer[:2] for answer in answers] == [EMPTY]


@pytest.mark.parametrize("after_ms", range(8))
def test_an_ended_wait_strands_no_message(after_ms):
    world = serving()
    begun, answers = poll(world, "m2")
    world.run(100)
    world.submit(SEND)
    world.run(after_ms)
    world.managers["m2"].step(begun.end_wait)
    world.run(500)
    assert bodies(answers[0]) + bodies(world.ask(Receive())) == ["body"]


def test_a_poll_that_finds_no_owner_fails_as_soon_as_any_call():
    world = serving()
    _, answers = poll(world, "m2")
    world.run(100)
    for name in "m1", "a", "c":
        world.crash(name)
    world.run(OPERATION_HOLD_MS + 1_000)
    assert [verdict for verdict, *_ in answers] == [Verdict.EXPIRED]


def test_polls_that_were_hung_up_leave_the_owner_at_once():
    world = serving()
    begun, _ = poll(world, "m2")
    world.run(100)
    assert world.managers["m1"].leader(SHARD).waiting == 1
    world.managers["m2"].step(begun.hang_up)
    world.run(100)
    assert world.managers["m1"].leader(SHARD).waiting == 0


def test_a_lone_caller_does_not_wait_for_heartbeats():
    world = serving(delays={way: 8 for node in "bc" for way in (("m1", node), (node, "m1"))})
    for _ in range(10):
        assert world.ask(Receive(), within_ms=20)[:2] == EMPTY
