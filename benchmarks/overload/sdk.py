"""A client that behaves as AWS's SDKs do in their standard retry mode, for a fraction of their CPU time.

Model: a call holds a slot of the client's pool through all its attempts, which have one invocation id. A refusal or a
503 is retried after an exponential backoff with full jitter, while the client's retry quota lasts. Any other error
ends the call, and so does a timeout.
"""

from __future__ import annotations

import asyncio
import random
import time

from benchmarks.harness.client import new_invocation
from benchmarks.overload.calls import Outcome, Pool
from benchmarks.overload.clients import MakeAttempt, Refused, Unavailable

TIMEOUT_S = 12.0
"""Each attempt has the timeout that docs/overload.md asks of clients."""
BACKOFF_FIRST_S = 1.0
QUOTA_TOKENS = 500
RETRY_TOKENS = 5
"""A retry takes so many tokens of the quota, and returns them if it succeeds."""
SUCCESS_TOKENS = 1
"""A call that succeeds at once adds so many."""
REASON_CHARACTERS_MAX = 200


class Sdk:
    """No retry begins after the load's end, which is ``end_s`` on the monotonic clock."""

    def __init__(self, make_attempt: MakeAttempt, pool: Pool, end_s: float) -> None:
        self._make_attempt = make_attempt
        self._pool = pool
        self._end_s = end_s
        self._slots = asyncio.Semaphore(pool.slots)
        self._accepted = 0
        self._tokens = QUOTA_TOKENS

    def accept(self) -> bool:
        """Returns whether the pool takes another call. If so, ``call`` must follow."""
        if self._accepted >= self._pool.slots and not self._pool.standing:
            return False
        self._accepted += 1
        return True

    async def call(self) -> tuple[Outcome, str, tuple[float, ...]]:
        """Returns the outcome, its reason, and how long each refused attempt took."""
        refusals_s: list[float] = []
        async with self._slots:
            outcome, reason = await self._attempts(refusals_s)
        self._accepted -= 1
        return outcome, reason[:REASON_CHARACTERS_MAX], tuple(refusals_s)

    async def _attempts(self, refusals_s: list[float]) -> tuple[Outcome, str]:
        invocation, number, refusal, unavailable = new_invocation(), 1, "", ""
        while True:
            began_s = time.monotonic()
            try:
                async with asyncio.timeout(TIMEOUT_S):
                    await self._make_attempt(invocation, number)
            except Refused as error:
                refusals_s.append(time.monotonic() - began_s)
                refusal = str(error)
            except Unavailable as error:
                unavailable = repr(error)
            except Exception as error:
                return "failed", repr(error)
            else:
                self._tokens = min(QUOTA_TOKENS, self._tokens + (RETRY_TOKENS if number > 1 else SUCCESS_TOKENS))
                return "ok", ""
            if not await self._back_off(number):
                return ("failed", unavailable) if unavailable else ("refused", refusal)
            number += 1

    async def _back_off(self, attempts: int) -> bool:
        """Returns whether another attempt follows."""
        pause_s = random.random() * BACKOFF_FIRST_S * 2 ** (attempts - 1)
        is_too_late = time.monotonic() + pause_s > self._end_s
        if attempts >= self._pool.attempts_max or self._tokens < RETRY_TOKENS or is_too_late:
            return False
        self._tokens -= RETRY_TOKENS
        await asyncio.sleep(pause_s)
        return True
