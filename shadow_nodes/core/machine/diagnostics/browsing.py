"""Goes through a queue's messages by key, a page at a time, and changes nothing.

Model: window, tasks and tail are merged. Only the tail is not quite sorted: a message whose delay ends goes last.
Invariant: the pages have each message once that was in the queue all the time. The exceptions are in a tail: a message
that was delayed, or that a redrive passes, may be missed or met twice if it moves meanwhile.
"""

from __future__ import annotations

from collections.abc import Iterator
from heapq import merge, nsmallest
from itertools import islice

from shadow_nodes.core.machine.backlog.message import Message, content_bytes
from shadow_nodes.core.machine.commands.receiving import received
from shadow_nodes.core.machine.state import State
from shadow_nodes.core.machine.tasks import failures
from shadow_nodes.core.machine.tasks.task_index import Task
from shadowq.protocol.attribute_filters import has_attributes
from shadowq.protocol.browsing import Browse, Browsed, Cursor, Filter, Found
from shadowq.protocol.commands import Content
from shadowq.protocol.ids import message_id
from shadowq.protocol.limits import ENTRY_BYTES_MAX
from shadowq.protocol.tasks import Phase, failures_bytes

EXAMINED_PER_PAGE_MAX = 1_000
READ_PER_PAGE_BYTES_MAX = ENTRY_BYTES_MAX
"""The node does nothing else meanwhile."""
FOLDING_COST = 8
"""A loose comparison takes so many times as long for each byte."""


def browse(state: State, asked: Browse, now_ms: int) -> Browsed:
    wanted, key, end_key = asked.filter, asked.cursor.key, asked.cursor.end_key or state.table.next_key
    positions = [asked.cursor.passed, asked.cursor.rest]
    ahead = min(asked.messages_max + 1, EXAMINED_PER_PAGE_MAX) if wanted == Filter() else EXAMINED_PER_PAGE_MAX
    coming = list(islice(_after(state, asked.cursor, end_key, ahead), ahead))
    fitting = {one.key: one for one, _ in coming if one.key < end_key and _fits(state, one, wanted, now_ms)}
    reads = asked.contents or wanted.body or wanted.attributes
    contents = state.table.contents(list(fitting.values()))
    found: list[Found] = []
    examined = read_bytes = 0
    for message, place in coming:
        if len(found) >= asked.messages_max or read_bytes >= READ_PER_PAGE_BYTES_MAX:
            break
        examined += 1
        key = max(key, message.key)
        if place is not None:
            positions[place[0]] = place[1] + 1
        if message.key in fitting:
            blank = Content("", group_id=message.group_id)
            content = next(contents) if reads else blank
            read_bytes += content_bytes(content) * (FOLDING_COST if wanted.loosely and wanted.body else 1)
            if wanted.is_in(content.body) and has_attributes(content, wanted.attributes):
                phase, until_ms = _phase(message, now_ms)
                shown = received(state, message, content if asked.contents else blank)
                failed = failures.of(state, message) if asked.contents and isinstance(message, Task) else ()
                read_bytes += len(shown.progress) + failures_bytes(failed)
                until_unix_ms, consumer = until_ms and until_ms + state.unix_offset_ms, _consumer(message, now_ms)
                found.append(Found(shown, phase, until_unix_ms, failures=failed, consumer=consumer))
    if state.task_mode:
        state.index.pages.release()
    ended = examined == len(coming) < ahead
    return Browsed(found, examined, None if ended else Cursor(key, end_key, positions[0], positions[1]))


def _after(state: State, cursor: Cursor, end_key: int, count: int) -> Iterator[tuple[Message, tuple[int, int] | None]]:
    """The next ``count`` messages at least, and for those of the tail (which list, position)."""
    messages = state.table.messages
    # A FIFO queue's window is too large to search for every page. So the next keys are tried, while that is cheaper.
    near = range(cursor.key + 1, min(cursor.key + 1 + len(messages), end_key))
    window = list(islice(filter(messages.__contains__, near), count))
    if len(window) < count and near.stop < end_key:
        window = nsmallest(count, [key for key in messages if cursor.key < key < end_key])
    return merge(
        ((messages[key], None) for key in window),
        _tasks_between(state, cursor.key, end_key),
        state.tail.placed_from((cursor.passed, cursor.rest)),
        key=lambda item: item[0].key,
    )


def _tasks_between(state: State, after_key: int, end_key: int) -> Iterator[tuple[Message, None]]:
    for key, task in state.index.tasks.items(after_key) if state.task_mode else ():
        if key >= end_key:
            return
        yield task, None


def _fits(state: State, message: Message, wanted: Filter, now_ms: int) -> bool:
    """Checks all of the filter that needs no content. A cancelled task has ended, even if its consumer still runs."""
    if isinstance(message, Task) and message.cancelled:
        return False
    sent_unix_ms = (message.past or message).sent_ms + state.unix_offset_ms
    return (
        wanted.group_id in {"", message.group_id}
        and wanted.source in {"", message.source}
        and wanted.since_unix_ms <= sent_unix_ms <= (wanted.until_unix_ms or sent_unix_ms)
        and (not wanted.phases or _phase(message, now_ms)[0] in wanted.phases)
        and (not wanted.message_id or wanted.message_id == message_id(message.session, message.counter, message.index))
    )


def _consumer(message: Message, now_ms: int) -> str:
    if not isinstance(message, Task) or message.is_withheld(now_ms):
        return ""
    return message.consumer if _phase(message, now_ms)[0] is Phase.IN_FLIGHT else ""


def _phase(message: Message, now_ms: int) -> tuple[Phase, int]:
    """And until when it lasts, or 0."""
    delivery = message.delivery
    if delivery.until_ms > now_ms:
        return Phase.IN_FLIGHT if delivery.number else Phase.DELAYED, delivery.until_ms
    if isinstance(message, Task) and message.phase is Phase.BLOCKED:
        return Phase.BLOCKED, 0
    if isinstance(message, Task) and message.phase is Phase.DELAYED and message.due_ms > now_ms:
        return Phase.DELAYED, message.due_ms
    return Phase.READY, 0
