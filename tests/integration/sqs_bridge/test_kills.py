"""Messages go each way, while bridges, a region and the other side are killed. Half of them are FIFO messages."""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from dataclasses import dataclass, field
from itertools import cycle, product
from threading import Event

import pytest

from shadowq.protocol.transfers import TRANSFER_MESSAGES_MAX
from shadowq_tools.bridge.sqs.route import Rules
from shadowq_tools.local_cluster.cluster import LocalCluster
from tests.integration.sqs_bridge.servers import WAIT_S, Queue, Server, Sqs
from tests.waiting import wait_for

GROUPS = 97
BACKLOG_MAX = {"moto": 300, "shadowq": 3_000}
"""Each call to moto costs as much as its queue is deep."""


@dataclass(frozen=True)
class Plan:
    """``messages``: each way. In each turn a bridge is killed; the other fields name the turns with more faults."""

    messages: int
    turns: int
    region_dies: int
    region_returns: int
    peers_die: tuple[int, ...]


SMALL = Plan(messages=1_500, turns=3, region_dies=2, region_returns=3, peers_die=(1,))
LARGE = Plan(messages=100_000, turns=12, region_dies=3, region_returns=5, peers_die=(2, 7))
LONG = [pytest.mark.long, pytest.mark.timeout(7200)]


@dataclass
class Flow:
    """``allowed``: how many of its messages may be sent so far, so that some are left for every turn."""

    source: Queue
    target: Queue
    messages: int
    backlog_max: int
    stop: Event
    allowed: int = 0
    arrived: dict[str, tuple[int, str]] = field(default_factory=dict)
    """(number, deduplication id) by the target's message id, in the order of arrival."""
    numbers: set[int] = field(default_factory=set)

    def produce(self) -> None:
        for start in range(0, self.messages, 10):
            while start >= self.allowed or start - len(self.numbers) > self.backlog_max:
                if self.stop.wait(0.02):
                    return
            self.source.send(*range(start, start + 10), group=lambda body: int(body) % GROUPS)

    def consume(self) -> None:
        while not self.stop.is_set():
            for message in self.target.consume():
                number, unique = int(message["Body"]), message["Attributes"].get("MessageDeduplicationId", "")
                self.arrived.setdefault(message["MessageId"], (number, unique))
                self.numbers.add(number)

    def repeats(self) -> int:
        assert self.numbers == set(range(self.messages))
        return len(self.arrived) - len(self.numbers)

    def check_order(self) -> None:
        """A repeat with its original's deduplication id does not count: moto forgets an id with its message."""
        groups = defaultdict(list)
        for number, _ in dict.fromkeys(self.arrived.values()):
            groups[number % GROUPS].append(number)
        assert all(numbers == sorted(set(numbers)) for numbers in groups.values())


@pytest.fixture
def peers(request, tmp_path) -> Iterator[list[Server]]:
    """moto serves one request at a time, so each flow gets its own."""
    with ExitStack() as stack:
        folders = [tmp_path / f"peer-{number}" for number in range(4 if request.param == "moto" else 1)]
        yield [stack.enter_context(closing(Server(request.param, folder))) for folder in folders]


def kill_and_restart(peers: list[Server]) -> None:
    for peer in peers:
        peer.close()
    time.sleep(7)
    for peer in peers:
        peer.start()
    for peer in peers:
        peer.call("ListQueues")


@pytest.mark.parametrize(
    ("peers", "plan"),
    [
        pytest.param("shadowq", SMALL, id="small", marks=pytest.mark.slow),
        pytest.param("shadowq", LARGE, id="shadowq", marks=LONG),
        pytest.param("moto", LARGE, id="moto", marks=LONG),
    ],
    indirect=["peers"],
)
def test_every_message_arrives(cluster: LocalCluster, peers: list[Server], plan: Plan, bridge) -> None:
    kind, stop, flows, options = peers[0].kind, Event(), [], ""
    cluster.wait_ready()
    for peer, (direction, fifo) in zip(cycle(peers), product(("inward", "outward"), (False, True))):
        name = Sqs(cluster.endpoints["a"]).create(fifo=fifo, PreferredPrimaryRegion="a").name
        ends = [peer.create(fifo=fifo), Sqs(cluster.endpoints["c"]).queue(name)]
        options += f" --from-sqs {ends[0].url}={name}" if direction == "inward" else f" --to-sqs {name}={ends[0].url}"
        source, target = ends if direction == "inward" else reversed(ends)
        flows.append(Flow(source, target, plan.messages // 2, BACKLOG_MAX[kind], stop))
    region = [name for name in cluster.names if name.endswith("-a")]
    assert len(region) == 2
    bridges = [bridge(options), bridge(options)]
    per_turn = plan.messages // (plan.turns + 2)

    def arrived() -> int:
        assert not [one.exception() for one in clients if one.done() and one.exception()]
        assert all(one.process.poll() is None for one in bridges)
        return sum(len(flow.numbers) for flow in flows)

    def await_each_way(messages: int) -> None:
        """Half a turn's messages more are on their way by then."""
        for flow in flows:
            flow.allowed = (messages + per_turn // 2) // 2
        while (before := arrived()) < 2 * messages:
            wait_for(lambda: arrived() > before, WAIT_S, "messages move")

    with ThreadPoolExecutor(8) as threads:
        clients = [threads.submit(work) for flow in flows for work in (flow.produce, flow.consume)]
        try:
            for turn in range(1, plan.turns + 1):
                bridges[-1].shows("route_up", 4)
                await_each_way(turn * per_turn)
                print(f"{time.strftime('%X')} kill {turn}:", *(len(flow.numbers) for flow in flows), flush=True)
                if turn == plan.region_dies:
                    cluster.kill(*region)
                for name in region if turn == plan.region_returns else ():
                    cluster.launch(name)
                if turn in plan.peers_die:
                    kill_and_restart(peers)
                bridges.pop(0).kill()
                bridges.append(bridge(options))
            await_each_way(plan.messages)
            for flow in flows:
                flow.source.holds(0)
                flow.target.holds(0)
        finally:
            stop.set()
    standard_in, fifo_in, standard_out, fifo_out = repeats = [flow.repeats() for flow in flows]
    print(f"{kind}: repeats in (standard, FIFO) and out: {repeats}")
    for flow in flows[1::2]:
        flow.check_order()
    assert standard_in == fifo_in == 0
    assert standard_out <= plan.turns * Rules(0).pollers * TRANSFER_MESSAGES_MAX
    assert fifo_out == 0 or kind == "moto"
