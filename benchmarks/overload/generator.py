"""Offers loads, each from a process of its own, so that one load's client never delays another's.

Model: the processes connect, and then begin at the same moment. In an open loop, the n-th call is due at a random
moment of the n-th interval: the rate is exact, and two loads do not fall into step.
Invariant: every call that was due is recorded, also if it was never made or answered.
"""

from __future__ import annotations

import asyncio
import contextlib
import gc
import itertools
import multiprocessing
import random
import time
from collections.abc import Callable, Sequence
from multiprocessing.connection import Connection

import uvloop

from benchmarks.harness.network import Network, die_with_parent, raise_priority
from benchmarks.overload.calls import Call, Load, Outcome
from benchmarks.overload.clients import CLIENTS, MakeAttempt
from benchmarks.overload.sdk import Sdk

ANSWER_S_MAX = 15.0
"""Calls that have no answer so long after the load's end have failed."""
PAUSE_AFTER_ERROR_S = 0.1
"""In a closed loop."""
NICENESS = -10
"""Real clients do not wait for the servers' cores."""

Meanwhile = Callable[[float], None]
"""It is called as the loads begin, with that moment on the monotonic clock."""


def offer(network: Network, loads: Sequence[Load], meanwhile: Meanwhile | None = None) -> list[list[Call]]:
    """Returns the calls of each load. Raises RuntimeError."""
    with contextlib.ExitStack() as stack:
        pipes = []
        for load in loads:
            ours, theirs = multiprocessing.Pipe()
            process = multiprocessing.get_context("fork").Process(target=_serve, args=(load, theirs))
            with network.at(load.site), theirs:
                process.start()
            stack.callback(process.join)
            stack.callback(process.kill)
            pipes.append(stack.enter_context(ours))
        try:
            for pipe in pipes:
                pipe.recv()
            origin_s = time.monotonic() + max(load.lead_s for load in loads)
            for pipe in pipes:
                pipe.send(origin_s)
            if meanwhile is not None:
                time.sleep(max(0, origin_s - time.monotonic()))
                meanwhile(origin_s)
            return [pipe.recv() for pipe in pipes]
        except EOFError:
            raise RuntimeError("a load generator has died") from None


def _serve(load: Load, pipe: Connection) -> None:
    async def run() -> None:
        clients = [await CLIENTS[load.client](load) for _ in range(load.pool.clients)]
        pipe.send("connected")
        pipe.send(await Generator(load, clients, origin_s=pipe.recv()).run())
        pipe.recv()  # until it is killed: closing a blocked connection may take minutes

    die_with_parent()
    raise_priority(NICENESS)
    gc.freeze()
    uvloop.run(run())


class Generator:
    """Calls go to the ``clients`` in turn."""

    def __init__(self, load: Load, clients: Sequence[MakeAttempt], origin_s: float) -> None:
        self._load = load
        self._origin_s = origin_s
        self._sdks = itertools.cycle([Sdk(client, load.pool, origin_s + load.seconds) for client in clients])
        self._tasks: set[asyncio.Task[object]] = set()
        self._calls: list[Call] = []

    async def run(self) -> list[Call]:
        load = self._load
        await asyncio.sleep(-load.lead_s - self._now_s())
        self._tasks.update(asyncio.create_task(self._repeat(next(self._sdks))) for _ in range(load.callers))
        for number in range(-round(load.per_s * load.lead_s), round(load.per_s * load.seconds)):
            due_s = (number + random.random()) / load.per_s
            if (wait_s := due_s - self._now_s()) > 0:
                await asyncio.sleep(wait_s)
            if (sdk := next(self._sdks)).accept():
                self._tasks.add(task := asyncio.create_task(self._call(sdk, due_s)))
                task.add_done_callback(self._tasks.discard)
            else:
                self._calls.append(Call(due_s, due_s, due_s, "held"))
        if self._tasks:
            await asyncio.wait(self._tasks, timeout=load.seconds + ANSWER_S_MAX - self._now_s())
        return self._calls

    async def _repeat(self, sdk: Sdk) -> None:
        while (now_s := self._now_s()) < self._load.seconds and sdk.accept():
            if await self._call(sdk, now_s) != "ok":
                await asyncio.sleep(PAUSE_AFTER_ERROR_S)

    async def _call(self, sdk: Sdk, due_s: float) -> Outcome:
        began_s, place = self._now_s(), len(self._calls)
        self._calls.append(Call(due_s, began_s, self._load.seconds + ANSWER_S_MAX, "failed", "no answer"))
        outcome, reason, refusals_s = await sdk.call()
        self._calls[place] = Call(due_s, began_s, self._now_s(), outcome, reason, refusals_s)
        return outcome

    def _now_s(self) -> float:
        return time.monotonic() - self._origin_s
