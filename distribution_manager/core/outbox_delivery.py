"""How a dead letter, a redriven message, a copy or a notice travels to another queue.

Model: the queue's state machine puts the message into its outbox, which is replicated, under the next number. This
manager sends it to the target queue as an Accept operation. When that is committed, a Settle operation removes it from
the outbox. Whatever is interrupted is repeated. Each target has a lane, and waits for no other.
If the target was deleted, a Settle gives its messages another one (``_target_instead``). Copies go to the dead-letter
queue of their subscription or source, or else to the source's keeper (queue_config/keeper_queues.py), for which they
wait. A target that is closed to them (service/consent.py) counts as deleted. So does a reply queue that has left the
regions of the source since the task was sent: no record names it, so nothing could refuse that change.
Invariant: each message arrives exactly once, because the target accepts each number of an outbox only once, and a new
target is in the log before anything is sent to it. But a queue that is deleted forgets what it has accepted: a message
that it took just before, and that is not settled yet, also goes to the new target.
"""

from functools import partial
from itertools import takewhile

import msgspec

from distribution_manager.core.environment import Environment
from distribution_manager.core.etcd.records import (
    QueueMetadata,
    UnreadableValueError,
    queue_key,
    reservation_key,
)
from distribution_manager.core.etcd.transactions import KeyValue, Outcome, Transaction
from distribution_manager.core.events import CopiesUndeliverable, OutboxRead
from distribution_manager.core.manager_messages import Verdict
from distribution_manager.core.queue_config.keeper_queues import keeper_name
from distribution_manager.core.queue_config.queue_attributes import dead_letter_queue
from distribution_manager.core.queue_config.regions import leaves_regions
from distribution_manager.core.queue_config.shard_layout import places_by_shard
from distribution_manager.core.recovery.unlisted_queues import UnlistedQueues
from distribution_manager.core.request import Request
from distribution_manager.core.routing.router import Router
from distribution_manager.core.shard.leader import Leader
from distribution_manager.core.shard.outbox_lanes import Lane, OutboxLanes
from shadowq.protocol import versions
from shadowq.protocol.commands import Accept, Cause, OutboxMessage, Result, Settle, ShardKey, Summary, Tick
from shadowq.protocol.limits import REDRIVEN_PER_DELIVERY_MAX
from shadowq.protocol.task_options import STATUS_RETENTION
from shadowq.protocol.topics import is_topic


def deliver(env: Environment, router: Router, unlisted: UnlistedQueues, leader: Leader, read: OutboxRead) -> None:
    """Deliver the first messages of one lane."""
    if (source := env.directory.metadata(leader.shard)) is not None:
        _Delivery(env, router, leader, read, source).begin(unlisted)


