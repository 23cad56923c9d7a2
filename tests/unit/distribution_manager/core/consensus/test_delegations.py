"""One round trip from any region, and each step of the argument in docs/design/replication.md.

m1 owns the shard, beside node a. m2 is beside node b.
"""

from __future__ import annotations

from itertools import product

import pytest
from msgspec.structs import replace

from distribution_manager.core.manager_messages import Reply, Verdict
from distribution_manager.core.routing.nearby_replica import DELIVERY_MS_MAX
from shadowq.protocol.commands import (
    ChangeVisibility,
    Configure,
    Content,
    Delete,
    Receive,
    Send,
    Settings,
    decode_entry,
)
from shadowq.protocol.limits import MIB, OPERATION_HOLD_MS, PULSE_INTERVAL_MS
from shadowq.protocol.node_messages import Append, Appended, Completed, Delegate, Pong, Token
from tests.simulation.cluster.cluster import SHARD
from tests.simulation.cluster.virtual_cluster import World

TRIP_MS = 100
ONE_TRIP_MS = TRIP_MS + 10
REGIONS = {"m1": "a", "m2": "b", "m3": "c", "a": "a", "b": "b", "c": "c"}
SEND = Send([Content("body", group_id="g", deduplication_id="d")])


def distant(name="q", **options):
    delays = {(one, other): TRIP_MS // 2 for one, other in product(REGIONS, REGIONS) if REGIONS[one] != REGIONS[other]}
    world = World(3, name, delays, **options)
    world.run(1_000)
    world.ask(None)
    world.run(1_000)
    return world


def sent(world, kind):
    return [message for *_, message in world.sent if isinstance(message, kind)]


def bodies(answer):
    return [message.content.body for message in answer[1].messages]


@pytest.mark.parametrize("name", ["q", "q.fifo"])
@pytest.mark.parametrize("manager", ["m1", "m2"])
def test_each_call_takes_one_round_trip(name, manager):
    world = distant(name)

    def ask(command):
        verdict, result, _ = world.ask(command, manager=manager, within_ms=ONE_TRIP_MS)
        assert verdict is Verdict.DONE
        return result

    ask(SEND)
    (message,) = ask(Receive(1)).messages
    ask(ChangeVisibility([(message.key, message.delivery, 60_000)]))
    ask(Delete([(message.key, message.delivery)]))
    assert world.ask(None)[2].held == 0
    world.run(2 * TRIP_MS)
    assert world.managers[manager].core.router.open_requests == 0


@pytest.mark.parametrize("name", ["q", "q.fifo"])
@pytest.mark.parametrize(("producer", "consumer"), list(product(["m1", "m2"], ["m1", "m2", "m3"])))
def test_a_waiting_consumer_gets_the_body_from_its_own_region(name, producer, consumer):
    world = distant(name)
    answers = world.submit(Receive(10), 5_000, consumer)
    world.run(TRIP_MS)
    world.submit(SEND, manager=producer)
    to_owner_ms = TRIP_MS // 2 if (producer, consumer) == ("m2", "m1") else 0
    world.run(ONE_TRIP_MS + to_owner_ms)
    assert list(map(bodies, answers)) == [["body"]]
    world.run(2 * TRIP_MS)
    assert "body" not in repr(sent(world, Reply))


def test_a_receive_that_asked_for_more_does_not_delay_the_next():
    world = distant()
    polls = [world.submit(Receive(10), 5_000) for _ in range(2)]
    for _ in polls:
        world.run(10)
        world.submit(Send([Content("body")]))
    world.run(ONE_TRIP_MS)
    assert [list(map(bodies, answers)) for answers in polls] == [[["body"]]] * 2


@pytest.mark.parametrize("lost", [Delegate, Completed])
def test_without_the_nearby_answer_the_owner_delivers_the_same_message(lost):
    world = distant()
    world.loses = lambda source, target, message: isinstance(message, lost)
    within_ms = TRIP_MS + ONE_TRIP_MS + PULSE_INTERVAL_MS  # The owner's reply rides on its next frame.
    assert world.ask(SEND, manager="m2", within_ms=within_ms)[0] is Verdict.DONE
    (message,) = world.ask(Receive(1), manager="m2")[1].messages
    assert (message.content.body, message.delivery) == ("body", 1)


@pytest.mark.parametrize("is_heard", [True, False])
def test_a_huge_result_waits_longer_for_a_nearby_replica_that_is_heard(is_heard):
    world = distant()
    for _ in range(4):
        world.ask(Send([Content("x" * MIB)]))
    world.run(1_000)
    world.loses = lambda source, target, message: (
        isinstance(message, Completed) or (not is_heard and (source, target) == ("b", "m2"))
    )
    answers = world.submit(Receive(4), manager="m2")
    world.run(DELIVERY_MS_MAX + 6 * TRIP_MS)
    assert len(answers) == (not is_heard)
    world.run(DELIVERY_MS_MAX)
    assert len(bodies(answers[0])) == 4


@pytest.mark.parametrize("slow", ["a", "b"])
def test_one_disk_is_no_quorum(slow):
    world = distant()
    world.delays |= {(slow, "disk"): 2 * TRIP_MS, ("c", "disk"): 2 * TRIP_MS}
    answers = world.submit(SEND, manager="m2")
    world.run(2 * TRIP_MS + TRIP_MS // 2)
    assert answers == []
    world.run(TRIP_MS)
    assert [verdict for verdict, *_ in answers] == [Verdict.DONE]


@pytest.mark.parametrize("change", [{}, {"incarnation": "b2"}, {"token": Token(1, 1)}, {"seq": 99}])
def test_a_node_completes_only_its_own_vote(change):
    world = distant()
    world.loses = lambda source, target, message: isinstance(message, Delegate)
    answers = world.submit(SEND, manager="m2")
    world.run(ONE_TRIP_MS)
    (message,) = sent(world, Delegate)
    world.loses = lambda *_: False
    world.managers["m1"].step(world.managers["m1"].core.env.send, "b", replace(message, **change))
    world.run(TRIP_MS // 2 + 5)
    assert bool(answers) == (not change)


def unknown_to_the_owner():
    """A send is acknowledged, and the owner has heard only of a's copy. c has none."""
    world = distant()
    world.loses = lambda source, target, message: (
        (source == "b" and isinstance(message, Appended)) or (target == "c" and isinstance(message, Append))
    )
    assert world.ask(SEND, manager="m2", within_ms=ONE_TRIP_MS)[0] is Verdict.DONE
    return world


@pytest.mark.parametrize("node", ["a", "b"])
def test_the_owner_dies_before_it_knows_of_the_commit(node):
    world = unknown_to_the_owner()
    for name in ("m1", "m2", node):
        world.crash(name)
    world.loses = lambda *_: False
    assert bodies(world.ask(Receive(10), manager="m3", within_ms=5_000)) == ["body"]


def test_counts_wait_for_what_the_owner_has_delegated():
    world = unknown_to_the_owner()
    counts = world.submit(None)
    world.run(2 * TRIP_MS)
    assert counts == []
    world.loses = lambda *_: False
    world.ask(Delete([]))
    world.run(TRIP_MS)
    assert [summary.held for *_, summary in counts] == [1]


def test_no_set_takes_effect_whose_quorum_lacks_a_delegated_entry():
    leader = unknown_to_the_owner().managers["m1"].core.ownership.leader(SHARD)
    a, _, c = leader.record.replicas
    assert leader.membership._covers_delegated(replace(leader.record, replicas=(a,)))
    assert not leader.membership._covers_delegated(replace(leader.record, replicas=(a, c)))
    assert leader.replication.committed_with("b") == 0


def test_a_late_nearby_answer_delivers_nothing_that_others_may_have():
    world = distant()
    world.ask(Send([Content("body")]))
    world.delays["b", "m2"] = 60
    assert world.ask(Receive(1, 80), manager="m2")[0] is Verdict.EXPIRED
    assert sent(world, Completed)


def test_nothing_is_delegated_without_distance():
    world = World(3)
    world.ask(None)
    world.run(1_000)
    assert world.ask(SEND, manager="m2")[0] is Verdict.DONE
    assert sent(world, Delegate) == []


def test_a_count_that_waits_for_slow_shadows_does_not_demote_the_primary():
    world = distant()
    world.delays |= {("b", "disk"): 300, ("c", "disk"): 300}
    world.submit(SEND, manager="m2")
    world.run(TRIP_MS // 2 + 5)
    counts = world.submit(None)
    world.run(TRIP_MS)
    world.delays |= {("b", "disk"): 0, ("c", "disk"): 0}
    world.run(10_000)
    assert (counts[0][2].held, world.record.primary) == (1, "a")


def test_the_largest_results_come_from_the_nearby_replica_too():
    world = distant()
    for _ in range(30):
        world.ask(Send([Content("x" * 1_000_000)]))
    polls = [world.submit(Receive(10), manager="m2") for _ in range(3)]
    world.run(2_000)
    assert [len(bodies(answers[0])) for answers in polls] == [10] * 3
    assert not any(reply.result for reply in sent(world, Reply))
    assert sum(reply.result_bytes for reply in sent(world, Reply)) == 30_000_000


def test_a_replica_that_has_missed_a_delivery_delays_no_further_ones():
    world = distant()
    world.ask(Send([Content("x"), Content("y")]))
    world.loses = lambda source, target, message: isinstance(message, Completed)
    assert bodies(world.ask(Receive(1), manager="m2")) == ["x"]
    assert bodies(world.ask(Receive(1), manager="m2", within_ms=TRIP_MS + ONE_TRIP_MS)) == ["y"]


@pytest.mark.parametrize(("late_ms", "crossings"), [(400, 0), (2_000, 1)])
def test_a_large_body_crosses_a_congested_link_again_only_if_its_replica_is_very_late(late_ms, crossings):
    world = distant()
    world.ask(Send([Content("x" * 250_000)]))
    world.delays["m1", "b"] = late_ms
    assert len(bodies(world.ask(Receive(1), manager="m2", within_ms=1_700))) == 1
    assert sum(bool(reply.result) for reply in sent(world, Reply)) == crossings


@pytest.mark.slow
@pytest.mark.parametrize(("size", "behind", "crossings"), [(250_000, 4, 0), (250_000, 52, 1), (100, 4, 1)])
def test_a_replica_that_waits_for_credit_delivers_large_bodies_unless_it_is_far_behind(size, behind, crossings):
    world = distant()
    world.ask(Send([Content("x" * size)]))
    for _ in range(60):
        world.submit(Send([Content("y" * 250_000)]))
    world.run(5_000)
    world.loses = lambda source, target, message: (source, target) == ("b", "m1") and isinstance(message, Pong)
    while not world.managers["m1"].leader(SHARD).replication.is_held("b"):
        world.ask(Send([Content("y" * 1_000_000)]))
    for _ in range(behind):
        world.submit(Send([Content("y" * 250_000)]))
    world.run(4 * TRIP_MS)
    answers = world.submit(Receive(1), manager="m2")
    world.run(3 * TRIP_MS)
    world.loses = lambda *_: False
    world.run(2_000)
    assert list(map(bodies, answers)) == [["x" * size]]
    assert sum(bool(reply.result) for reply in sent(world, Reply)) == crossings


def test_the_wait_for_a_late_replica_ends_within_a_short_visibility_timeout():
    world = distant()
    world.ask(Send([Content("x" * 250_000)]))
    world.loses = lambda source, target, message: isinstance(message, Completed)
    assert len(bodies(world.ask(Receive(1, 1_000), manager="m2", within_ms=750))) == 1


def test_sends_to_a_blocked_group_do_not_each_wake_a_consumer():
    world = distant("q.fifo")
    for _ in range(50):
        world.submit(Receive(10), 5_000)
    for number in range(200):
        world.submit(Send([Content("body", group_id="g", deduplication_id=str(number))]))
        world.run(5)
    entries = {data for append in sent(world, Append) for data in append.entries}
    assert sum(type(one.command) is Receive for data in entries for one in decode_entry(data).operations) < 50


@pytest.mark.parametrize("name", ["q", "q.fifo"])
def test_a_delete_with_a_wrong_handle_gets_the_same_answer_in_every_region(name):
    world = distant(name)
    world.ask(SEND)
    (message,) = world.ask(Receive(1))[1].messages
    delete = Delete([(message.key, message.delivery + 1)])
    assert world.ask(delete, manager="m2", within_ms=ONE_TRIP_MS)[:2] == world.ask(delete)[:2]


def test_counts_do_not_pile_up_behind_an_entry_that_the_shadows_cannot_write():
    world = distant()
    world.nodes["b"].disk = world.nodes["c"].disk = "full"
    world.submit(Delete([]), manager="m2")
    world.run(ONE_TRIP_MS)
    counts = [world.submit(None) for _ in range(10)]
    world.run(OPERATION_HOLD_MS + 2_000)
    assert [verdict for ((verdict, *_),) in counts] == [Verdict.EXPIRED] * 10
    assert not world.managers["m1"].core.ownership.leader(SHARD).results.waiting


def test_the_owner_delivers_a_huge_result_at_once_if_its_receive_makes_a_dead_letter():
    world = distant()
    world.ask(Configure(Settings(version=99, max_receive_count=1, dead_letter_queue="dlq")))
    world.ask(Send([Content("poison")]))
    world.ask(Receive(1, 0))
    for _ in range(10):
        world.ask(Send([Content("x" * 1_000_000)]))
    world.run(1_000)
    answers = world.submit(Receive(10, 30_000), manager="m2")
    world.run(400)
    assert len(answers[0][1].messages) == 10
