"""A reference queue, written as simply as possible: it searches lists from end to end.

The real state machine must give the same results.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import Any

from msgspec.structs import replace

from shadowq.protocol.commands import (
    NO_QUEUE_RECORD,
    Accept,
    Batch,
    ChangeVisibility,
    Configure,
    Content,
    Delete,
    Entry,
    Items,
    OutboxMessage,
    Purge,
    QueueRecord,
    Receive,
    Received,
    Redrive,
    Redriven,
    Refusal,
    Refused,
    Send,
    Sent,
    Settings,
    Settle,
    Tick,
    Upgrade,
)
from shadowq.protocol.ids import message_id

HOURS_12_MS = 12 * 3600 * 1000
MINUTES_5_MS = 5 * 60 * 1000
MINUTE_MS = 60 * 1000
MINUTES_2_MS = 2 * 60 * 1000


@dataclass
class Held:
    key: int
    content: Content
    message_id: tuple[int, int, int]
    sent_ms: int
    source: str | None = None
    count: int = 0
    first_ms: int = 0
    last_ms: int = 0
    until_ms: int = 0
    past: tuple[int, int, int] | None = None
    """A dead letter's receives in other queues, the time of the first one, and that of its send."""
    passed: bool = False
    """A redrive has examined it in the tail."""


