"""Clients' retries: a call is carried out once, however many of its attempts arrive. docs/design/retries.md has why.

Model: an attempt appends what it has done to the call log. A retry begins with a Recall, which searches that log, and
leaves a *bar*.
Invariant: after a Recall, no lower attempt of that call stores or takes a message here. So what the Recall has not
found will not happen later.
"""

from __future__ import annotations

from shadow_nodes.core.machine.call_log import split
from shadow_nodes.core.machine.state import State
from shadowq.protocol.commands import (
    FINGERPRINT_BYTES,
    FIRST_ATTEMPT,
    Attempted,
    Bars,
    ListBars,
    QueueRecord,
    Recall,
    Recalled,
    Receive,
    Refusal,
    Refused,
    Send,
    Sent,
)
from shadowq.protocol.limits import RETRY_WINDOW_MS

_RETRIED = Refused(Refusal.RETRIED)


def execute(state: State, command: Recall | ListBars | Bars) -> Recalled | Sent | Bars | Refused | None:
    if state.version < 3:
        return Refused(Refusal.NOT_UPGRADED)
    if isinstance(command, Recall):
        return _recall(state, command)
    if isinstance(command, ListBars):
        return Bars(state.send_bars.listed(state.now_ms), state.receive_bars.listed(state.now_ms))
    for table, bars in (state.send_bars, command.of_sends), (state.receive_bars, command.of_receives):
        for call, attempt in bars:
            table.raise_to(call, attempt, state.now_ms)
    return None


def _recall(state: State, command: Recall) -> Recalled | Sent | Refused:
    bars = state.send_bars if command.messages else state.receive_bars
    attempt = command.attempt or FIRST_ATTEMPT + bars.next_number
    if bars.attempt_of(command.call, state.now_ms) > attempt:
        return _RETRIED
    record, place = state.call_log.find(command.call, state.now_ms) or (None, 0)
    if record is not None and not record.handles:
        if record.sent is None:
            return Sent([(0, (record.session, record.counter, place + index)) for index in range(command.messages)])
        return Sent(record.sent.messages[place : place + command.messages])
    bars.raise_to(command.call, attempt, state.now_ms)
    handles = [
        (key, number)
        for key, number in (() if record is None else record.handles_of(place))
        if (message := state.find(key)) is not None and message.delivery.number == number
    ]
    return Recalled(attempt, _used_shards(state), handles)


# --- bars ----------------------------------------------------------------------------------------------------------


def barred(state: State, command: Attempted) -> list[bool]:
    """For each of its calls, whether a later attempt has been here. Empty if there is no such call."""
    bars = state.receive_bars if type(command) is Receive else state.send_bars
    if not bars.count:
        return []
    found = [bars.attempt_of(call, state.now_ms) > command.attempt for call in split(command.calls)]
    return found if any(found) else []


def note_partly_barred(state: State, command: Send, sent: Sent) -> None:
    """Logs the calls of a bundle that were not barred."""
    for call, outcome in zip(split(command.calls), sent.messages, strict=False):
        if outcome is not Refusal.RETRIED:
            state.call_log.add((call, 0, 0, Sent([outcome])), state.now_ms)


def barred_messages(state: State, command: Send) -> list[bool]:
    """As ``barred``, for each message."""
    found = barred(state, command)
    return found * len(command.messages) if len(command.calls) == FINGERPRINT_BYTES else found


# --- the other shards of the queue ---------------------------------------------------------------------------------


def note_layout(state: State, layout: QueueRecord) -> None:
    """Call it before the home shard takes this record."""
    for number, (before, after) in enumerate(zip(state.queue.states, layout.states, strict=False)):
        if before != after == "idle":
            state.idle_since_ms[number] = state.now_ms


def _used_shards(state: State) -> list[int]:
    """Those that may have taken a send within the window. Only the home shard knows any."""
    horizon_ms = state.now_ms - RETRY_WINDOW_MS
    return [
        number
        for number, shard_state in enumerate(state.queue.states)
        if number and (shard_state != "idle" or state.idle_since_ms.get(number, horizon_ms) > horizon_ms)
    ]
