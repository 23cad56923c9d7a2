"""Commands that add messages: sends of clients, runs of schedules, and messages from other queues' outboxes."""

from shadow_nodes.core.machine import fan_out, log_versions
from shadow_nodes.core.machine.backlog import memory_window
from shadow_nodes.core.machine.backlog.message import FRESH, Delivery, Past
from shadow_nodes.core.machine.idempotency import fifo_deduplication, retries
from shadow_nodes.core.machine.idempotency.call_log import Record, SentItem
from shadow_nodes.core.machine.state import State
from shadow_nodes.core.machine.tasks import dependencies, enqueue, names
from shadowq.protocol.commands import (
    Accept,
    Content,
    Publish,
    Published,
    Recur,
    Refusal,
    Send,
    Sent,
    Submit,
    Undo,
)
from shadowq.protocol.history import Fate
from shadowq.protocol.limits import VISIBILITY_TIMEOUT_MAX_MS

SWEPT_PER_SEND_MAX = 20
"""Ended deduplication records that each FIFO send deletes: more than it can add."""

UNIX_APART_MS_MAX = 60_000
"""Two queues differ by more in what they take for Unix time only while clocks are being set. So an Accept that seems to
come from further away does, too: no message is on its way for so long."""


def send(state: State, command: Send, session: int, counter: int) -> Sent | None:
    """Standard queues use a message's own delay, FIFO queues only the queue's.

    A change of the queue's delay applies to later messages only. On FIFO queues, SQS applies it to waiting ones too.
    """
    if state.settings.fifo:
        return send_fifo(state, command, session, counter)
    if not command.calls or state.version < log_versions.CLIENT_RETRIES:
        return _send_standard(state, command, session, counter)
    if settled := retries.settled_messages(state, command):
        return _send_unsettled(state, command, settled, (session, counter))
    sent = _send_standard(state, command, session, counter)
    record = (command.calls, session, counter)
    kept = retries.with_skipped(command, Record(*record, sent)) if command.skipped else sent
    state.call_log.add(record if kept is None else (*record, kept), state.now_ms)
    return sent


def _send_unsettled(state: State, command: Send, settled: list[SentItem | None], operation: tuple[int, int]) -> Sent:
    """Only a bundle has some messages left. They keep the ids of their places."""
    outcomes: list[SentItem] = []
    for index, (content, outcome) in enumerate(zip(command.messages, settled, strict=False)):
        message_id = (*operation, index)
        outcomes.append(outcome or (_add(state, content, message_id, []), message_id))
    sent = Sent(outcomes)
    retries.note_partly_settled(state, command, settled, sent)
    return sent


def _send_standard(state: State, command: Send, session: int, counter: int) -> Sent | None:
    batch: dependencies.Batch = []
    if not isinstance(command, Submit):
        is_plain = len(command.messages) > 1 and type(command) is not Publish
        if is_plain and only_stores(state) and ask_for_nothing(command.messages):
            made = state.table.make_visible(command.messages, session, counter, state.now_ms)
            state.table.events += [(Fate.ARRIVED, one.key, (session, counter, one.index), "") for one in made]
            memory_window.add_visible(state, made)
            return None
        for index, content in enumerate(command.messages):
            _add(state, content, (session, counter, index), batch)
        return None
    state.enter_task_mode()
    outcomes: list[tuple[int, tuple[int, int, int]] | Refusal] = []
    for index, content in enumerate(command.messages):
        message_id = (session, counter, index)
        if original := enqueue.holder_of_unique_key(state, content):
            names.name_duplicate(state, content, original[1])
        outcomes.append(original or (_add(state, content, message_id, batch), message_id))
    dependencies.link(state, batch)
    return Sent(outcomes)


def only_stores(state: State) -> bool:
    """Whether ``_add`` only makes messages visible that ``ask_for_nothing``. Many can then be added at once."""
    return not (state.task_mode or state.settings.delay_ms or state.settings.subscribers)


def ask_for_nothing(contents: list[Content]) -> bool:
    for one in contents:  # noqa: SIM110 - every send pays for this
        if one.group_id or one.task or one.delay_ms:
            return False
    return True


def send_one(state: State, content: Content, message_id: tuple[int, int, int]) -> tuple[int, tuple[int, int, int]]:
    """Like a send of this message alone, but without FIFO's deduplication. Returns its or its original's key and id."""
    enqueue.need_task_mode(state, content)
    if original := enqueue.holder_of_unique_key(state, content):
        names.name_duplicate(state, content, original[1])
        return original
    batch: dependencies.Batch = []
    key = _add(state, content, message_id, batch)
    dependencies.link(state, batch)
    return key, message_id


def recur(state: State, command: Recur, session: int, counter: int) -> bool:
    """Returns whether these were the schedule's next runs."""
    if state.schedules.get(command.schedule) != command.after_unix_ms:
        return False
    state.schedules[command.schedule] = command.through_unix_ms
    after_ms, through_ms = state.skipped_runs.get(command.schedule, (0, 0))
    if command.skipped_ms > through_ms - after_ms:
        state.skipped_runs[command.schedule] = command.after_unix_ms, command.after_unix_ms + command.skipped_ms
    with_options = any(content.task for content in command.messages)
    send(state, (Submit if with_options else Send)(command.messages), session, counter)
    return True