@dataclass
class Reference:
    """``per_entry``: how many messages an entry may expire or move to the outbox. ``in_flight_max``: for both kinds of
    queue.

    ``examined_max``: how many dead letters a Redrive without a target examines.
    ``window``, ``refill``: the bounds of memory_window.py. ``held`` is the window.
    """

    per_entry: int = 1000
    in_flight_max: int = 20_000
    examined_max: int = 10_000
    window: int = 10_000
    refill: int = 64
    tail: list[Held] = field(default_factory=list)
    now: int = 0
    settings: Settings = field(default_factory=Settings)
    sealed: bool = False
    next_key: int = 1
    held: list[Held] = field(default_factory=list)
    outbox: list[OutboxMessage] = field(default_factory=list)
    next_number: int = 1
    accepted: dict[str, int] = field(default_factory=dict)
    duplicates: list[tuple[str, int, int, tuple[int, int, int]]] = field(default_factory=list)
    attempts: dict[str, Any] = field(default_factory=dict)
    sessions: dict[int, Any] = field(default_factory=dict)
    budget: int = 0
    version: int = 1
    unix_offset_ms: int = 0
    purged_below: int = 0
    turns: dict[str, int] = field(default_factory=dict)
    """The places of groups that were received from, among the keys of the other groups' first messages."""
    queue: QueueRecord = NO_QUEUE_RECORD

    def apply(self, entry: Entry) -> list[Any]:
        tail_before = len(self.tail)
        were_delayed = [m for m in self.delayed() if m.until_ms <= entry.now_ms and not self.settings.fifo]
        self.now = entry.now_ms
        self.held = [m for m in self.held if m not in were_delayed]
        for m in were_delayed:
            self.place(m)
        self.unix_offset_ms = entry.unix_offset_ms
        self.budget = self.per_entry
        answered_below = {}
        for session in entry.sessions:
            known = self.sessions.get(session.id)
            if known and known["last"] + MINUTES_2_MS <= self.now:
                del self.sessions[session.id]
                known = None
            answered_below[session.id] = max(session.answered_below, known["answered_below"] if known else 0)
            if known:
                known["answered_below"] = answered_below[session.id]
        results = []
        for op in entry.operations:
            session_id = entry.sessions[op.session].id
            known = self.sessions.get(session_id)
            if op.counter < answered_below[session_id]:
                results.append(Refused(Refusal.SESSION_PASSED))
                continue
            if known and op.counter in known["results"]:
                results.append(known["results"][op.counter])
                continue
            if not isinstance(op.command, Tick):
                known = self.sessions.setdefault(
                    session_id, {"results": {}, "answered_below": answered_below[session_id]}
                )
                known["last"] = self.now
            result = self.execute(session_id, op.counter, op.command)
            self.forget_turns()
            if known:
                known["results"][op.counter] = result
            results.append(result)
        if self.tail:
            self.expire(len(self.tail) - tail_before)
        return results

    def forget_turns(self) -> None:
        self.turns = {g: turn for g, turn in self.turns.items() if any(m.content.group_id == g for m in self.held)}

    def place(self, m: Held) -> None:
        fifo = self.settings.fifo
        full = self.tail or len(self.held if fifo else self.visible()) >= self.window
        (self.tail if self.version > 1 and full and (fifo or m.until_ms <= self.now) else self.held).append(m)
        self.held.sort(key=lambda m: m.key)

    def admit(self, count: int) -> list[Held]:
        admitted, self.tail = self.tail[:count], self.tail[count:]
        self.held = sorted(self.held + admitted, key=lambda m: m.key)
        return sorted(admitted, key=lambda m: m.key)

    def expire(self, limit: int) -> int:
        count = 0
        while True:
            self.forget_turns()
            if self.settings.fifo:
                self.admit(max(0, self.window - len(self.held)))
            elif not self.visible():
                self.admit(self.refill)
            accepted = sorted((m for m in self.held if m.source is not None), key=lambda m: (m.sent_ms, m.key))
            expired = [m for m in accepted + self.held[:1] if self.expired(m)]
            if count >= limit or not expired:
                return count
            self.held.remove(expired[0])
            count += 1

    def execute(self, session: int, counter: int, command: Any) -> Any:
        if self.sealed and isinstance(command, Send | Receive | Delete | ChangeVisibility | Purge | Redrive):
            return Refused(Refusal.SEALED)
        return getattr(self, type(command).__name__.lower())(command, session, counter)

    # --- queries

    def visible(self) -> list[Held]:
        return [m for m in self.held if m.until_ms <= self.now]

    def in_flight(self) -> list[Held]:
        return [m for m in self.held if m.count and m.until_ms > self.now]

    def delayed(self) -> list[Held]:
        return [m for m in self.held if not m.count and m.until_ms > self.now]

    def next_ready_ms(self) -> int:
        return min((m.until_ms for m in self.held if m.until_ms > self.now), default=0)

    def group_runs(self) -> list[list[Held]]:
        """FIFO: the visible messages at the beginning of every open group. Groups are sorted by their places."""
        runs = []
        places: dict[str, int] = {}
        for m in self.held:
            places.setdefault(m.content.group_id, self.turns.get(m.content.group_id, m.key))
        for group in sorted(places, key=lambda group: places[group]):
            members = [m for m in self.held if m.content.group_id == group]
            if any(message.content.group_id == group for message in self.blocking()):
                continue
            run = []
            for m in members:
                if m.until_ms > self.now:
                    break
                run.append(m)
            if run:
                runs.append(run)
        return runs

    def runs(self, wants_more: Callable[[], bool]) -> Iterator[list[Held]]:
        yield from self.group_runs() if self.settings.fifo else [[m] for m in self.visible()]
        while self.tail and not self.settings.fifo and wants_more():
            yield from [[m] for m in self.admit(self.refill)]

    def expired(self, m: Held) -> bool:
        return m.sent_ms + self.settings.retention_ms <= self.now

    # --- commands

    def open(self, *_: Any) -> None:
        pass

    def configure(self, command: Configure, *_: Any) -> None:
        if command.queue.version > self.queue.version:
            self.queue = command.queue
        if command.settings.version < self.queue.version:
            return
        if self.version > 1 or command.settings.version > self.settings.version:
            self.settings = command.settings

    def add(self, content: Content, message_id: Any, sent_ms: int, source: str | None, delay_ms: int) -> int:
        until_ms = self.now + delay_ms if delay_ms > 0 else 0
        self.place(Held(self.next_key, content, message_id, sent_ms, source, until_ms=until_ms))
        self.next_key += 1
        return self.next_key - 1

    def send(self, command: Send, session: int, counter: int) -> Sent | None:
        outcomes: list[Any] = []
        for index, content in enumerate(command.messages):
            message_id = (session, counter, index)
            if not self.settings.fifo:
                delay_ms = self.settings.delay_ms if content.delay_ms is None else content.delay_ms
                self.add(content, message_id, self.now, None, delay_ms)
                continue
            if not content.group_id:
                outcomes.append(Refusal.GROUP_ID_MISSING)
                continue
            name = content.deduplication_id
            if not name and self.settings.content_based_deduplication:
                name = hashlib.sha256(content.body.encode()).hexdigest()
            if not name:
                outcomes.append(Refusal.DEDUPLICATION_ID_MISSING)
                continue
            scopes = [content.group_id, None] if self.settings.deduplication_scope_group else [None, content.group_id]
            scope = scopes[0]
            known = [
                (key, first_id)
                for wanted in (scopes if self.version > 1 else scopes[:1])
                for known, since, key, first_id in self.duplicates
                if known == (wanted, name) and since + MINUTES_5_MS > self.now
            ]
            if known:
                outcomes.append(known[0])
            else:
                key = self.add(content, message_id, self.now, None, self.settings.delay_ms)
                self.duplicates.append(((scope, name), self.now, key, message_id))
                outcomes.append((key, message_id))
        return Sent(outcomes) if self.settings.fifo else None

    def past(self, m: Held) -> tuple[int, int, int]:
        if m.past:
            return m.past[0] + m.count, m.past[1], m.past[2]
        return m.count, m.first_ms, m.sent_ms

    def give(self, m: Held) -> Received:
        receives, first_ms, sent_ms = self.past(m)
        unix_ms = self.unix_offset_ms
        return Received(
            m.key, m.count, m.message_id, m.content, sent_ms + unix_ms, receives, first_ms + unix_ms, m.source or ""
        )

    def receive(self, command: Receive, *_: Any) -> Batch | Refused:
        timeout = command.visibility_timeout_ms
        until_ms = self.now + (self.settings.visibility_timeout_ms if timeout is None else timeout)
        if self.settings.fifo and command.attempt_id:
            again = self.repeat(command.attempt_id, until_ms)
            if again is not None:
                return Batch(again, self.attempts[command.attempt_id]["until"])
        room = self.in_flight_max - len(self.in_flight())
        if room <= 0 and not self.settings.fifo:
            return Refused(Refusal.OVER_LIMIT)
        visited: dict[str, None] = {}
        taken = self.take(min(room, command.max_messages, 10), until_ms, command.again, visited)
        if self.settings.fifo and self.version > 1:
            for group in visited:
                self.turns[group] = self.next_key
                self.next_key += 1
        if self.settings.fifo and command.attempt_id and taken and until_ms > self.now:
            handles = [(m.key, m.delivery) for m in taken]
            self.attempts[command.attempt_id] = {"since": self.now, "until": until_ms, "handles": handles}
        return Batch(taken, until_ms if taken and until_ms > self.now else 0)

    def take(
        self, wanted: int, until_ms: int, again: list[tuple[int, int]], visited: dict[str, None]
    ) -> list[Received]:
        taken: list[Received] = []
        for handle in again:
            for m in self.in_flight():
                if (m.key, m.count) == handle:
                    m.last_ms = self.now
                    m.until_ms = until_ms
                    taken.append(self.give(m))
        dead = self.settings.max_receive_count if self.settings.dead_letter_queue else 0
        for run in self.runs(lambda: len(taken) < wanted):
            for m in run:
                if len(taken) >= wanted:
                    return taken
                visited[m.content.group_id] = None
                count = m.count - 1 if (m.key, m.count) in again else m.count
                if self.expired(m) or 0 < dead <= count:
                    if not self.budget:
                        return taken
                    self.budget -= 1
                    self.held.remove(m)
                    if not self.expired(m):
                        self.move_to_outbox(m, self.settings.dead_letter_queue, "", False)
                        if self.version < 3:
                            break
                    continue
                m.count = count + 1
                m.first_ms = m.first_ms if count else self.now
                m.last_ms = self.now
                m.until_ms = until_ms
                taken.append(self.give(m))
        return taken

    def repeat(self, attempt_id: str, until_ms: int) -> list[Received] | None:
        attempt = self.attempts.get(attempt_id)
        if not attempt or attempt["since"] + MINUTES_5_MS <= self.now or attempt["until"] <= self.now:
            return None
        found = [m for key, _ in attempt["handles"] for m in self.held if m.key == key]
        if [(m.key, m.count) for m in found] != attempt["handles"]:
            return None
        if any(m.until_ms != attempt["until"] or self.expired(m) for m in found):
            return None
        until_ms = max(until_ms, attempt["until"])
        for m in found:
            m.last_ms = self.now
            m.until_ms = until_ms
        attempt["until"] = until_ms
        return [self.give(m) for m in found]

    def move_to_outbox(self, m: Held, target: str, source: str, redriven: bool) -> None:
        receives, first_ms, sent_ms = self.past(m)
        content = m.content
        if self.version == 1:
            receives = first_ms = 0
        elif self.settings.fifo and not redriven:
            content = replace(content, deduplication_id=message_id(*m.message_id))
        fields = self.next_number, m.message_id, content, sent_ms, target, source, redriven, receives, first_ms
        uncounted_ms = max(0, m.sent_ms - sent_ms) if self.version >= 6 else 0
        self.outbox.append(OutboxMessage(*fields, paused_ms=uncounted_ms))
        self.next_number += 1

    def find(self, key: int) -> Held | None:
        return next((m for m in self.held if m.key == key), None)

    def delete(self, command: Delete, *_: Any) -> Items | None:
        outcomes: list[Refusal | None] = []
        for key, delivery in command.handles:
            m = self.find(key)
            outcomes.append(None)
            if m is None:
                continue
            current = m.count == delivery and m.until_ms > self.now
            if not 1 <= delivery <= m.count or (self.settings.fifo and not current):
                outcomes[-1] = Refusal.HANDLE_EXPIRED
            else:
                self.held.remove(m)
        return Items(outcomes) if any(outcomes) else None

    def changevisibility(self, command: ChangeVisibility, *_: Any) -> Items | None:
        outcomes: list[Refusal | None] = []
        for key, delivery, timeout_ms in command.changes:
            m = self.find(key)
            outcomes.append(None)
            until_ms = self.now + timeout_ms
            holds = m is not None and m.count == delivery and m.until_ms > self.now
            if m is None or not 1 <= delivery <= m.count:
                outcomes[-1] = Refusal.HANDLE_EXPIRED
            elif self.version == 1 and m.count == delivery and not holds:
                outcomes[-1] = Refusal.NOT_IN_FLIGHT
            elif (self.version == 1 or self.settings.fifo) and not holds:
                outcomes[-1] = Refusal.HANDLE_EXPIRED
            elif not holds and (until_ms <= self.now or until_ms <= m.until_ms):
                continue
            elif self.now + timeout_ms > m.last_ms + HOURS_12_MS:
                outcomes[-1] = Refusal.VISIBILITY_TOO_LONG
            else:
                m.until_ms = self.now + timeout_ms
        return Items(outcomes) if any(outcomes) else None

    def purge(self, *_: Any) -> None:
        self.held.clear()
        self.tail.clear()
        self.purged_below = self.next_key
        self.forget_purged()

    def upgrade(self, command: Upgrade, *_: Any) -> None:
        self.version = max(self.version, command.version)
        self.forget_purged()
        if self.version > 1:
            self.next_key = max(self.next_key, self.now << 10)
            self.raise_outbox_number(even_if_used=self.version >= 5)

    def forget_purged(self) -> None:
        if self.version > 1:
            self.duplicates = [duplicate for duplicate in self.duplicates if duplicate[2] >= self.purged_below]

    def tick(self, *_: Any) -> None:
        self.budget -= self.expire(self.budget)
        for session_id in [s for s, known in self.sessions.items() if known["last"] + MINUTES_2_MS <= self.now]:
            del self.sessions[session_id]

    def seal(self, *_: Any) -> None:
        self.sealed = True

    def accept(self, command: Accept, session: int, counter: int) -> None:
        ahead_ms = self.unix_offset_ms
        if self.version > 1 and command.unix_ms and abs(command.unix_ms - ahead_ms - self.now) > MINUTE_MS:
            ahead_ms = command.unix_ms - self.now
        for index, message in enumerate(command.messages):
            if message.number > self.accepted.get(command.source, 0):
                if message.redriven:
                    self.add(message.content, (session, counter, index), self.now, "", 0)
                else:
                    sent_ms = self.now if self.settings.fifo else message.sent_ms - ahead_ms
                    if self.version > 1:
                        sent_ms = min(sent_ms, self.now)
                    self.add(message.content, message.message_id, sent_ms, message.source, 0)
                    if self.version > 1 and message.receives:
                        times = message.first_received_ms - ahead_ms, message.sent_ms - ahead_ms
                        (self.tail or self.held)[-1].past = (message.receives, *times)
                self.accepted[command.source] = message.number

    def settle(self, command: Settle, *_: Any) -> None:
        self.outbox = [message for message in self.outbox if message.number > command.through]
        if self.version > 1:
            self.raise_outbox_number()

    def blocking(self) -> list[OutboxMessage]:
        return [message for message in self.outbox if message.redriven or self.version < 3]

    def raise_outbox_number(self, *, even_if_used: bool = False) -> None:
        if even_if_used or not self.outbox:
            self.next_number = max(self.next_number, self.now << 10)

    def redrive(self, command: Redrive, *_: Any) -> Redriven:
        if not command.target:
            return self.send_back(command)
        count = 0
        ended = True
        for run in self.runs(lambda: count < command.max_messages and self.budget > 0):  # noqa: B023
            for m in run:
                if count >= command.max_messages or not self.budget:
                    ended = False
                    break
                self.budget -= 1
                self.held.remove(m)
                if not self.expired(m):
                    self.move_to_outbox(m, command.target, m.source or "", True)
                    count += 1
        if count >= command.max_messages or not self.budget:
            ended = False
        return self.moved(count, 0, ended)

    def moved(self, count: int, through: int, ended: bool) -> Redriven:
        return self.moved_until(count, through, ended, bool(self.blocking() or self.in_flight() or self.tail))

    def moved_until(self, count: int, through: int, ended: bool, waits: bool) -> Redriven:
        if ended and not (self.settings.fifo and waits):
            return Redriven(count, 0)
        return Redriven(count, len(self.visible()) + len(self.tail), 0 if ended else through)

    def send_back(self, command: Redrive) -> Redriven:
        count = 0
        through = command.after
        dead_letters = [m for m in self.held if m.source and m.key > command.after]
        for looked_at, m in enumerate(dead_letters):
            if count >= command.max_messages or not self.budget or looked_at >= self.examined_max:
                return self.moved_until(count, through, False, True)
            through = m.key
            group = [o for o in self.held if o.source and o.content.group_id == m.content.group_id]
            if m.until_ms > self.now or (self.settings.fifo and group[0] is not m):
                continue
            self.budget -= 1
            self.held.remove(m)
            if not self.expired(m):
                self.move_to_outbox(m, m.source or "", m.source or "", True)
                count += 1
        if self.settings.fifo and any(m.source for m in self.held):
            return self.moved_until(count, through, True, True)
        for m in [m for m in self.tail if not m.passed]:
            if count >= command.max_messages or not self.budget or not any(m.source for m in self.tail):
                break
            self.budget -= 1
            m.passed = True
            if m.source:
                self.tail.remove(m)
                if not self.expired(m):
                    self.move_to_outbox(m, m.source, m.source, True)
                    count += 1
        return self.moved_until(count, through or 1, not any(m.source for m in self.tail), False)
