"""The state of one shard, and the changes that several commands share.

Model: the parts are simple data structures; each has its own invariant in its own file.
Invariant: a message is either in ``tail``, or in both ``table`` and ``order``: these two are the window. The methods
below change both together. ``memory_window`` and ``delete_and_visibility`` do the same without them. In task mode a
message may be in ``index`` instead: see ``tasks/``.
"""

from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial

from msgspec.structs import replace

from shadow_nodes.core.machine import log_versions, pauses
from shadow_nodes.core.machine.backlog.disk_tail import Tail
from shadow_nodes.core.machine.backlog.message import Message, Past
from shadow_nodes.core.machine.backlog.message_table import MessageTable
from shadow_nodes.core.machine.backlog.stored_content import LARGE_BYTES, StoredContent, size_of, stored
from shadow_nodes.core.machine.checkpoints.rows import IndexRow, RetriesRow, RowReader, TailRow
from shadow_nodes.core.machine.diagnostics.late_deletes import LateDeletes
from shadow_nodes.core.machine.idempotency.accepted import Accepted
from shadow_nodes.core.machine.idempotency.attempt_bars import BarTable
from shadow_nodes.core.machine.idempotency.call_log import CallLog
from shadow_nodes.core.machine.idempotency.expiring_records import Attempt, DedupWindow, Duplicate
from shadow_nodes.core.machine.idempotency.sessions import Sessions
from shadow_nodes.core.machine.ordering.fifo_groups import FifoOrder
from shadow_nodes.core.machine.ordering.fifo_round_robin import Turns
from shadow_nodes.core.machine.ordering.order import Order
from shadow_nodes.core.machine.ordering.standard import StandardOrder
from shadow_nodes.core.machine.outbox import Outbox
from shadow_nodes.core.machine.pauses import Pauses
from shadow_nodes.core.machine.tasks import resuming
from shadow_nodes.core.machine.tasks.failure_attribute import with_failure
from shadow_nodes.core.machine.tasks.fairness_and_rate_limits import ConsumerLoad
from shadow_nodes.core.machine.tasks.task_index import Task, TaskIndex
from shadowq.protocol import versions
from shadowq.protocol.commands import (
    NO_END_MS,
    NO_QUEUE_RECORD,
    NO_REPLICA_SET,
    Bars,
    Batch,
    Content,
    Exported,
    OutboxMessage,
    Outdated,
    QueueRecord,
    ReplicaSet,
    Settings,
    Statuses,
)
from shadowq.protocol.errors import DamagedError
from shadowq.protocol.ids import message_id
from shadowq.protocol.limits import DEDUPLICATION_WINDOW_MS, KIB, MOVED_PER_ENTRY_BYTES_MAX, RECEIVE_ATTEMPT_WINDOW_MS
from shadowq.protocol.moves import NO_CONSENT, Consent, Move

TICK_INTERVAL_MS = 60_000
"""At most one Tick per this time for ended deduplication records and idle sessions. Expired messages do not wait."""
LEFTOVER_BYTES_MAX = 16 * KIB
LEFTOVER_RECORD_BYTES = 512
"""About what a session, a result, a deduplication record or a page of the call log takes, without contents."""
LEFTOVER_KEPT_MS_MAX = 24 * 3_600_000
"""A Tick that would free less than LEFTOVER_BYTES_MAX comes up to this much later, by another time for each shard. It
costs as much as a send: thousands of queues that were used together would repeat that load when they are idle."""

_MAY_BE_LARGE = frozenset({Bars, Exported, Outdated, Statuses})

NUMBERS_PER_MS = 1 << 10
"""More keys or outbox numbers than a queue can use in a millisecond, on average."""


