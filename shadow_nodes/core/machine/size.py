"""Sends to a shard that has a size: in messages, in bytes, or both.

Model: a send that does not fit is refused as a whole, or the oldest messages that no consumer has become dead letters.
Invariant: a send evicts only to make room for what it adds. So a size that is lowered by mistake empties no queue.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import chain, islice
from math import inf
from typing import NamedTuple

from shadow_nodes.core.machine import sending, window
from shadow_nodes.core.machine.message import Message, counted_bytes
from shadow_nodes.core.machine.state import State
from shadow_nodes.core.machine.task_index import Task
from shadow_nodes.core.machine.tasks import ending
from shadowq.protocol.commands import Content, Offer, Refusal, Refused, Send, Sent
from shadowq.protocol.tasks import Action, Phase

TASKS_EXAMINED_MAX = 1_000
"""If so many of the oldest tasks are all in flight, none is evicted."""
EVICTED_PER_SEND_MAX = 1_000
"""A large send is refused if more small messages would have to make room for it: each is read from the store."""


class _Limit(NamedTuple):
    """What the shard may hold after a send."""

    messages: float
    size_bytes: float

    def allows(self, messages: int, size_bytes: int) -> bool:
        return messages <= self.messages and size_bytes <= self.size_bytes


def is_reached(state: State) -> bool:
    settings = state.settings
    return 0 < settings.messages_max <= state.message_count or 0 < settings.bytes_max <= state.table.held_bytes


def send(state: State, command: Send, session: int, counter: int) -> Sent | Refused | None:
    settings = state.settings
    limit = _limit(state, command.messages)
    acknowledged = type(command) is Send and not settings.fifo  # by a manager that has not heard of the size
    if acknowledged or limit.allows(*_held_with(state, command.messages)):
        return sending.send(state, command, session, counter)
    # a repeat that is refused comes again, perhaps when its original is forgotten
    held = _held_with(state, [content for content in command.messages if not sending.is_duplicate(state, content)])
    if limit.allows(*held):
        return sending.send(state, command, session, counter)
    may_evict = settings.evicts and settings.dead_letter_queue and (type(command) is not Offer or command.may_evict)
    victims = _victims(state, limit, *held) if may_evict else []
    if not victims:
        return Refused(Refusal.FULL)
    result = sending.send(state, command, session, counter)
    for victim in victims:
        if not limit.allows(state.message_count, state.table.held_bytes):  # a send may add less than it has
            _evict(state, victim)
    return result


def _limit(state: State, contents: list[Content]) -> _Limit:
    """An empty shard has the bytes for any send: stored attributes are a little longer than managers count them."""
    messages_max, bytes_max = state.settings.messages_max, state.settings.bytes_max
    return _Limit(
        max(messages_max, state.message_count) if messages_max else inf,
        max(bytes_max, state.table.held_bytes, sum(map(counted_bytes, contents))) if bytes_max else inf,
    )


def _held_with(state: State, contents: list[Content]) -> tuple[int, int]:
    """(messages, bytes) that the shard would hold with these."""
    return state.message_count + len(contents), state.table.held_bytes + sum(map(counted_bytes, contents))


def _victims(state: State, limit: _Limit, messages: int, size_bytes: int) -> list[Message]:
    """The oldest messages without which the limit holds; none if there are not enough.

    Plain messages come first: they are from before task mode.
    """
    victims = []
    for victim in islice(chain(_visible_messages(state), _waiting_tasks(state)), EVICTED_PER_SEND_MAX):
        victims.append(victim)
        messages, size_bytes = messages - 1, size_bytes - victim.size_bytes
        if limit.allows(messages, size_bytes):
            break
    state.order.finish(state.now_ms)
    return victims if limit.allows(messages, size_bytes) else []


def _visible_messages(state: State) -> Iterator[Message]:
    """They are back in the order after its ``finish``."""
    while message := state.order.pop(state.now_ms) or window.pop_from_tail(state):
        state.order.keep_visible(message)
        yield message


def _waiting_tasks(state: State) -> Iterator[Task]:
    if state.task_mode:
        tasks = (state.index.tasks[key] for (_, key), _ in islice(state.index.ages.items(), TASKS_EXAMINED_MAX))
        yield from (task for task in tasks if task.phase is not Phase.IN_FLIGHT)


def _evict(state: State, victim: Message) -> None:
    if isinstance(victim, Task):  # the send may have changed it
        ending.fail(state, state.index.tasks[victim.key], Action.DEAD_LETTER, Phase.DROPPED, "the queue was full")
    else:
        dead_letter = state.outbox_message(victim, state.settings.dead_letter_queue, redriven=False)
        state.drop(victim)
        state.outbox.put(dead_letter, state.settings.fifo)
