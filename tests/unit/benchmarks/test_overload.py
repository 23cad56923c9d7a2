"""The overload benchmark must not flatter a server that stalls."""

from __future__ import annotations

import asyncio
import time

import pytest

from benchmarks.overload import generator
from benchmarks.overload.calls import Call, Load, goodput_per_s, normal_after_s


def test_goodput_counts_neither_refusals_nor_answers_after_the_load() -> None:
    calls = [Call(0, 0, 0.5, "ok"), Call(0, 0, 2, "ok"), Call(2, 2, 2, "refused"), Call(2, 2, 4, "ok")]
    assert goodput_per_s(calls, seconds=3) == 0.5


def test_latency_is_normal_only_after_the_last_bad_call() -> None:
    calls = [Call(10, 10, 12, "ok"), Call(13, 13, 13.1, "ok"), Call(14, 14, 14, "refused"), Call(15, 16, 16, "ok")]
    assert [normal_after_s(calls, 100, 10, until_s) for until_s in (10, 14, 15, 16)] == [0, 2, 4, 6]


async def test_arrivals_do_not_wait_for_answers_and_all_are_recorded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(generator, "IN_FLIGHT_MAX", 3)
    load, long_ago_s = Load("sqs", "b", ("q",), seconds=1, per_s=5), time.monotonic() - 100
    never = asyncio.get_running_loop().create_future()
    calls = await generator.Generator(load, lambda _: never, long_ago_s).run()
    never.cancel()
    assert [call.outcome for call in calls] == ["failed"] * 5
    assert sum(call.reason == "no answer" for call in calls) == 3
