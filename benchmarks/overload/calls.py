"""A load, the calls that it led to, and the figures that are computed from them.

Model: moments are seconds since the load began. A call's latency counts from when it was due, so a generator that
falls behind cannot hide a wait (coordinated omission).
"""

from __future__ import annotations

import itertools
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Literal, NamedTuple

from benchmarks.harness.credentials import Credentials
from benchmarks.harness.measuring import Timings

Outcome = Literal["ok", "refused", "failed", "held"]
"""A call is ``refused`` if the server asked the client to back off at every attempt. It has ``failed`` after any other
error, or without an answer. It is ``held`` if the client's pool was full, so that it was not made."""
RAMP_SHARE = 1 / 3
"""The start of a load does not count towards goodput: windows open and buffers fill."""


class Pool(NamedTuple):
    """Each of the ``clients`` has at most ``slots`` calls under way, each with a connection of its own.

    A ``standing`` pool opens its connections before the load begins, and its calls wait for a free one. Any other pool
    opens them on demand, and holds back a call that finds no free slot.
    """

    clients: int
    slots: int
    attempts_max: int = 1
    standing: bool = False


@dataclass(frozen=True)
class Load:
    """Either ``per_s`` sends arrive each second (open loop), or ``callers`` wait for their answers (closed loop).

    ``client`` is a name in clients.py. It runs in the region ``site``, and calls that region's server.
    An open loop begins ``lead_s`` before the other loads, at negative moments.
    """

    client: str
    site: str
    queue: str
    pool: Pool
    seconds: float
    per_s: float = 0.0
    callers: int = 0
    body_bytes: int = 512
    lead_s: float = 0.0
    credentials: Credentials | None = None


class Call(NamedTuple):
    """``reason`` is the resource that a refusal names, or the error. ``refusals_s`` has each refused attempt's time."""

    due_s: float
    began_s: float
    ended_s: float
    outcome: Outcome
    reason: str = ""
    refusals_s: tuple[float, ...] = ()

    @property
    def seconds(self) -> float:
        return self.ended_s - self.due_s


def with_outcome(calls: Iterable[Call], outcome: Outcome) -> list[Call]:
    return [call for call in calls if call.outcome == outcome]


def latency_ms(calls: Iterable[Call], quantile: float) -> float:
    """The result is NaN without calls."""
    return Timings([call.seconds for call in calls]).quantile_ms(quantile)


def _acknowledged_at_s(calls: Iterable[Call], from_s: float, until_s: float) -> list[float]:
    return sorted(call.ended_s for call in with_outcome(calls, "ok") if from_s <= call.ended_s < until_s)


def goodput_per_s(calls: Iterable[Call], from_s: float, until_s: float) -> float:
    return len(_acknowledged_at_s(calls, from_s, until_s)) / (until_s - from_s)


def longest_gap_s(calls: Iterable[Call], from_s: float, until_s: float) -> float:
    """The longest time without an acknowledgement, including those before the first one and after the last."""
    moments_s = [from_s, *_acknowledged_at_s(calls, from_s, until_s), until_s]
    return max(later_s - earlier_s for earlier_s, later_s in itertools.pairwise(moments_s))
