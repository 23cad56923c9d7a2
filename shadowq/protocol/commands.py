"""The operation log's content: entries of operations, their commands, and the results of applying them.

Model: an ``Entry`` is one sequenced batch of ``Operation``s. It also carries everything that is not deterministic: its
time. Replicas read no clock and no random numbers.
Invariant: replicas that apply the same entries in the same order have the same state and the same results.
Structs are msgpack arrays (positional): a field may only be added at the end, with a default.
"""

import enum
import re
from collections.abc import Callable, Sequence
from typing import Any, Literal

import msgspec

from shadowq.protocol.limits import MESSAGE_WEIGHT_BYTES, RETENTION_SECONDS_DEFAULT, VISIBILITY_SECONDS_DEFAULT
from shadowq.protocol.tasks import NO_RULES, Loan, Status, Subscriber, TaskOptions, TaskRules, WorkReport
from shadowq.protocol.value import Value as Value  # noqa: PLC0414

ShardKey = str
"""``<queue id, 16 hex digits>/<shard number>``. Queue ids are never reused, so shard keys are not either."""

ShardState = Literal["open", "closed", "idle"]
"""See docs/design/scale.md."""


def shard_key(queue_id: int, shard: int) -> ShardKey:
    """The key of a queue's shard in messages, stores and receipt handles."""
    return f"{queue_id:016x}/{shard}"


OUTBOX_NAME = re.compile(r"[0-9a-f]{16}/[0-9]+@[0-9a-f]+")


def outbox_name(shard: ShardKey, outbox_id: int) -> str:
    """The name of a shard's outbox. Target queues remember under it the last message that they accepted.

    The random ``outbox_id`` tells a new shard from its predecessor that lost all replicas. The new one numbers its
    outbox messages from 1 again; under the old name the target would discard them as repeats.
    """
    return f"{shard}@{outbox_id:x}"


# --- commands ------------------------------------------------------------------------------------------------------


NO_END_MS = 1 << 62


class Pause(Value, frozen=True):
    """No message is delivered before this Unix time. ``by`` and ``reason`` are for people who read the log."""

    until_unix_ms: int
    by: str = ""
    reason: str = ""


class Settings(Value, frozen=True):
    """The queue attributes that the state machine needs. Times are in milliseconds.

    ``version`` is that of the queue's record in etcd.
    ``max_receive_count`` 0 means no dead-lettering; ``dead_letter_queue`` is a queue's name.
    """

    version: int = 0
    fifo: bool = False
    visibility_timeout_ms: int = 1000 * VISIBILITY_SECONDS_DEFAULT
    delay_ms: int = 0
    retention_ms: int = 1000 * RETENTION_SECONDS_DEFAULT
    max_receive_count: int = 0
    dead_letter_queue: str = ""
    content_based_deduplication: bool = False
    deduplication_scope_group: bool = False
    """FIFO: deduplicate per message group instead of per queue."""
    rules: TaskRules = NO_RULES
    subscribers: tuple[Subscriber, ...] = ()
    keeps_originals: bool = True
    """False: messages are only copied to the subscribers."""
    schedules: tuple[str, ...] = ()
    """The ids of the schedules that are not paused: see Recur."""
    messages_max: int = 0
    """The shard's size in messages; 0: it has none."""
    evicts: bool = False
    """When it is full, its oldest messages become dead letters. Otherwise it refuses sends."""
    acknowledges_first: bool = False
    """The queue is asynchronous: see ``Entry.first_node``."""
    bytes_max: int = 0
    """The shard's size in bytes; 0: it has none."""
    pause: Pause | None = None
    history_ms: int | None = None
    """Since version 6: for how long the queue's history is kept. None leaves that to each node."""
    held_targets: tuple[str, ...] = ()
    """Since version 6: the copies for these queues wait in the outbox, because a replay has to come first."""


class Content(Value, frozen=True):
    """A message as its producer sent it: immutable, stored once, returned by every receive.

    ``attributes`` are the user's message attributes as the manager encoded them. ``task``: what those of them ask for
    that begin with "shadowq.".
    ``delay_ms`` None means the queue's delay. FIFO queues always use the queue's delay.
    """

    body: str
    attributes: bytes = b""
    group_id: str = ""
    deduplication_id: str = ""
    sender_id: str = ""
    trace_header: str = ""
    delay_ms: int | None = None
    task: TaskOptions | None = None