def _add(state: State, content: Content, message_id: tuple[int, int, int], batch: dependencies.Batch) -> int:
    """Adds a message that was sent to this queue, and returns its key."""
    if type(content) is Published:
        return fan_out.publish_to_topic(state, content, message_id)
    settings = state.settings
    if content.group_id or content.task:
        enqueue.need_task_mode(state, content)
    delivery = _first_delivery(state, content) if settings.delay_ms or content.delay_ms else FRESH
    message = state.table.make(content, message_id, state.now_ms, None, delivery)
    if settings.subscribers and state.version >= log_versions.TASKS:
        fan_out.copy_to_subscribers(state, message, content)
        if not settings.keeps_originals:
            state.table.drop(message, detail="copied")
            return message.key
    if state.task_mode:
        enqueue.add(state, message, batch)
    else:
        memory_window.add(state, message)
    return message.key


def _first_delivery(state: State, content: Content) -> Delivery:
    settings = state.settings
    delay_ms = settings.delay_ms if settings.fifo or content.delay_ms is None else content.delay_ms
    return Delivery(0, 0, 0, state.now_ms + min(delay_ms, VISIBILITY_TIMEOUT_MAX_MS)) if delay_ms > 0 else FRESH


def send_fifo(
    state: State, command: Send, session: int, counter: int, first_index: int = 0, *, age_ms: int = 0
) -> Sent:
    state.duplicates.sweep(state.now_ms, SWEPT_PER_SEND_MAX)
    batch: dependencies.Batch = []
    outcomes: list[SentItem] = []
    for index, content in enumerate(command.messages, first_index):
        if not content.group_id:
            outcomes.append(Refusal.GROUP_ID_MISSING)
            continue
        name = fifo_deduplication.id_of(state, content)
        if not name:
            outcomes.append(Refusal.DEDUPLICATION_ID_MISSING)
            continue
        call = fifo_deduplication.call_of(state, command, index - first_index)
        duplicate = fifo_deduplication.original_of(state, content, name, call, logs=True, age_ms=age_ms)
        if isinstance(original := duplicate or _holder_of_exclusive_key(state, content), tuple):
            if original[0] >= state.table.purged_below:  # After a purge, a newer task may have the name.
                names.name_duplicate(state, content, original[1])
            outcomes.append(original)
            continue
        message_id = (session, counter, index)
        key = _add(state, content, message_id, batch)
        fifo_deduplication.remember(state, content, name, (key, message_id), call, age_ms=age_ms)
        outcomes.append((key, message_id))
    dependencies.link(state, batch)
    return Sent(outcomes)


def _holder_of_exclusive_key(state: State, content: Content) -> tuple[int, tuple[int, int, int]] | None:
    """A FIFO queue has no other unique keys."""
    if content.task is None or not (state.task_mode and enqueue.is_exclusive(state, content.task.unique_key)):
        return None
    return enqueue.holder_of_unique_key(state, content)


def is_duplicate(state: State, command: Send, place: int) -> bool:
    """Whether this message of the send would add nothing."""
    content = command.messages[place]
    if state.settings.fifo:
        name, call = fifo_deduplication.id_of(state, content), fifo_deduplication.call_of(state, command, place)
        original = fifo_deduplication.original_of(state, content, name, call, logs=False)
        return (original or _holder_of_exclusive_key(state, content)) is not None
    return state.task_mode and enqueue.holder_of_unique_key(state, content) is not None


def accept(state: State, command: Accept, session: int, counter: int) -> int:
    """Adds messages of another queue's outbox, with new keys and without deduplication. Only copies are delayed.

    As in SQS, a dead letter keeps its id. Its retention period continues on a standard queue, and starts again on a
    FIFO queue. A redriven message gets a new time, and a new id unless it ``resumes``. Since version 2 a dead letter
    also keeps its past. If the two queues differ in what they take for Unix time, it keeps its age.

    Messages with a number up to the last one accepted are repeats. Returns how many were skipped as such.
    """
    now_ms, fifo = state.now_ms, state.settings.fifo
    ahead_ms = state.unix_offset_ms if state.version < log_versions.SHARD_TIME else _ahead_ms(state, command)
    last = 0 if type(command) is Undo else state.accepted.last_of(command.source)
    skipped = 0
    batch: dependencies.Batch = []
    for index, message in enumerate(command.messages):
        if message.number <= last:
            skipped += 1
            continue
        sent_ms = now_ms if fifo or message.redriven else message.sent_ms + message.paused_ms - ahead_ms
        if state.version >= log_versions.SHARD_TIME:
            sent_ms = min(sent_ms, now_ms)
        source = "" if message.redriven and not message.copy else message.source
        past = None
        if state.version >= log_versions.DEAD_LETTER_HISTORY and message.receives and not message.redriven:
            past = Past(message.receives, message.first_received_ms - ahead_ms, message.sent_ms - ahead_ms)
        message_id = message.id_at_target(session, counter, index)
        delivery = _first_delivery(state, message.content) if message.copy else FRESH
        if not source:
            enqueue.need_task_mode(state, message.content)
        if batch and fifo:
            dependencies.link_before_twin(state, batch, message_id)
        key = state.table.next_key
        enqueue.add(state, state.table.make(message.content, message_id, sent_ms, source, delivery, past=past), batch)
        if message_id != message.message_id:
            state.table.events.append((Fate.RENAMED, key, message.message_id, ""))
        last = message.number
    dependencies.link(state, batch, {parent for _, parent in command.waits} if type(command) is Undo else ())
    # The next restore needs a restored outbox's full name.
    if type(command) is not Undo and last > state.accepted.last.get(command.source, 0):
        state.accepted.take(command.source, last, now_ms)
    return skipped


def _ahead_ms(state: State, command: Accept) -> int:
    """How far the times of its messages are ahead of this shard's time."""
    ahead_ms = command.unix_ms - state.now_ms
    clocks_agree = not command.unix_ms or abs(ahead_ms - state.unix_offset_ms) <= UNIX_APART_MS_MAX
    return state.unix_offset_ms if clocks_agree else ahead_ms
