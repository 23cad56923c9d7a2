"""The fleet benchmark must offer the workload that it describes, and must not flatter a system that loses calls."""

from __future__ import annotations

import asyncio
import itertools
from collections import Counter
from typing import Any

import pytest

from benchmarks.fleet import generator, scale
from benchmarks.fleet.results import Row, Series
from benchmarks.fleet.workload import Workload
from benchmarks.harness.network import REGIONS


def row(rate: int, p99_s: float = 0.1, cores: float = 1.0, missing: int = 0) -> Row:
    return Row(rate, 10 * rate, {"servers": cores}, 0.05, 0.1, 0.05, p99_s, {}, {}, missing)


def test_the_first_consumers_cover_every_queue() -> None:
    workload = Workload()
    queues = [queue for _, queue in workload.places(REGIONS)]
    assert len(queues) == workload.consumers
    assert queues[: workload.queues] == list(workload.homes())
    assert min(Counter(queues).values()) >= 5


def test_sends_have_the_rate_and_the_skew() -> None:
    sends = list(itertools.islice(Workload().sends(100, REGIONS), 20_000))
    counts = Counter(send.queue for send in sends)
    assert sends[-1].after_s == pytest.approx(200, rel=0.05)
    assert counts["q0"] / counts["q3"] == pytest.approx(4, rel=0.15)
    assert not list(Workload().sends(0, REGIONS))


@pytest.mark.parametrize("bad", [row(200, p99_s=0.3), row(200, missing=1)])
def test_the_highest_rate_ends_at_the_first_miss(bad: Row) -> None:
    assert Series("", "", rows=[row(0), row(100), bad, row(300)]).highest_rate() == 100


def test_the_cost_of_a_message_leaves_out_waiting() -> None:
    series = Series("", "", rows=[row(0, cores=0.5), row(100, cores=0.75)])
    assert [series.message_ms(one) for one in series.rows] == [None, 2.5]


@pytest.mark.parametrize("limit", [0, 12, 49, 50, 190, 700])
def test_the_search_ends_close_to_the_limit(limit: int) -> None:
    carried = missed = 0
    while rate := scale.next_rate(50, carried, missed):
        carried, missed = (rate, missed) if rate <= limit else (carried, rate)
    assert carried <= limit < missed
    assert not carried or missed <= max(carried * scale.RESOLUTION, carried + 1)


def test_a_process_with_few_of_its_regions_sends_is_underused() -> None:
    percents = Counter({"node-a": 80, "node-a.2": 20, "node-b": 60, "node-b.2": 40, "manager-a": 10})
    assert scale.underused(list(percents), percents) == ["node-a.2"]


async def test_a_send_is_delivered_or_failed_or_missing(monkeypatch: pytest.MonkeyPatch) -> None:
    fates, done = ["delivered", "refused", "lost", "unanswered"], asyncio.Event()

    class Clients:
        async def send(self, _region: str, _queue: str, body: bytes) -> None:
            fate = fates.pop() if fates else "delivered"
            if not fates:
                done.set()
            if fate == "delivered":
                measuring.arrived(body, None)
            elif fate == "refused":
                raise ConnectionError
            elif fate == "unanswered":
                await asyncio.Event().wait()

    monkeypatch.setattr(generator, "DRAIN_S_MAX", 0)
    monkeypatch.setattr(generator.gc, "freeze", lambda: None)
    clients: Any = Clients()
    measuring = generator.Generator(clients, Workload(), {})
    measured = await measuring.measure(1000, done.wait)
    assert (measured.failed, measured.missing) == ({"send": 2}, 1)