def weight_bytes(contents: Sequence[Content]) -> int:
    """What these messages count against the bounds on entries and results. A character counts as one byte."""
    size_bytes = 0
    for content in contents:
        size_bytes += len(content.body) + len(content.attributes) + len(content.trace_header)
    least_bytes = MESSAGE_WEIGHT_BYTES * len(contents)
    return size_bytes if size_bytes > least_bytes else least_bytes


def memory_bytes(content: Content) -> int:
    """What it takes in memory, about. One character beyond ASCII can make Python take four bytes for each."""
    body = content.body
    return (len(body) if body.isascii() else 4 * len(body)) + len(content.attributes)


def total_memory_bytes(contents: list[Content]) -> int:
    """The sum of ``memory_bytes``, without a call for each."""
    size_bytes = 0
    for one in contents:
        size_bytes += len(one.body) + len(one.attributes) if one.body.isascii() else memory_bytes(one)
    return size_bytes


class Recipient(Value, frozen=True):
    """A queue that gets a copy. ``subscription``: its id, if the copy comes in an envelope (topics.py).

    ``fallback``: the queue that gets the copy if this one does not exist.
    ``refusal``: only in a Publish, since version 6. The copy goes to the fallback at once, for this reason.
    """

    queue: str
    subscription: str = ""
    fallback: str = ""
    refusal: str = ""


class Heading(Value, frozen=True):
    """What an envelope says besides the message. ``sequence_number``: only in a FIFO topic's outbox."""

    topic_arn: str
    subject: str = ""
    sequence_number: int = 0


class Published(Content, frozen=True, kw_only=True):
    """A message for a topic. The publisher's manager has chosen its recipients by their filters."""

    recipients: tuple[Recipient, ...]
    heading: Heading


class OutboxMessage(Value, frozen=True):
    """A message on its way to another queue: a dead letter, a message being redriven, or a copy.

    It keeps its content. A dead letter also keeps its message id and its times. In the outbox they are times of that
    shard; in an Accept they are Unix time, because each shard has a time of its own.
    """

    number: int
    """Its place in the source shard's outbox. Numbers rise, and are never reused."""
    message_id: tuple[int, int, int]
    """(session, counter, index) of the send that created it."""
    content: Content
    sent_ms: int
    target: str
    """The name of the target queue."""
    source: str = ""
    """The name of the queue it was dead-lettered from, for DeadLetterQueueSourceArn and for redrive."""
    redriven: bool = False
    """The target queue gives it a new id and time, so its retention period starts again."""
    receives: int = 0
    """How often it was received, in all its queues. 0: never, or the shard worked at version 1."""
    first_received_ms: int = 0
    """When it was first received; 0 if it never was."""
    copy: bool = False
    """It was made for the target, and never returns to its source. It counts as ``redriven``, but keeps its id."""
    resumes: bool = False
    """Only in an Accept: it keeps its id, since its target or its source keeps statuses."""
    recipients: tuple[Recipient, ...] = ()
    """Only in an outbox: instead of a target, each of these gets a copy."""
    heading: Heading | None = None
    paused_ms: int = 0
    """Since version 6: so much of the time since ``sent_ms`` does not count against a dead letter's retention."""
    reason: str = ""
    """Only in an outbox, since version 6: the copy is a dead letter of the subscriber ``source``, for this reason."""
    owner: str = ""
    """Of a completion event, since version 6: see ``TaskOptions.reply_owner``."""

    def id_at_target(self, session: int, counter: int, place: int) -> tuple[int, int, int]:
        """Its message id in the target queue, where this operation's Accept has it at index ``place``."""
        return (session, counter, place) if self.redriven and not (self.copy or self.resumes) else self.message_id


class ReplicaSet(Value, frozen=True):
    """A replica set that has been in force. The shard's record in etcd must never be older than it.

    ``version`` 0: none is known. ``members``: (node, incarnation of its store) of each. ``outside``: nodes that are not
    members, but may still hold data of the shard. ``settled``: etcd names this set, and will until a committed entry
    says otherwise.
    """

    version: int = 0
    members: list[tuple[str, str]] = []
    outside: list[str] = []
    settled: bool = False


NO_REPLICA_SET = ReplicaSet()


class Open(Value, frozen=True, tag=1):
    """The first operation of an epoch. Once it is committed, all entries before it are committed too.

    The state machine keeps ``replica_set``. The other fields are for people who read the log. They say why the shard
    changed its owner, and what the new owner found in the shard's record.
    """

    owner: str
    cause: str = ""
    primary: str = ""
    replicas: list[str] = []
    """Names of nodes."""
    version: int = 0
    """The version of the replica set."""
    replica_set: ReplicaSet = NO_REPLICA_SET


