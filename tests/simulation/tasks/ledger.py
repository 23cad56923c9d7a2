"""What the operations so far say about the messages of one queue.

Model: some ends have no operation: a deadline, a failed dependency. They may also come late. So the ledger tells what
is certain from what is possible.
Invariant: it follows the user's pages, and shares no code with the state machine.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field

from shadowq.protocol.commands import Content, Settings
from shadowq.protocol.tasks import NO_LIMITS, Action, Limits, TaskOptions

NEVER_MS = 1 << 62
RATE_SLACK_MS = 20
"""A receive may count against a rate for this much more than a second."""


@dataclass(eq=False)
class Message:
    """Times are the shard's. A pair of times is (at the earliest, at the latest)."""

    id: str
    content: Content
    options: TaskOptions
    sent_ms: int
    due_ms: int
    retained_from_ms: int
    advantage_ms: int
    deadline_ms: tuple[int, int] = (NEVER_MS, NEVER_MS)
    backoff_ms: tuple[int, int] = (0, 0)
    retry_ms: int = 0
    """The wait that its worker has asked for, after its latest time in flight."""
    known_from_seq: float = float("inf")
    """From this entry on the queue must know it by id and name."""
    dependencies: list[tuple[Message | None, bool]] = field(default_factory=list)
    """(the message, whether it may count as missing)"""
    dead_letter: bool = False
    key: int = 0
    receives: int = 0
    receives_before_version_3: int = 0
    unstarted: int = 0
    """Those of its receives that were no attempts."""
    given_back: dict[int, bool] = field(default_factory=dict)
    """The receives after which a worker has asked for a retry: whether it had begun."""
    in_flight_until_ms: int = 0
    progress: str = ""
    result: str = ""
    errors: dict[int, str] = field(default_factory=dict)
    """What workers have reported, by attempt."""
    ends: frozenset[str] = frozenset()
    """Once it has certainly ended: the states in which it may have."""
    ended_ms: tuple[int, int] = (0, 0)
    ended_seq: int = 0
    passed_by: Counter[str] = field(default_factory=Counter)
    """FIFO: the turns that other groups had while this message was next in its own."""

    @property
    def group(self) -> str:
        return self.content.group_id

    @property
    def returns_ms(self) -> tuple[int, ...]:
        """When it can be received again."""
        return tuple(self.in_flight_until_ms + max(self.retry_ms, backoff_ms) for backoff_ms in self.backoff_ms)

    def __str__(self) -> str:
        return self.content.body[:60]


