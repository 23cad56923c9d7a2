"""A digest of the whole state, to compare replicas.

Invariant: two digests are equal exactly if the logical states are. Indexes, ended records that are not deleted yet, and
whether contents are in memory make no difference. Neither does the order in which things happened.
Of a deep queue it covers only the first contents, and the front of the tail. Other differences show later.
"""

import hashlib
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from itertools import chain, islice
from typing import Any

from msgspec.structs import astuple, replace

from shadow_nodes.core.machine import log_versions
from shadow_nodes.core.machine.backlog.message import content_bytes
from shadow_nodes.core.machine.backlog.stored_content import whole
from shadow_nodes.core.machine.checkpoints.rows import MessageRow, encode, message_row
from shadow_nodes.core.machine.idempotency import fifo_deduplication
from shadow_nodes.core.machine.idempotency.expiring_records import Duplicate
from shadow_nodes.core.machine.idempotency.session_results import with_contents
from shadow_nodes.core.machine.state import State
from shadow_nodes.core.machine.tasks.task_index import FORMER_TREES, Group, Task
from shadowq.protocol.commands import (
    Batch,
    Content,
    Exported,
    OutboxMessage,
    Received,
    Recipient,
    Result,
    Settings,
    Statuses,
)
from shadowq.protocol.limits import MIB
from shadowq.protocol.node_messages import Position
from shadowq.protocol.tasks import Limits, Status, TaskOptions, TaskRules

MESSAGES_READ_MAX = 10_000
CONTENT_BYTES_READ_MAX = 64 * MIB
"""The node does nothing else while it computes a digest, and a whole queue could take minutes."""
INDEX_ITEMS_READ_MAX = 2_000
"""Of each tree."""
_FIELDS_OF_VERSION_5: dict[type, int] = {
    Content: 8,
    Duplicate: 6,
    Group: 8,
    Limits: 2,
    OutboxMessage: 13,
    Received: 11,
    Recipient: 3,
    Settings: 18,
    Task: 26,
    TaskOptions: 11,
    TaskRules: 10,
}
_FIELDS_OF_VERSION_4 = _FIELDS_OF_VERSION_5 | {OutboxMessage: 10, Settings: 17, Status: 12, TaskOptions: 10}
FORMER_FIELDS: dict[int, dict[type, int]] = {
    1: {Content: 7, Duplicate: 6, MessageRow: 10, OutboxMessage: 7, Received: 8, Settings: 9},
    2: _FIELDS_OF_VERSION_4 | {Received: 9, Status: 11, Task: 22},
    3: _FIELDS_OF_VERSION_4 | {Received: 10},
    4: _FIELDS_OF_VERSION_4,
    5: _FIELDS_OF_VERSION_5,
    6: {Duplicate: 7},
}
"""How many fields these had at each version. Later ones are not in its digests."""


def digest(state: State, applied: Position) -> str:
    """Slow: it reads the contents."""
    total = hashlib.sha256()

    def encoded(part: object) -> bytes:
        return encode(part if state.version not in FORMER_FIELDS else _with_only(FORMER_FIELDS[state.version], part))

    def add(part: object) -> None:
        data = encoded(part)
        total.update(len(data).to_bytes(8, "big"))
        total.update(data)

    def add_list(before: tuple[int, ...], count: int, items: Callable[[], Iterable[object]]) -> None:
        """Adds the list, or (*before, the list), with one item in memory at a time."""
        head = (encode((*before, None)).removesuffix(encode(None)) if before else b"") + _list_head(count)
        total.update((len(head) + sum(len(encoded(item)) for item in items())).to_bytes(8, "big"))
        total.update(head)
        for item in items():
            total.update(encoded(item))

    table, outbox, now_ms = state.table, state.outbox, state.now_ms
    add((applied, now_ms, state.settings, state.sealed, table.next_key, state.ticked_ms, *state.pauses))
    add((outbox.id, outbox.first, outbox.next, *sorted(outbox.cursors.items())))
    newer = state.version >= log_versions.WIDER_DIGESTS
    if newer:
        add((state.version, state.unix_offset_ms, state.queue, table.held_bytes))
        add(list(state.turns.groups.items()))
    known = state.replica_set
    add(known if state.version >= log_versions.CLAIMS else (known.version, known.members, known.outside))
    add(len(table.messages))
    if state.tail.count:
        add(state.tail.row())
    if state.schedules:
        add((state.schedules, state.skipped_runs))
    tasks = []
    if state.task_mode:
        add(_index(state))
        tasks = [task for _, task in islice(state.index.tasks.items(), INDEX_ITEMS_READ_MAX)]
    read_bytes = 0
    for place, message in enumerate(chain(table.by_key(), islice(state.tail, MESSAGES_READ_MAX), tasks)):
        add((message.key, message_row(message)))
        if not newer or (place < MESSAGES_READ_MAX and read_bytes < CONTENT_BYTES_READ_MAX):
            content = table.content(message, read_ahead=False)
            read_bytes += content_bytes(content)
            add(content)
    add_list((), min(len(outbox.messages), _outgoing_max(state)), partial(_outgoing, state))
    add(sorted(state.accepted.last.items()))
    for stamp in sorted(state.accepted.stamps.items()):
        add(stamp)
    if newer:
        add(sorted(state.accepted.used_ms.items()))
    add(state.next_attempt)
    add([one for one in state.duplicates.current(now_ms) if fifo_deduplication.is_needed(state, one)])
    add(state.attempts.current(now_ms))
    if retries := state.retries_row():
        calls, bars = state.call_log, (state.send_bars.current(now_ms), state.receive_bars.current(now_ms))
        add((retries, bars, calls.page(calls.last) if calls.began_ms else b""))
    for session in sorted(state.sessions.by_id.values(), key=lambda one: one.id):
        kept = session.kept()
        add_list((session.id, session.answered_below, session.last_ms), len(kept), partial(_with_contents, kept))
    return total.hexdigest()


def _index(state: State) -> object:
    row, known = state.index.row(), slice(FORMER_TREES.get(state.version))
    items = [list(islice(tree.items(), INDEX_ITEMS_READ_MAX)) for tree in state.index.trees[known]]
    return replace(row, trees=row.trees[known]), items


def _outgoing_max(state: State) -> int:
    return MESSAGES_READ_MAX if state.version >= log_versions.OUTBOX_LANES else len(state.outbox.messages)


def _outgoing(state: State) -> Iterator[OutboxMessage]:
    """Since version 3 only the first ones have their contents."""
    read_bytes = 0
    for message in islice(state.outbox.messages.values(), _outgoing_max(state)):
        if state.version >= log_versions.BOUNDED_PAYLOADS and read_bytes >= CONTENT_BYTES_READ_MAX:
            yield replace(message, content=Content("", group_id=message.content.group_id))
        else:
            read = whole(message)
            read_bytes += content_bytes(read.content)
            yield read


def _with_contents(kept: list[tuple[int, Result | None]]) -> Iterator[tuple[int, Result | None]]:
    return ((counter, with_contents(result)) for counter, result in kept)


def _list_head(count: int) -> bytes:
    """How an encoded list of so many items begins."""
    return encode([None] * count).removesuffix(encode(None) * count)


def _with_only(fields: dict[type, int], part: Any) -> Any:
    if isinstance(part, Batch | Exported):
        return replace(part, messages=_with_only(fields, part.messages))
    if isinstance(part, Statuses):
        return Statuses(_with_only(fields, part.found))
    if type(part) in fields:
        part = astuple(part)[: fields[type(part)]]
    return [_with_only(fields, item) for item in part] if isinstance(part, list | tuple) else part