class QueueRecord(Value, frozen=True):
    """The queue's record in etcd, as it is stored there. With it the queue can be put back if etcd has lost it.

    Replicas keep it, and need not understand it. ``version``: the record's own; 0: none is known.
    ``layout``: the number of its layout of shards; 0: it has one shard. ``closed``: this shard refuses an Offer.
    ``states``: of each shard of that layout. Only the home shard of a standard queue has them.
    """

    version: int = 0
    value: bytes = b""
    layout: int = 0
    closed: bool = False
    states: tuple[ShardState, ...] = ()


NO_QUEUE_RECORD = QueueRecord()


class Configure(Value, frozen=True, tag=2):
    """An owner leaves ``queue`` out if the log has this record already."""

    settings: Settings
    queue: QueueRecord = NO_QUEUE_RECORD


FINGERPRINT_BYTES = 12
NO_FINGERPRINT = bytes(FINGERPRINT_BYTES)
"""In a bundle, for a call without an id."""
FIRST_ATTEMPT = 1
UNNUMBERED = 0
"""An attempt that may be the first, or may repeat one. It is looked up, and barred like the first."""

fingerprints: Callable[[bytes], list[bytes]] = re.compile(b".{%d}" % FINGERPRINT_BYTES, re.DOTALL).findall
"""Splits ``Attempted.calls``."""


class Attempted(Value, frozen=True, kw_only=True):
    """A command that its client may retry: docs/design/retries.md.

    ``calls``: the fingerprint of the client's call; in a bundle, one for each message. Empty: retries are not known.
    ``attempt``: it does nothing if a Recall has named a higher one.
    ``skipped``: the places of a batch's invalid entries, which the command lacks; ascending.
    These fields are encoded after those of a subclass, so no subclass can get another.
    """

    calls: bytes = b""
    attempt: int = FIRST_ATTEMPT
    skipped: tuple[int, ...] = ()


class Send(Attempted, frozen=True, tag=3):
    """One client call, or a bundle of calls: see BATCH_MESSAGES_MAX and BUNDLE_MESSAGES_MAX."""

    messages: list[Content]


class Submit(Send, frozen=True, tag=15):
    """A Send of which some messages have a ``task``. It always has a result."""


class Offer(Send, frozen=True, tag=50):
    """A Send that the shard refuses while it is closed or full. So its commit is no answer."""

    may_evict: bool = False
    """No other shard has room."""


class TaskOffer(Submit, frozen=True, tag=53):
    """A Submit that may be refused like an Offer."""

    may_evict: bool = False


class Publish(Send, frozen=True, tag=65):
    """A Send to a topic. ``version``: of the topic's record, by which the recipients were chosen.

    If the log has a newer record, nothing is stored, and the result is Outdated.
    """

    messages: list[Published]  # type: ignore[assignment]
    version: int = 0


class Watch(Value, frozen=True, tag=51):
    """Waits at the owner until messages are ready. It is answered by Readiness, and never logged."""


class Receive(Attempted, frozen=True, tag=4):
    """One client call, or a bundle of ``max_messages`` calls that get one message each, in their order."""

    max_messages: int = 1
    visibility_timeout_ms: int | None = None
    """None: the queue's."""
    attempt_id: str = ""
    """FIFO: ReceiveRequestAttemptId."""
    again: list[tuple[int, int]] = []
    """(message key, delivery number) of messages that this receive got before, but too late to give them to the client.

    No client has seen them, so they are delivered again without raising their receive count.
    """
    consumer: str = ""
    """Who receives; only if it has a name, or the queue keeps statuses. Or ``tasks.BORROWER``."""


class Recall(Value, frozen=True, tag=61):
    """Asks what earlier attempts of a call have done, and bars lower ones than ``attempt``.

    ``attempt`` 0: the shard chooses one, above all that it has chosen before. ``messages``: of a send, how many it has.
    The result is Sent if the shard has stored them, and otherwise Recalled.
    """

    call: bytes
    attempt: int
    messages: int = 0


class ListBars(Value, frozen=True, tag=62):
    """Its result is Bars."""


class Bars(Value, frozen=True, tag=63):
    """(fingerprint, attempt) of recent Recalls. As a command, it bars the same attempts here."""

    of_sends: list[tuple[bytes, int]]
    of_receives: list[tuple[bytes, int]] = []


