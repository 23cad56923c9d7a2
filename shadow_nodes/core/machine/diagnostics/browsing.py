"""Goes through a queue's messages by key, a page at a time, and changes nothing.

Model: window, tasks, tail and the tree of its latecomers (disk_tail.py) are merged by key. So the cursor's key tells
which messages were met, wherever they move. Its positions only say where to go on in the tail. A FIFO task that
an undo has put back counts at its old place, so that what moves a group page by page keeps its order.
Invariant: the pages have each message once that was in the queue all the time. The exceptions are latecomers from
before version 6, which the tree lacks: one may be missed or met twice if it moves meanwhile.
"""

from collections.abc import Iterator
from heapq import merge, nsmallest
from itertools import islice, takewhile

from shadow_nodes.core.machine.backlog.message import Message, content_bytes
from shadow_nodes.core.machine.checkpoints.btree import Tree
from shadow_nodes.core.machine.checkpoints.rows import message_from
from shadow_nodes.core.machine.commands.receiving import received
from shadow_nodes.core.machine.state import State
from shadow_nodes.core.machine.tasks import failures, resuming
from shadow_nodes.core.machine.tasks.priority_order import place_of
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

_Met = tuple[int, Message, tuple[int, int] | None]
"""(key or place, message, and for one of the tail (which list, position))"""


def browse(state: State, asked: Browse, now_ms: int) -> Browsed:
    wanted, key, end_key = asked.filter, asked.cursor.key, asked.cursor.end_key or state.table.next_key
    positions = [asked.cursor.passed, asked.cursor.rest]
    ahead = min(asked.messages_max + 1, EXAMINED_PER_PAGE_MAX) if wanted == Filter() else EXAMINED_PER_PAGE_MAX
    coming = list(islice(_after(state, asked.cursor, end_key, ahead), ahead))
    new = {at: one for at, one, place in coming if place is None or not _is_met_before(state, one, key)}
    there = {at: one for at, one in new.items() if not isinstance(one, Task) or at == place_of(state, one)}
    fitting = {at: one for at, one in there.items() if one.key < end_key and _fits(state, one, wanted, now_ms)}
    reads = asked.contents or wanted.body or wanted.attributes
    contents = state.table.contents(list(fitting.values()))
    found: list[Found] = []
    examined = passed = read_bytes = 0
    for at, message, place in coming:
        if len(found) >= asked.messages_max or read_bytes >= READ_PER_PAGE_BYTES_MAX:
            break
        passed += 1
        if place is not None:
            positions[place[0]] = place[1] + 1
        if new.get(at) is not message:
            continue
        examined, key = examined + (at in there), max(key, at)
        if at in fitting:
            blank = Content("", group_id=message.group_id)
            content = next(contents) if reads else blank
            read_bytes += content_bytes(content) * (FOLDING_COST if wanted.loosely and wanted.body else 1)
            if wanted.is_in(content.body) and has_attributes(content, wanted.attributes):
                phase, until_ms = _phase(message, now_ms)
                shown = received(state, message, content if asked.contents else blank)
                failed = failures.of(state, message) if asked.contents and isinstance(message, Task) else ()
                read_bytes += len(shown.progress) + failures_bytes(failed)
                until_unix_ms, consumer = until_ms and until_ms + state.unix_offset_ms, _consumer(message, now_ms)
                after = isinstance(message, Task) and message.waits_for and resuming.unmet(state.index, message)
                found.append(Found(shown, phase, until_unix_ms, 0, failed, consumer, at, after or ()))
    if state.has_index:
        state.index.pages.release()
    ended = passed == len(coming) < ahead
    return Browsed(found, examined, None if ended else Cursor(key, end_key, positions[0], positions[1]))


def _after(state: State, cursor: Cursor, end_key: int, count: int) -> Iterator[_Met]:
    """The next ``count`` messages at least."""
    messages = state.table.messages
    # A FIFO queue's window is too large to search for every page. So the next keys are tried, while that is cheaper.
    near = range(cursor.key + 1, min(cursor.key + 1 + len(messages), end_key))
    window = list(islice(filter(messages.__contains__, near), count))
    if len(window) < count and near.stop < end_key:
        window = nsmallest(count, [key for key in messages if cursor.key < key < end_key])
    tasks, returned = (state.index.tasks, state.index.returned) if state.task_mode else (None, None)
    return merge(
        ((key, messages[key], None) for key in window),
        ((key, task, None) for key, task in _between(tasks, cursor.key, end_key)),
        ((place, state.index.tasks[key], None) for place, key in _between(returned, cursor.key, end_key)),
        ((item[0], message_from(*item), None) for item in _between(state.tail.latecomers, cursor.key, end_key)),
        ((one.key, one, place) for one, place in state.tail.placed_from((cursor.passed, cursor.rest))),
        key=lambda item: item[0],
    )


def _between[V](tree: Tree[int, V] | None, after_key: int, end_key: int) -> Iterator[tuple[int, V]]:
    return takewhile(lambda item: item[0] < end_key, () if tree is None else tree.items(after_key))


def _is_met_before(state: State, message: Message, cursor_key: int) -> bool:
    """For a message of the tail. A redrive may have moved it to the other list."""
    if message.delivery.until_ms and not state.settings.fifo:
        return state.has_index and state.index.latecomers.get(message.key) is not None
    return message.key <= cursor_key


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
        return Phase.BLOCKED, message.due_ms if message.due_ms > now_ms else 0
    if isinstance(message, Task) and message.phase is Phase.DELAYED and message.due_ms > now_ms:
        return Phase.DELAYED, message.due_ms
    return Phase.READY, 0
