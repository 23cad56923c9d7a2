"""Replicas learn of every commit, and owners of its effect, without a timer or a summary for each entry."""

from distribution_manager.core.commit_notices import ROUNDS_PER_NOTICE_MAX, CommitNotices
from distribution_manager.core.limits import COMMIT_NOTICE_MS, SUMMARY_AGE_MS, TIMERS_PER_TURN_MAX
from distribution_manager.core.timers import Timers
from shadowq.protocol.commands import Content, Purge, Receive, Send
from shadowq.protocol.node_messages import Applied
from tests.cluster.cluster import SHARD
from tests.cluster.virtual_cluster import World

SEND = Send([Content("body")])
LATE_MS = COMMIT_NOTICE_MS // ROUNDS_PER_NOTICE_MAX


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
    assert len(rounds) <= ROUNDS_PER_NOTICE_MAX + 1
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


def test_a_stream_of_sends_brings_few_summaries_and_ends_with_an_exact_one():
    world, leader = serving()
    for count in range(2, 32):
        world.submit(SEND)
        world.run(SUMMARY_AGE_MS // 10)
        assert count - leader.summary.held <= 12
    assert 2 <= sum(isinstance(message, Applied) for *_, message in world.sent) <= 4
    world.run(COMMIT_NOTICE_MS + LATE_MS)
    assert leader.summary.held == 31
    assert [node.core.replicas[SHARD].machine.messages() for node in world.nodes.values()] == [31] * 3


def test_a_receive_finds_the_messages_that_no_summary_has_counted():
    world, leader = serving()
    world.ask(Receive(10))
    for _ in range(5):
        world.ask(SEND)
    assert leader.summary.ready == 0
    assert len(world.ask(Receive(10), within_ms=50)[1].messages) == 5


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
