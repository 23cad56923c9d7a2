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
Memory: once a checkpoint has a message, only its row has the content, unless that is tiny. Until then a large content
stays in the row that it came from (stored_content.py), or it came with the log since the last checkpoint.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable
from functools import partial
from itertools import islice

import msgspec
from msgspec.structs import replace

from shadow_nodes.core.machine.backlog.stored_content import StoredContent, size_of, stored, whole
from shadow_nodes.core.machine.checkpoints.rows import Kind, NoRows, RowReader, decode_row, encode
from shadow_nodes.core.store_interface import LateRow, RowChanges
from shadowq.protocol import versions
from shadowq.protocol.commands import OUTSIDE, Content, OutboxMessage
from shadowq.protocol.damage import lost_content
from shadowq.protocol.errors import UnreadableError
from shadowq.protocol.ids import message_id
from shadowq.protocol.limits import MIB

KEPT_BYTES_MAX = 512
"""A content of up to this size stays in memory: a reference would take nearly as much."""
ENCODED_AT_ONCE_BYTES_MAX = 4 * MIB
"""If a checkpoint has more contents for the outbox, the store makes their rows while it writes them."""

_decode_message = msgspec.msgpack.Decoder(OutboxMessage).decode


class Outbox:
    __slots__ = (
        "_dead_letters_block",
        "_has_stand_ins",
        "_rows",
        "_writing",
        "blocked",
        "checkpoint_first",
        "checkpoint_next",
        "first",
        "id",
        "messages",
        "next",
        "unwritten_bytes",
        "unwritten_stored_bytes",
    )

    def __init__(self, first: int = 1, id_: int = 0, version: int = 1, rows: RowReader | None = None) -> None:
        self._rows = rows or NoRows()
        self._dead_letters_block = version < versions.NONBLOCKING_DEAD_LETTERS
        self._has_stand_ins = version >= versions.LOST_MESSAGES
        self.id = id_
        self.messages: deque[OutboxMessage] = deque()
        self.first = first
        self.next = first
        self.checkpoint_first = first
        self.checkpoint_next = first
        """The store has the messages below this number."""
        self._writing = range(0)
        """The numbers in the checkpoint that is being written."""
        self.unwritten_bytes = self.unwritten_stored_bytes = 0
        """The contents that the next checkpoint writes: those in memory, and those in other rows."""
        self.blocked: dict[str, int] = {}

    def put(self, message: OutboxMessage, fifo: bool) -> None:
        assert message.number == self.next
        self.next += 1
        self.messages.append(message)
        self._count_unwritten(message.content, 1)
        if fifo and self._blocks(message):
            group_id = message.content.group_id
            self.blocked[group_id] = self.blocked.get(group_id, 0) + 1

    def _count_unwritten(self, content: Content, sign: int) -> None:
        if type(content) is StoredContent:
            self.unwritten_stored_bytes += sign * content.size_bytes
        else:
            self.unwritten_bytes += sign * size_of(content)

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
            if message.number >= self.checkpoint_next:
                self._count_unwritten(message.content, -1)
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
        self.unwritten_bytes = self.unwritten_stored_bytes = 0
        for message in self.messages:
            self._count_unwritten(message.content, 1)

    def after(self, number: int, limit: int) -> list[OutboxMessage]:
        """Their contents may be stored ones."""
        start = max(number + 1 - self.first, 0)
        return list(islice(self.messages, start, start + max(limit, 0)))

    def changed_rows(self, version: int) -> int:
        rows = self.next - max(self.checkpoint_next, self.first)
        if version >= versions.LOST_MESSAGES:
            rows += rows if self._has_stand_ins else len(self.messages)
        return rows + (self.first != self.checkpoint_first)

    def read_copied(self) -> None:
        """Reads the contents that ``take_changes`` needs, and keeps none. Raises DamagedError."""
        for message in islice(reversed(self.messages), self.next - max(self.checkpoint_next, self.first)):
            whole(message)

    def take_changes(self, changes: RowChanges, version: int) -> None:
        """The store may have these changes, or not, at any time until ``checkpoint_written``."""
        self._writing = range(max(self.checkpoint_next, self.first), self.next)
        if self.unwritten_bytes + self.unwritten_stored_bytes <= ENCODED_AT_ONCE_BYTES_MAX:
            messages = self._change(self._writing, whole)
            changes.puts.extend([(Kind.OUTBOX, message.number, encode(message)) for message in messages])
        else:
            messages = self._change(self._writing, self._in_either_row)
            changes.late.extend([LateRow(Kind.OUTBOX, one.number, partial(_row_value, one)) for one in messages])
        kinds = [Kind.OUTBOX]
        if version >= versions.LOST_MESSAGES:
            kinds.append(Kind.OUTBOX_STAND_IN)
            lacking, self._has_stand_ins = messages if self._has_stand_ins else self.messages, True
            changes.puts.extend([(Kind.OUTBOX_STAND_IN, one.number, stand_in_row(one)) for one in lacking])
        if self.first != self.checkpoint_first:
            changes.drop.extend([(kind, self.first) for kind in kinds])
        self.checkpoint_first = self.first
        self._all_taken()

    def checkpoint_written(self) -> None:
        # after a redirect they count as unwritten again
        self._change(range(self._writing.start, min(self._writing.stop, self.checkpoint_next)), self._in_its_row)
        self._writing = range(0)

    def loaded_last(self) -> None:
        """The last message came from its row."""
        self._change(range(self.next - 1, self.next), self._in_its_row)
        self._all_taken()

    def _all_taken(self) -> None:
        self.checkpoint_next = self.next
        self.unwritten_bytes = self.unwritten_stored_bytes = 0

    def _change(self, numbers: range, change: Callable[[OutboxMessage], OutboxMessage]) -> list[OutboxMessage]:
        """Changes those with these numbers, which are near the end, and returns them."""
        if not numbers:
            return []
        end = [self.messages.pop() for _ in range(min(self.next - numbers.start, len(self.messages)))]
        end = [change(message) if message.number in numbers else message for message in reversed(end)]
        self.messages.extend(end)
        return [message for message in end if message.number in numbers]

    def _in_its_row(self, message: OutboxMessage) -> OutboxMessage:
        content = message.content
        if type(content) is not StoredContent and size_of(content) <= KEPT_BYTES_MAX:
            return message
        read = partial(_read_content, self._rows, message.number)
        return replace(message, content=stored(content.group_id, size_of(content), read))

    def _in_either_row(self, message: OutboxMessage) -> OutboxMessage:
        content = message.content
        if type(content) is not StoredContent:
            return message
        read = partial(_read_moving, content.read, self._rows, message.number)
        return replace(message, content=replace(content, read=read))


def stand_in_row(message: OutboxMessage) -> bytes:
    return encode(replace(message, content=lost_content(message_id(*message.message_id), message.content.group_id)))


def _row_value(message: OutboxMessage) -> bytes:
    return encode(whole(message))


def _read_content(rows: RowReader, number: int) -> Content:
    return decode_row(_decode_message, Kind.OUTBOX, number, rows.read(Kind.OUTBOX, number)).content


def _read_moving(read_former: Callable[[], Content], rows: RowReader, number: int) -> Content:
    """One transaction deletes the former row and writes the new one. So if the first is gone, the second is there."""
    if row := rows.read_ahead(Kind.OUTBOX, [number]).get(number):  # only this way is a missing row cheap
        return decode_row(_decode_message, Kind.OUTBOX, number, row).content
    try:
        return read_former()
    except UnreadableError:
        return _read_content(rows, number)


class Accepted:
    """For each source (``outbox_name``), the number of the last message accepted from it.

    The shard's owner says when a source is gone: see recovery/source_cleanup.py in the manager's core.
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