class Delete(Value, frozen=True, tag=5):
    """``handles``: (message key, delivery number) of each. One client call, or a bundle of calls."""

    handles: list[tuple[int, int]]
    results: tuple[str, ...] = ()
    """None at all, or one for each handle, which may be empty."""
    loans: tuple[tuple[int, int], ...] = ()
    """The handles that a bridge got as loans. Their tasks have moved, and are not done."""


class ChangeVisibility(Value, frozen=True, tag=6):
    """``changes``: (message key, delivery number, new timeout in milliseconds from now) of each. One client call."""

    changes: list[tuple[int, int, int]]
    progress: tuple[str, ...] = ()
    """None at all, or one for each change. An empty one changes nothing."""
    call: bytes = b""
    """The fingerprint of the client's call. Further attempts get the first result, and do nothing."""
    attempt: int = FIRST_ATTEMPT
    """Of ``call``. A bar for a later one refuses it."""


class Purge(Value, frozen=True, tag=7):
    """Deletes all messages of the queue, also those in flight."""

    call: bytes = b""
    attempt: int = FIRST_ATTEMPT
    """For both, see ChangeVisibility. The attempt counts since version 6."""


class Tick(Value, frozen=True, tag=8):
    """Does the work that is due by time alone: expired messages, sessions and deduplication records.

    It deletes at most EXPIRE_PER_ENTRY_MAX messages, and forgets as many records of each kind.
    """


class Seal(Value, frozen=True, tag=9):
    """The queue is being deleted: all later client operations are refused with SEALED."""


Cause = tuple[ShardKey, int]
"""(another shard, seq): a command follows from that shard's log up to this committed entry. Only backups read it."""


class Accept(Value, frozen=True, tag=10):
    """Takes over messages from another shard's outbox, each exactly once.

    ``source`` is the outbox's name (``outbox_name``). Messages come in the order of their numbers. There are gaps,
    because an outbox serves several targets. A number not above the last one accepted from ``source`` is a repeat and
    skipped.
    """

    source: str
    messages: list[OutboxMessage]
    unix_ms: int = 0
    """What the source took for Unix time. The target may take another time for it while clocks are being set."""
    causes: tuple[Cause, ...] = ()
    after: int | None = None
    """For bridges: the number that comes before these messages. If the queue has not got so far, it
    takes none of them. The result is ``Reached``."""
    through: int = 0
    """With ``after``: the source's other messages up to this number belong to other shards."""
    stamps: tuple[tuple[int, int], ...] = ()
    """With ``after``: (number, stamp) of that message and of these, where known. See ``bridging.Incoming``."""


DATABASE_PREFIX = "database/"
NEWEST_ROW = "rows/newest"
"""Among the sources of its Accepts, a shard keeps the time of the newest row that it has taken under this name."""


class AcceptRows(Accept, frozen=True, tag=27):
    """Since version 6: rows of a database's outbox, which keep their ids and are otherwise stored like sends.

    ``stamps`` has that of the batch before, and then its own (relaying.py). The result is ``Reached``. A topic answers
    with ``Outdated`` if the recipients were chosen by a ``topic_version`` that is older than its own.
    ``unix_ms`` is the present on the database's clock, and a row's ``sent_ms`` is its insert. A source's first batch
    ends the source that it ``replaces``.
    """

    topic_version: int = 0
    replaces: str = ""


class Undo(Accept, frozen=True, tag=28):
    """Since version 6: brings deleted messages back. ``source`` is the shard that had them, under their ``number``.

    Its sender has read this log up to ``seen_seq``, and so knows which were brought back before. If another Undo has
    come since, this one is refused as OUTDATED. Otherwise the result is ``Reached``, with the seq of its entry.
    The other fields count since version 7. ``places``: by number, the first key of a FIFO message that was back before.
    ``awaited``: each of these groups delivers nothing behind this place, until a later Undo gives it 0, or none has
    come for UNDO_HOLD_MS. ``waits``: (id or key of a waiting task, id of a dependency that will come back).
    """

    seen_seq: int = 0
    places: dict[int, int] = {}
    awaited: dict[str, int] = {}
    waits: list[tuple[str, str]] = []

    def place_of(self, number: int) -> int:
        return self.places.get(number, number)


class EraseHistory(Value, frozen=True, tag=29):
    """Since version 6: the log up to here can no longer be read, and replicas delete it."""


