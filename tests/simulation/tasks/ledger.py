"""What the operations so far say about the messages of one queue.

Model: some ends have no operation: a deadline, a failed dependency. They may also come late. So the ledger tells what
is certain from what is possible. A message that is redriven has several courses, and each is a ``Message``.
Invariant: it follows the user's pages, and shares no code with the state machine.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, field
from itertools import takewhile

from shadowq.protocol.commands import Content, Settings
from shadowq.protocol.tasks import EXCLUSIVE_KEY_PREFIX, NO_LIMITS, Action, Limits, TaskOptions

NEVER_MS = 1 << 62
GRACE_MS_MAX = 15 * 60_000
"""After a pause, nothing expires for this long, or for one retention period."""
RATE_SLACK_MS = 20
"""A receive may count against a rate for this much more than a second."""
BOUNDS = {"inline_result": 8_192, "recheck_ms": 3_600_000, "long_retry_ms": 12 * 3_600_000}
"""Unless a run has smaller ones: see bounds.py."""


@dataclass(eq=False)
class Dependency:
    """``other``: the task whose end may count. ``may_fail``: at once, for example because that task is unknown."""

    other: Message | None
    may_fail: bool
    references: set[str]
    """What it may be called when its task leaves the queue."""
    is_direct: bool = False
    """It is certain that the end of ``other`` counts."""
    followers: list[Message] | None = None
    """If a redriven task may wait for the next task of an id or name to end: those that it could be."""
    returned: Message | None = None
    """The follower that it certainly waits for, once that is in the queue and not blocked itself."""

    @property
    def candidates(self) -> list[Message]:
        return [*([self.other] if self.other else []), *(self.followers or [])]


@dataclass(eq=False)
class Message:
    """Times are the shard's. A pair of times is (at the earliest, at the latest)."""

    id: str
    content: Content
    options: TaskOptions
    sent_ms: int
    due_ms: int
    retained_from_ms: tuple[int, int]
    advantage_ms: int
    deadline_ms: tuple[int, int] = (NEVER_MS, NEVER_MS)
    backoff_ms: tuple[int, int] = (0, 0)
    retry_ms: int = 0
    """The wait that its worker has asked for, after its latest time in flight."""
    known_from_seq: float = float("inf")
    """From this entry on the queue must know it by id and name."""
    dependencies: list[Dependency] = field(default_factory=list)
    """Until it is delivered."""
    is_task: bool = False
    """Certainly, for the rules of retention."""
    may_be_task: bool = False
    may_lack_key: bool = False
    """Until it is delivered: its unique key may have been taken when it was redriven."""
    is_old: bool = False
    """It has arrived before version 7."""
    key_holders: list[Message] = field(default_factory=list)
    """Those that may have had its key then, or have waited for it."""
    former: Message | None = None
    """The course before this one that had its id."""
    alive_ms: int = 0
    """The last time at which it was certainly there."""
    dead_letter: bool = False
    key: int = 0
    receives: int = 0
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
    def references(self) -> set[str]:
        return {self.id, self.options.name} - {""}

    @property
    def returns_ms(self) -> tuple[int, ...]:
        """When it can be received again."""
        return tuple(self.in_flight_until_ms + max(self.retry_ms, backoff_ms) for backoff_ms in self.backoff_ms)

    def __str__(self) -> str:
        return self.content.body[:60]


