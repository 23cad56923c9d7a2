"""Where and when calls are retried, in virtual time."""

from __future__ import annotations

import math
import random
from dataclasses import replace
from itertools import islice
from typing import Any

import pytest

from shadowq.client.attempts import GRACE_S, Attempt, Attempts
from shadowq.client.failover import AVOID_S, TICK_S, Failover
from shadowq.client.idempotency import attempt_headers
from shadowq.client.retry_policy import (
    ADMIN_CALL,
    ADMIN_STREAM,
    GRPC_CALL,
    PROXY,
    SQS_CALL,
    WORK_STREAM,
    Cause,
    Retries,
    RetryPolicy,
)

POLICIES = [PROXY, GRPC_CALL, WORK_STREAM, SQS_CALL, ADMIN_CALL, ADMIN_STREAM]
ENDLESS = 2_000


class Call:
    def __init__(self, policy: RetryPolicy, down: tuple[int, ...] = (), **options: Any) -> None:
        self.now_s, self.failover, self.visited = 0.0, Failover(3), list[int]()
        for index in down:
            self.failover.probed(index, 0, "refused")
        self.retries = Retries(policy, self.failover, 0, **options)

    def fail(self, cause: Cause = Cause.FAILED, took_s: float = 0, retry_after_s: float = 0) -> float | None:
        self.visited.append(self.retries.begin(self.now_s).index)
        pause_s = self.retries.failed(cause, self.now_s + took_s, 1, retry_after_s)
        self.now_s += took_s + (pause_s or 0)
        return pause_s

    def keep_failing(self, cause: Cause = Cause.FAILED, took_s: float = 0, retry_after_s: float = 0) -> list[float]:
        return list(islice(iter(lambda: self.fail(cause, took_s, retry_after_s), None), ENDLESS))


@pytest.mark.parametrize("policy", POLICIES)
def test_a_failover_does_not_wait_and_skips_what_is_down(policy: RetryPolicy) -> None:
    call = Call(policy, down=(1,))
    assert call.fail(retry_after_s=9) == 0
    assert call.fail(retry_after_s=9) == (None if policy is ADMIN_CALL else 9 * 1.5)
    assert call.visited == [0, 2]


@pytest.mark.parametrize("policy", POLICIES)
def test_quick_failures_never_hit_an_endpoint_twice_without_a_pause(policy: RetryPolicy) -> None:
    for seed in range(50):
        chance, call = random.Random(seed), Call(policy, deadline_s=3)
        while (pause_s := call.fail(chance.choice(list(Cause)), chance.random() / 10)) is not None:
            assert call.now_s < 3
            assert len(set(call.visited)) == len(call.visited)
            if pause_s:
                call.visited.clear()
                call.failover.probed(chance.randrange(3), call.now_s, chance.choice(["", "refused"]))


@pytest.mark.parametrize("cause", list(Cause))
def test_what_is_not_idempotent_is_retried_only_if_it_was_not_sent(cause: Cause) -> None:
    call = Call(PROXY, idempotent=False)
    assert call.fail(cause) == (0 if cause is Cause.NOT_SENT else None)
    assert call.retries.begin(0).grace_s == math.inf


def test_rounds_are_bounded_in_number_and_time() -> None:
    assert Call(SQS_CALL).keep_failing() == [0, 0, 0.3, 0, 0, 0.6, 0, 0]
    assert Call(SQS_CALL).keep_failing(took_s=15) == [0, 0]
    assert Call(GRPC_CALL, deadline_s=0).keep_failing() == []


def test_a_long_poll_fails_over_behind_load_balancers_that_route_no_probes() -> None:
    call = Call(SQS_CALL, down=(0, 1, 2))
    call.keep_failing(Cause.TIMED_OUT, took_s=15)
    assert call.visited == [0, 1, 2]


@pytest.mark.parametrize("cause", [Cause.FAILED, Cause.TIMED_OUT, Cause.THROTTLED])
def test_a_worker_never_gives_up_and_stays_quick_to_leave(cause: Cause) -> None:
    call = Call(WORK_STREAM, down=(0, 1, 2))
    assert len(call.keep_failing(cause, took_s=1)) == ENDLESS
    assert call.retries.begin(call.now_s).grace_s == GRACE_S


