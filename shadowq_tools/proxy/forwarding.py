"""Gets a request answered by one of several managers. shadowq/client/failover.py says which.

Model: a call makes one attempt at a time. Each tick ends the attempts at endpoints that are down. An idempotent call
then goes on at the next endpoint. Any other call first probes its endpoint, and once it is sent, stays there.
Invariants: all attempts of a call have one invocation id, and each retry has a higher number. A call that is not
idempotent reaches at most one manager, once.
"""

from __future__ import annotations

import asyncio
import logging
import math
import uuid
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from typing import Final

from shadowq.background_tasks import BackgroundTasks
from shadowq.client.failover import PROBE_TIMEOUT_S, SILENCE_S_MIN, TICK_S, Failover, is_ready
from shadowq.logs import printable
from shadowq_tools.proxy.connections import Connections, NoAnswerError, Request
from shadowq_tools.proxy.memory_budget import Share
from shadowq_tools.proxy.sqs import Answer

PATIENCE_S: Final = 5.0
"""How long a call is retried after its first failure, or waits at an endpoint that is down and that it cannot leave."""
ATTEMPT_S_MAX: Final = 55.0
"""Longer than a long poll and a manager's own deadline; shorter than boto3's read timeout."""
ROUND_PAUSE_S: Final = 0.1
REASON_BYTES_MAX: Final = 200
_TRY_ANOTHER: Final = frozenset({502, 503, 504})
_ID: Final = "shadowq-invocation-id"
_RETRY: Final = "shadowq-retry"
_PROBE: Final = Request("GET", "/readyz")

log = logging.getLogger("shadowq_tools.proxy.managers")  # as released: log settings may name it


class UnansweredError(Exception):
    """Its text is for the client."""


@dataclass(eq=False)
class _Attempt:
    """``stay_s``: how long it stays at least, if its endpoint is down and another is not."""

    index: int
    began_s: float
    stay_s: float
    deadline: asyncio.Timeout
    down_s: float = 0.0