class Settle(Value, frozen=True, tag=11):
    """The targets have committed all outbox messages up to number ``through``: delete them, unblock their groups.

    ``instead``: the queue ``missing`` does not exist. Its messages among them, except copies, go to
    the end of the outbox with this target. They need new numbers, since that queue may have accepted higher ones.
    ``lanes``: instead of ``through``, a number for each of some targets. The others' messages stay.
    Copies for ``missing`` go to their fallbacks. Since version 6, a subscriber's copy without one goes to
    ``instead``, and every other copy and notice to ``keeper``.
    """

    through: int
    causes: tuple[Cause, ...] = ()
    missing: str = ""
    instead: str = ""
    lanes: dict[str, int] = {}
    keeper: str = ""


class Forget(Value, frozen=True, tag=60):
    """Forgets how far these sources of an Accept or a Repair have come.

    ``sources``: (name, the shard's time at its last use) of each. One that was used again stays.
    """

    sources: list[tuple[str, int]]


class Redrive(Value, frozen=True, tag=12):
    """One step of a message move task: moves up to ``max_messages`` visible messages into the outbox.

    ``target`` "" sends each message back to the queue that it was dead-lettered from. Messages that were sent to this
    queue directly stay. There may be many, so such a task goes through the queue by key; each step starts behind
    ``after``. ``began_unix_ms``: when the task began; see ``TaskOptions.unmet_unix_ms``.
    Since version 7, a step for no messages answers with the count of all the task's steps in this shard.
    """

    task: str
    max_messages: int
    target: str = ""
    after: int = 0
    began_unix_ms: int = 0
    permitted: tuple[str, ...] | None = None
    """Since version 6: the step ends as DENIED at a dead letter from any other queue. None permits all."""


DENIED = -1
"""As ``Redriven.remaining``: see ``Redrive.permitted``."""


OUTSIDE = "*"
"""The target of outbox messages that wait for a bridge. No queue can have this name."""
NO_END = 1 << 62
"""Greater than every number in an outbox."""


class Export(Value, frozen=True, tag=45):
    """Returns the batch that waits for a bridge. See machine/commands/bridging.py.

    If that batch has the number ``delivered``, it is deleted first. If there is none, up to ``max_messages`` visible
    messages become the next one.
    ``divert``: (this queue, another). Instead of all that, the batch becomes dead letters for the other queue.
    """

    delivered: int
    max_messages: int
    divert: tuple[str, str] | None = None


class Note(Value, frozen=True, tag=13):
    """Logs that the owner has changed the shard's record: its primary, its replicas, or both.

    The state machine keeps ``replica_set``. The other fields are for people who read the log.
    """

    cause: str
    primary_before: str
    primary: str
    replicas_before: list[str]
    replicas: list[str]
    version: int
    """The version of the replica set after the change."""
    replica_set: ReplicaSet = NO_REPLICA_SET


class Upgrade(Value, frozen=True, tag=14):
    """From here on the shard works at this version: see versions.py. A lower one than the present one is ignored."""

    version: int


class Cancel(Value, frozen=True, tag=16):
    """Ends messages that are not in flight. ``references``: (id or name, group id) of each."""

    references: list[tuple[str, str]]
    running: bool = False
    """Those in flight, too."""
    call: bytes = b""
    """See ChangeVisibility."""


class Describe(Value, frozen=True, tag=17):
    """Asks for the status of messages. ``references``: see Cancel."""

    references: list[tuple[str, str]]
    brief: bool = False
    """Large results are left out: see ``tasks.RESULT_LEFT_OUT``."""


class Report(Value, frozen=True, tag=26):
    """``reports``: (message key, delivery number, what its worker says) of each."""

    reports: list[tuple[int, int, WorkReport]]


class Recur(Value, frozen=True, tag=18):
    """Sends a schedule's messages for the times in (``after_unix_ms``, ``through_unix_ms``].

    It does nothing unless the schedule has run exactly through ``after_unix_ms``. So no run is lost or doubled.
    """

    schedule: str
    after_unix_ms: int
    through_unix_ms: int
    messages: list[Content]
    skipped_ms: int = 0
    """The runs of this much time after ``after_unix_ms`` are left out: their messages would have expired."""


class Act(enum.Enum):
    DELETE = "delete"
    MOVE = "move"
    RELEASE = "release"
    SKIP = "skip"
    """The owner's own: because of damage, no consumer has got this delivery."""
    WITHHOLD = "withhold"
    """The same, and the message is lost: it waits for an operator."""


class Repair(Value, frozen=True, tag=19):
    """An operator's act on messages. ``handles``: see Delete. ``target``: a queue's name, for MOVE.

    ``job``: if given, the queue remembers the job's greatest key, and skips keys up to it in later commands. Since
    version 6 that holds only for RELEASE. For other acts it remembers the FIFO groups that the job has passed over.
    ``without``, since version 7: the properties that a MOVE gives up (moves.py).
    """

    act: Act
    handles: list[tuple[int, int]]
    target: str = ""
    job: str = ""
    without: tuple[str, ...] = ()


