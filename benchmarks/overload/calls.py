"""A load, the calls that it led to, and the figures that are computed from them.

Model: moments are seconds since the load began. A call's latency counts from when it was due, so a generator that
falls behind cannot hide a wait (coordinated omission).
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Literal, NamedTuple

from benchmarks.measuring import Timings
from shadowq.contrib.sqs_client import Address

Outcome = Literal["ok", "refused", "failed"]
"""``refused``: the server asked the client to back off. ``failed``: any other error, or no answer."""
RAMP_SHARE = 1 / 3
"""The start of a load does not count towards goodput: windows open and buffers fill."""
NORMAL_FACTOR = 1.5
"""A call's latency is normal up to this many times the p99 before a fault."""


@dataclass(frozen=True)
class Load:
    """Either ``per_s`` calls arrive each second (open loop), or ``callers`` wait for their answers (closed loop).

    ``client``: its name in clients.py. ``site``: the region whose server it calls. ``batch``: messages per call.
    ``lead_s``: an open loop begins so long before the other loads, at negative moments.
    To "consume" is to receive with a long poll, and to delete.
    """

    client: str
    site: str
    queues: tuple[str, ...]
    seconds: float
    per_s: float = 0.0
    callers: int = 0
    body_bytes: int = 512
    batch: int = 1
    lead_s: float = 0.0
    operation: Literal["send", "receive", "consume", "attributes"] = "send"
    signer: Address | None = None


class Call(NamedTuple):
    """``reason``: the resource that a refusal names, or the error. ``deleted``: messages."""

    due_s: float
    began_s: float
    ended_s: float
    outcome: Outcome
    reason: str = ""
    deleted: int = 0

    @property
    def seconds(self) -> float:
        return self.ended_s - self.due_s


def with_outcome(calls: Iterable[Call], outcome: Outcome) -> list[Call]:
    return [call for call in calls if call.outcome == outcome]


def due_between(calls: Iterable[Call], from_s: float, until_s: float = math.inf) -> list[Call]:
    return [call for call in calls if from_s <= call.due_s < until_s]


def latency_ms(calls: Iterable[Call], quantile: float) -> float:
    """NaN without calls."""
    return Timings([call.seconds for call in calls]).quantile_ms(quantile)


def goodput_per_s(calls: Iterable[Call], seconds: float) -> float:
    """Calls acknowledged after the ramp, and before the load's end at ``seconds``."""
    from_s = RAMP_SHARE * seconds
    return sum(from_s <= call.ended_s < seconds for call in with_outcome(calls, "ok")) / (seconds - from_s)


def normal_after_s(calls: Sequence[Call], normal_p99_ms: float, from_s: float, until_s: float) -> float:
    """From ``from_s`` until the last slow or unsuccessful call that was due before ``until_s`` has ended."""
    if math.isnan(normal_p99_ms):
        return math.nan
    slow_s = NORMAL_FACTOR * normal_p99_ms / 1000
    bad = [call for call in due_between(calls, from_s, until_s) if call.outcome != "ok" or call.seconds > slow_s]
    return max((call.ended_s - from_s for call in bad), default=0.0)
