"""The command by which a state from a backup becomes that of a new queue.

Model: a restored shard has a new key, so its outbox has a new name. A restored target cannot know that key. So both
derive the outbox's new id from its former name and the cut, and the target knows the outbox by this id alone.
Invariant: a target takes messages for repeats only if their source was restored to the same cut.
"""

import hashlib

from msgspec.structs import replace

from shadow_nodes.core.machine import log_versions
from shadow_nodes.core.machine.state import State
from shadow_nodes.core.machine.tasks import lost_messages, retiming
from shadowq.protocol.commands import (
    NO_END,
    NO_QUEUE_RECORD,
    NO_REPLICA_SET,
    OUTBOX_NAME,
    OUTSIDE,
    OutboxMessage,
    Recipient,
    Restore,
    outbox_name,
)


def restore(state: State, command: Restore) -> None:
    """The first owner logs the new replica set and the new record."""
    state.replica_set, state.queue, state.sealed = NO_REPLICA_SET, NO_QUEUE_RECORD, False
    state.settings = replace(state.settings, version=0)  # that record may be older than the end of the log
    state.outbox.id = _outbox_id(outbox_name(command.origin, state.outbox.id), command.cut)
    if command.new_name:
        _rename_targets(state, command)
        # deadlines make dead letters before the first owner has logged the new settings
        dead_letter_queue = command.targets.get(state.settings.dead_letter_queue, "")
        state.settings = replace(state.settings, dead_letter_queue=dead_letter_queue)
    if state.task_mode:
        retiming.begin(state, command.age_ms)
        lost_messages.release_all(state)
        if command.new_name:
            state.index.inherited_below = state.table.next_key
    for source in list(filter(OUTBOX_NAME.fullmatch, state.accepted.last)):  # others, such as replays, keep their names
        state.accepted.rename(source, outbox_name("", _outbox_id(source, command.cut)))


def _rename_targets(state: State, command: Restore) -> None:
    """Since version 5, messages that return get new numbers: the queue may have taken higher ones from itself."""
    outbox, names = state.outbox, command.targets
    left_out = outbox.lanes.keys() - names.keys() - {OUTSIDE} if state.version >= log_versions.OUTBOX_LANES else set()
    returning = [one for one in outbox.messages.values() if one.target in left_out and not one.copy]
    outbox.settle(dict.fromkeys(left_out, NO_END))  # the groups that this opens are blocked again below

    def renamed(message: OutboxMessage) -> OutboxMessage:
        known = (
            Recipient(names[one.queue], one.subscription, names.get(one.fallback, "")) for one in message.recipients
        )
        return replace(message, target=_new_target(message, command), recipients=tuple(known))

    outbox.redirect(renamed)
    for message in returning:
        outbox.put_again(message, state.settings.fifo, target=command.new_name)


def _new_target(message: OutboxMessage, command: Restore) -> str:
    """No queue is called "", so owners drop copies for it."""
    if message.target == OUTSIDE:
        return OUTSIDE
    return command.targets.get(message.target, "" if message.copy else command.new_name)


def _outbox_id(former_name: str, cut: str) -> int:
    return int.from_bytes(hashlib.sha256(f"{former_name} {cut}".encode()).digest()[:7])
