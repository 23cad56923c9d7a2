"""The attempts that a client library has in flight, and the headers that make their retries idempotent.

Model: ``Failover`` is ticked only while calls are made, so an idle client sends nothing. Nor does one that has a
single endpoint. This file does no I/O and reads no clock.
Invariant: one ticker runs for as long as an attempt is in flight, and there are several endpoints.
"""

from __future__ import annotations

import itertools
import secrets
import threading
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Final

from shadowq.client.failover import SILENCE_S_MIN, Failover

GRACE_S: Final = SILENCE_S_MIN
"""No attempt is abandoned sooner. A manager that is stopping is not ready, but still finishes its calls."""


def invocation_headers() -> Iterator[dict[str, str]]:
    """For each attempt of one call, in turn."""
    first = {"shadowq-invocation-id": secrets.token_hex(16)}
    yield first
    for retry in itertools.count(1):
        yield first | {"shadowq-retry": str(retry)}


@dataclass(eq=False)
class Attempt:
    """``abandon``: gets the reason, at each tick until the attempt ends. It must not block.

    ``began_s``: a stream moves it to its oldest unanswered request.
    """

    index: int
    began_s: float
    abandon: Callable[[str], object]


class Attempts:
    """Threads may share it. The child of a fork needs a new one."""

    def __init__(self, endpoints: int) -> None:
        self.failover = Failover(endpoints)
        self._alone = endpoints == 1
        self._in_flight: set[Attempt] = set()
        self._begun = False
        """Since the last tick."""
        self._ticking = False
        self._lock = threading.Lock()

    def begin(self, attempt: Attempt) -> bool:
        """True: the caller has to start a ticker, which calls ``tick`` now and every TICK_S."""
        with self._lock:
            self._in_flight.add(attempt)
            starts = not (self._ticking or self._alone)
            self._begun = self._ticking = True
            return starts

    def end(self, attempt: Attempt) -> None:
        with self._lock:
            self._in_flight.discard(attempt)

    def tick(self, now_s: float) -> list[int] | None:
        """Returns the endpoints to probe, as ``Failover.tick`` does. None: the ticker has to end."""
        with self._lock:
            attempts = list(self._in_flight)
            self._ticking, self._begun = self._begun or bool(attempts), False
            if not self._ticking:
                return None
        due = self.failover.tick(now_s, [(one.index, one.began_s) for one in attempts])
        for one in attempts:
            if now_s - one.began_s >= GRACE_S and self.failover.should_leave(one.index):
                one.abandon(self.failover.problem(one.index) or "it was unreachable")
        return due

    def no_ticker(self) -> None:
        """It could not be started. The next attempt asks again."""
        self._ticking = False
