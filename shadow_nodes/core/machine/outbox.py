"""Messages on their way to other queues.

Model: the outbox's messages have rising numbers. Each waits in the *lane* of its target until that has committed it;
then it is settled, and deleted. A message for subscribers is stored once, and waits in the lanes of all its recipients.
A target remembers the last number that it has taken (idempotency/accepted.py), under the outbox's ``id``: the random
attempt number of the shard's first entry. Before version 5, all lanes are settled together.
Invariant: a lane is settled in the order of its numbers, and a message that gets another target gets a new number. So
none is lost or delivered twice.
An operator may let a queue go on from disks that were set back. Targets know numbers that it has forgotten, and would
take new messages for repeats. So the next number is raised whenever the outbox is empty, and since version 5 also when
an epoch begins (``State.unused_number``).
``blocked`` counts the waiting messages of each group of a FIFO queue. The group stays closed until they are settled.
Copies do not count. Since version 3 dead letters do not either: a missing dead-letter queue closes no group.
Memory: once a checkpoint has a message, only its row has the content, unless that is tiny. Until then a large content
stays in the row that it came from (stored_content.py), or it came with the log since the last checkpoint.
"""

from collections import Counter, OrderedDict, deque
from collections.abc import Callable, Mapping
from functools import lru_cache, partial
from itertools import dropwhile, islice, takewhile
from typing import Any

import msgspec
from msgspec.structs import replace

from shadow_nodes.core.machine import log_versions
from shadow_nodes.core.machine.backlog.stored_content import StoredContent, size_of, stored, whole
from shadow_nodes.core.machine.checkpoints.rows import Kind, NoRows, RowReader, decode_row, encode
from shadow_nodes.core.store_interface import LateRow, RowChanges
from shadowq.protocol.commands import NO_END, OUTSIDE, Content, LaneTotals, OutboxMessage, Recipient, memory_bytes
from shadowq.protocol.damage import lost_content
from shadowq.protocol.errors import UnreadableError
from shadowq.protocol.history import Event, Fate
from shadowq.protocol.ids import message_id
from shadowq.protocol.limits import MIB, REDRIVEN_PER_DELIVERY_MAX

KEPT_BYTES_MAX = 512
"""A content of up to this size stays in memory: a reference would take nearly as much."""
ENCODED_AT_ONCE_BYTES_MAX = 4 * MIB
"""If a checkpoint has more contents for the outbox, the store makes their rows while it writes them."""
SHARED_LISTS_MAX, SHARED_RECIPIENTS_MAX = 256, 8_192
LANES_PER_READ_MAX = 100
"""The owner begins a delivery for each lane of a read, before it does any other work."""
RECIPIENT_BYTES = 200
"""Each recipient adds about this much to a message's rows."""

_decode_message = msgspec.msgpack.Decoder(OutboxMessage).decode


