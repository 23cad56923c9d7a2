"""Empty answers and counts: a quorum must confirm the owner first."""

from __future__ import annotations

from distribution_manager.core.manager_messages import Verdict
from shadowq.protocol.commands import Batch, Content, Receive, Send
from shadowq.protocol.node_messages import Confirmed
from tests.simulation.cluster.cluster import SHARD
from tests.simulation.cluster.virtual_cluster import World

SEND = Send([Content("body")])
EMPTY = Batch([])


def test_a_distant_quorum_confirms_an_empty_answer() -> None:
    """P6: without the near shadow, a round trip to the quorum takes longer than RESULT_BOUND_MS."""
    world = World(delays={("m1", "c"): 170})
    world.ask(SEND)
    world.crash("b")
    world.ask(Receive(10))
    assert world.ask(Receive(10)) == (Verdict.DONE, EMPTY, None)
    assert world.ask(None)[2].held == 1


def test_a_round_completes_although_newer_rounds_have_begun() -> None:
    """P6: with many shards, several rounds begin within one round trip."""
    world = World(delays={("m1", "b"): 60, ("m1", "c"): 60})
    world.ask(SEND)
    world.ask(Receive(10))
    answers = world.submit(Receive(10))
    for _ in range(1_000):
        world.run(1)
        world.managers["m1"].step(world.managers["m1"].core._read_index.want, "another/0")
    assert answers == [(Verdict.DONE, EMPTY, None)]


def test_an_unanswered_round_is_repeated() -> None:
    """P6: nothing else happens in this shard, so the owner must set its own alarm."""
    world = World()
    world.ask(SEND)
    world.ask(Receive(10))
    world.run(1_000)
    lost: list[object] = []

    def loses(source: str, target: str, message: object) -> bool:
        if isinstance(message, Confirmed) and len(lost) < 2:
            lost.append(message)
            return True
        return False

    world.loses = loses
    assert world.ask(Receive(10)) == (Verdict.DONE, EMPTY, None)
    assert len(lost) == 2


def test_late_answers_count_but_only_for_requests_from_before_their_round() -> None:
    """P6, P8: nodes on PostgreSQL answer after a commit, which may always take longer than RESULT_BOUND_MS."""
    world = World()
    world.ask(SEND)
    world.ask(Receive(10))
    world.run(1_000)
    late: dict[str, Confirmed] = {}

    def holds_back(source: str, target: str, message: object) -> bool:
        if isinstance(message, Confirmed):
            late.setdefault(source, message)
        return isinstance(message, Confirmed)

    world.loses = holds_back
    before = world.submit(Receive(10))
    world.run(100)
    after = world.submit(Receive(10))
    world.run(600)
    manager = world.managers["m1"]
    for node, message in list(late.items()):
        manager.step(manager.core._read_index.confirmed, node, message)
    world.run(10)
    assert (before, after) == ([(Verdict.DONE, EMPTY, None)], [])
    world.loses = lambda *_: False
    world.run(600)
    assert after == before


def test_a_refused_confirmation_tells_an_owner_that_it_was_replaced() -> None:
    """P6, P8: the old owner sends only Confirms, and hears nothing from etcd. Its clients must still get an answer."""
    world = World(managers=2)
    world.ask(SEND)
    world.ask(Receive(10))
    world.run(100)
    world.managers["m1"].etcd.watch.interrupted = True
    world.managers["m2"].take(SHARD)
    world.run(500)
    assert world.ask(Receive(10), within_ms=3_000) == (Verdict.DONE, EMPTY, None)
