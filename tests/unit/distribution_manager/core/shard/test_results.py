"""Which replica an owner asks for results, and how it gets them."""

from __future__ import annotations

from typing import Any

from distribution_manager.core.consensus.replication_and_commit import Replication
from distribution_manager.core.manager_messages import Verdict
from distribution_manager.core.request import Request
from distribution_manager.core.shard.results import Results
from distribution_manager.core.shard.sequencer import Sequencer
from shadowq.now import Now
from shadowq.protocol.commands import Batch, Content, Receive, Send, Summary
from shadowq.protocol.limits import MIB, RESULTS_BYTES_MAX
from shadowq.protocol.node_messages import LOG_START, Answered, AnswerState, Token, encode_frame
from tests.simulation.cluster.cluster import SHARD
from tests.simulation.cluster.virtual_cluster import World


def test_a_new_primary_computes_the_results_at_once() -> None:
    world = World(managers=1)
    world.ask(Send([Content("x")]))
    manager = world.managers["m1"]
    replication = manager.leader(SHARD).replication
    assert replication.acting == "a"
    world.managers["m1"].promote(SHARD, "b", "because")
    world.run(1_000)
    assert manager.leader(SHARD).record.primary == "b"
    assert manager.leader(SHARD).replication is replication
    assert replication.acting == "b"
    _, result, _ = world.ask(Receive())
    assert isinstance(result, Batch)
    assert [item.content.body for item in result.messages] == ["x"]


def test_a_distant_new_primary_that_dies_is_replaced() -> None:
    """The former primary still computed the results, so the owner once did not notice that the new one had died."""
    world = World(managers=1)
    world.ask(Send([Content("x")]))
    manager = world.managers["m1"]
    manager.core.env.links.nodes["c"].round_trip.smoothed_ms = 1_000
    manager.promote(SHARD, "c", "because")
    world.run(300)
    assert manager.owners[SHARD].record.primary == "c"
    world.crash("c")
    world.run(3_000)
    assert manager.owners[SHARD].record.primary in {"a", "b"}


def test_many_large_results_are_split_over_several_messages() -> None:
    """P6: one entry may hold many receives of large messages. Results too large for a frame would close the link."""
    world = World()
    large = Send([Content("x" * 1_000_000)])
    for _ in range(40):
        world.ask(large)
    answers = [world.submit(Receive(1)) for _ in range(40)]
    world.run(1_000)
    assert all(len(answer) == 1 for answer in answers)
    assert sum(len(answer[0][1].messages) for answer in answers) == 40
    sizes = [len(encode_frame([message])) for node, target, message in world.sent if target == "m1" and node in "abc"]
    assert max(sizes) < RESULTS_BYTES_MAX + MIB


def test_results_that_nobody_waits_for_are_not_asked_for() -> None:
    """No replica keeps such a result any more. Otherwise the owner would ask for it every 150 ms for ever."""
    world = World()
    env = world.managers["m1"].core.env

    class Unrouted(Request):
        def finish(self, *_: Any) -> None:
            self.finished = True

    request = Unrouted(SHARD, 1, 1, 0, Receive(1), Now(0, 0), 1, expires_ms=1, wait_until_ms=0, hops=0, region="a")
    replication = Replication(SHARD, Token(1, 1), env, LOG_START, [])
    results = Results(env, replication, Sequencer(env, 0, 0, 0), "a", fifo=False)
    results.wait_for(1, [(0, request)])
    request.finish(Verdict.EXPIRED)
    summary = Summary(9, 0, 0, 0, 0, 0, 0, 0, sealed=False)
    results.on_answered("a", Answered(SHARD, Token(1, 1), [(1, 1, AnswerState.PENDING, None)], summary))
    assert not results.waiting


def test_a_repeated_answer_does_not_repeat_the_questions_for_further_results() -> None:
    world = World(managers=1)
    for _ in range(40):
        world.ask(Send([Content("x" * 1_000_000)]))
    answers = [world.submit(Receive(1)) for _ in range(40)]
    while not any(answers):
        world.run(1)
    for _ in range(3):
        world.managers["m1"].leader(SHARD).renew_summary()
    world.run(1_000)
    assert all(answers)
    answered = (message.answers for _, _, message in world.sent if isinstance(message, Answered))
    assert sum(answer[2] is AnswerState.DONE for some in answered for answer in some) <= 40 + 3 * 9
