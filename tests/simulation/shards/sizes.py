"""Checks what a shard with a size does with each send, and how it counts bytes: docs/shards.md."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from shadow_nodes.core.machine.backlog.stored_content import whole
from shadow_nodes.core.machine.state import State
from shadowq.protocol.commands import Content, Offer, Refusal, Refused, Result, Send, Submit, TaskOffer
from tests.simulation.history import MessageId

if TYPE_CHECKING:
    from tests.simulation.watch import Watch


class Held(NamedTuple):
    messages: int
    size_bytes: int
    outbox_next: int


def held_by(state: State) -> Held:
    return Held(state.message_count, state.table.held_bytes, state.outbox.next)


def _bytes_of(contents: list[Content]) -> int:
    return sum(len(content.body.encode()) + len(content.attributes) for content in contents)


def check_bytes(watch: Watch, state: State) -> None:
    tasks = [task for _, task in state.index.tasks.items()] if state.task_mode else []
    messages = [*state.table.by_key(), *state.tail, *tasks]
    found = _bytes_of([state.table.content(message, read_ahead=False) for message in messages])
    if found != state.table.held_bytes:
        watch.violation("size", f"a shard counts {state.table.held_bytes} bytes, and holds {found}")


def check_send(
    watch: Watch, state: State, command: Send, before: Held, result: Result | None, *, send: tuple[int, int]
) -> list[MessageId]:
    """``send``: its (session, counter). Returns the messages that it has evicted."""
    settings, after = state.settings, held_by(state)
    sent_bytes = _bytes_of(command.messages)

    def exceeds(messages: int, size_bytes: int) -> bool:
        """A shard may stay as full as it was, and an empty one takes any send."""
        if settings.messages_max and messages > max(settings.messages_max, before.messages):
            return True
        return bool(settings.bytes_max) and size_bytes > max(settings.bytes_max, before.size_bytes, sent_bytes)

    fits = not exceeds(before.messages + len(command.messages), before.size_bytes + sent_bytes)
    evicted = state.outbox.after(before.outbox_next - 1, after.outbox_next - before.outbox_next)
    # a send also makes copies, and dead letters of its own tasks if their dependencies have failed
    evicted = [whole(one) for one in evicted if not one.copy and one.message_id[:2] != send]
    watch.world.history.evicted.update(message.content.body for message in evicted)
    if exceeds(after.messages, after.size_bytes):
        watch.violation("size", f"a send has filled a shard from {before} to {after}")
    if result == Refused(Refusal.FULL) and (fits or after != before):
        watch.violation("size", f"a send of {sent_bytes} bytes was refused at {before}, and left {after}")
    if (
        result is None
        and settings.keeps_originals
        and after.messages + len(evicted) != before.messages + len(command.messages)
    ):
        watch.violation("size", f"a send of {len(command.messages)} messages has led from {before} to {after}")
    has_no_other_shard = type(command) is Submit or (isinstance(command, Offer | TaskOffer) and command.may_evict)
    if evicted and not (settings.evicts and has_no_other_shard):
        watch.violation("size", "a send has evicted messages, though it was not allowed to")
    if evicted and not exceeds(after.messages + 1, after.size_bytes + _bytes_of([evicted[-1].content])):
        watch.violation("size", f"a send has evicted {len(evicted)} messages at {before}, and fewer would have done")
    return [message.message_id for message in evicted]