class Outbox:
    def __init__(self, first: int = 1, id_: int = 0, version: int = 1, rows: RowReader | None = None) -> None:
        self._rows = rows or NoRows()
        self._dead_letters_block = version < log_versions.NONBLOCKING_DEAD_LETTERS
        self._has_stand_ins = version >= log_versions.LOST_MESSAGES
        self.id = id_
        self.events: list[Event] = []
        """What the present entry has put here. It is no part of the state."""
        self.messages: OrderedDict[int, OutboxMessage] = OrderedDict()
        self.lanes: dict[str, deque[int]] = {}
        """The numbers that wait for each target. No lane is empty."""
        self.cursors: dict[str, int] = {}
        """How far each target has got among the messages that still wait for others. Rows never change."""
        self._lanes_left: dict[int, int] = {}
        """For each message with recipients, how many lanes still hold it."""
        self.copied_bytes = 0
        """The total size of the messages that wait for subscribers."""
        self.first = self.next = self.checkpoint_first = first
        self.checkpoint_next = first
        """The store has the messages below this number, as they are now."""
        self._stored_below = first
        """It has rows for the messages below this number, though a redirect may have changed them."""
        self._settled_rows: list[int] = []
        self._writing = range(0)
        """The numbers in the checkpoint that is being written."""
        self._unwritten = self.unwritten_bytes = self.unwritten_stored_bytes = 0
        """The messages that the next checkpoint writes, and their contents: in memory, and in other rows."""
        self.blocked: dict[str, int] = {}

    @property
    def moving(self) -> int:
        """How many messages do not wait for subscribers. Only these hold back work that could add more."""
        return len(self.messages) - len(self._lanes_left)

    def totals(self) -> LaneTotals:
        """The outbox must have a message."""
        first, exported = next(iter(self.messages.values())), len(self.lanes.get(OUTSIDE, ()))
        return LaneTotals(self.first, self.next, len(self._lanes_left), self.copied_bytes, first.target, exported)

    def put(self, message: OutboxMessage, fifo: bool) -> None:
        assert message.number == self.next
        fate = Fate.COPIED if message.copy else Fate.MOVED if message.redriven else Fate.DEAD_LETTERED
        targets = message.target or " ".join([one.queue for one in message.recipients])
        self.events.append((fate, message.number, message.message_id, targets))
        self.next += 1
        self._count_unwritten(message.content, 1)
        self._add(message, fifo)

    def put_again(self, message: OutboxMessage, fifo: bool, **changes: Any) -> None:
        """For another target, which may have accepted higher numbers. The caller settles the former lane."""
        self.put(replace(message, number=self.next, **changes), fifo)

    def load(self, message: OutboxMessage, fifo: bool) -> None:
        """From its row, after the header has given ``next`` and ``cursors``."""
        self._add(self._in_its_row(message), fifo)

    def _add(self, message: OutboxMessage, fifo: bool) -> None:
        number, targets = message.number, self.targets_of(message)
        self.messages[number] = message
        for target in targets:
            self.lanes.setdefault(target, deque()).append(number)
        if message.recipients:
            self._lanes_left[number] = len(targets)
            self.copied_bytes += _copied_bytes(message)
        if fifo and self._blocks(message):
            group_id = message.content.group_id
            self.blocked[group_id] = self.blocked.get(group_id, 0) + 1

    def targets_of(self, message: OutboxMessage) -> list[str]:
        """Those for which it still waits."""
        if not message.recipients:
            return [message.target]
        return [one.queue for one in message.recipients if self.cursors.get(one.queue, 0) < message.number]

    def _count_unwritten(self, content: Content, sign: int) -> None:
        self._unwritten += sign
        if type(content) is StoredContent:
            self.unwritten_stored_bytes += sign * content.size_bytes
        else:
            self.unwritten_bytes += sign * (memory_bytes(content) + len(content.trace_header))

    def _blocks(self, message: OutboxMessage) -> bool:
        """A bridge's batch has a source once it is diverted."""
        is_dead_letter = not (message.redriven or message.source or message.target == OUTSIDE)
        return self._dead_letters_block if is_dead_letter else not message.copy

    def stop_blocking_by_dead_letters(self) -> list[str]:
        """Goes over to the rule of version 3. Returns the groups that are no longer blocked."""
        self._dead_letters_block = False
        if not self.blocked:
            return []
        counts = Counter(message.content.group_id for message in self.messages.values() if self._blocks(message))
        unblocked = sorted(self.blocked.keys() - counts.keys())
        self.blocked.clear()
        self.blocked.update(counts)
        return unblocked

    def lane(self, target: str, through: int = NO_END) -> list[OutboxMessage]:
        """The messages that wait for the target, up to this number."""
        return [self.messages[number] for number in takewhile(through.__ge__, self.lanes.get(target, ()))]

    def settle(self, lanes: Mapping[str, int]) -> list[str]:
        """Each target has its messages up to this number. Returns the groups that are no longer blocked."""
        done: list[int] = []
        for target, through in lanes.items():
            lane = self.lanes.get(target, deque())
            while lane and lane[0] <= through:
                number = lane.popleft()
                if self._lanes_left.get(number, 1) == 1:
                    done.append(number)
                else:
                    self._lanes_left[number] -= 1
                    self.cursors[target] = number
            if not lane:
                self.lanes.pop(target, None)
        unblocked = [group_id for number in sorted(done) if (group_id := self._delete(number)) is not None]
        self.first = next(iter(self.messages), self.next)
        self.cursors = {target: number for target, number in self.cursors.items() if number >= self.first}
        return unblocked

    def _delete(self, number: int) -> str | None:
        """Returns its group, if that is no longer blocked."""
        message = self.messages.pop(number)
        if self._lanes_left.pop(number, 0):
            self.copied_bytes -= _copied_bytes(message)
        if number >= self.checkpoint_next:
            self._count_unwritten(message.content, -1)
        if number < self._stored_below:
            self._settled_rows.append(number)
        group_id = message.content.group_id
        count = self.blocked.get(group_id, 0) if self._blocks(message) else 0
        if count > 1:
            self.blocked[group_id] = count - 1
        elif count:
            del self.blocked[group_id]
            return group_id
        return None

    def skip_to(self, number: int, *, even_if_used: bool = False) -> None:
        """If it is empty, its next number is this one at least."""
        if even_if_used or not self.messages:
            self.next = max(self.next, number)
            self.first = next(iter(self.messages), self.next)

    def redirect(self, redirected: Callable[[OutboxMessage], OutboxMessage]) -> None:
        """Renames the targets of the waiting messages. The next checkpoint writes all of them again."""
        waiting = [redirected(self._for_waiting(message)) for message in self.messages.values()]
        self.lanes, self.cursors, self.checkpoint_next = {}, {}, self.first
        self._unwritten = self.unwritten_bytes = self.unwritten_stored_bytes = self.copied_bytes = 0
        for message in waiting:
            self._count_unwritten(message.content, 1)
            self._add(message, fifo=False)

    def _for_waiting(self, message: OutboxMessage) -> OutboxMessage:
        targets = set(self.targets_of(message))
        return replace(message, recipients=tuple(one for one in message.recipients if one.queue in targets))

    def after(self, number: int, limit: int) -> list[OutboxMessage]:
        """Their contents may be stored ones."""
        return [self.messages[one] for one in islice(dropwhile(number.__ge__, self.messages), max(limit, 0))]

    def fronts(self, after: Mapping[str, int], limit: int) -> tuple[bool, list[tuple[str, OutboxMessage]]]:
        """Whether any are left out, and up to ``limit`` of (target, message), behind the lanes' numbers in ``after``.

        The lanes that have waited longest are chosen. Among them, a long lane comes last, and delays no other.
        Each gives no more redriven messages than one delivery takes.
        A bridge's lane is skipped, because the bridge fetches its messages itself.
        """
        due = {
            target: max(known, lane[0] - 1)
            for target, lane in self.lanes.items()
            if target != OUTSIDE and (known := after.get(target, 0)) < lane[-1]
        }
        chosen = sorted(sorted(due, key=due.__getitem__)[:LANES_PER_READ_MAX], key=lambda one: len(self.lanes[one]))
        has_more, fronts = len(chosen) < len(due), list[tuple[str, OutboxMessage]]()
        for target in chosen:
            for place, number in enumerate(dropwhile(due[target].__ge__, self.lanes[target])):
                one = self.messages[number]
                if len(fronts) >= limit or (place >= REDRIVEN_PER_DELIVERY_MAX and one.redriven and not one.copy):
                    has_more = True
                    break
                fronts.append((target, one))
        return has_more, fronts

    def changed_rows(self, version: int) -> int:
        rows = self._unwritten
        if version >= log_versions.LOST_MESSAGES:
            rows += rows if self._has_stand_ins else len(self.messages)
        if self._settled_rows and self.messages and self._settled_rows[-1] > self.first:
            rows += 2 * len(self._settled_rows)
        return rows + (self.first != self.checkpoint_first)

    def read_copied(self) -> None:
        """Reads the contents that ``take_changes`` needs, and keeps none. Raises DamagedError."""
        for message in islice(reversed(self.messages.values()), self._unwritten):
            whole(message)

    def take_changes(self, changes: RowChanges, version: int) -> None:
        """The store may have these changes, or not, at any time until ``checkpoint_written``."""
        kinds = [Kind.OUTBOX, Kind.OUTBOX_STAND_IN] if self._has_stand_ins else [Kind.OUTBOX]
        changes.deletes.extend([(kind, one) for one in self._settled_rows if one > self.first for kind in kinds])
        self._writing = range(max(self.checkpoint_next, self.first), self.next)
        if self.unwritten_bytes + self.unwritten_stored_bytes <= ENCODED_AT_ONCE_BYTES_MAX:
            messages = self._change(self._writing, whole)
            changes.puts.extend([(Kind.OUTBOX, message.number, encode(message)) for message in messages])
        else:
            messages = self._change(self._writing, self._in_either_row)
            changes.late.extend([LateRow(Kind.OUTBOX, one.number, partial(_row_value, one)) for one in messages])
        if version >= log_versions.LOST_MESSAGES:
            lacking = messages if self._has_stand_ins else self.messages.values()
            kinds, self._has_stand_ins = [Kind.OUTBOX, Kind.OUTBOX_STAND_IN], True
            changes.puts.extend([(Kind.OUTBOX_STAND_IN, one.number, stand_in_row(one)) for one in lacking])
        if self.first != self.checkpoint_first:
            changes.drop.extend([(kind, self.first) for kind in kinds])
        self.checkpoint_first, self._settled_rows = self.first, []
        self.stored_through(self.next)

    def stored_through(self, next_: int) -> None:
        """The checkpoint has all messages, and this is its next number."""
        self.next = self.checkpoint_next = self._stored_below = next_
        self._unwritten = self.unwritten_bytes = self.unwritten_stored_bytes = 0

    def checkpoint_written(self) -> None:
        # after a redirect they count as unwritten again
        self._change(range(self._writing.start, min(self._writing.stop, self.checkpoint_next)), self._in_its_row)
        self._writing = range(0)

    def _change(self, numbers: range, change: Callable[[OutboxMessage], OutboxMessage]) -> list[OutboxMessage]:
        """Changes those with these numbers, which are near the end, and returns them."""
        end = list(takewhile(numbers.start.__le__, reversed(self.messages))) if numbers else []
        changed = {number: change(self.messages[number]) for number in reversed(end) if number in numbers}
        self.messages.update(changed)
        return list(changed.values())

    def _in_its_row(self, message: OutboxMessage) -> OutboxMessage:
        content = message.content
        if message.recipients:
            message = replace(message, recipients=_shared(message.recipients))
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


def _copied_bytes(message: OutboxMessage) -> int:
    return size_of(message.content) + RECIPIENT_BYTES * len(message.recipients)


@lru_cache(maxsize=SHARED_LISTS_MAX)
def _shared(recipients: tuple[Recipient, ...]) -> tuple[Recipient, ...]:
    """The first of all equal lists. Most messages of a backlog have the same recipients."""
    return tuple(map(_shared_recipient, recipients))


@lru_cache(maxsize=SHARED_RECIPIENTS_MAX)
def _shared_recipient(recipient: Recipient) -> Recipient:
    """Filters make lists that differ, but have the same members."""
    return recipient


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
