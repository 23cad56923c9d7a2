"""Messages on their way to other queues, and what this queue has accepted from theirs.

Model: the outbox's messages have consecutive numbers. Each waits until its target queue has committed it; then it is
settled, and deleted. For each source, another shard's outbox, ``Accepted`` has the last number taken. An outbox's
``id`` is the random attempt number of the shard's first entry.
Invariant: the messages with numbers from ``first`` to ``next`` - 1 are waiting, and all before them are settled. So
none is lost or delivered twice.
An operator may let a queue go on from disks that were set back. Targets know numbers that it has forgotten, and would
take new messages for repeats. So whenever the outbox is empty, its next number is raised (``State.unused_number``).
``blocked`` counts the waiting messages of each group of a FIFO queue. The group stays closed until they are settled.
Copies do not count. Since version 3 dead letters do not either: a missing dead-letter queue closes no group.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable
from itertools import islice

from shadowq.protocol.commands import OUTSIDE, OutboxMessage


class Outbox:
    __slots__ = (
        "_dead_letters_block",
        "blocked",
        "checkpoint_first",
        "checkpoint_next",
        "first",
        "id",
        "messages",
        "next",
    )

    def __init__(self, first: int = 1, id_: int = 0, version: int = 1) -> None:
        self._dead_letters_block = version < 3
        self.id = id_
        self.messages: deque[OutboxMessage] = deque()
        self.first = first
        self.next = first
        self.checkpoint_first = first
        self.checkpoint_next = first
        """The store has the messages below this number."""
        self.blocked: dict[str, int] = {}

    def put(self, message: OutboxMessage, fifo: bool) -> None:
        assert message.number == self.next
        self.next += 1
        self.messages.append(message)
        if fifo and self._blocks(message):
            group_id = message.content.group_id
            self.blocked[group_id] = self.blocked.get(group_id, 0) + 1

    def _blocks(self, message: OutboxMessage) -> bool:
        """A bridge's batch has a source once it is diverted."""
        is_dead_letter = not (message.redriven or message.source or message.target == OUTSIDE)
        return self._dead_letters_block if is_dead_letter else not message.copy

    def stop_blocking_by_dead_letters(self) -> list[str]:
        """Goes over to the rule of version 3. Returns the groups that are no longer blocked."""
        self._dead_letters_block = False
        if not self.blocked:
            return []
        counts = Counter(message.content.group_id for message in self.messages if self._blocks(message))
        unblocked = sorted(self.blocked.keys() - counts.keys())
        self.blocked.clear()
        self.blocked.update(counts)
        return unblocked

    def settle(self, through: int) -> list[str]:
        """Deletes the messages up to number ``through``. Returns the groups that are no longer blocked."""
        unblocked: list[str] = []
        while self.messages and self.first <= through:
            message = self.messages.popleft()
            self.first += 1
            group_id = message.content.group_id
            count = self.blocked.get(group_id, 0) if self._blocks(message) else 0
            if count > 1:
                self.blocked[group_id] = count - 1
            elif count:
                del self.blocked[group_id]
                unblocked.append(group_id)
        return unblocked

    def skip_to(self, number: int) -> None:
        """If it is empty, its next number is this one at least."""
        if not self.messages:
            self.first = self.next = max(self.next, number)

    def redirect(self, redirected: Callable[[OutboxMessage], OutboxMessage]) -> None:
        """Gives the waiting messages other targets. The next checkpoint writes all of them again."""
        self.messages = deque(map(redirected, self.messages))
        self.checkpoint_next = self.first

    def after(self, number: int, limit: int) -> list[OutboxMessage]:
        start = max(number + 1 - self.first, 0)
        return list(islice(self.messages, start, start + max(limit, 0)))

    def changed_rows(self) -> int:
        return self.next - max(self.checkpoint_next, self.first) + (self.first != self.checkpoint_first)

    def checkpoint(self) -> tuple[list[OutboxMessage], int]:
        """The messages to write, and the number below which rows can be deleted (0: no more than before)."""
        written = self.after(self.checkpoint_next - 1, len(self.messages))
        self.checkpoint_next = self.next
        drop = self.first if self.first != self.checkpoint_first else 0
        self.checkpoint_first = self.first
        return written, drop


class Accepted:
    """For each source (``outbox_name``), the number of the last message accepted from it.

    The shard's owner says when a source is gone: see restored/gone_sources.py in the manager's core.
    """

    __slots__ = ("changed", "deleted", "last", "next_number", "numbers", "stamps", "used_ms")

    def __init__(self) -> None:
        self.last: dict[str, int] = {}
        self.numbers: dict[str, int] = {}
        """The key of each source's row."""
        self.stamps: dict[str, int] = {}
        """Of the last message, for the sources of bridges."""
        self.used_ms: dict[str, int] = {}
        """When each last brought something new. Rows of version 1 lack it."""
        self.changed: set[str] = set()
        self.deleted: list[int] = []
        self.next_number = 1

    def last_of(self, source: str) -> int:
        """A restored outbox is at first known by its id alone: see restore.py."""
        _, at, outbox_id = source.partition("@")
        return self.last.get(source) or (self.last.get(at + outbox_id, 0) if at else 0)

    def rename(self, source: str, name: str) -> None:
        self.last[name], self.numbers[name] = self.last.pop(source), self.numbers.pop(source)
        self.used_ms[name] = self.used_ms.pop(source)
        self.changed.discard(source)
        self.changed.add(name)

    def take(self, source: str, number: int, now_ms: int, stamp: int = 0) -> None:
        self.stamps.pop(source, None)
        if stamp:
            self.stamps[source] = stamp
        if source not in self.numbers:
            self.numbers[source] = self.next_number
            self.next_number += 1
        self.used_ms[source] = now_ms
        self.last[source] = number
        self.changed.add(source)

    def use_all(self, now_ms: int) -> None:
        self.used_ms = dict.fromkeys(self.last, now_ms)
        self.changed.update(self.last)

    def forget(self, sources: list[tuple[str, int]]) -> None:
        for source, used_ms in sources:
            if self.used_ms.get(source) == used_ms:
                del self.last[source], self.used_ms[source]
                self.stamps.pop(source, None)
                self.changed.discard(source)
                self.deleted.append(self.numbers.pop(source))