@pytest.mark.parametrize("policy", [GRPC_CALL, WORK_STREAM, SQS_CALL])
def test_a_throttled_call_backs_off_where_it_is(policy: RetryPolicy) -> None:
    call = Call(policy, deadline_s=math.inf if policy is SQS_CALL else 20)
    assert call.keep_failing(Cause.THROTTLED) == [0.5, 1, 2, 4, 5, 5]
    assert {*call.visited, call.failover.choose(call.now_s)} == {0}


def test_a_manager_is_not_blamed_for_a_deadline_that_throttling_has_used_up() -> None:
    call = Call(GRPC_CALL, deadline_s=2)
    call.fail(Cause.THROTTLED)
    assert call.fail(Cause.TIMED_OUT, took_s=1.5) is None
    assert call.failover.choose(call.now_s) == 0


@pytest.mark.parametrize("cause", [Cause.FAILED, Cause.THROTTLED])
@pytest.mark.parametrize(("chance", "pause_s"), [(0, 1), (1, 1.5)])
def test_the_pause_that_a_server_asks_for_gets_jitter(cause: Cause, chance: float, pause_s: float) -> None:
    retries = Retries(GRPC_CALL, Failover(1), 0)
    retries.begin(0)
    assert retries.failed(cause, 0, chance, retry_after_s=1) == pause_s


def test_an_outage_counts_from_the_first_failure_and_anew_after_a_long_poll() -> None:
    call = Call(PROXY)
    call.fail()
    call.fail(took_s=19)
    call.keep_failing()
    assert call.visited[:3] == [0, 1, 0]
    assert call.now_s == pytest.approx(19 + PROXY.outage_s_max, abs=PROXY.backoff.longest_s)


def test_a_call_that_has_waited_out_an_outage_does_not_wait_again() -> None:
    assert Call(PROXY, down=(0, 1, 2)).fail(took_s=PROXY.outage_s_max) is None


def test_an_unavailable_queue_gets_one_round() -> None:
    assert Call(PROXY).keep_failing(Cause.QUEUE_UNAVAILABLE, took_s=10) == [0, 0]


@pytest.mark.parametrize(("cause", "chosen"), [(Cause.FAILED, 0), (Cause.TIMED_OUT, 1)])
def test_other_calls_avoid_an_endpoint_after_a_timeout(cause: Cause, chosen: int) -> None:
    (call := Call(SQS_CALL)).fail(cause)
    assert (call.failover.choose(1), call.failover.choose(AVOID_S)) == (chosen, 0)


def test_without_probes_a_slow_endpoint_stays_last_until_the_others_are_slow() -> None:
    failover, visited = Failover(3, probes=False), []
    for hour, took_s in enumerate([1, 6, 1, 6, 6, 1]):
        retries = Retries(replace(ADMIN_CALL, slow_s=5), failover, now_s := 3600 * hour)
        visited.append(retries.begin(now_s).index)
        retries.succeeded(now_s + took_s)
    assert visited == [0, 0, 1, 1, 2, 0]


@pytest.mark.parametrize(("grace_s", "down", "after_s"), [(0.3, [0], 0.3), (math.inf, [0], 0.8), (0.3, [0, 1], 0.8)])
def test_when_an_attempt_is_abandoned(grace_s: float, down: list[int], after_s: float) -> None:
    attempts, reasons, now_s = Attempts(2), list[str](), 0.0
    attempts.begin(Attempt(0, now_s, grace_s, down_s_max=0.8), reasons.append)
    for index in down:
        attempts.failover.probed(index, now_s, "refused")
    while not reasons and now_s < 9:
        attempts.tick(now_s := now_s + TICK_S)
    assert (reasons, now_s) == (["refused"], pytest.approx(after_s, abs=TICK_S))


def test_attempts_share_an_id_and_count_up() -> None:
    first, *later = islice(attempt_headers(), 3)
    assert later == [[*first, ("shadowq-retry", number)] for number in "12"]
    assert first != next(attempt_headers())
    given = [("Amz-Sdk-Invocation-Id", "a"), ("ShadowQ-Retry", "7")]
    assert list(islice(attempt_headers(given), 2)) == [given, [given[0], ("shadowq-retry", "8")]]
