"""What a queue needs even if no client uses it: messages for other queues are delivered, expired ones are dropped.

Since version 5, outbox_lanes.py schedules the deliveries.
"""

from __future__ import annotations

from collections import deque
from math import inf

from distribution_manager.core.environment import Environment
from distribution_manager.core.limits import (
    COPIES_PER_DELIVERY_MAX,
    EXPIRY_LATE_MS,
    EXPIRY_PACE_MS,
    FIFO_EXPIRY_PACE_MS,
    MESSAGES_PER_ACCEPT_MAX,
    OUTBOX_PAUSE_MS,
    OUTBOX_RETRY_MS,
    RESULT_BOUND_MS,
    TICKS_UNDER_WAY_MAX,
)
from distribution_manager.core.shard.outbox_lanes import Lane
from distribution_manager.core.shard.results import Results
from distribution_manager.core.shard.sequencer import Sequencer
from shadowq.protocol.commands import Settle, Summary, Tick
from shadowq.protocol.limits import EXPIRE_PER_ENTRY_MAX


class Housekeeping:
    def __init__(self, env: Environment, sequencer: Sequencer, results: Results, *, fifo: bool) -> None:
        self._env = env
        self._sequencer = sequencer
        self._results = results
        self._expiry_pace_ms = FIFO_EXPIRY_PACE_MS if fifo else EXPIRY_PACE_MS
        self._outbox_due_ms = 0
        self._first: tuple[int, int] | None = None
        """The number of the outbox's first message, and when it was first read."""
        self._settling = 0, 0
        """The earliest entry that can have the last Settle, and until when reading the outbox waits for it."""
        self.lane = Lane()
        """Before version 5, all targets share one."""
        self.redirection: Settle | None = None
        """The last Settle that gave messages another target."""
        self._ticked_ms = -inf
        self._ticked_after: deque[int] = deque([0] * TICKS_UNDER_WAY_MAX, TICKS_UNDER_WAY_MAX)
        """For each of the last Ticks, the entry before it."""

    def attend(self, summary: Summary, last_seq: int, commit_seq: int) -> None:
        """Does what is due. ``summary``: the queue's newest state. ``last_seq``: the end of its log."""
        now_ms = self._env.now.monotonic_ms
        if summary.outbox and summary.lanes is None and now_ms >= self._outbox_due_ms:
            self._read_outbox(summary, commit_seq, now_ms)
        due = 0 < summary.next_tick_ms <= self._sequencer.now_ms() or self._sequencer.unix_time_was_set
        if due and now_ms >= self._ticked_ms + self._tick_pace_ms(summary):
            self._ticked_ms = now_ms
            self._ticked_after.append(last_seq)
            self._sequencer.add(Tick())

    def _read_outbox(self, summary: Summary, commit_seq: int, now_ms: int) -> None:
        settle_seq, until_ms = self._settling
        if commit_seq < settle_seq and now_ms < until_ms:  # the same messages would be read and sent again
            self._outbox_due_ms = now_ms + OUTBOX_PAUSE_MS
            return
        self._outbox_due_ms = now_ms + OUTBOX_RETRY_MS
        self._results.ask(COPIES_PER_DELIVERY_MAX if summary.passes_on else MESSAGES_PER_ACCEPT_MAX)

    def _tick_pace_ms(self, summary: Summary) -> int:
        """A backlog expires at a pace that leaves the nodes time for other queues."""
        hurries = (
            summary.held > EXPIRE_PER_ENTRY_MAX
            and summary.next_tick_ms + EXPIRY_LATE_MS <= self._sequencer.now_ms()
            and summary.seq > self._ticked_after[0]
        )
        return self._expiry_pace_ms if hurries else RESULT_BOUND_MS

    def delivered(self, settle: Settle, last_seq: int) -> None:
        """The first messages of the outbox are in the logs of their queues, or get another target."""
        self._sequencer.add(settle)
        if settle.instead:
            self.redirection = settle
        self._settling = last_seq + 1, self._env.now.monotonic_ms + OUTBOX_RETRY_MS
        self.lane.accepted.clear()
        self._outbox_due_ms = self._env.now.monotonic_ms + OUTBOX_PAUSE_MS

    def summarized(self, summary: Summary) -> None:
        """An empty outbox has nothing to try again: what comes next is delivered at once."""
        if not summary.outbox:
            self._outbox_due_ms, self._first = 0, None
        elif summary.lanes is not None:
            self.outbox_begins_at(summary.lanes.first)

    def outbox_begins_at(self, number: int) -> None:
        if self._first is None or self._first[0] != number:
            self._first = number, self._env.now.monotonic_ms

    def outbox_stalled_ms(self) -> int:
        """For how long this owner has seen the same message at the front of the outbox."""
        return 0 if self._first is None else self._env.now.monotonic_ms - self._first[1]

    def next_ms(self, summary: Summary, now_ms: int) -> float:
        """When ``attend`` has something to do, on the monotonic clock; infinite if nothing is known."""
        next_ms = inf
        if summary.next_tick_ms:
            next_ms = max(summary.next_tick_ms - self._sequencer.clock_offset_ms, now_ms + self._tick_pace_ms(summary))
        return min(next_ms, self._outbox_due_ms) if summary.outbox and summary.lanes is None else next_ms
