"""Replicas learn of every commit, and owners of its effect, without a timer or a summary for each entry."""

import pytest

from distribution_manager.core import commit_notices
from distribution_manager.core.commit_notices import CommitNotices
from distribution_manager.core.limits import (
    COMMIT_NOTICE_MS,
    SUMMARY_AGE_MS,
    SUMMARY_AGE_MS_MAX,
    SUMMARY_MESSAGES_MIN,
    TIMERS_PER_TURN_MAX,
)
from distribution_manager.core.timers import Timers
from shadowq.protocol.commands import Content, Delete, Purge, Receive, Send
from shadowq.protocol.limits import PULSE_INTERVAL_MS
from shadowq.protocol.node_messages import Applied
from tests.simulation.cluster.cluster import SHARD
from tests.simulation.cluster.virtual_cluster import World

SEND = Send([Content("body")])
LATE_MS = PULSE_INTERVAL_MS


def rounds_of(commits):
    """``commits``: the shards by time. Returns the shards that got a notice, by time."""
    timers, now, rounds = Timers(), [0], {}
    notices = CommitNotices(timers, lambda: now[0])
    notices.send = lambda shard: rounds.setdefault(now[0], []).append(shard)
    for now[0] in range(max(commits) + 2 * COMMIT_NOTICE_MS):
        for shard in commits.get(now[0], ()):
            notices.committed(shard, now[0])
        for ring in timers.take_due(now[0]):
            ring()
    assert timers.next_ms() is None
    return rounds


def test_shards_share_their_notices():
    rounds = rounds_of({ms: [str(ms)] for ms in range(COMMIT_NOTICE_MS)})
    waits = [ms - int(shard) for ms, shards in rounds.items() for shard in shards]
    assert len(rounds) <= COMMIT_NOTICE_MS // PULSE_INTERVAL_MS + 1
    assert len(waits) == COMMIT_NOTICE_MS
    assert COMMIT_NOTICE_MS <= min(waits) <= max(waits) <= COMMIT_NOTICE_MS + LATE_MS


def test_a_busy_shard_needs_no_notice_and_delays_no_other():
    rounds = rounds_of({0: ["busy", "quiet"], 400: ["busy"], 800: ["busy"], 5_000: ["quiet"]})
    assert {ms - COMMIT_NOTICE_MS: shards for ms, shards in rounds.items()} == {
        0: ["quiet"],
        800: ["busy"],
        5_000: ["quiet"],
    }


def test_a_turn_sends_a_bounded_number():
    rounds = rounds_of({0: map(str, range(TIMERS_PER_TURN_MAX + 1))})
    assert [len(shards) for shards in rounds.values()] == [TIMERS_PER_TURN_MAX, 1]


def serving():
    world = World()
    world.ask(SEND)
    world.run(2_000)
    world.sent.clear()
    return world, world.managers["m1"].core.ownership.leader(SHARD)


@pytest.mark.parametrize(
    ("pause_ms", "sends_per_summary"),
    [(20, SUMMARY_AGE_MS // 20), (100, SUMMARY_MESSAGES_MIN), (400, SUMMARY_AGE_MS_MAX // 400)],
)
def test_a_stream_of_sends_brings_few_summaries_and_ends_with_an_exact_one(pause_ms, sends_per_summary):
    (world, leader), total = serving(), 3 * sends_per_summary + 1
    for count in range(2, total + 1):
        world.submit(SEND)
        world.run(pause_ms)
        assert count - leader.summary.held <= sends_per_summary + 2
    assert 2 <= sum(isinstance(message, Applied) for *_, message in world.sent) <= 4
    world.run(COMMIT_NOTICE_MS + LATE_MS)
    assert leader.summary.held == total
    assert [node.core.replicas[SHARD].machine.messages() for node in world.nodes.values()] == [total] * 3


@pytest.fixture
def notified_among_many(monkeypatch):
    world, leader = serving()
    monkeypatch.setattr(commit_notices, "MANY_SHARDS_MIN", 1)
    world.ask(Receive(10))
    world.ask(SEND)
    world.run(COMMIT_NOTICE_MS + 2 * LATE_MS)
    assert leader.summary.ready == 0
    return world, leader


def test_among_many_busy_shards_the_notice_is_on_time_and_the_summary_follows(notified_among_many):
    world, leader = notified_among_many
    assert [node.core.replicas[SHARD].machine.messages() for node in world.nodes.values()] == [2] * 3
    world.run(SUMMARY_AGE_MS_MAX)
    assert leader.summary.ready == 1
    assert SHARD not in world.managers["m1"].core.env.commit_notices


def test_no_receive_waits_for_a_postponed_summary(notified_among_many):
    world, _ = notified_among_many
    assert [len(world.ask(Receive(10), within_ms=50)[1].messages) for _ in range(2)] == [1, 0]


def test_an_idle_owner_keeps_no_entry():
    _, leader = serving()
    assert leader.replication.window_bytes == 0


def test_a_receive_finds_the_messages_that_no_summary_has_counted():
    world, leader = serving()
    world.ask(Receive(10))
    for _ in range(5):
        world.ask(SEND)
    assert leader.summary.ready == 0
    assert len(world.ask(Receive(10), within_ms=50)[1].messages) == 5


def test_a_cycle_brings_one_summary_and_the_last_delete_another():
    world, leader = serving()
    for _ in range(10):
        world.ask(SEND)
        _, batch = world.ask(Receive(10))[:2]
        world.ask(Delete([(one.key, one.delivery) for one in batch.messages]))
    assert sum(isinstance(message, Applied) for *_, message in world.sent) <= 11
    world.run(COMMIT_NOTICE_MS + LATE_MS)
    assert leader.summary.held == 0


def test_a_stream_of_sends_does_not_hide_a_delete_for_long():
    world, leader = serving()
    (message,) = world.ask(Receive(10))[1].messages
    world.ask(Delete([(message.key, message.delivery)]))
    for _ in range(COMMIT_NOTICE_MS // 50 + 2):
        world.submit(SEND)
        world.run(50)
    assert leader.summary.in_flight == 0


def test_any_other_command_brings_a_summary_with_the_next_entry():
    world, leader = serving()
    world.ask(None)
    world.ask(Purge())
    world.ask(SEND)
    world.run(20)
    assert leader.summary.held == 0


def test_an_acting_replica_that_catches_up_by_one_committed_entry_sends_a_summary():
    world, leader = serving()
    world.ask(None)
    world.delays["m1", "a"] = 10
    world.loses = lambda source, target, message: target == "a"
    world.ask(SEND)
    world.loses = lambda source, target, message: False
    world.ask(SEND)
    while leader.replication.keeps_up("a"):
        world.run(1)
    world.ask(SEND)
    world.run(5_000)
    assert (leader.replication.acting, leader.summary.held) == ("a", 4)