class _Delivery:
    def __init__(
        self, env: Environment, router: Router, leader: Leader, read: OutboxRead, source: QueueMetadata
    ) -> None:
        self._env = env
        self._router = router
        self._leader = leader
        self._read = read
        self._accepted_at: list[Cause] = []
        self._source = source
        self._run = _first_run(read.messages, source)
        self._name = read.messages[0].target
        self._lane = leader.outbox.lanes.setdefault(self._name, Lane())
        self._shards_left = 1
        self._missing = self._instead = self._keeper = ""
        self._closed: QueueMetadata | None = None
        """It is set if the target exists, but is closed to these messages."""

    def begin(self, unlisted: UnlistedQueues) -> None:
        try:
            target = self._env.directory.queue(self._name)
        except UnreadableValueError:  # The queue exists, so the messages wait.
            return
        first = self._run[0]
        has_overdue = any(map(_is_overdue, self._run))
        if target is not None and (
            target.creator or target.closed_to or has_overdue or leaves_regions(self._source, target)
        ):
            is_closed = partial(self._is_closed, target)
            self._run = list(takewhile(lambda one: is_closed(one) == is_closed(first), self._run))
            if is_closed(first):
                self._closed, target = target, None
        if target is not None:
            self._send(target)
            return
        if self._name == keeper_name(self._source):
            if not unlisted.may_include(self._name):
                self._env.wanted_keepers[self._name] = self._source
            return
        self._run = list(takewhile(lambda one: one.copy == first.copy, self._run))
        if not first.copy:
            self._instead = _target_instead(self._run, self._source)
        else:
            self._instead, self._keeper = self._dead_letter_queue(), keeper_name(self._source)
        if first.copy or self._instead or self._leader.sealed:
            self._missing = self._name
            self._confirm_absence(unlisted)

    def _dead_letter_queue(self) -> str:
        """Return the source's dead-letter queue, or "". In the source itself, a copy would repeat its original."""
        name = dead_letter_queue(self._source)
        return "" if name in (self._name, self._source.name) else name

    def _is_closed(self, target: QueueMetadata, message: OutboxMessage) -> bool:
        """A redrive has a consent of its own. An overdue dead letter goes back if its target could not keep it."""
        if _is_overdue(message) and target.name != self._source.name and self._env.version >= versions.WHOLE_MOVES:
            return not dead_letter_queue(target)
        if message.owner:
            return target.creator not in ("", message.owner) or leaves_regions(self._source, target)
        return self._source.name in target.closed_to and (message.copy or not message.redriven)

    def _confirm_absence(self, unlisted: UnlistedQueues) -> None:
        """Ask etcd: this manager may not have heard of a new queue, or of a new consent, yet."""
        if self._closed is not None:
            self._env.read_queue(self._closed.queue_id, self._read_closed)
        elif not unlisted.may_include(name := self._name):
            self._env.transact(Transaction([], [], [queue_key(name), reservation_key(name)]), self._looked_up)

    def _send(self, target: QueueMetadata) -> None:
        """Send the run to its shards. Messages for a queue that is being restored wait for it."""
        if self._env.directory.is_being_restored(self._name):
            return
        run = [_in_unix_time(message, self._leader.sequencer.unix_offset_ms) for message in self._run]
        if target.name == self._source.name:
            run = [_returning(message) for message in run]
        run = [msgspec.structs.replace(one, resumes=True) if self._resumes(one, target) else one for one in run]
        parts = places_by_shard(target, (message.content.group_id for message in run))
        self._shards_left = len(parts)
        if self._lane.silent.issuperset(parts):
            self._lane.size_bytes = 0
        for shard, places in parts.items():
            self._send_to_shard(shard, [run[place] for place in places])

    def _resumes(self, message: OutboxMessage, target: QueueMetadata) -> bool:
        """Where statuses are kept, callers and other tasks know a task by its id. It may be parked on its way back."""
        if not message.redriven or message.copy:
            return False
        try:
            origin = self._env.directory.queue(message.source) if message.source else self._source
        except UnreadableValueError:
            origin = None
        return any(queue is not None and STATUS_RETENTION in queue.attributes for queue in (target, origin))

    def _send_to_shard(self, shard: ShardKey, run: list[OutboxMessage]) -> None:
        # while one shard is stuck, each retry would write the same messages into the logs of all others
        accepted, causes = self._lane.accepted.get(shard, (0, []))
        run = [message for message in run if message.number > accepted]
        if not run:
            self._accepted_at += causes
            self._target_done()
            return
        self._lane.requests += 1
        if not self._lane.size_bytes or shard in self._lane.silent:
            self._router.send(shard, Tick(), partial(_probe_ended, self._leader.outbox, self._lane))
            return
        read = self._read
        accept = Accept(read.outbox, run, self._leader.sequencer.unix_ms(), causes=((read.shard, read.seq),))
        self._router.send(shard, accept, self._answered)

    def _answered(self, request: Request, verdict: Verdict, result: Result | None, summary: Summary | None) -> None:
        self._lane.requests -= 1
        if verdict is Verdict.DONE and result is None:
            assert isinstance(request.command, Accept)
            causes = [] if summary is None else [(request.shard, summary.seq)]
            before, _ = self._lane.accepted.get(request.shard, (0, []))
            if dead := sum(one.number > before and not (one.redriven or one.copy) for one in request.command.messages):
                self._env.observers.on_dead_letters(self._source.queue_id, dead)
            self._lane.accepted[request.shard] = request.command.messages[-1].number, causes
            self._accepted_at += causes
            self._target_done()
        elif verdict is Verdict.EXPIRED:
            self._lane.silent.add(request.shard)
            if not request.forwarded_to:  # An owner without memory for it refuses at once, and must not be flooded.
                self._leader.outbox.read_soon(self._lane)
        elif verdict is Verdict.GONE and self._leader.sealed and not is_topic(self._source.name):
            self._target_done()  # Both queues are being deleted, and each may be waiting for the other.

    def _looked_up(self, outcome: Outcome | None) -> None:
        if outcome is not None and not outcome.found:
            self._target_done()

    def _read_closed(self, target: QueueMetadata, _: KeyValue) -> None:
        if self._is_closed(target, self._run[0]):
            self._target_done()

    def _target_done(self) -> None:
        self._shards_left -= 1
        if self._shards_left or self._is_outdated():
            return
        if self._missing and self._run[0].copy:
            reason = "it does not exist" if self._closed is None else "its creator had no right to them"
            if self._closed is not None and self._run[0].owner and leaves_regions(self._source, self._closed):
                reason = "it is outside their AllowedRegions"
            self._env.note_undeliverable(CopiesUndeliverable(self._source.name, self._name, len(self._run), reason))
        lanes = {self._name: self._run[-1].number}
        settle = Settle(0, tuple(self._accepted_at), self._missing, self._instead, lanes, self._keeper)
        self._leader.lane_delivered(settle, self._run, has_more=len(self._run) < len(self._read.messages))

    def _is_outdated(self) -> bool:
        """Whether the missing queue exists by now: a later delivery may be sending the messages there."""
        try:
            return bool(self._missing) and self._env.directory.queue(self._missing) not in (None, self._closed)
        except UnreadableValueError:
            return True


