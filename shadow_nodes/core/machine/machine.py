"""The queue state machine: it applies log entries and returns the results of their operations.

Model: only ``apply`` changes the state, and the change depends only on the state and the entry. There is no clock, no
randomness and no I/O, except reading contents and pages from its own checkpoint.
Invariant: two machines that have applied the same entries have the same state (``digest``). That also holds if one of
them was saved to rows and loaded in between.
A command checks everything before it changes anything. A state that should be impossible raises an AssertionError, and
the caller quarantines the replica.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping

from msgspec.structs import replace

from shadow_nodes.core.machine import log_versions, retention_and_purge, size_limits
from shadow_nodes.core.machine.backlog import memory_window
from shadow_nodes.core.machine.backlog.stored_content import whole, whole_or_unreachable
from shadow_nodes.core.machine.checkpoints import checkpoint
from shadow_nodes.core.machine.checkpoints.btree import PAGE_MEMORY_BYTES
from shadow_nodes.core.machine.checkpoints.rows import NoRows, RowReader
from shadow_nodes.core.machine.checkpoints.state_digest import digest
from shadow_nodes.core.machine.commands import (
    bridging,
    delete_and_visibility,
    prerelease,
    receiving,
    relayed_rows,
    sending,
    settings_and_upgrade,
    undoing,
)
from shadow_nodes.core.machine.commands.redrive import redrive
from shadow_nodes.core.machine.commands.restore import restore
from shadow_nodes.core.machine.commands.send_batching import SendRun, plain_send
from shadow_nodes.core.machine.diagnostics import browsing
from shadow_nodes.core.machine.diagnostics.consumption import consumption
from shadow_nodes.core.machine.idempotency import retries, session_results
from shadow_nodes.core.machine.idempotency.sessions import SessionState
from shadow_nodes.core.machine.ordering.standard import StandardOrder
from shadow_nodes.core.machine.state import State
from shadow_nodes.core.machine.tasks import (
    completion,
    ended_tasks,
    enqueue,
    operator_repairs,
    priority_order,
    status,
    timers,
    worker_reports,
)
from shadow_nodes.core.store_interface import Row, RowChanges
from shadowq.protocol import versions
from shadowq.protocol.browsing import Browse, Browsed
from shadowq.protocol.commands import (
    NO_END,
    NO_END_MS,
    Accept,
    AcceptRows,
    Bars,
    Batch,
    Cancel,
    ChangeVisibility,
    Command,
    Configure,
    Content,
    Delete,
    Describe,
    Entry,
    EraseHistory,
    Export,
    Forget,
    ListBars,
    Note,
    Offer,
    Open,
    Operation,
    OutboxMessage,
    Outdated,
    Publish,
    Purge,
    QueueRecord,
    Recall,
    Receive,
    Received,
    Recur,
    Redrive,
    Refusal,
    Refused,
    Repair,
    ReplicaSet,
    Report,
    Restore,
    Result,
    Seal,
    Send,
    Settings,
    Settle,
    Submit,
    Summary,
    TaskOffer,
    Tick,
    Undo,
    Upgrade,
)
from shadowq.protocol.errors import DamagedError
from shadowq.protocol.history import ERASED, NO_IDENTITY, Event, Fate, Happened
from shadowq.protocol.limits import EXPIRE_PER_ENTRY_MAX, RESULTS_BYTES_MAX
from shadowq.protocol.log_pages import OperationOutcome, Repeated, Taken
from shadowq.protocol.node_messages import LOG_START, Consumption, Position
from shadowq.protocol.prerelease import ATTEMPT as PRERELEASE_ATTEMPT
from shadowq.protocol.topics import copy_for

_SENDS_SINCE = {Submit: log_versions.TASKS, TaskOffer: log_versions.TASKS, Publish: log_versions.TOPICS}
OLDEST_KNOWN_MS = 10_000
"""The time of the oldest message is looked up this often. An outdated one is only too early."""
_SEALED = Refused(Refusal.SEALED)
_REPEATED = Repeated()
_SESSION_PASSED = Refused(Refusal.SESSION_PASSED)


class Machine:
    """The state of one shard. ``applied`` is the position of the last applied entry.

    ``reader`` reads the rows of its checkpoints. A machine that makes none needs no reader.
    """

    def __init__(self, reader: RowReader | None = None) -> None:
        self.applied: Position = LOG_START
        self.extra_outcomes: list[tuple[Command, OperationOutcome]] = []
        """Outcomes of the last entry's operations that say more than their results. Only for people who read the
        log."""
        self.happened: Happened | None = None
        """What the last entry has done to messages. It is only for the history, and None before version 6."""
        self._eventful_ms = self._oldest_ms = self._oldest_until_ms = 0
        self.dead_letters: list[tuple[int, int]] = []
        """(index, number) of each receive in the last entry that made dead letters: the last one's outbox number."""
        self._applied_since_checkpoint = False
        self.upgraded = False
        """It went over to newer rules after the last checkpoint. So a restart would need the older ones."""
        self.unread_seq = 0
        """The last entry whose results lack their contents because one of them is damaged."""
        self._run: SendRun | None = None
        self._base = State(reader or NoRows())
        """The state without the sends of ``_run``. Use it only for what they cannot change."""

    @property
    def _state(self) -> State:
        if self._run is not None:
            self._run.end(self._base)
            self._run = None
        return self._base

    @property
    def now_ms(self) -> int:
        """The shard's time at the last applied entry."""
        return self._state.now_ms

    @property
    def unix_offset_ms(self) -> int:
        """Unix time is the shard's time plus this."""
        return self._base.unix_offset_ms

    @property
    def settings(self) -> Settings:
        return self._base.settings

    @property
    def version(self) -> int:
        """The version at which the shard works (see versions.py)."""
        return self._base.version

    @property
    def replica_set(self) -> ReplicaSet:
        """The newest replica set in the applied entries."""
        return self._state.replica_set

    @property
    def queue(self) -> QueueRecord:
        """The newest record of the queue in the applied entries."""
        return self._state.queue

    @property
    def sealed(self) -> bool:
        """The queue is being deleted."""
        return self._state.sealed

    @property
    def next_numbers(self) -> tuple[int, int]:
        """The key of the next message, and the next number in the outbox."""
        return self._state.table.next_key, self._state.outbox.next

    @property
    def sources(self) -> Mapping[str, int]:
        """When each source of an Accept or a Repair was last used."""
        return self._state.accepted.used_ms

    def position_of(self, source: str) -> int:
        return self._base.accepted.last_of(source)

    @property
    def is_erasing(self) -> bool:
        """Its rows still have statuses that an erasure hides."""
        return self._base.task_mode and self._base.index.erasure.count > 0

    @property
    def eventful_unix_ms(self) -> int:
        """No applied entry after this time has events."""
        return self._eventful_ms or self._base.now_ms + self.unix_offset_ms

    @property
    def oldest_unix_ms(self) -> int:
        """None of the present messages has arrived before this time. Raises DamagedError."""
        state = self._state
        key = state.index.tasks.first() if state.task_mode else None
        of_tasks_ms = state.now_ms if key is None else state.index.tasks[key].sent_ms
        return min(of_tasks_ms, state.table.oldest_ms() or of_tasks_ms) + state.unix_offset_ms

    # --- entries

    def apply(self, entry: Entry, *, wants_results: bool = True) -> list[Result | None]:
        """Applies the entry and returns one result per operation, in order. None means plain success.

        If the results have more than RESULTS_BYTES_MAX together, their large contents are not read: see ``answer``.
        Without ``wants_results`` they never are, nor are the small ones of tasks.
        """
        assert entry.seq == self.applied.seq + 1, f"entry {entry.seq} after {self.applied.seq}"
        assert entry.epoch >= self.applied.epoch, f"epoch {entry.epoch} after {self.applied.epoch}"
        if self._run is not None and self._run.take(self._base, entry):
            self.applied = Position(entry.epoch, entry.seq, entry.attempt)
            key, (send,) = self._base.table.next_key + len(self._run.sends) - 1, entry.operations
            self._note(entry, [(Fate.ARRIVED, key, (entry.sessions[0].id, send.counter, 0), "")])
            return [None]
        state = self._state
        if entry.now_ms >= self._oldest_until_ms and state.version >= log_versions.HISTORY:
            self._oldest_ms, self._oldest_until_ms = self.oldest_unix_ms, entry.now_ms + OLDEST_KNOWN_MS
        self._eventful_ms, state.table.events, state.outbox.events = self.eventful_unix_ms, [], []
        results = self._apply_alone(entry, wants_results)
        self._note(entry, state.table.events + state.outbox.events)
        if plain_send(entry) is not None and results[0] is None and not self.extra_outcomes:
            self._run = SendRun(entry)
        return results

    def _note(self, entry: Entry, events: list[Event]) -> None:
        has_history = self._base.version >= log_versions.HISTORY
        self.happened = Happened(events, self._oldest_ms, self._eventful_ms) if has_history else None
        if events:
            self._eventful_ms = entry.now_ms + entry.unix_offset_ms

    def _apply_alone(self, entry: Entry, wants_results: bool = True) -> list[Result | None]:
        state, now_ms = self._state, entry.now_ms
        assert now_ms >= state.now_ms, f"time goes back from {state.now_ms} to {now_ms}"
        tail_before = state.tail.count
        if now_ms > state.now_ms:
            state.now_ms = now_ms
            if were_delayed := state.order.advance(now_ms):
                memory_window.end_delays(state, were_delayed)
        if entry.unix_offset_ms != state.unix_offset_ms:
            settings_and_upgrade.set_unix_time(state, entry.unix_offset_ms)
        state.budget, state.looks, state.moved_bytes = EXPIRE_PER_ENTRY_MAX, 0, 0
        state.wants_results = wants_results
        if self.applied == LOG_START:
            state.outbox.id = entry.attempt
        if self.extra_outcomes:
            self.extra_outcomes = []
        state.table.next_entry(entry.seq)
        sessions = [state.sessions.enter(session, now_ms) for session in entry.sessions]
        if state.task_mode or (state.keeps_expired and retention_and_purge.guard_expired(state)):
            timers.before_entry(state, entry)
        execute = self._execute_prerelease if entry.attempt == PRERELEASE_ATTEMPT else self._execute
        results = [self._once(sessions[operation.session], operation, execute) for operation in entry.operations]
        if state.task_mode:
            timers.after_entry(state, entry)
        if state.tail.count:
            # as many may expire as have come, so that no sender is too fast for the retention period
            retention_and_purge.expire(state, state.tail.count - tail_before)
        made = state.dead_lettered
        if made or self.dead_letters:
            found = [(index, made.get(id(operation.command))) for index, operation in enumerate(entry.operations)]
            self.dead_letters = [(index, number) for index, number in found if number is not None]
            made.clear()
        self.applied = Position(entry.epoch, entry.seq, entry.attempt)
        self._applied_since_checkpoint = True
        if state.table.has_garbage:
            state.table.free_garbage()
        may_lack_contents = wants_results and state.sessions.has_large_results
        if may_lack_contents and sum(map(session_results.contents_bytes, results)) <= RESULTS_BYTES_MAX:
            try:
                return list(map(self._whole, results))
            except DamagedError:
                self.unread_seq = entry.seq
        return results

    def _whole(self, result: Result | None) -> Result | None:
        """Raises DamagedError."""
        return ended_tasks.with_results(self._base, session_results.with_contents(result))

    def _once(
        self, session: SessionState, operation: Operation, execute: Callable[[int, int, Command], Result | None]
    ) -> Result | None:
        counter = operation.counter
        if counter < session.answered_below:
            return _SESSION_PASSED
        if counter in session.results:
            self.extra_outcomes.append((operation.command, _REPEATED))
            return session.results[counter]
        command, state = operation.command, self._state
        if type(command) is not Tick and (session.last_ms != state.now_ms or not session.changed):
            state.sessions.use(session, state.now_ms)
        result = execute(session.id, counter, command)
        if session.known:
            session.results[counter] = result
            session.counters.append(counter)
        return result

    def _execute_prerelease(self, session: int, counter: int, command: Command) -> Result | None:
        if isinstance(command, Send | Receive | Redrive) and not self._state.sealed:
            return prerelease.execute(self._state, command, session, counter)
        if not isinstance(command, Accept):
            return self._execute(session, counter, command)
        if skipped := prerelease.accept(self._state, command):
            self.extra_outcomes.append((command, Taken(skipped)))
        return None

    def _execute(  # noqa: PLR0911, PLR0912, PLR0915 (one case per command, and nothing else)
        self, session: int, counter: int, command: Command
    ) -> Result | None:
        state = self._state
        if state.sealed and isinstance(command, Send | Receive | Delete | ChangeVisibility | Purge | Redrive | Cancel):
            return _SEALED
        if isinstance(command, Receive):  # the most frequent, as their bundles are small; patterns are slow
            return receiving.receive(state, command)
        match command:
            case Send():
                if state.version < _SENDS_SINCE.get(type(command), 0):
                    return Refused(Refusal.NOT_UPGRADED)
                if type(command) is Publish and command.version < state.queue.version:
                    return Outdated(state.queue.value)
                if state.queue.closed and isinstance(command, Offer | TaskOffer):
                    return Refused(Refusal.CLOSED)
                if state.settings.messages_max or state.settings.bytes_max:
                    return size_limits.send(state, command, session, counter)
                return sending.send(state, command, session, counter)
            case Delete():
                return delete_and_visibility.delete(state, command)
            case ChangeVisibility():
                if retries.is_change_barred(state, command):
                    return Refused(Refusal.RETRIED)
                return retries.once(
                    state, command.call, lambda: delete_and_visibility.change_visibility(state, command)
                )
            case Tick():
                retention_and_purge.tick(state)
            case Recall() | ListBars() | Bars():
                return _SEALED if state.sealed else retries.execute(state, command)
            case Export():
                return _SEALED if state.sealed else bridging.export(state, command)
            case AcceptRows():
                if state.sealed or state.version < log_versions.RELAYED_ROWS:
                    return _SEALED if state.sealed else Refused(Refusal.NOT_UPGRADED)
                if any(one.heading for one in command.messages) and command.topic_version < state.queue.version:
                    return Outdated(state.queue.value)
                reached, outcomes = relayed_rows.accept_rows(state, command)
                self.extra_outcomes.append((command, outcomes))
                return reached
            case Undo() | EraseHistory() if state.sealed or state.version < log_versions.HISTORY:
                return _SEALED if state.sealed else Refused(Refusal.NOT_UPGRADED)
            case Undo():
                if (command.messages or state.version < versions.WHOLE_MOVES) and size_limits.is_reached(state):
                    return Refused(Refusal.FULL)
                return undoing.undo(state, command, session, counter, self.applied.seq + 1)
            case EraseHistory():
                ended_tasks.begin_erasure(state)
                state.accepted.take(ERASED, self.applied.seq + 1, state.now_ms)
            case Accept(after=int(after)):
                if command.messages and size_limits.is_reached(state):
                    return Refused(Refusal.FULL)
                reached = bridging.accept_after(state, command, after, session, counter)
                if reached.taken < len(command.messages):
                    self.extra_outcomes.append((command, Taken(len(command.messages) - reached.taken)))
                return reached
            case Accept():
                skipped = sending.accept(state, command, session, counter)
                if skipped:
                    self.extra_outcomes.append((command, Taken(skipped)))
            case Settle():
                settings_and_upgrade.settle(state, command)
            case Forget():
                state.accepted.forget(command.sources)
            case Redrive():
                return redrive(state, command)
            case Cancel() | Describe() if not enqueue.index_all_names(state):
                return Refused(Refusal.ADOPTING)
            case Cancel():
                return retries.once(state, command.call, lambda: completion.cancel(state, command))
            case Repair():
                return _SEALED if state.sealed else operator_repairs.repair(state, command)
            case Report():
                return _SEALED if state.sealed else worker_reports.report(state, command)
            case Describe():
                return status.describe(state, command)
            case Recur():
                if state.sealed or not sending.recur(state, command, session, counter):
                    self.extra_outcomes.append((command, _REPEATED))
            case Purge():
                if state.version >= log_versions.BARRED_PURGES and retries.is_change_barred(state, command):
                    return Refused(Refusal.RETRIED)
                retries.once(state, command.call, lambda: retention_and_purge.purge_but_keep_rates(state))
            case Configure():
                asked_ms = state.settings.history_ms
                settings_and_upgrade.configure(state, command)
                state.table.events.append((Fate.CONFIGURED, command.queue.version, NO_IDENTITY, ""))
                if (asked_ms == 0) != (state.settings.history_ms == 0):
                    state.accepted.take(ERASED, self.applied.seq + 1, state.now_ms)
            case Restore():
                restore(state, command)
            case Seal():
                settings_and_upgrade.seal(state)
            case Open() | Note():
                settings_and_upgrade.note_replica_set(state, command.replica_set, session)
            case Upgrade():
                if state.version < log_versions.HISTORY <= command.version and self.applied != LOG_START:
                    state.table.events.append((Fate.BEGUN, 0, NO_IDENTITY, ""))
                self.upgraded |= command.version > state.version and self.applied != LOG_START
                settings_and_upgrade.upgrade(state, command)
        return None

    # --- queries

    def summary(self, now_ms: int) -> Summary:
        """The counts that let an owner keep receives waiting.

        While ``ready`` is 0, a receive without an attempt id finds nothing before ``next_ready_ms`` or another command.
        """
        state = self._state
        order, settings, outbox = state.order, state.settings, state.outbox
        ready, in_flight, delayed = order.ready(), order.in_flight, order.delayed
        next_ready_ms = order.timers.next_ms()
        if next_ready_ms and next_ready_ms <= now_ms:
            due_in_flight, due_delayed, next_ready_ms = self._due(now_ms)
            ready += due_in_flight + due_delayed
            in_flight -= due_in_flight
            delayed -= due_delayed
        if ready:
            ready += state.tail.count
        tick_ms = state.next_tick_ms()
        if delayed and (delays_tick_ms := memory_window.next_tick_ms(state)):
            tick_ms = min(tick_ms, delays_tick_ms)
        summary = Summary(
            self.applied.seq,
            ready,
            in_flight,
            delayed,
            next_ready_ms,
            tick_ms,
            len(outbox.messages),
            settings.version,
            state.sealed,
            state.message_count,
            outbox.id,
            state.table.oldest_ms() or 0,
            state.table.dead_letters_count + state.tail.dead_letters,
            state.tail.count,
            bool(settings.subscribers) or settings.evicts,
            tuple(state.schedules.items()) if state.schedules else (),
            held_bytes=state.table.held_bytes,
            has_bars=state.has_bars,
            open_groups=order.open_groups(),
        )
        if outbox.messages and state.version >= log_versions.OUTBOX_LANES:
            summary = replace(summary, lanes=outbox.totals())
        if state.task_mode:
            summary = timers.with_tasks(state, summary, now_ms)
        if state.queue.layout:
            queue, head = state.queue, _head_ms(state, summary)
            summary = replace(summary, layout=queue.layout, closed=queue.closed, states=queue.states, head_ms=head)
        if settings.acknowledges_first and state.version >= log_versions.ASYNCHRONOUS_QUEUES:
            has_size = settings.messages_max or settings.bytes_max
            may_refuse = settings.fifo or has_size or state.queue.closed or state.sealed
            summary = replace(summary, acknowledges_first=not may_refuse)
        if settings.pause is not None and (end_ms := state.pause_end_ms) > now_ms:
            ends = (summary.next_ready_ms, 0 if settings.pause.until_unix_ms == NO_END_MS else end_ms)
            return replace(summary, ready=0, next_ready_ms=min(filter(None, ends), default=0), paused=True)
        if settings.fifo and summary.in_flight >= receiving.in_flight_max_fifo(state):
            return replace(summary, ready=0)
        return summary

    def _due(self, now_ms: int) -> tuple[int, int, int]:
        """Counts the messages that became visible since the last entry, and says when the next ones will.

        Returns (how many were in flight, how many were delayed, that time).
        """
        in_flight = delayed = 0
        buckets, next_ms = self._state.order.timers.look_due(now_ms)
        for bucket in buckets:
            delivered = sum(1 for message in bucket.values() if message.delivery.number)
            in_flight += delivered
            delayed += len(bucket) - delivered
        return in_flight, delayed, next_ms

    def answer(self, session_id: int, counter: int, *, skips_damage: bool = False) -> tuple[bool, Result | None]:
        """(whether the operation's result is known, the result). ``skips_damage``: see UNREACHABLE_SENDER."""
        session = self._state.sessions.by_id.get(session_id)
        if session is None or counter < session.answered_below or counter not in session.results:
            return False, None
        try:
            return True, self._whole(session.results[counter])
        except DamagedError:
            result = session.results[counter]
            if skips_damage and self.version >= log_versions.LOST_MESSAGES and type(result) is Batch:
                return True, Batch(list(map(whole_or_unreachable, result.messages)), result.until_ms)
            return False, None

    @property
    def has_arrivals(self) -> bool:
        """Whether it has messages that came after the last checkpoint."""
        return bool(self._state.table.arrivals)

    def has_just_deleted(self, key: int) -> bool:
        """Since the last checkpoint."""
        return key in self._state.table.deleted or key < self._state.table.purged_below

    def in_outbox(self, number: int) -> OutboxMessage | None:
        """Its content may be a stored one."""
        return self._state.outbox.messages.get(number)

    def content_in_memory(self, key: int) -> Content | None:
        return self._state.table.in_memory(key)

    def send_of(self, key: int) -> tuple[tuple[int, int, int], int] | None:
        """Return the id and the counted bytes of a message that was sent here, and is a task or in the window."""
        one = self._state.find(key)
        return ((one.session, one.counter, one.index), one.size_bytes) if one and one.source is None else None

    def barred_calls(self) -> list[bytes]:
        """The fingerprints of the sends that have a bar."""
        return [call for call, _ in self._state.send_bars.listed(self.now_ms)]

    def read_outbox(self, after: int, limit: int) -> Iterator[OutboxMessage]:
        """Yields the first ``limit`` outbox messages with a number greater than ``after``, once for each target.

        Each content is read only when its message is asked for.
        """
        outbox = self._state.outbox
        for message in map(whole, outbox.after(after, limit)):
            yield from (copy_for(target, message, self.unix_offset_ms) for target in outbox.targets_of(message))

    def read_lanes(self, after: Mapping[str, int], limit: int) -> tuple[int, Iterator[OutboxMessage]]:
        """See ``Outbox.fronts``. Returns a count and the first messages. If more wait, the count is higher."""
        held = dict.fromkeys(self.settings.held_targets, NO_END)
        has_more, found = self._state.outbox.fronts({**after, **held}, limit)
        return len(found) + has_more, (copy_for(target, whole(one), self.unix_offset_ms) for target, one in found)

    def outbox_targets(self) -> set[str]:
        return set(self._state.outbox.lanes)

    def page(self, asked: Browse, now_ms: int) -> Browsed:
        """Some of the messages that match. Nothing changes."""
        return browsing.browse(self._state, asked, now_ms)

    def browse(self) -> list[Received]:
        """All messages, the oldest first, as a receive would return them. Nothing changes."""
        state = self._state
        tasks = [task for _, task in state.index.tasks.items()] if state.task_mode else []
        messages = sorted([*state.table.by_key(), *state.tail, *tasks], key=lambda message: message.key)
        return [receiving.received(state, message) for message in messages]

    def messages(self) -> int:
        """How many messages there are, including the outbox."""
        return self._state.message_count + len(self._state.outbox.messages)

    @property
    def held_bytes(self) -> int:
        """The size of the messages, in memory or on disk. It is exact after a checkpoint."""
        return self._base.table.held_bytes

    def messages_in_memory(self) -> int:
        """Those of the window and the outbox."""
        return len(self._state.table.messages) + len(self._state.outbox.messages)

    def consumption(self, now_ms: int) -> Consumption:
        return consumption(self._state, self.summary(now_ms), now_ms)

    def digest(self) -> str:
        """A hexadecimal digest of the state, to compare replicas. It is slow: see state_digest.py."""
        return digest(self._state, self.applied)

    # --- checkpoints

    def changed_rows(self) -> int:
        """About how many rows ``take_changes`` would change."""
        of_run = 0 if self._run is None else 2 * len(self._run.sends)
        return checkpoint.changed_rows(self._base) + of_run + self._applied_since_checkpoint

    def unwritten_outbox_bytes(self) -> tuple[int, int]:
        """The contents that ``take_changes`` would copy into the outbox's rows: (from memory, from other rows)."""
        return self._base.outbox.unwritten_bytes, self._base.outbox.unwritten_stored_bytes

    def kept_results_bytes(self) -> int:
        """The large contents that it would copy into the rows of sessions."""
        return session_results.copied_bytes(self._state)

    def read_copied(self) -> None:
        """Reads what a checkpoint copies from row to row. Raises DamagedError: it has to wait for the repair."""
        session_results.read_copied(self._state)
        self._state.outbox.read_copied()

    def take_changes(self) -> RowChanges:
        """The rows that changed since the last call. The caller writes Checkpoint(self.applied, changes)."""
        self._applied_since_checkpoint = self.upgraded = False
        return checkpoint.take_changes(self._state)

    def checkpoint_written(self) -> None:
        """The store has the last ``take_changes``. Call it before the next one."""
        self._state.table.checkpoint_written()
        self._state.tail.checkpoint_written()
        self._state.outbox.checkpoint_written()
        self._state.call_log.checkpoint_written()
        if self._state.has_index:
            self._state.index.pages.checkpoint_written()
            if not self._state.task_mode:  # otherwise each entry does it
                self._state.index.pages.release()

    def forget_messages(self) -> None:
        """Its messages leave the memory, because another state replaces it. No entry may be applied after this."""
        retention_and_purge.purge(self._state)

    def free_garbage(self) -> bool:
        """Frees some of the memory that purged messages left, as every entry does. Returns whether there is more."""
        self._state.table.free_garbage()
        return self._state.table.has_garbage

    @property
    def contents_bytes(self) -> int:
        """What the contents, the index's pages and the call log in memory take."""
        state = self._base
        messages_bytes = state.table.contents_bytes + (0 if self._run is None else self._run.contents_bytes)
        pages_bytes = state.index.pages.memory_bytes if state.has_index else 0
        return messages_bytes + state.outbox.unwritten_bytes + pages_bytes + state.call_log.memory_bytes()

    def release_contents(self, bytes_max: int) -> int:
        """Releases contents that are in a checkpoint from memory, until at most ``bytes_max`` remain.

        Returns how many bytes remain.
        """
        state = self._state
        left_bytes = bytes_max - state.table.release(bytes_max)
        if state.has_index:
            state.index.pages.release(max(0, left_bytes) // PAGE_MEMORY_BYTES)
        if state.call_log.memory_bytes() > bytes_max:  # the last to go: a retry would have to read all its pages
            state.call_log.release()
        return self.contents_bytes

    @classmethod
    def load(cls, checkpoint_position: Position, rows: Iterable[Row], reader: RowReader) -> Machine:
        """Loads the machine from the rows of a checkpoint, which come sorted by (kind, key).

        Raises UnreadableError on rows that this release would not have written.
        """
        machine = cls(reader)
        machine._base = checkpoint.load(rows, reader)
        machine.applied = checkpoint_position
        return machine


def _head_ms(state: State, summary: Summary) -> int | None:
    """Returns the rank of the message that a receive would get next. Managers compare the shards of a queue by it.

    A rank that is too early draws one receive to the shard, which sets it right.
    """
    if not isinstance(state.order, StandardOrder):
        return None
    fronts = state.order.fronts() if state.order.ready() else []  # among tasks, no receive would remove deleted ones
    ranks = [summary.oldest_ms if message is None else message.sent_ms for message in fronts]
    group = priority_order.next_group(state) if state.task_mode else None
    if group is not None and group.place is not None:
        if state.settings.rules.fair and group.id and group.load.is_noisy(state.index.load, state.now_ms):
            return None
        ranks.append(group.place[0])
    return min(ranks, default=summary.oldest_ms)
