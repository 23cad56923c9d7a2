"""The overload benchmark must not flatter a server that stalls, and its clients must behave as SDKs do."""

from __future__ import annotations

import asyncio
import math
import time
from dataclasses import replace
from typing import Any

import pytest

from benchmarks.overload import contract, sdk
from benchmarks.overload.calls import Call, Load, Pool, goodput_per_s, longest_gap_s
from benchmarks.overload.clients import Refused, Unavailable
from benchmarks.overload.generator import Generator
from benchmarks.overload.testbed import Measurement

OK, FAILED = Call(0, 0, 0.1, "ok"), Call(0, 0, 12, "failed")
GOOD = Measurement([OK], [OK], goodput_per_s=80, capacity_per_s=100, surplus=0, takeovers=0)


class Server:
    """Raises its errors in turn, and then acknowledges."""

    def __init__(self, *errors: Exception) -> None:
        self.errors = list(errors)
        self.attempts: list[tuple[int, int]] = []

    async def __call__(self, invocation: int, number: int) -> None:
        self.attempts.append((invocation, number))
        if self.errors:
            raise self.errors.pop(0)


@pytest.fixture(autouse=True)
def without_backoff(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sdk, "BACKOFF_FIRST_S", 0)


async def call(client: sdk.Sdk) -> tuple[str, int]:
    assert client.accept()
    outcome, _, refusals_s = await client.call()
    return outcome, len(refusals_s)


def test_goodput_counts_neither_refusals_nor_answers_after_the_load() -> None:
    calls = [Call(0, 0, 0.5, "ok"), Call(0, 0, 2, "ok"), Call(2, 2, 2, "refused"), Call(2, 2, 4, "ok")]
    assert goodput_per_s(calls, 1, 3) == 0.5


def test_an_outage_is_not_hidden_by_answers_just_after_the_fault_or_after_the_end() -> None:
    calls = [Call(9, 9, 10.5, "ok"), Call(11, 11, 13, "refused"), Call(11, 11, 17, "ok"), Call(18, 18, 31, "ok")]
    assert [longest_gap_s(calls, 10, until_s) for until_s in (14, 20, 30)] == [3.5, 6.5, 13]


@pytest.mark.parametrize(("standing", "outcomes"), [(False, {"failed": 3, "held": 2}), (True, {"failed": 5})])
async def test_arrivals_do_not_wait_for_answers_and_all_are_recorded(standing: bool, outcomes: dict[str, int]) -> None:
    load, long_ago_s = Load("sqs", "b", "q", Pool(1, 3, standing=standing), seconds=1, per_s=5), time.monotonic() - 100
    never = asyncio.get_running_loop().create_future()
    calls = await Generator(load, [lambda *_: never], long_ago_s).run()
    never.cancel()
    assert sorted(call.outcome for call in calls) == [name for name, count in outcomes.items() for _ in range(count)]


@pytest.mark.parametrize(
    ("errors", "result", "attempts"),
    [
        ([Refused(), Unavailable()], ("ok", 1), 3),
        ([Refused()] * 4, ("refused", 3), 3),
        ([Unavailable(), Refused(), Refused()], ("failed", 2), 3),
        ([Refused(), TimeoutError()], ("failed", 1), 2),
    ],
)
async def test_a_call_is_retried_under_one_id(errors: list[Exception], result: tuple[str, int], attempts: int) -> None:
    server = Server(*errors)
    assert await call(sdk.Sdk(server, Pool(1, 1, attempts_max=3), math.inf)) == result
    assert server.attempts == [(server.attempts[0][0], number + 1) for number in range(attempts)]


async def test_retries_end_with_the_quota_and_successes_refill_it() -> None:
    server = Server(*[Refused()] * 151)
    client = sdk.Sdk(server, Pool(1, 1, attempts_max=3), math.inf)
    assert [await call(client) for _ in range(56)] == [("refused", 3)] * 50 + [("refused", 1)] + [("ok", 0)] * 5
    server.errors = [Refused()] * 3
    assert await call(client) == ("refused", 2)


@pytest.mark.parametrize(
    ("rules", "changes", "missed"),
    [
        (contract.LINK_OR_DISK, {}, []),
        (contract.LINK_OR_DISK, {"goodput_per_s": 70}, ["goodput under 75 %"]),
        (contract.MANAGER, {"goodput_per_s": 70}, []),
        (contract.MANAGER, {"quiet": [FAILED]}, ["a quiet call failed", "quiet p99 over 0.5 s"]),
        (contract.MANAGER, {"loud": [FAILED], "surplus": 1}, ["a call failed or timed out"]),
        (contract.MANAGER, {"surplus": 1, "takeovers": 1}, ["refused but stored", "an unplanned takeover"]),
        (contract.MANAGER, {"surplus": -1}, ["acknowledged but not stored"]),
        (contract.BURST, {"loud": [OK._replace(refusals_s=(0.1,))]}, ["a refusal in a burst"]),
        (contract.LAG, {"loud": [FAILED], "goodput_per_s": 1, "outage_s": 4}, []),
        (contract.LAG, {"outage_s": 6}, ["no service for over 5 s"]),
    ],
)
def test_the_verdict_names_each_missed_rule(rules: contract.Rules, changes: dict[str, Any], missed: list[str]) -> None:
    assert contract.misses(rules, contract.figures_of(replace(GOOD, **changes), times=2)) == missed