def _probe_ended(outbox: OutboxLanes, lane: Lane, request: Request, verdict: Verdict, *_: object) -> None:
    """It is no method of the delivery, whose messages would then stay in memory."""
    lane.requests -= 1
    if verdict is Verdict.EXPIRED:
        lane.silent.add(request.shard)
    else:
        outbox.probed(lane, request.shard)


def _target_instead(run: list[OutboxMessage], source: QueueMetadata) -> str:
    """Where messages go whose queue does not exist. "": they wait for a queue of that name, or for another policy.

    Dead letters go to the queue that the policy names now. Without a policy they return, as redriven messages do.
    """
    dead = "" if run[0].redriven else dead_letter_queue(source)
    if dead not in ("", run[0].target):
        return dead
    # A dead letter that returns unasked may break a FIFO queue's order, or run a task that has failed.
    return source.name if not dead or not (source.fifo or any(one.content.task for one in run)) else ""


def _is_overdue(message: OutboxMessage) -> bool:
    """Return whether a dead letter's deadline had passed when its redrive began. Every attempt gets the same answer."""
    options, is_redriven = message.content.task, message.redriven and not message.copy and bool(message.source)
    return is_redriven and options is not None and 0 < options.expires_unix_ms <= options.unmet_unix_ms


def _returning(message: OutboxMessage) -> OutboxMessage:
    """The message as the queue takes it that it comes from.

    It has no source then, because a redrive could not find that. But a failed task stays a dead letter, which asks
    nothing of its queue: with its deadline and dependencies it would fail again at once, and again.
    """
    if _is_overdue(message):
        return msgspec.structs.replace(message, redriven=False)
    if message.content.task is not None and not message.redriven:
        return message
    return msgspec.structs.replace(message, redriven=message.copy, source="")


def _first_run(messages: list[OutboxMessage], source: QueueMetadata) -> list[OutboxMessage]:
    """Return the lane's first messages that may travel together. Dead letters get the name of their source.

    Dead letters and redriven messages travel apart: if their target is missing, each kind gets another.
    """
    run: list[OutboxMessage] = []
    kind: bool | None = None
    for message in messages:
        if not message.copy or message.target == source.name:
            gets_new_id = message.redriven and not message.copy
            kind = gets_new_id if kind is None else kind
            if gets_new_id != kind or (gets_new_id and len(run) >= REDRIVEN_PER_DELIVERY_MAX):
                break
        run.append(message if message.redriven else msgspec.structs.replace(message, source=source.name))
    return run


def _in_unix_time(message: OutboxMessage, offset_ms: int) -> OutboxMessage:
    if not offset_ms:
        return message
    first_received_ms = message.first_received_ms + offset_ms if message.receives else 0
    return msgspec.structs.replace(message, sent_ms=message.sent_ms + offset_ms, first_received_ms=first_received_ms)