@dataclass(slots=True, eq=False, repr=False)
class State:
    """``budget``: how many more messages the current entry may expire or move to the outbox."""

    _rows: RowReader
    task_mode: bool = False
    has_index: bool = False
    schedules: dict[str, int] = field(default_factory=dict)
    """The Unix time through which each schedule has run."""
    skipped_runs: dict[str, tuple[int, int]] = field(default_factory=dict)
    """(after, through) of the longest time that each schedule has skipped. Clocks may have been far ahead."""
    version: int = versions.OLDEST_DATA
    now_ms: int = 0
    unix_offset_ms: int = 0
    """Unix time is ``now_ms`` plus this. All other times here are the shard's; only clients are told Unix time."""
    settings: Settings = field(default_factory=Settings)
    pauses: Pauses = ()
    sealed: bool = False
    replica_set: ReplicaSet = NO_REPLICA_SET
    queue: QueueRecord = NO_QUEUE_RECORD
    ticked_ms: int = 0
    late_deletes: LateDeletes = field(default_factory=LateDeletes)
    budget: int = 0
    moved_bytes: int = 0
    """What the current entry has moved to the outbox."""
    wants_results: bool = True
    """Whether the results of the current entry leave this node. It changes only which contents are in memory."""
    looks: int = 0
    """At how many messages the current entry has looked, in order to evict some."""
    dead_lettered: dict[int, int] = field(default_factory=dict)
    """For each receive of the current entry that made dead letters, by ``id``: the outbox number of the last."""
    sessions: Sessions = field(default_factory=Sessions)
    accepted: Accepted = field(default_factory=Accepted)
    duplicates: DedupWindow[Duplicate] = field(default_factory=lambda: DedupWindow(DEDUPLICATION_WINDOW_MS))
    scopes_mixed_until_ms: int = 0
    """Before this time, ``duplicates`` may have ids of both scopes. Only the speed of sends depends on it."""
    attempts: DedupWindow[Attempt] = field(default_factory=lambda: DedupWindow(RECEIVE_ATTEMPT_WINDOW_MS))
    next_attempt: int = 1
    send_bars: BarTable = field(default_factory=BarTable)
    receive_bars: BarTable = field(default_factory=BarTable)
    idle_since_ms: dict[int, int] = field(default_factory=dict)
    """In a home shard: when each other shard, by its number, last became idle."""
    table: MessageTable = field(init=False)
    tail: Tail = field(init=False)
    outbox: Outbox = field(init=False)
    call_log: CallLog = field(init=False)
    turns: Turns = field(init=False)
    order: Order = field(init=False)
    index: TaskIndex = field(init=False)
    """Only a queue that ``has_index`` has this attribute: one that has ever been in task mode, or had latecomers."""

    def __post_init__(self) -> None:
        self.table = MessageTable(self._rows)
        self.tail = Tail(self._rows, TailRow())
        self.outbox = Outbox(rows=self._rows)
        self.call_log = CallLog(self._rows)
        self.turns = Turns(self.table)
        self.order = self.new_order()

    def new_order(self) -> Order:
        if self.settings.fifo:
            return FifoOrder(self.table.messages, self.outbox.blocked, self.turns)
        return StandardOrder(self.table.messages)

    def rebuild_order(self) -> None:
        """Makes the order from the messages: after loading, and if a queue changes between standard and FIFO."""
        self.order = self.new_order()
        self.order.restore(self.table.by_key(), self.now_ms)

    def mix_scopes(self) -> None:
        """After a change of DeduplicationScope, and after loading, since there may have been one shortly before."""
        self.scopes_mixed_until_ms = self.now_ms + DEDUPLICATION_WINDOW_MS

    @property
    def unused_number(self) -> int:
        """Greater than all message keys and outbox numbers that were given out before this time.

        The queue may have forgotten some: an operator can let it go on from disks that were set back. Clients still
        have receipt handles with such keys, and other queues know such outbox numbers.
        """
        return self.now_ms * NUMBERS_PER_MS

    @property
    def has_bars(self) -> bool:
        return bool(self.send_bars.count or self.receive_bars.count)

    def retries_row(self) -> RetriesRow | None:
        """None if the shard has never known a call."""
        calls, sends, receives = self.call_log, self.send_bars, self.receive_bars
        row = RetriesRow(
            calls.first, tuple(calls.began_ms), sends.next_number, self.idle_since_ms, receives.next_number
        )
        return None if row == RetriesRow() else row

    # --- tasks

    def open_index(self, row: IndexRow | None = None) -> TaskIndex:
        if not self.has_index:
            self.index = TaskIndex(self._rows, row or IndexRow(ConsumerLoad()))
            self.has_index, self.tail.latecomers = True, self.index.latecomers
        return self.index

    def enter_task_mode(self) -> None:
        if self.task_mode or self.version < log_versions.TASKS:
            return
        self.task_mode = True
        self.open_index().first_key = self.table.next_key

    def room_for_tasks(self, now_ms: int) -> int:
        """How many messages the queue's own limits let consumers receive."""
        limits = self.settings.rules.queue_limits
        room = self.index.load.room(limits, now_ms)
        return max(0, min(room, limits.in_flight - self.in_flight)) if limits.in_flight else room

    # --- messages

    @property
    def plain_count(self) -> int:
        """Of the messages in window and tail."""
        return len(self.table.messages) + self.tail.count

    @property
    def pause_end_ms(self) -> int:
        """The shard's time before which no message is delivered."""
        return 0 if self.settings.pause is None else self.settings.pause.until_unix_ms - self.unix_offset_ms

    @property
    def message_count(self) -> int:
        return len(self.table.messages) + self.tail.count + (self.index.tasks.count if self.task_mode else 0)

    @property
    def in_flight(self) -> int:
        return self.order.in_flight + (self.index.flights.count if self.task_mode else 0)

    def find(self, key: int) -> Message | None:
        """The message that a receipt handle names, unless that has been cancelled."""
        task = self.index.tasks.get(key) if self.task_mode and key not in self.table.messages else None
        return self.table.messages.get(key) if task is None or task.cancelled else task

    def drop(self, message: Message) -> None:
        """Deletes a message that was not popped from the order. It may have been taken out of the tail."""
        in_window = message.key in self.table.messages
        self.table.drop(message)
        if in_window:
            self.order.remove(message, self.now_ms)

    def drop_popped(self, message: Message) -> None:
        """Deletes a popped message."""
        self.table.drop(message)
        self.order.drop_popped(message)

    def move_popped_to_outbox(
        self, message: Message, target: str, *, redriven: bool = False, began_unix_ms: int = 0
    ) -> None:
        """Moves a popped message into the outbox."""
        outgoing = self.outbox_message(message, target, redriven=redriven, began_unix_ms=began_unix_ms)
        self.drop_popped(message)
        self.outbox.put(outgoing, self.settings.fifo)

    def outbox_message(
        self,
        message: Message,
        target: str,
        *,
        redriven: bool,
        failure: str = "",
        began_unix_ms: int = 0,
        without: Consent = NO_CONSENT,
    ) -> OutboxMessage:
        """The caller puts it into the outbox. A large one may use up the entry's budget.

        ``failure``: for a dead letter's attribute. A redriven message loses that. ``began_unix_ms``: see Redrive.
        """
        self.moved_bytes += message.size_bytes + len(failure)
        if self.has_moved_enough:
            self.budget = 0
        parts = (message.session, message.counter, message.index)
        newer = self.version >= log_versions.DEAD_LETTER_HISTORY
        deduplication_id = message_id(*parts) if newer and self.settings.fifo and not redriven else ""
        told = failure if failure or (redriven and self.version >= log_versions.TASK_FAILURES) else None
        move = Move.DEAD_LETTER if not redriven else Move.REDRIVE if message.source else Move.MOVE
        leaving = self._leaving(message, move, without, began_unix_ms or self.now_ms + self.unix_offset_ms)
        change = partial(_outgoing, failure=told, deduplication_id=deduplication_id, leaving=leaving)
        content = self._content_or_reference(message, change)
        # a new dead letter comes from this queue; the owner adds the name when it delivers the message
        source = message.source or "" if redriven else ""
        if self.version < log_versions.DEAD_LETTER_HISTORY:
            return OutboxMessage(self.outbox.next, parts, content, message.sent_ms, target, source, redriven)
        past = self.past(message)
        return OutboxMessage(
            self.outbox.next,
            parts,
            content,
            past.sent_ms,
            target,
            source,
            redriven,
            past.receives,
            past.first_received_ms,
            paused_ms=self.paused_ms(message.sent_ms, past.sent_ms),
        )

    def _leaving(self, message: Message, move: Move, without: Consent, began_unix_ms: int) -> resuming.Leaving:
        is_redriven, is_whole = move is not Move.DEAD_LETTER, self.version >= versions.WHOLE_MOVES
        if self.version < log_versions.RESUMED_WORKFLOWS:
            lasts = is_redriven and self.version >= log_versions.DEAD_LETTER_HISTORY
            return lambda options: resuming.lasting(options) if options and lasts else options
        keeps_statuses = self.settings.rules.status_ms > 0
        if type(message) is Task and not message.source and (keeps_statuses or (is_whole and message.waits_for)):
            resume = resuming.from_own_queue(self.index, message, self.now_ms, self.unix_offset_ms, is_whole=is_whole)
        else:
            resume = resuming.from_other_queue(message, began_unix_ms)
        if not is_whole:
            return lambda options: options and (resuming.redriven(resume(options)) if is_redriven else resume(options))
        due_ms = resuming.due_ms(message, self.now_ms, with_retries=is_redriven)
        due_unix_ms = None if message.source else due_ms and due_ms + self.unix_offset_ms
        return resuming.by_table(move, without, resume, due_unix_ms, began_unix_ms)

    @property
    def has_moved_enough(self) -> bool:
        """Return whether this entry should leave further messages to the next. Before version 3, bytes do not count."""
        return self.version >= log_versions.BOUNDED_PAYLOADS and self.moved_bytes >= MOVED_PER_ENTRY_BYTES_MAX

    def _content_or_reference(self, message: Message, change: Callable[[Content], Content]) -> Content:
        content = self._small_or_stored(message, read_ahead=True)
        if type(content) is StoredContent:
            return replace(content, read=lambda: change(content.read()))
        return change(content)

    def content_for_result(self, message: Message, *, read_ahead: bool = True) -> Content:
        """A StoredContent, if the last checkpoint has the content, and it is large or damaged."""
        if read_ahead:
            self.table.read_ahead(message)
        content = self._small_or_stored(message, read_ahead=False)
        if size_of(content) >= LARGE_BYTES or type(content) is StoredContent:
            self.sessions.has_large_results = True
        return content

    def contents_for_result(self, tasks: list[Task]) -> list[Content]:
        """Small contents in the store are read with one query, and only if somebody waits for the result."""
        table = self.table
        if not all(0 < task.size_bytes < LARGE_BYTES and task.key < table.checkpoint_key for task in tasks):
            return list(map(self.content_for_result, tasks))
        if not self.wants_results:
            self.sessions.has_large_results = True
            return [stored(task.group_id, task.size_bytes, partial(table.read, task.key)) for task in tasks]
        try:
            contents = list(table.contents(tasks))
        except DamagedError:
            return list(map(self.content_for_result, tasks))
        self.sessions.has_large_results |= any(size_of(one) >= LARGE_BYTES for one in contents)  # by a trace header
        return contents

    def _small_or_stored(self, message: Message, *, read_ahead: bool) -> Content:
        """A newer content than the checkpoint is in memory anyway, and the log since then is short."""
        table, size_bytes = self.table, message.size_bytes
        if size_bytes < LARGE_BYTES or message.key >= table.checkpoint_key:
            try:
                content = table.content(message, read_ahead=read_ahead)
            except DamagedError:  # the entry can be applied without it
                return stored(message.group_id, size_bytes, partial(table.read, message.key))
            size_bytes = size_of(content)  # a message of version 1 has no size
            if size_bytes < LARGE_BYTES or message.key >= table.checkpoint_key:
                return content
        return stored(message.group_id, size_bytes, partial(table.read, message.key))

    def past(self, message: Message) -> Past:
        """What happened to the message until now, here and in the queues before."""
        delivery, past = message.delivery, message.past
        receives = message.attempts if type(message) is Task else delivery.number
        if past is None:
            return Past(receives, delivery.first_ms, message.sent_ms)
        return Past(past.receives + receives, past.first_received_ms, past.sent_ms)

    # --- time

    @property
    def keeps_expired(self) -> bool:
        return self.settings.rules.keeps_expired and self.version >= log_versions.KEPT_EXPIRED

    @property
    def horizon_ms(self) -> int:
        """The retention periods that began at this time or earlier are over."""
        if not self.pauses:
            return self.now_ms - self.settings.retention_ms
        return pauses.horizon_ms(self.pauses, self.now_ms, self.settings.retention_ms)

    def expiry_ms(self, since_ms: int) -> int:
        """When the retention period is over that began at ``since_ms``."""
        if not self.pauses:
            return since_ms + self.settings.retention_ms
        return pauses.expiry_ms(self.pauses, since_ms, self.settings.retention_ms)

    def expiry_tick_ms(self, oldest_ms: int | None) -> int:
        """As ``expiry_ms``. 0: there is no message, or the queue is paused without an end."""
        is_endless = self.pauses and self.settings.pause and self.settings.pause.until_unix_ms == NO_END_MS
        return 0 if oldest_ms is None or is_endless else self.expiry_ms(oldest_ms)

    def paused_ms(self, since_ms: int, sent_ms: int) -> int:
        """See OutboxMessage. A dead letter's period began later than it was sent, by the pauses of earlier queues."""
        if self.version < log_versions.PAUSED_RETENTION:
            return 0
        return max(0, since_ms - sent_ms) + pauses.paused_ms(self.pauses, since_ms, self.now_ms)

    def next_tick_ms(self) -> int:
        """When a Tick has work; 0: never, in the present state."""
        retention_ms = self.expiry_tick_ms(self.table.oldest_ms())
        ends = [end for end in (self.duplicates.end_ms(), self.attempts.end_ms(), self.sessions.due_ms()) if end]
        if not ends:  # while there is a session, ticks come anyway
            ends = [end for end in (self.call_log.end_ms(), self.send_bars.end_ms(), self.receive_bars.end_ms()) if end]
        if not ends:
            return retention_ms
        window_ms = max(min(ends), self.ticked_ms + TICK_INTERVAL_MS)
        if 0 < self.duplicates.end_ms() <= self.ticked_ms:
            window_ms = self.ticked_ms  # the last Tick could not delete all that had ended
        elif self._has_few_leftovers():
            window_ms += self.outbox.id % LEFTOVER_KEPT_MS_MAX  # random, except from store format 1
        return min(retention_ms, window_ms) if retention_ms else window_ms

    def _has_few_leftovers(self) -> bool:
        """Bars never count as few, since they slow every call."""
        if self.has_bars:
            return False
        records = self.duplicates.count + self.attempts.count + len(self.call_log.began_ms)
        room_bytes = LEFTOVER_BYTES_MAX - records * LEFTOVER_RECORD_BYTES
        for session in self.sessions.by_id.values():
            room_bytes -= (1 + len(session.results)) * LEFTOVER_RECORD_BYTES
            if room_bytes < 0:
                return False
            for result in session.results.values():
                if type(result) is Batch:
                    room_bytes -= sum(size_of(one.content) + len(one.progress) for one in result.messages)
                elif type(result) in _MAY_BE_LARGE:
                    return False
        return room_bytes >= 0


def _outgoing(content: Content, *, deduplication_id: str, failure: str | None, leaving: resuming.Leaving) -> Content:
    """The content as it goes to another queue."""
    if deduplication_id:
        content = replace(content, deduplication_id=deduplication_id)
    if (options := leaving(content.task)) is not content.task:
        content = replace(content, task=options)
    return content if failure is None else with_failure(content, failure)