class Restore(Value, frozen=True, tag=40):
    """The log before this came from a backup of the shard ``origin``. From here on it is another queue's.

    ``cut`` names the moment; shards that are restored to the same one agree on the messages between them.
    ``new_name``: the queue's, if it has got one. Then messages in the outbox go to the new names in ``targets``. Those
    for other queues return, or are dropped if they are copies. A bridge's batch stays.
    ``age_ms``, since version 7: how long the shard's time has stood still.
    """

    origin: ShardKey
    cut: str
    targets: dict[str, str] = {}
    new_name: str = ""
    age_ms: int = 0


Command = (
    Open
    | Restore
    | Configure
    | Send
    | Submit
    | Offer
    | TaskOffer
    | Publish
    | Watch
    | Cancel
    | Describe
    | Report
    | Recur
    | Repair
    | Receive
    | Recall
    | ListBars
    | Bars
    | Delete
    | ChangeVisibility
    | Purge
    | Tick
    | Seal
    | Accept
    | AcceptRows
    | Undo
    | EraseHistory
    | Settle
    | Forget
    | Redrive
    | Export
    | Note
    | Upgrade
)

ANSWERED_BY_COMMIT: frozenset[type[Command]] = frozenset({Delete, Send})
"""On standard queues the commit itself answers these. Only a send that may be barred waits until it is applied."""
PLAIN_SENDS: frozenset[type[Command]] = frozenset({Offer, Send})
"""A standard queue that takes these has no result for them."""


class Operation(Value, frozen=True):
    """A command with its id (session, counter). A repeat under the same id is not executed again.

    ``session`` indexes the entry's ``sessions``; ``counter`` rises within a session, with gaps.
    """

    session: int
    counter: int
    command: Command
    caller: int = 0
    """The number of its Caller; 0: the owner itself. It is for people who read the log; the state machine ignores
    it."""
    request: int = 0
    """The number in the id of the client's request; 0: not known. It is for people, too."""
    bundled: tuple[int, ...] = ()
    """If each message or handle has come with a request of its own: the numbers of the requests after the first."""


def plain_messages(operations: list[Operation]) -> int:
    """How many messages the PLAIN_SENDS among these have."""
    commands = (operation.command for operation in operations)
    return sum(len(one.messages) for one in commands if isinstance(one, Send) and type(one) in PLAIN_SENDS)


class Session(Value, frozen=True):
    """One run of a manager process, as a shard sees it.

    ``answered_below``: the manager has the results of all smaller counters, so the shard can forget them.
    """

    id: int
    answered_below: int


class Caller(Value, frozen=True):
    """The client of an operation. ``key`` is its authenticated access key id ("" without authentication).

    ``region`` is where the client's request arrived. Operations of this epoch refer to both by ``number``; see
    CALLERS_REPEATED_ENTRIES.
    """

    number: int
    key: str
    region: str
    client: str = ""
    """Its IP address; "" if that is not known."""
    request_prefix: str = ""
    """How the ids of its requests begin."""


class Entry(Value, frozen=True):
    """One sequenced batch. ``epoch`` and ``attempt`` are the token under which the owner sequenced it.

    ``now_ms`` is the shard's time in milliseconds. It measures durations, and never decreases within a shard. Unix time
    is ``now_ms + unix_offset_ms``, and may be set right in both directions. In version 1 the offset is always 0.
    """

    epoch: int
    seq: int
    now_ms: int
    sessions: list[Session]
    operations: list[Operation]
    callers: list[Caller] = []
    attempt: int = 0
    unix_offset_ms: int = 0
    first_node: str = ""
    """Its PLAIN_SENDS are acknowledged when this node has it on disk; "": at its commit."""

    @property
    def unix_ms(self) -> int:
        return self.now_ms + self.unix_offset_ms


# --- results -------------------------------------------------------------------------------------------------------


