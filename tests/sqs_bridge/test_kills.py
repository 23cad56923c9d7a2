"""100,000 messages each way, while bridges, a region and the other side are killed. Half of them are FIFO messages."""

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
from tests.sqs_bridge.servers import WAIT_S, Queue, Server, Sqs
from tests.waiting import wait_for

pytestmark = [pytest.mark.cluster, pytest.mark.long, pytest.mark.timeout(7200)]

MESSAGES = 100_000
GROUPS = 97
KILLS = 12
BACKLOG_MAX = {"moto": 300, "shadowq": 3_000}
"""Each call to moto costs as much as its queue is deep."""


@dataclass
class Flow:
    source: Queue
    target: Queue
    backlog_max: int
    stop: Event
    arrived: dict[str, tuple[int, str]] = field(default_factory=dict)
    """(number, deduplication id) by the target's message id, in the order of arrival."""
    numbers: set[int] = field(default_factory=set)

    def produce(self) -> None:
        for start in range(0, MESSAGES // 2, 10):
            while start - len(self.numbers) > self.backlog_max:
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
        assert self.numbers == set(range(MESSAGES // 2))
        return len(self.arrived) - len(self.numbers)

    def check_order(self) -> None:
        """A repeat with its original's deduplication id does not count: moto forgets an id with its message."""
        groups = defaultdict(list)
        for number, _ in dict.fromkeys(self.arrived.values()):
            groups[number % GROUPS].append(number)
        assert all(numbers == sorted(set(numbers)) for numbers in groups.values())


@pytest.fixture(params=["shadowq", "moto"])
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


def test_100000_messages_each_way(cluster: LocalCluster, peers: list[Server], bridge) -> None:
    kind, stop, flows, options = peers[0].kind, Event(), [], ""
    cluster.wait_ready()
    for peer, (direction, fifo) in zip(cycle(peers), product(("inward", "outward"), (False, True))):
        name = Sqs(cluster.endpoints["a"]).create(fifo=fifo, PreferredPrimaryRegion="a").name
        ends = [peer.create(fifo=fifo), Sqs(cluster.endpoints["c"]).queue(name)]
        options += f" --from-sqs {ends[0].url}={name}" if direction == "inward" else f" --to-sqs {name}={ends[0].url}"
        flows.append(Flow(*(ends if direction == "inward" else reversed(ends)), BACKLOG_MAX[kind], stop))
    region = [name for name in cluster.names if name.endswith("-a")]
    assert len(region) == 2
    bridges = [bridge(options), bridge(options)]

    def arrived() -> int:
        assert not [one.exception() for one in clients if one.done() and one.exception()]
        assert all(one.process.poll() is None for one in bridges)
        return sum(len(flow.numbers) for flow in flows)

    def await_each_way(messages: int) -> None:
        while (before := arrived()) < 2 * messages:
            wait_for(lambda: arrived() > before, WAIT_S, "messages move")

    with ThreadPoolExecutor(8) as threads:
        clients = [threads.submit(work) for flow in flows for work in (flow.produce, flow.consume)]
        try:
            for turn in range(1, KILLS + 1):
                await_each_way(MESSAGES * turn // (KILLS + 2))
                bridges[-1].shows("route_up", 4)
                print(f"{time.strftime('%X')} kill {turn}:", *(len(flow.numbers) for flow in flows), flush=True)
                if turn == 3:
                    cluster.kill(*region)
                for name in region if turn == 5 else ():
                    cluster.launch(name)
                if turn in {2, 7}:
                    kill_and_restart(peers)
                bridges.pop(0).kill()
                bridges.append(bridge(options))
            await_each_way(MESSAGES)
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
    assert standard_out <= KILLS * Rules(0).lanes * TRANSFER_MESSAGES_MAX
    assert fifo_out == 0 or kind == "moto"
