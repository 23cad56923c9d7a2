"""Only an operation that no owner can have logged is refused. One that would wait in vain is refused in time."""

from __future__ import annotations

import pytest

from distribution_manager.core.manager_messages import Reply, Verdict
from distribution_manager.core.overload.admission import Admission, Decision
from distribution_manager.core.routing.flow_control import OVERLOADED, FlowControl
from distribution_manager.core.routing.nearby_replica import NearbyReplicas
from shadowq.protocol.commands import Batch, Content, Receive, Send
from shadowq.protocol.limits import OPERATION_HOLD_MS
from tests.simulation.cluster.cluster import SHARD
from tests.simulation.cluster.virtual_cluster import World

DONE = (Verdict.DONE, None, None)


def overload(monkeypatch):
    """From now on every path is full, and its queue is too long for whatever may be refused."""

    decide = Admission.decide

    def refuse_if_possible(admission, queue, waiter, reserve):
        return Decision.REFUSE if waiter.refusable else decide(admission, queue, waiter)

    def offer(flow, request):
        request.path, request.cost = flow._path_of(request), 1
        flow._enqueue(request.path, request)
        flow.opened[flow._path_of(request)] = None

    monkeypatch.setattr(FlowControl, "offer", offer)
    monkeypatch.setattr(Admission, "decide", refuse_if_possible)


@pytest.mark.parametrize("unlinked", [(), ("m1", "a", "b", "c")], ids=["direct", "through a third manager"])
def test_a_send_that_a_dead_owner_has_committed_is_not_refused(unlinked, monkeypatch):
    """With two replicas the successor needs etcd, which is slow. Meanwhile it turns requests down."""
    world = World(3, delays={("m1", "m2"): 20})
    world.ask(None)
    world.set_factor(1)
    world.run(5_000)
    for peer in unlinked:
        world.unlink("m3", peer)
    world.loses = lambda source, _, message: source == "m1" and isinstance(message, Reply)
    world.run(500)
    committed = world.submit(Send([Content("first")]), manager="m3")
    world.run(700)
    overload(monkeypatch)
    assert world.ask(Send([Content("second")]), manager="m3")[1] == OVERLOADED
    world.delays |= {(manager, "etcd"): 1_500 for manager in ("m2", "m3")}
    world.crash("m1")
    world.run(OPERATION_HOLD_MS)
    assert committed == [DONE]
    assert world.nodes["a"].core.replicas[SHARD].machine.messages() == 1


@pytest.mark.parametrize("manager", ["m1", "m2"])
@pytest.mark.parametrize(("body_bytes", "are_throttled"), [(100, False), (200_000, True)])
def test_receives_of_an_always_visible_message_get_it_or_are_throttled(manager, body_bytes, are_throttled):
    world = World(2, delays={("m1", peer): 100 for peer in ("b", "c", "m2")})
    world.run(1_000)
    assert world.ask(Send([Content("x" * body_bytes)])) == DONE
    calls = [world.submit(Receive(1, 0), manager=manager) for _ in range(200)]
    world.run(OPERATION_HOLD_MS + 1_000)
    results = [result for ((_, result, _),) in calls]
    deliveries = sorted(one.messages[0].delivery for one in results if type(one) is Batch)
    assert len(deliveries) + results.count(OVERLOADED) == len(calls)
    assert (OVERLOADED in results) == are_throttled
    assert world.ask(Receive(1))[1].messages[0].delivery == len(deliveries) + 1, "a refused receive takes nothing"


def test_an_owner_leaves_refusals_for_overload_to_the_clients_manager(monkeypatch):
    monkeypatch.setattr(NearbyReplicas, "choose", lambda *_: "")  # so the owner replies with every result
    world = World(2, delays={("m1", peer): 100 for peer in ("b", "c", "m2")})
    world.run(1_000)
    assert world.ask(Send([Content("x" * 200_000)])) == DONE
    for _ in range(200):
        world.submit(Receive(1, 0), manager="m2")
    world.run(OPERATION_HOLD_MS + 1_000)
    results = [message.result for _, _, message in world.sent if isinstance(message, Reply)]
    assert any(type(one) is Batch for one in results)
    assert OVERLOADED not in results
