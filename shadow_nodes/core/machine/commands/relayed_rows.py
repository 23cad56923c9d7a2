"""Stores a batch of rows from a database's outbox. shadowq/protocol/relaying.py has the model.

Invariants: a batch is taken once, and only directly after the batch before it. The source's position then says which
of its rows are stored. A row whose id the shard still knows adds nothing.
A source's first batch stores no row. Otherwise a relay that had been frozen since then could store its rows in a queue
that was created again.
Since version 7, no row that the shard has taken was inserted after NEWEST_ROW, and each has an event in the history.
"""

from hashlib import blake2b

from msgspec.structs import astuple

from shadow_nodes.core.machine import size_limits
from shadow_nodes.core.machine.commands import sending
from shadow_nodes.core.machine.idempotency.call_log import SentItem
from shadow_nodes.core.machine.state import State
from shadow_nodes.core.machine.tasks import enqueue, names, status
from shadowq.protocol import versions
from shadowq.protocol.commands import (
    DATABASE_PREFIX,
    FINGERPRINT_BYTES,
    NEWEST_ROW,
    NO_END,
    AcceptRows,
    Content,
    OutboxMessage,
    Published,
    Reached,
    Refusal,
    Send,
    Sent,
)
from shadowq.protocol.history import Fate, Identity
from shadowq.protocol.ids import message_id
from shadowq.protocol.log_pages import Repeated

DATABASES_MAX = 1_000
"""A shard keeps the positions of so many sources. The one that has been idle for longest makes room for a new one."""


def accept_rows(state: State, command: AcceptRows) -> tuple[Reached, Sent | Repeated]:
    """Return the result, and for the operation log what has become of each message."""
    accepted, source = state.accepted, command.source
    (after, after_stamp), (_, stamp) = command.stamps
    position, present = accepted.last.get(source, 0), accepted.stamps.get(source, 0)
    outcomes: list[SentItem] = [Refusal.SKIPPED] * len(command.messages)
    if present != (after_stamp if after else 0):
        return Reached(position, 0, diverged=present != stamp), Repeated() if present == stamp else Sent(outcomes)
    is_dated = state.version >= versions.DATED_ROWS
    if not after:
        if is_dated and command.replaces in accepted.last:  # A copy that still uses it must check its rows, too.
            accepted.take(command.replaces, NO_END, state.now_ms, stamp)
        _make_room(state)
    position, new = max(after, 1), list[bytes]()
    for place, message in enumerate(command.messages):
        row_id = message_id(*message.message_id)
        mark = blake2b(row_id.encode(), digest_size=FINGERPRINT_BYTES).digest()
        is_known = mark in new or state.call_log.find(mark, state.now_ms) is not None
        if not is_known and status.look_up(state, row_id, message.content.group_id) is None:
            if size_limits.is_reached(state):
                break
            age_ms = command.unix_ms - message.sent_ms if is_dated else 0
            outcomes[place] = key, stored_as = _store(state, message, age_ms)
            if stored_as != message.message_id:
                names.add_alias(state, row_id, message.content.group_id, stored_as)
                if is_dated:
                    state.table.events.append((Fate.DEDUPLICATED, key, message.message_id, ""))
            if is_dated and message.sent_ms > accepted.last_of(NEWEST_ROW):
                accepted.take(NEWEST_ROW, message.sent_ms, state.now_ms)
            new.append(mark)
        position = message.number
    if new:
        state.call_log.add((b"".join(new), 0, 0), state.now_ms)
    accepted.take(source, position, state.now_ms, stamp)
    return Reached(position, len(new)), Sent(outcomes)


def _store(state: State, message: OutboxMessage, age_ms: int) -> tuple[int, tuple[int, int, int]]:
    """Return the message's key and id, or those of the message which it duplicates."""
    content, (session, counter, index) = message.content, message.message_id
    if message.heading is not None:
        content = Published(*astuple(content), recipients=message.recipients, heading=message.heading)
    if state.settings.fifo:
        (sent,) = sending.send_fifo(state, Send([content]), session, counter, index, age_ms=age_ms).messages
        assert isinstance(sent, tuple), "managers give each row a group and a deduplication id"
        return sent
    unique_key = content.task.unique_key if content.task else ""
    if age_ms and unique_key and state.settings.rules.unique_ms and not enqueue.is_exclusive(state, unique_key):
        return _store_with_timed_key(state, content, message.message_id, (content.group_id, unique_key), age_ms)
    return sending.send_one(state, content, message.message_id)


def _store_with_timed_key(
    state: State, content: Content, identity: Identity, scoped: tuple[str, str], age_ms: int
) -> tuple[int, Identity]:
    """The unique key expires relative to the insert. Its entry stays for a full period, so that old rows find it."""
    enqueue.need_task_mode(state, content)
    index, unique_ms = state.index, state.settings.rules.unique_ms
    until_ms, former = max(state.now_ms - age_ms + unique_ms, 1), index.unique.get(scoped)
    if former and not former[2]:  # It took the key before the queue had a time for keys.
        return sending.send_one(state, content, identity)
    if former and abs(until_ms - former[2]) < unique_ms:
        names.name_duplicate(state, content, former[1])
        return former[:2]
    index.unique.pop(scoped)
    stored = sending.send_one(state, content, identity)
    if former and former[2] > until_ms:  # The newer holder stays protected, and its timer is still there.
        index.unique.put(scoped, former)
    elif index.unique.get(scoped):
        index.unique.put(scoped, (*stored, until_ms))
    return stored


def _make_room(state: State) -> None:
    used = [(used_ms, name) for name, used_ms in state.accepted.used_ms.items() if name.startswith(DATABASE_PREFIX)]
    if len(used) >= DATABASES_MAX:
        used_ms, name = min(used)
        state.accepted.forget([(name, used_ms)])
