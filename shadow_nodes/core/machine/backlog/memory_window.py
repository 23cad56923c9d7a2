"""Which messages are in the *window*, in memory, and which wait in the *tail*, in the store.

Model: receives and handles see only the window. Once it is full, new messages go to the tail, until that is empty
again. The window is refilled from the front of the tail. Messages expire as if they had to enter it first.
- A FIFO queue's window is its first FIFO_WINDOW_MESSAGES messages. SQS looks no further for a free group, either.
- A standard queue's window also has all messages that are in flight or delayed, so those never hold others up. A
  message whose delay ends is treated like a new one.
Invariants: these rules are part of the state machine, so all replicas have the same window. Between entries, a standard
queue with a tail has a visible message in its window. At version 1 there is no tail.
"""

from operator import attrgetter

from shadow_nodes.core.machine import log_versions
from shadow_nodes.core.machine.backlog.message import Message
from shadow_nodes.core.machine.checkpoints.rows import message_row
from shadow_nodes.core.machine.state import State
from shadowq.protocol.limits import FIFO_WINDOW_MESSAGES, STANDARD_WINDOW_MESSAGES

REFILL_MESSAGES = 64
"""A standard queue takes so many from its tail at once. Most are deleted before a checkpoint would write their rows."""
DELAYS_ENDED_PER_ENTRY_MAX = 20_000
"""One entry moves at most so many messages to the tail when their delays end. Others stay in the window."""
DELAYS_TICK_MS = 100
"""While many messages are delayed, a Tick is due this long after the end of a delay. So few end in one entry."""


def add(state: State, message: Message) -> None:
    """Adds a new message to the queue."""
    table, now_ms = state.table, state.now_ms
    if state.settings.fifo:
        full = state.tail.count or len(table.messages) >= FIFO_WINDOW_MESSAGES
    else:
        full = state.tail.count or (
            len(table.messages) >= STANDARD_WINDOW_MESSAGES and state.order.ready() >= STANDARD_WINDOW_MESSAGES
        )
        full = full and message.delivery.until_ms <= now_ms
    if full and state.version >= log_versions.DEEP_QUEUES:
        state.tail.append(message)
    else:
        table.enter(message)
        state.order.add(message, now_ms)


def free_places(state: State) -> int:
    """How many more visible messages the window of a standard queue takes."""
    return 0 if state.tail.count else max(0, STANDARD_WINDOW_MESSAGES - state.order.ready())


def add_visible(state: State, messages: list[Message]) -> None:
    """Add, as ``add`` does, the newest messages of a standard queue, which clients have sent without a delay."""
    count = free_places(state) if state.version >= log_versions.DEEP_QUEUES else len(messages)
    if count:
        state.table.enter_newest(messages[:count])
        state.order.add_newest(messages[:count], state.now_ms)
    if count < len(messages):
        state.tail.extend(messages[count:])


def end_delays(state: State, messages: list[Message]) -> None:
    """The delays of these messages of a standard queue have ended. The table has them, the order does not."""
    visible_before = state.order.ready() - len(messages)
    room = 0 if state.tail.count else max(0, STANDARD_WINDOW_MESSAGES - visible_before)
    for place, message in enumerate(sorted(messages, key=attrgetter("key"))):
        if state.version >= log_versions.DEEP_QUEUES and room <= place < room + DELAYS_ENDED_PER_ENTRY_MAX:
            state.table.leave(message)
            state.tail.append(message)
            if state.version >= log_versions.LATECOMERS:
                state.open_index().latecomers.put(message.key, message_row(message))
        else:
            state.order.add(message, state.now_ms)


def next_tick_ms(state: State) -> int:
    """When ``end_delays`` should have an entry; 0: it needs none."""
    if (
        state.version < log_versions.DEEP_QUEUES
        or state.settings.fifo
        or state.order.delayed < DELAYS_ENDED_PER_ENTRY_MAX
    ):
        return 0
    return state.order.timers.next_ms() + DELAYS_TICK_MS


def refill(state: State) -> None:
    """Gives the window what it lacks. No message may be popped at this time."""
    if state.settings.fifo:
        _admit(state, FIFO_WINDOW_MESSAGES - len(state.table.messages))
    elif not state.order.ready():
        _admit(state, REFILL_MESSAGES)


def expire_in_tail(state: State, horizon_ms: int, limit: int) -> int:
    """Deletes expired messages straight from a standard queue's tail, which is quicker. Returns how many.

    The result is the same as if they had entered the window. So it takes REFILL_MESSAGES at a time, and only if the
    window has nothing visible, nothing expired, and nothing that comes before them.
    """
    if state.settings.fifo or state.order.ready():
        return 0
    first, oldest_ms, count = state.table.first(), state.table.oldest_ms(), 0
    if oldest_ms is not None and oldest_ms <= horizon_ms:
        return 0
    below_key = state.table.next_key if first is None else first.key
    while count + REFILL_MESSAGES <= limit and (rows := state.tail.pop_expired(REFILL_MESSAGES, horizon_ms, below_key)):
        state.table.drop_from_tail(rows)
        count += len(rows)
    return count


def pop_from_tail(state: State) -> Message | None:
    """Call it when the order has nothing to pop. A standard queue then goes on with its tail."""
    if state.settings.fifo or not state.tail.count:
        return None
    _admit(state, REFILL_MESSAGES)
    return state.order.pop(state.now_ms)


def _admit(state: State, count: int) -> None:
    for _ in range(min(count, state.tail.count)):
        message = state.tail.pop()
        state.table.enter(message)
        state.order.add(message, state.now_ms)
