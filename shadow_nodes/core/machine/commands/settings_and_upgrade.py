"""Commands about the queue as a whole: settings, upgrades, and delivered outbox messages."""

from shadow_nodes.core.machine import fan_out, log_versions, pauses, retention_and_purge
from shadow_nodes.core.machine.diagnostics.late_deletes import LateDeletes
from shadow_nodes.core.machine.idempotency import retries
from shadow_nodes.core.machine.state import State
from shadow_nodes.core.machine.tasks import priority_order
from shadowq.protocol import versions
from shadowq.protocol.commands import NO_END, OUTSIDE, Configure, ReplicaSet, Settle, Upgrade
from shadowq.protocol.errors import UnreadableError
from shadowq.protocol.recovery import was_recovered


def configure(state: State, command: Configure) -> None:
    """Retention and the receive limit also apply to existing messages; delays and timeouts only to later operations.

    Version 1 ignores settings whose version has not risen. Since version 2 the owner's last word counts: a restored
    etcd has older versions, and numbers them anew. But no owner uses a record that is older than the log's. Such
    settings come from a client's change that another change has overtaken.
    """
    if command.queue.version > state.queue.version:
        if state.version >= log_versions.CLIENT_RETRIES:
            retries.note_layout(state, command.queue)
        state.queue = command.queue
    settings = command.settings
    if settings == state.settings or (
        state.version < log_versions.LOGGED_QUEUE_RECORDS and settings.version <= state.settings.version
    ):
        return
    if settings.version < state.queue.version:
        return
    changes_kind = settings.fifo != state.settings.fifo
    if settings.deduplication_scope_group != state.settings.deduplication_scope_group:
        state.mix_scopes()
    if state.task_mode and settings.rules.group_limits != state.settings.rules.group_limits:
        state.index.reviewed = ""
    if settings.visibility_timeout_ms > state.settings.visibility_timeout_ms:
        state.late_deletes = LateDeletes()
    state.settings = settings
    if changes_kind:
        state.turns.forget_all()
        state.rebuild_order()
    _follow_settings(state)


def _follow_settings(state: State) -> None:
    """A schedule that is new, changed or resumed runs from now on."""
    _follow_pause(state)
    if state.version >= log_versions.TASKS:
        unix_ms = state.now_ms + state.unix_offset_ms
        state.schedules = {one: state.schedules.get(one, unix_ms) for one in state.settings.schedules}
        state.skipped_runs = {one: times for one, times in state.skipped_runs.items() if one in state.schedules}
        if state.settings.rules.concern_all_messages:
            state.enter_task_mode()


def _follow_pause(state: State) -> None:
    if state.version >= log_versions.PAUSED_RETENTION:
        state.pauses = pauses.with_end(state.pauses, state.pause_end_ms, state.now_ms, state.settings.retention_ms)


def note_replica_set(state: State, known: ReplicaSet, session: int) -> None:
    """After a recovery the outbox gets a new id. Its targets may know numbers that it is about to give out again.

    They would drop those messages as repeats. Now they may take the waiting ones twice instead.
    """
    if known.version:
        if was_recovered(state.replica_set.version, known.version):
            state.outbox.id = session ^ known.version
        state.replica_set = known


def set_unix_time(state: State, offset_ms: int) -> None:
    """A schedule goes back with the clocks only into a time whose runs it has skipped. So it repeats no run."""
    state.unix_offset_ms = offset_ms
    _follow_pause(state)
    for schedule, (after_ms, through_ms) in list(state.skipped_runs.items()):
        if after_ms <= state.now_ms + offset_ms < through_ms:
            state.schedules[schedule] = after_ms
            del state.skipped_runs[schedule]


def upgrade(state: State, command: Upgrade) -> None:
    """Raises UnreadableError if this release does not know the rules of that version.

    Since version 2 each epoch begins with this command. Then message keys and outbox numbers are raised, since the
    queue may have forgotten some that it has given out: see ``State.unused_number``.
    """
    if command.version > versions.NEWEST:
        raise UnreadableError(
            f"the log continues at version {command.version}, and this release knows version {versions.NEWEST} "
            "at most: start the newer release again"
        )
    if state.version < log_versions.EXPIRING_SOURCES <= command.version:
        state.accepted.use_all(state.now_ms)
    if state.version < log_versions.NONBLOCKING_DEAD_LETTERS <= command.version:
        for group_id in state.outbox.stop_blocking_by_dead_letters():
            outbox_changed(state, group_id)
    state.version = max(state.version, command.version)
    _follow_settings(state)
    retention_and_purge.forget_purged(state)
    if state.version >= log_versions.RISING_NUMBERS:
        state.table.counts_bytes = True
        state.table.next_key = max(state.table.next_key, state.unused_number)
        state.outbox.skip_to(state.unused_number, even_if_used=state.version >= log_versions.OUTBOX_LANES)


def settle(state: State, command: Settle) -> None:
    outbox, missing = state.outbox, command.missing
    if missing and state.version >= log_versions.DEAD_LETTER_RETARGETING:
        for message in outbox.lane(missing, command.lanes.get(missing, command.through)):
            if command.instead and not message.copy:
                outbox.put_again(message, state.settings.fifo, target=command.instead)
            fan_out.keep_undeliverable(state, message, command)
    for group_id in outbox.settle(command.lanes or dict.fromkeys(outbox.lanes, command.through)):
        outbox_changed(state, group_id)
    if state.version >= log_versions.RISING_NUMBERS:
        state.outbox.skip_to(state.unused_number)


def seal(state: State) -> None:
    """The deletion waits for an empty outbox, and no bridge can fetch its batch any more."""
    state.sealed = True
    if state.version >= log_versions.KEPT_COPIES:
        settle(state, Settle(0, lanes={OUTSIDE: NO_END}))


def outbox_changed(state: State, group_id: str) -> None:
    """The outbox has begun, or ceased, to block this group of a FIFO queue."""
    state.order.outbox_changed(group_id, state.now_ms)
    if state.task_mode:
        priority_order.arrange(state, priority_order.group_of(state, group_id))
