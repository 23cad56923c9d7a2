"""New messages that a queue makes for other queues: copies for its subscribers, and notices about its tasks.

Model: they go through the outbox, as dead letters do, so each arrives exactly once. Only what clients and schedules
send is copied. So queues may copy to each other without making a loop.
"""

import msgspec
from msgspec.structs import astuple, replace

from shadow_nodes.core.machine import log_versions
from shadow_nodes.core.machine.backlog.message import Message
from shadow_nodes.core.machine.state import State
from shadowq.protocol.attribute_filters import has_attributes
from shadowq.protocol.commands import Content, Heading, OutboxMessage, Published, Recipient, Settle
from shadowq.protocol.damage import is_lost
from shadowq.protocol.history import Fate
from shadowq.protocol.ids import NOTICE_COUNTER, derived_id, message_id
from shadowq.protocol.tasks import Status

NO_SUBSCRIBER = "its queue does not exist, or was created without the right to subscribe"


def copy_to_subscribers(state: State, message: Message, content: Content) -> None:
    """A copy keeps id, priority, delay and deadline. What refers to others stays with the original."""
    if content.task is not None:
        content = replace(content, task=replace(content.task, unique_key="", after=(), reply_to=""))
    identity = (message.session, message.counter, message.index)
    matching = [one.queue for one in state.settings.subscribers if has_attributes(content, one.match)]
    if state.version >= log_versions.OUTBOX_LANES:
        _copy(state, identity, content, tuple(map(Recipient, matching)))
    else:
        for target in matching:
            _pass_on(state, identity, content, target)


def publish_to_topic(state: State, published: Published, identity: tuple[int, int, int]) -> int:
    """Returns the message's key, which is its sequence number."""
    key = state.table.take_key()
    state.table.events.append((Fate.ARRIVED, key, identity, ""))
    content = Content(*astuple(published)[: len(Content.__struct_fields__)])
    heading = replace(published.heading, sequence_number=key) if state.settings.fifo else published.heading
    _copy(state, identity, content, tuple([one for one in published.recipients if not one.refusal]), heading)
    for one in published.recipients:
        if one.refusal:
            copy = OutboxMessage(0, identity, content, state.now_ms, "", redriven=True, copy=True, heading=heading)
            pass_to_fallback(state, copy, one)
    return key


def keep_undeliverable(state: State, copy: OutboxMessage, settle: Settle) -> None:
    """Pass a copy for a missing queue to its subscription's dead-letter queue, or this queue's, or the keeper.

    A notice has a result, which is not meant for the readers of dead letters. So it goes to the keeper at once.
    """
    instead = ""
    if state.version >= log_versions.KEPT_COPIES:
        instead = settle.instead if settle.instead and copy.recipients and not copy.reason else settle.keeper
    if copy.copy and not copy.recipients:
        copy = replace(copy, target="", owner="", recipients=(Recipient(copy.target),))
    for one in copy.recipients:
        if one.queue == settle.missing and (fallback := one.fallback or instead):
            pass_to_fallback(state, copy, replace(one, fallback=fallback))


def pass_to_fallback(state: State, copy: OutboxMessage, recipient: Recipient) -> None:
    """The dead letter is a message of its own, because several subscriptions may have the same fallback."""
    if (state.version >= log_versions.KEPT_COPIES or recipient.refusal) and not copy.reason:
        copy = replace(copy, source=recipient.queue, reason=recipient.refusal or NO_SUBSCRIBER)
    state.outbox.put_again(copy, fifo=False, recipients=(Recipient(recipient.fallback, recipient.subscription),))


def _copy(
    state: State,
    identity: tuple[int, int, int],
    content: Content,
    recipients: tuple[Recipient, ...],
    heading: Heading | None = None,
) -> None:
    if recipients:
        copy = OutboxMessage(state.outbox.next, identity, content, state.now_ms, "", redriven=True, copy=True)
        state.outbox.put(replace(copy, recipients=recipients, heading=heading), state.settings.fifo)


def notify(state: State, task: Message, status: Status, target: str) -> None:
    identity = (task.session, task.counter | NOTICE_COUNTER, task.index)
    if state.version >= log_versions.RESUMED_WORKFLOWS:  # a task with this id may have ended before
        identity = derived_id(f"{status.message_id} {task.key} {task.sent_ms}".encode())
    body = msgspec.json.encode(status.for_clients()).decode()
    content = state.table.content(task)
    notice = Content(body, sender_id="" if is_lost(content) else content.sender_id)
    if target.endswith(".fifo"):
        notice = replace(notice, group_id=task.group_id or status.message_id, deduplication_id=message_id(*identity))
    _pass_on(state, identity, notice, target, content.task.reply_owner if content.task else "")


def _pass_on(state: State, identity: tuple[int, int, int], content: Content, target: str, owner: str = "") -> None:
    copy = OutboxMessage(state.outbox.next, identity, content, state.now_ms, target, redriven=True, copy=True)
    state.outbox.put(replace(copy, owner=owner), state.settings.fifo)
