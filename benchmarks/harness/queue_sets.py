"""Calls to each of many queues."""

from __future__ import annotations

import asyncio
import itertools
import time
from collections.abc import Awaitable, Callable, Iterable

from benchmarks.harness.client import SqsClient
from benchmarks.harness.measuring import Timings

CALLERS = 32
BODY = "x" * 512


async def each(
    clients: list[SqsClient], names: Iterable[str], what: Callable[[SqsClient, str], Awaitable[object]]
) -> Timings:
    """Calls ``what(client, name)`` for every name, with the clients in turn."""
    turn = itertools.cycle(clients)
    queue = iter(list(names))
    timings = Timings()
    started = time.perf_counter()

    async def caller() -> None:
        for name in queue:
            before = time.perf_counter()
            await what(next(turn), name)
            timings.seconds.append(time.perf_counter() - before)

    await asyncio.gather(*(caller() for _ in range(CALLERS)))
    timings.elapsed = time.perf_counter() - started
    return timings


async def use_once(client: SqsClient, name: str) -> None:
    url = f"http://{client.host}:{client.port}/000000000000/{name}"
    await client.send(url, BODY)
    for message in await client.receive(url):
        await client.delete(url, message["ReceiptHandle"])


def print_rate(what: str, timings: Timings) -> None:
    print(
        f"{what}: {len(timings.seconds)} queues in {timings.elapsed:.1f} s ({timings.per_second:.0f}/s),"
        f" ms p50 {timings.quantile_ms(0.5):.1f} p99 {timings.quantile_ms(0.99):.1f}"
        f" max {timings.quantile_ms(1):.0f}",
        flush=True,
    )