class Ledger:
    def __init__(self, name: str, bounds: Mapping[str, int]) -> None:
        self.name = name
        self.prompt = "task_work" not in bounds
        """Budgets are so large that each entry does all the work that is due."""
        self.bounds = {**BOUNDS, **bounds}
        self.settings = Settings()
        self.is_old = True
        """It works at a version before 7, whose redrives lift most keys and times."""
        self.seq = self.now_ms = self.unix_offset_ms = 0
        self.unix_offsets_ms: set[int] = set()
        self.courses: list[Message] = []
        self.messages: dict[str, Message] = {}
        """The latest course of each id."""
        self.live: dict[Message, None] = {}
        """Those that have not certainly ended, the oldest first."""
        self.readers: dict[str, dict[str, bool]] = {}
        """By the id of a task: the ids of those that may depend on it, and whether that is certain."""
        self.awaited: dict[tuple[str, str], list[tuple[Message, Dependency]]] = {}
        """By group and id or name: the dependencies that have ``followers``."""
        self.is_redriven = False
        """Messages have left it by a redrive."""
        self.reached = Counter[str]()
        """How often the run has certainly met each rare situation."""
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
        self.pauses: list[tuple[int, int]] = []
        """(beginning, end) of each."""
        self.stopping: list[Message] = []
        """Cancelled tasks that keep their place in flight, until ``in_flight_until_ms``."""
        self.findings: dict[str, str] = {}
        """The first of each check."""

    def report(self, check: str, text: str) -> None:
        self.findings.setdefault(check, f"{self.name}, entry {self.seq}: {text}")

    def is_timed(self, unique_key: str) -> bool:
        return self.settings.rules.unique_ms > 0 and not unique_key.startswith(EXCLUSIVE_KEY_PREFIX)

    def look_up(self, reference: str, group: str) -> Message | None:
        return self.names.get((group, reference)) or self.messages.get(reference)

    # --- ends ------------------------------------------------------------------------------------------------------

    def possible_ends(self, message: Message) -> frozenset[str]:
        """Empty: it is certainly still there."""
        if message.ends:
            return message.ends
        rules, ends = self.settings.rules, set()
        if message.may_lack_key and message.is_old:
            ends.add("dead-lettered")
        if self.may_be_over(message):
            ends |= self._expiries(message)
        if message.in_flight_until_ms <= self.now_ms:
            if message.deadline_ms[0] <= self.now_ms:
                ends.add(self.failure(rules.on_deadline, "expired"))
            if self.is_exhausted(message):
                ends.add("dead-lettered")
        if rules.on_failed_dependency is not Action.RUN and not (
            self.fails_last(message) and self.waits_for_live_task(message)
        ):
            for one in message.dependencies:
                if one.may_fail or any(self.possible_ends(other) - {"done"} for other in one.candidates):
                    ends.add(self.failure(rules.on_failed_dependency, "dropped"))
        return frozenset(ends)

    def _expiries(self, message: Message) -> set[str]:
        drops, ends = self.settings.rules.on_failed_dependency is Action.DROP, set()
        if not message.is_task:
            ends.add("expired")
            if message.dependencies and not drops:
                ends.add(self.failure(Action.DEAD_LETTER, "expired"))
        is_spared = message.in_flight_until_ms > self.now_ms or self.waits_for_live_task(message)
        if message.may_be_task and not is_spared:
            ends.add(self.failure(Action.DEAD_LETTER, "expired"))
            if drops and (not self.is_released(message) or self._was_over_when_failed(message)):
                ends.add("expired")
        return ends

    def _was_over_when_failed(self, message: Message) -> bool:
        """A dependency that fails spares it no longer. If its period is over by then, either cause may end it."""
        failed = (other for one in message.dependencies for other in one.candidates if other.ends - {"done"})
        return any(self._was_over(message.retained_from_ms[0], other.ended_ms[1]) for other in failed)

    def fails_last(self, message: Message) -> bool:
        """Whether a failed dependency ends it only once the others have ended."""
        return self.settings.fifo

    def failure(self, action: Action, if_dropped: str) -> str:
        return "dead-lettered" if action is Action.DEAD_LETTER and self.settings.dead_letter_queue else if_dropped

    def is_exhausted(self, message: Message) -> bool:
        return 0 < self.settings.max_receive_count <= message.receives - message.unstarted

    def end(self, message: Message, ends: frozenset[str]) -> None:
        if not message.ends:
            message.ended_ms = message.sent_ms if self.possible_ends(message) else self.now_ms, self.now_ms
            message.ended_seq = self.seq
            del self.live[message]
        message.ends = ends

    def left_ms(self, message: Message) -> tuple[int, int]:
        """If it has ended."""
        return max(message.alive_ms, message.ended_ms[0]), message.ended_ms[1] if message.ends else self.now_ms

    def ended_unix_ms(self, message: Message) -> tuple[int, int]:
        earliest_ms, latest_ms = self.left_ms(message)
        return earliest_ms + min(self.unix_offsets_ms), latest_ms + max(self.unix_offsets_ms)

    # --- retention periods -----------------------------------------------------------------------------------------

    def may_be_over(self, message: Message) -> bool:
        return self._was_over(message.retained_from_ms[0], self.now_ms)

    def _was_over(self, since_ms: int, at_ms: int) -> bool:
        """A pause brings nothing back that has expired before it."""
        before = (
            self.is_over(since_ms, pause[0], self.pauses[:place])
            for place, pause in enumerate(self.pauses)
            if pause[0] <= at_ms
        )
        return self.is_over(since_ms, at_ms, self.pauses) or any(before)

    def is_over(self, since_ms: int, at_ms: int, pauses: list[tuple[int, int]]) -> bool:
        retention_ms = self.settings.retention_ms
        if any(began_ms <= at_ms < end_ms + min(retention_ms, GRACE_MS_MAX) for began_ms, end_ms in pauses):
            return False
        return since_ms + retention_ms + self._paused_ms(since_ms, at_ms) <= at_ms

    def _paused_ms(self, since_ms: int, at_ms: int) -> int:
        return sum(max(0, min(end_ms, at_ms) - max(began_ms, since_ms)) for began_ms, end_ms in self.pauses)

    def note_pause(self) -> None:
        """The settings or the clocks may have changed."""
        began_ms = self.pauses.pop()[0] if self.pauses and self.pauses[-1][1] > self.now_ms else None
        if self.settings.pause is not None and self.is_paused:
            self.pauses.append((began_ms or self.now_ms, self.settings.pause.until_unix_ms - self.unix_offset_ms))
        elif began_ms is not None:
            self.pauses.append((began_ms, self.now_ms))

    def prolong(self, message: Message, before_ms: int) -> None:
        """Time has passed since the entry at ``before_ms``. Older messages come first."""
        if self.settings.fifo and message.may_be_task and self.may_be_over(message):
            self._follow_head(message, before_ms)
        retention_ms, (earliest_ms, latest_ms) = self.settings.retention_ms, message.retained_from_ms
        if message.may_be_task and self.may_be_over(message) and message.in_flight_until_ms > self.now_ms:
            latest_ms = max(latest_ms, message.in_flight_until_ms - retention_ms)
            self.reached["a task is in flight after its retention period"] += latest_ms > message.retained_from_ms[1]
        if not self.is_released(message) and self.now_ms > earliest_ms + retention_ms // 2:
            latest_ms = max(latest_ms, self.now_ms)
            # if it can only be released or fail from now on, it will have half a period at least
            is_plain = all(one.followers is None or one.returned for one in message.dependencies)
            if is_plain and self.waits_for_live_task(message):
                earliest_ms = self.now_ms - retention_ms // 2
        message.retained_from_ms = earliest_ms, latest_ms

    def _follow_head(self, message: Message, before_ms: int) -> None:
        """A period that is over is moved to that of the group's head. With late timers, a receive may come first."""
        retention_ms, (earliest_ms, latest_ms) = self.settings.retention_ms, message.retained_from_ms
        group = (one for one in self.live if one.group == message.group)
        earlier = list(takewhile(lambda one: one is not message, group))
        is_task = message.is_task and message.known_from_seq < self.seq
        was_kept = self.prompt and is_task and not self._was_over(earliest_ms, before_ms)
        if was_kept and earlier and not self.possible_ends(earlier[0]):
            self.reached["a task lasts as long as the head of its group"] += 1
            is_over = self.is_over(latest_ms, self.now_ms, self.pauses)
            horizon_ms = self.now_ms - retention_ms - self._paused_ms(0, self.now_ms)
            earliest_ms = max(horizon_ms + 1, earlier[0].retained_from_ms[0] if is_over else 0)
        if self.is_held(message.group):
            latest_ms = max(latest_ms, self.now_ms)
        for head in earlier:
            may_run = head.in_flight_until_ms > self.now_ms or (head.receives > 0 and not self.prompt)
            latest_ms = max(latest_ms, head.retained_from_ms[1], self.now_ms if may_run else 0)
            if not self.possible_ends(head):
                break
        message.retained_from_ms = earliest_ms, latest_ms

    def renew(self, message: Message) -> None:
        """Its period begins again when it is next due, if less than half would be left then."""
        half_ms, (earliest_ms, latest_ms) = self.settings.retention_ms // 2, message.retained_from_ms
        first_ms, last_ms = (max(self.now_ms, returns_ms) for returns_ms in message.returns_ms)
        is_certain = first_ms > latest_ms + half_ms
        self.reached["a retry renews a retention period"] += is_certain
        message.retained_from_ms = (
            first_ms if is_certain else max(earliest_ms, first_ms - half_ms),
            max(latest_ms, last_ms) if last_ms > earliest_ms + half_ms else latest_ms,
        )

    def renew_failed(self, message: Message) -> None:
        """A task that waits for a dead-letter queue has at least half of its period left."""
        half_ms, (earliest_ms, latest_ms) = self.settings.retention_ms // 2, message.retained_from_ms
        if message.is_task and not message.dead_letter:
            earliest_ms = max(earliest_ms, self.now_ms - half_ms)
        if message.may_be_task and self.now_ms > message.retained_from_ms[0] + half_ms:
            latest_ms = max(latest_ms, self.now_ms)
        message.retained_from_ms = earliest_ms, latest_ms

    # --- dependencies ----------------------------------------------------------------------------------------------

    def waits_for_live_task(self, message: Message) -> bool:
        awaited = (one.other if one.is_direct else one.returned for one in message.dependencies)
        return any(other and not self.possible_ends(other) for other in awaited)

    def note_returns(self, message: Message) -> None:
        """A dependency that has come back spares only a task that has not expired before."""
        for one in message.dependencies:
            if one.returned or one.may_fail or not one.followers or len(one.followers) > 1:
                continue
            (follower,) = one.followers
            is_certain = one.other in {None, follower} and one.references == {follower.id}
            if is_certain and self.is_released(follower) and not any(map(self.possible_ends, (message, follower))):
                one.returned = follower
                self.reached["a task is spared for a dependency that came later"] += 1

    def is_released(self, message: Message) -> bool:
        """Whether it certainly waits for no dependency or key any more, unless a dependency has made it fail."""
        if (
            message.may_lack_key
            and not message.is_old
            and not (self.prompt and all(0 < one.ended_seq < self.seq for one in message.key_holders))
        ):
            return False
        return all(self.prompt and self._has_ended(one) for one in message.dependencies)

    def _has_ended(self, dependency: Dependency) -> bool:
        other, followers = dependency.other, dependency.followers
        if other is not None and not 0 < other.ended_seq < self.seq:
            return False
        return followers is None or any(one.ends == {"done"} and one.ended_seq < self.seq for one in followers)

    def may_be_met(self, dependency: Dependency) -> bool:
        if self.settings.rules.on_failed_dependency is Action.RUN:
            return dependency.may_fail or any(map(self.possible_ends, dependency.candidates))
        return any("done" in one.ends for one in dependency.candidates)

    # --- statuses --------------------------------------------------------------------------------------------------

    def add_reader(self, message: Message, reader: Message, *, is_certain: bool) -> None:
        readers = self.readers.setdefault(message.id, {})
        readers[reader.id] = is_certain or readers.get(reader.id, False)

    def must_know(self, message: Message) -> bool:
        if message.known_from_seq > self.seq:
            return False
        status_ms = self.settings.rules.status_ms
        if (message.ended_ms[0] or message.sent_ms) + status_ms > self.now_ms or not self.possible_ends(message):
            return True
        readers = (self.messages[one] for one, is_certain in self.readers.get(message.id, {}).items() if is_certain)
        return status_ms > 0 and any(map(self._may_still_run, (message, *readers)))

    def _may_still_run(self, message: Message) -> bool:
        """Whether it certainly is in the queue or a dead letter. No run is as long as a dead letter is kept."""
        is_known = message.known_from_seq <= self.seq
        return is_known and self.possible_ends(message) <= {"dead-lettered"}

    def must_forget(self, message: Message) -> bool:
        """It has ended."""
        status_ms, since_ms = self.settings.rules.status_ms, message.ended_ms[1]
        readers = [self.messages[one] for one in self.readers.get(message.id, ())]
        for one in (message, *readers) if status_ms else ():
            if not one.ends or "dead-lettered" in one.ends or one.known_from_seq > self.seq:
                return False
            if one is not message and "dead-lettered" in one.ends:
                return False
            if one is not message and one.ended_ms[1] >= message.ended_ms[0] + status_ms:
                since_ms = max(since_ms, one.ended_ms[1] + self.bounds["recheck_ms"])
        return since_ms + status_ms < self.now_ms and self.prompt and message.known_from_seq <= self.seq

    # --- what a receive could get ----------------------------------------------------------------------------------

    def in_flight(self, group: str | None = None) -> list[Message]:
        """``group`` None: of the whole queue."""
        flying = [one for one in (*self.live, *self.stopping) if one.in_flight_until_ms > self.now_ms]
        return flying if group is None else [one for one in flying if one.group == group]

    def is_held(self, group: str) -> bool:
        """Whether a cancelled task may still be in the group."""
        return any(
            one.group == group and (one.in_flight_until_ms > self.now_ms or not self.prompt) for one in self.stopping
        )

    def delivered_after(self, time_ms: int, group: str | None) -> int:
        return sum(at_ms > time_ms and group in {None, its_group} for at_ms, its_group in self.recent)

    def is_ready(self, message: Message) -> bool:
        """Whether certainly only limits and other messages' turns keep it from a consumer."""
        if not self.prompt and (message.receives or message.dependencies or message.due_ms > message.sent_ms):
            return False
        if max(message.due_ms, message.returns_ms[1]) > self.now_ms:
            return False
        return self.is_released(message) and not self.possible_ends(message)

    def has_room(self, limits: Limits, group: str | None) -> bool:
        if self.limits_changed_seq and not (self.prompt and self.limits_changed_seq < self.seq):
            return False
        if limits.in_flight and len(self.in_flight(group)) >= limits.in_flight:
            return False
        return not 0 < limits.receives <= self.delivered_after(self.now_ms - 1_000 - RATE_SLACK_MS, group)

    def available(self) -> list[Message]:
        """The messages that a receive certainly could get now, if the queue's own limits have room."""
        candidates = list(self.live)
        if self.settings.fifo:
            if self.settings.dead_letter_queue or self.is_redriven:  # a group also waits while its dead letters travel
                return []
            heads = {one.group: one for one in reversed(candidates)}
            candidates = [
                one for one in heads.values() if one.known_from_seq <= self.seq and not self.is_held(one.group)
            ]
        ready = [one for one in candidates if self.is_ready(one)]
        limits = self.settings.rules.group_limits
        if limits != NO_LIMITS and not self.prompt and self.seq <= self.indexed_seq:
            ready = [one for one in ready if one.sent_ms > self.limits_changed_ms]
        with_room = {group for group in {one.group for one in ready} if not group or self.has_room(limits, group)}
        return [one for one in ready if one.group in with_room]

    def owed(self) -> list[Message]:
        """While there are such messages, no receive may be answered empty."""
        may_deliver = not self.is_paused and self.has_room(self.settings.rules.queue_limits, None)
        return self.available() if self.prompt and may_deliver else []

    @property
    def is_paused(self) -> bool:
        return self.settings.pause is not None and self.now_ms + self.unix_offset_ms < self.settings.pause.until_unix_ms
