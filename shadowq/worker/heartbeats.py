"""The tasks that a worker holds, and what it still has to report. No I/O, and no knowledge of connections.

Invariants: a task is held until the queue has confirmed its last report, or has said that it is lost. Each task has at
most one report under way, so none overtakes another.
"""

from __future__ import annotations

import enum
import math
from collections.abc import Callable
from dataclasses import dataclass
from itertools import islice

from shadowq.v1 import HEARTBEAT_S_MAX
from shadowq.v1 import tasks_pb2 as pb

REPORTS_PER_REQUEST = 250
"""With the longest texts, they fill three quarters of a request."""
STRETCH_MAX = 6.0
"""Under load, heartbeats are up to so many times as far apart."""
STRETCH_STEP = 1.4
"""The leases from before a step must last through a longer pause, and the wait for an answer: 2 * 1.4 < 3."""
DELAYS_PER_HEARTBEAT = 4


class AnswerCode(enum.IntEnum):
    OK = 0
    RESOURCE_EXHAUSTED = 8
    INTERNAL = 13
    UNAVAILABLE = 14


_PASSING = frozenset({AnswerCode.RESOURCE_EXHAUSTED, AnswerCode.INTERNAL, AnswerCode.UNAVAILABLE})


@dataclass(eq=False)
class Lease:
    """``on_lost``: gets the reason. ``unsaved``: progress that the queue has not confirmed. ``last``: the outcome."""

    queue: str
    receipt: str
    on_lost: Callable[[str], None]
    unsaved: str = ""
    last: pb.Report | None = None


class Reports:
    """``wake``: called when there is something to send."""

    def __init__(self, wake: Callable[[], None]) -> None:
        self.held: dict[str, Lease] = {}
        self._wake = wake
        self._due: dict[Lease, None] = {}
        self._sent: dict[Lease, tuple[pb.Report, float]] = {}

    def add(self, lease: Lease) -> None:
        self.held[lease.receipt] = lease

    def save(self, lease: Lease, progress: str) -> None:
        lease.unsaved = progress
        self._report_soon(lease)

    def finish(self, lease: Lease, outcome: pb.Report) -> None:
        """That a task is done is reported even if its lease was lost: it may spare another worker the work."""
        outcome.queue, outcome.receipt = lease.queue, lease.receipt
        lease.last = outcome
        if outcome.HasField("done"):
            self.add(lease)
        elif outcome.HasField("retry"):
            outcome.retry.progress = lease.unsaved
        self._report_soon(lease)

    def renew_all(self) -> None:
        for lease in self.held.values():
            self._report_soon(lease)

    def start_anew(self) -> None:
        """What is under way will get no answer."""
        self._sent.clear()
        self.renew_all()

    def _report_soon(self, lease: Lease) -> None:
        if lease.receipt in self.held and lease not in self._sent:
            self._due[lease] = None
            self._wake()

    def take_reports(self, now_s: float) -> list[pb.Report]:
        reports = []
        for lease in list(islice(self._due, REPORTS_PER_REQUEST)):
            del self._due[lease]
            reports.append(
                lease.last or pb.Report(queue=lease.queue, receipt=lease.receipt, working={"progress": lease.unsaved})
            )
            self._sent[lease] = reports[-1], now_s
        return reports

    @property
    def oldest_sent_s(self) -> float:
        return next((sent_s for _, sent_s in self._sent.values()), math.inf)

    def answered(self, answer: pb.Answer) -> None:
        lease = self.held[answer.receipt]
        report, _ = self._sent.pop(lease)
        if answer.code in _PASSING:
            return  # the next heartbeat repeats it
        if lease.last is not None and report is not lease.last:
            self._report_soon(lease)
        elif answer.code != AnswerCode.OK:
            del self.held[lease.receipt]
            lease.on_lost(answer.message)
        elif report is lease.last:
            del self.held[lease.receipt]
        elif report.working.progress == lease.unsaved:
            lease.unsaved = ""
        else:
            self._report_soon(lease)


class Heartbeat:
    """The interval follows the load: it grows while answers or the event loop are slow, and leases grow with it."""

    def __init__(self, shortest_s: float) -> None:
        self.seconds = self._shortest_s = shortest_s
        self._delay_s = 0.0

    def note_delay(self, seconds: float) -> None:
        self._delay_s = max(self._delay_s, seconds)

    def adjust(self) -> None:
        longest_s = min(STRETCH_STEP * self.seconds, STRETCH_MAX * self._shortest_s, HEARTBEAT_S_MAX)
        self.seconds = max(self._shortest_s, min(DELAYS_PER_HEARTBEAT * self._delay_s, longest_s))
        self._delay_s *= 0.8