class Ledger:
    """``prompt``: budgets are so large that each entry does all the work that is due."""

    def __init__(self, name: str, prompt: bool) -> None:
        self.name = name
        self.prompt = prompt
        self.settings = Settings()
        self.version = 1
        self.seq = self.now_ms = self.unix_offset_ms = 0
        self.messages: dict[str, Message] = {}
        self.live: dict[str, Message] = {}
        """Those that have not certainly ended, the oldest first."""
        self.names: dict[tuple[str, str], Message] = {}
        self.published: list[Message] = []
        """What clients and schedules have sent."""
        self.recent: list[tuple[int, str]] = []
        """(time, group) of the last deliveries."""
        self.limits_changed_seq = self.limits_changed_ms = 0
        self.indexed_seq = 0
        """After this entry, the backlog from before the limits changed is indexed: each entry indexes some of it."""
        self.busy_ms = 0
        """The processing time of the whole run, at most."""
        self.group_busy_ms: dict[str, int] = {}
        """Of each group that had a delivery: its processing time since it last had no backlog, at least."""
        self.findings: dict[str, str] = {}
        """The first of each check."""

    def report(self, check: str, text: str) -> None:
        self.findings.setdefault(check, f"{self.name}, entry {self.seq}: {text}")

    def look_up(self, reference: str, group: str) -> Message | None:
        return self.names.get((group, reference)) or self.messages.get(reference)

    # --- ends ------------------------------------------------------------------------------------------------------

    def possible_ends(self, message: Message) -> frozenset[str]:
        """Empty: it is certainly still there."""
        if message.ends:
            return message.ends
        rules, ends = self.settings.rules, set()
        if message.retained_from_ms + self.settings.retention_ms <= self.now_ms:
            ends.add("expired")
            if message.dependencies and self.version > 2 and rules.on_failed_dependency is not Action.DROP:
                ends.add(self._failure(Action.DEAD_LETTER, "expired"))
        if message.in_flight_until_ms <= self.now_ms:
            if message.deadline_ms[0] <= self.now_ms:
                ends.add(self._failure(rules.on_deadline, "expired"))
            if self.is_exhausted(message):
                ends.add("dead-lettered")
        if rules.on_failed_dependency is not Action.RUN:
            for other, missing in message.dependencies:
                if other is None or missing or self.possible_ends(other) - {"done"}:
                    ends.add(self._failure(rules.on_failed_dependency, "dropped"))
        return frozenset(ends)

    def _failure(self, action: Action, if_dropped: str) -> str:
        return "dead-lettered" if action is Action.DEAD_LETTER and self.settings.dead_letter_queue else if_dropped

    def is_exhausted(self, message: Message) -> bool:
        return 0 < self.settings.max_receive_count <= message.receives - message.unstarted

    def end(self, message: Message, ends: frozenset[str]) -> None:
        if not message.ends:
            message.ended_ms = message.sent_ms if self.possible_ends(message) else self.now_ms, self.now_ms
            message.ended_seq = self.seq
            del self.live[message.id]
        message.ends = ends

    def must_know(self, message: Message) -> bool:
        kept_until_ms = (message.ended_ms[0] or message.sent_ms) + self.settings.rules.status_ms
        return message.known_from_seq <= self.seq and (kept_until_ms > self.now_ms or not self.possible_ends(message))

    # --- what a receive could get ----------------------------------------------------------------------------------

    def in_flight(self, group: str | None = None) -> list[Message]:
        """``group`` None: of the whole queue."""
        flying = [one for one in self.live.values() if one.in_flight_until_ms > self.now_ms]
        return flying if group is None else [one for one in flying if one.group == group]

    def delivered_after(self, time_ms: int, group: str | None) -> int:
        return sum(at_ms > time_ms and group in {None, its_group} for at_ms, its_group in self.recent)

    def is_ready(self, message: Message) -> bool:
        """Whether certainly only limits and other messages' turns keep it from a consumer."""
        if not self.prompt and (message.receives or message.dependencies or message.due_ms > message.sent_ms):
            return False
        if max(message.due_ms, message.returns_ms[1]) > self.now_ms:
            return False
        released = all(other is None or 0 < other.ended_seq < self.seq for other, _ in message.dependencies)
        return released and not self.possible_ends(message)

    def has_room(self, limits: Limits, group: str | None) -> bool:
        if self.limits_changed_seq and not (self.prompt and self.limits_changed_seq < self.seq):
            return False
        if limits.in_flight and len(self.in_flight(group)) >= limits.in_flight:
            return False
        return not 0 < limits.per_second <= self.delivered_after(self.now_ms - 1_000 - RATE_SLACK_MS, group)

    def available(self) -> list[Message]:
        """The messages that a receive certainly could get now, if the queue's own limits have room."""
        candidates = list(self.live.values())
        if self.settings.fifo:
            if self.settings.dead_letter_queue:  # a group also waits while its dead letters travel
                return []
            heads = {one.group: one for one in reversed(candidates)}
            candidates = [one for one in heads.values() if one.known_from_seq <= self.seq]
        ready = [one for one in candidates if self.is_ready(one)]
        limits = self.settings.rules.group_limits
        if limits != NO_LIMITS and not self.prompt and self.seq <= self.indexed_seq:
            ready = [one for one in ready if one.sent_ms > self.limits_changed_ms]
        with_room = {group for group in {one.group for one in ready} if not group or self.has_room(limits, group)}
        return [one for one in ready if one.group in with_room]

    def owed(self) -> list[Message]:
        """While there are such messages, no receive may be answered empty."""
        return self.available() if self.prompt and self.has_room(self.settings.rules.queue_limits, None) else []