class Refusal(enum.IntEnum):
    """Why the state machine refused a command or an item of it. The SQS front end maps each to an SQS error."""

    SEALED = 1
    """The queue has been deleted."""
    OVER_LIMIT = 2
    """Too many messages are in flight."""
    HANDLE_EXPIRED = 3
    """No receive has returned this handle, or the message is gone (change of visibility). On FIFO queues, and for
    changes of visibility at version 1: the handle is not of the latest receive, or its timeout has ended."""
    NOT_IN_FLIGHT = 4
    """Change of visibility, version 1: the message is visible again."""
    GROUP_ID_MISSING = 5
    DEDUPLICATION_ID_MISSING = 6
    VISIBILITY_TOO_LONG = 7
    """The change would keep the message invisible for more than VISIBILITY_TIMEOUT_MAX_MS since its receive."""
    SESSION_PASSED = 8
    """The counter is below the session's ``answered_below``: a late copy of an operation that was answered long ago."""
    NO_ROOM = 9
    """The queue may not grow, because the disk or the memory of too many replicas is nearly full. The owner refuses,
    not the state machine."""
    NOT_UPGRADED = 10
    """The command needs version 2, and the shard is about to go over to it."""
    UNKNOWN_MESSAGE = 11
    NOT_WAITING = 12
    """Cancel: the message is in flight, or has ended."""
    OUTBOX_FULL = 13
    """Too many messages wait to be passed on to other queues."""
    ADOPTING = 14
    """Repair, Cancel, Describe: not all messages are tasks yet. Each attempt adopts some."""
    CANCELLED = 15
    """Report: the task has been cancelled. Its lease goes on until its worker has stopped it. Since version 6."""
    NO_DEAD_LETTER_QUEUE = 16
    """Report: the failed task would be dropped, which its worker has not allowed. Since version 6."""
    CLOSED = 50
    """Offer: the shard takes no new messages."""
    FULL = 51
    """The messages would not fit into the shard's size."""
    WAITING_FULL = 52
    """The client's own manager sheds load. It is never in a log or a result row."""
    RETRIED = 60
    """The client has retried this call, and the retry was here first."""
    SKIPPED = 61
    """The entry was invalid when another attempt stored the rest of its batch."""
    OUTDATED = 62
    """See Undo. For people who read the log, it also stands for the result Outdated."""


class Refused(Value, frozen=True, tag=20):
    """The whole command was refused and changed nothing."""

    refusal: Refusal


class Sent(Value, frozen=True, tag=21):
    """The result of a Submit or a FIFO send. A standard queue's Send needs none: its commit acknowledges it.

    ``messages`` has one item per message: a Refusal, or (key, (session, counter, index)). The key is the message's
    sequence number; the other three make its message id. A duplicate gets the original's.
    """

    messages: list[tuple[int, tuple[int, int, int]] | Refusal]


class Outdated(Value, frozen=True, tag=66):
    """A Publish has changed nothing. ``record``: the topic's newest, so that the next attempt needs no etcd."""

    record: bytes


class Received(Value, frozen=True):
    """``sent_ms`` and ``first_received_ms`` are Unix time, as it was known at this receive."""

    key: int
    delivery: int
    message_id: tuple[int, int, int]
    content: Content
    sent_ms: int
    receive_count: int
    first_received_ms: int
    source: str = ""
    progress: str = ""
    accounted: int = 0
    """Its earlier deliveries, less the latest attempts that ended without a report."""
    loan: Loan = Loan.NONE


class Batch(Value, frozen=True, tag=22):
    """The messages of a receive, in order; possibly none.

    ``until_ms``: other receives do not get them before this time of the shard. 0: they are visible at once.
    """

    messages: list[Received]
    until_ms: int = 0


class Recalled(Value, frozen=True, tag=64):
    """The shard has stored nothing of the call, and bars attempts below ``attempt``.

    ``shards``: from a home shard, the numbers of the others that may have taken a send. ``handles``: (key, delivery) of
    the messages that an earlier attempt of a receive has got, and no other receive since.
    """

    attempt: int
    shards: list[int]
    handles: list[tuple[int, int]]


class Items(Value, frozen=True, tag=23):
    """One item per handle of a Delete or ChangeVisibility: None for success, or a Refusal."""

    outcomes: list[Refusal | None]


class Redriven(Value, frozen=True, tag=24):
    """How many messages a Redrive put into the outbox, and how many visible messages remain.

    ``through``: the task's next Redrive continues after this key; 0: the end of the queue was reached.
    """

    count: int
    remaining: int
    through: int = 0


class Exported(Value, frozen=True, tag=46):
    """The batch that waits for a bridge; possibly empty. Its number is that of its last message."""

    messages: list[OutboxMessage]


class Reached(Value, frozen=True, tag=47):
    """The last number that the queue has taken from an Accept's source; 0: none. ``taken``: messages that were new."""

    position: int
    taken: int
    diverged: bool = False
    """The queue has got another message under the number ``position``, and has taken none."""