class Forwarder:
    """Needs a running loop. Probes until ``close``."""

    def __init__(self, endpoints: Sequence[str], connections: Connections) -> None:
        self._endpoints = endpoints
        self._connections = connections
        self._failover = Failover(len(endpoints))
        self._now_s = asyncio.get_running_loop().time
        self._attempts: set[_Attempt] = set()
        self._was_ready: set[int] = set()
        self._logged_down: set[int] = set()
        self._logged_choice = 0
        self._tasks = BackgroundTasks(log, "watching the endpoints failed")
        self.watching = self._tasks.start(self._watch())

    async def close(self) -> None:
        await self._tasks.cancel()

    def not_ready(self) -> str:
        """Why no endpoint can serve, or ""."""
        problems = [self._failover.problem(index) for index in range(len(self._endpoints))]
        if any(not problems[index] for index in self._was_ready):
            return ""
        return self._no_manager({index: problem or "no answer yet" for index, problem in enumerate(problems)})

    async def call(self, request: Request, share: Share, *, idempotent: bool) -> Answer:
        """Raises UnansweredError."""
        request = _with_id(request)
        problems: dict[int, str] = {}
        tried: set[int] = set()
        # a manager that is about to stop is not ready, but still answers: a young attempt stays
        give_up_s, stay_s = math.inf, SILENCE_S_MIN if idempotent else math.inf
        renews_until_s = self._now_s() + ATTEMPT_S_MAX
        while True:
            began_s, refusal = self._now_s(), None
            index = self._failover.choose(began_s, tried)
            try:
                if not idempotent:
                    await self._check(index)
                answer = await self._attempt(index, request, share, stay_s)
                if answer.status not in _TRY_ANOTHER or not idempotent:
                    return answer
                problems[index], refusal = f"HTTP status {answer.status}", answer if answer.status == 503 else None
            except NoAnswerError as error:
                problems[index] = str(error)
                if error.sent and not idempotent:
                    text = f"{self._endpoints[index]}: {error}. The call is not idempotent, and may have taken effect."
                    raise UnansweredError(text) from error
            self._failover.failed(index)
            request, now_s = _retry_of(request), self._now_s()
            if began_s + PATIENCE_S <= now_s < renews_until_s and (refusal is None or refusal.closes):
                tried, give_up_s = set(), math.inf  # a long poll: the earlier failures are outdated
            tried.add(index)
            if now_s - began_s >= stay_s:
                stay_s *= 2  # the call itself may be what stalls each manager
            give_up_s = min(give_up_s, now_s + PATIENCE_S)
            following = self._failover.choose(now_s, tried)
            if following not in tried and not self._failover.problem(following):
                continue
            # a manager that refuses and keeps the connection is healthy: the queue is the cause, and may be full
            if refusal is not None and (not refusal.closes or now_s >= give_up_s):
                return refusal
            if now_s >= give_up_s or (now_s - began_s >= PATIENCE_S and self._failover.problem(following)):
                raise UnansweredError(self._no_manager(problems))
            if following in tried:
                tried.clear()
                await asyncio.sleep(ROUND_PAUSE_S)

    async def _check(self, index: int) -> None:
        """So that a call which cannot leave does not go to an endpoint that has just gone dark."""
        try:
            problem = _problem_in(await self._attempt(index, _PROBE, None, SILENCE_S_MIN))
        except NoAnswerError as error:
            problem = str(error)
        if problem:
            raise NoAnswerError(problem, sent=False)

    async def _attempt(self, index: int, request: Request, share: Share | None, stay_s: float) -> Answer:
        """Raises NoAnswerError."""
        heard = partial(self._failover.heard, index)
        try:
            async with asyncio.timeout(ATTEMPT_S_MAX) as deadline:
                attempt = _Attempt(index, self._now_s(), stay_s, deadline)
                self._attempts.add(attempt)
                try:
                    return await self._connections.ask(self._endpoints[index], request, share, heard)
                finally:
                    self._attempts.discard(attempt)
        except TimeoutError:
            raise NoAnswerError(self._failover.problem(index) or "no answer in time") from None

    async def _watch(self) -> None:
        while True:
            now_s = self._now_s()
            for index in self._failover.tick(now_s, ((one.index, one.began_s) for one in self._attempts)):
                self._tasks.start(self._probe(index))
            self._log_changes(now_s)
            for attempt in self._attempts:
                attempt.down_s = attempt.down_s + TICK_S if attempt.index in self._logged_down else 0.0
                if attempt.down_s and self._must_end(attempt, now_s) and not attempt.deadline.expired():
                    attempt.deadline.reschedule(now_s)
            await asyncio.sleep(TICK_S)

    def _must_end(self, attempt: _Attempt, now_s: float) -> bool:
        leaves = now_s - attempt.began_s >= attempt.stay_s and self._failover.should_leave(attempt.index)
        return leaves or attempt.down_s >= PATIENCE_S

    async def _probe(self, index: int) -> None:
        problem = "no answer in time"
        try:
            async with asyncio.timeout(PROBE_TIMEOUT_S):
                problem = _problem_in(await self._connections.ask(self._endpoints[index], _PROBE))
        except (NoAnswerError, TimeoutError) as error:
            problem = str(error) or problem
        finally:
            self._failover.probed(index, self._now_s(), problem)
        if not problem:
            self._was_ready.add(index)

    def _log_changes(self, now_s: float) -> None:
        for index, endpoint in enumerate(self._endpoints):
            problem = self._failover.problem(index)
            if problem and index not in self._logged_down:
                self._logged_down.add(index)
                log.warning("%s is down: %s", endpoint, problem)
            elif not problem and index in self._logged_down:
                self._logged_down.remove(index)
                log.info("%s is up again", endpoint)
        choice = self._failover.choose(now_s)
        if choice != self._logged_choice and choice not in self._logged_down:
            log.warning("calls now go to %s, not %s", self._endpoints[choice], self._endpoints[self._logged_choice])
            self._logged_choice = choice

    def _no_manager(self, problems: dict[int, str]) -> str:
        each = (f"{url}: {problems.get(at) or self._failover.problem(at)}" for at, url in enumerate(self._endpoints))
        return f"no manager can serve: {'; '.join(each)}"


def _problem_in(answer: Answer) -> str:
    """Of a probe."""
    if is_ready(answer.status, answer.body):
        return ""
    return f"HTTP status {answer.status}: {printable(answer.body[:REASON_BYTES_MAX].decode(errors='replace').strip())}"


def _with_id(request: Request) -> Request:
    if any(name.lower() in ("amz-sdk-invocation-id", _ID) for name, _ in request.fields):
        return request
    return request._replace(fields=[*request.fields, (_ID, str(uuid.uuid4()))])


def _retry_of(request: Request) -> Request:
    """Counts on from the client's own number, if it has one."""
    last = next((value for name, value in request.fields if name.lower() == _RETRY), "")
    number = int(last) + 1 if last.isdecimal() and len(last) < 10 else 1
    others = [(name, value) for name, value in request.fields if name.lower() != _RETRY]
    return request._replace(fields=[*others, (_RETRY, str(number))])