class Statuses(Value, frozen=True, tag=25):
    """One for each reference of a Describe. None: the queue does not know that message."""

    found: list[Status | None]


class Readiness(Value, frozen=True, tag=52):
    """An owner's guess: how many messages receives would get, and how long the first has waited (``Summary.head_ms``).

    ``rate``: messages that are sent to the shard per second.
    """

    ready: int
    waited_ms: int | None
    rate: float


Result = (
    Readiness | Refused | Sent | Batch | Items | Redriven | Statuses | Exported | Reached | Recalled | Bars | Outdated
)
"""None means plain success: Open, Configure, Purge, Tick, Seal, Accept, Settle, Note, Upgrade, a standard queue's Send,
and a Delete or ChangeVisibility without refusals."""


class LaneTotals(Value, frozen=True):
    """Of an outbox: the number of its first message, and that of the next one.

    ``copied``: how many of its messages wait for subscribers. Each counts once, however many those are.
    ``first_target``: the target of the first message; "" if that has recipients.
    ``exported``: how many wait for a bridge. Nodes of 0.6.0 do not say.
    """

    first: int
    next: int
    copied: int
    copied_bytes: int
    first_target: str = ""
    exported: int | None = None


class Summary(Value, frozen=True):
    """The counts of a replica's applied state. With them an owner can let receives wait without writing to the log.

    ``ready``: messages that a receive would get now. ``next_ready_ms``: when the next one becomes visible by time alone
    (0: never). ``next_tick_ms``: when a Tick has work (0: never). ``outbox``: messages waiting in the outbox.
    ``outbox_id``: see ``outbox_name``.
    """

    seq: int
    ready: int
    in_flight: int
    delayed: int
    next_ready_ms: int
    next_tick_ms: int
    outbox: int
    settings_version: int
    sealed: bool
    held: int = 0
    """All messages of the queue except the outbox: ready, in flight, delayed, or blocked by their FIFO group."""
    outbox_id: int = 0
    oldest_ms: int = 0
    """When the oldest of them was sent. 0: there is none."""
    dead_letters: int = 0
    """How many of them were dead-lettered from another queue."""
    tail: int = 0
    """How many of them take no memory: they are tasks, or wait in the tail of a deep queue."""
    passes_on: bool = False
    """Sends or deletes may put messages into the outbox."""
    schedules: tuple[tuple[str, int], ...] = ()
    """(id, the Unix time through which it has run) of each schedule."""
    layout: int = 0
    closed: bool = False
    """Both as in the log's QueueRecord."""
    head_ms: int | None = None
    """With a layout: when the next message was sent, less the advantage of its priority. None: age does not decide."""
    acknowledges_first: bool = False
    """The queue is asynchronous, and the shard refuses no PLAIN_SENDS before the next Configure or Seal."""
    states: tuple[ShardState, ...] = ()
    """As in the log's QueueRecord. By these a manager finds the queue's other shards without etcd."""
    held_bytes: int = 0
    """What the ``held`` messages count against a size in bytes."""
    has_bars: bool = False
    """ListBars may find some."""
    paused: bool = False
    """Then no message is ready, and no send makes one so."""
    lanes: LaneTotals | None = None
    """It is set while the outbox has messages."""
    open_groups: int | None = None
    """The FIFO groups that had a message for a receive at the last entry. Other queues give None."""

    @property
    def runnable(self) -> int:
        """How many messages consumers could work on at once. A FIFO group's messages run one after the other."""
        return self.in_flight + (self.ready if self.open_groups is None else min(self.ready, self.open_groups or 1))

    @property
    def moving(self) -> int:
        """The messages in the outbox, without those that wait for subscribers."""
        return self.outbox - (0 if self.lanes is None else self.lanes.copied)

    @property
    def exported(self) -> int:
        """The messages in the outbox that may wait for a bridge."""
        return self.moving if self.lanes is None or self.lanes.exported is None else self.lanes.exported

    @property
    def blocked(self) -> int:
        """Messages that wait behind others of their FIFO group, for a limit, or for the end of a pause."""
        return max(0, self.held - self.ready - self.in_flight - self.delayed)


# --- codec ---------------------------------------------------------------------------------------------------------

encode = msgspec.msgpack.Encoder().encode
decode_attributes = msgspec.msgpack.Decoder(list[tuple[str, str, Any]]).decode
"""Returns (name, data type, value) of each of ``Content.attributes``."""
decode_entry = msgspec.msgpack.Decoder(Entry).decode
"""Raises msgspec.ValidationError or msgspec.DecodeError on bytes that are not an entry."""
