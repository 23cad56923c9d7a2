"""Messages between a manager and a node: one WebSocket per pair, each frame a list of messages.

Model: the manager connects and sends Hello; the node answers Welcome or closes the link. Every later message about a
shard names the shard and the token that it is about. So an answer is never taken for the answer to an older request.
In these docstrings "you" is the receiver.

    Hello: Welcome, Sightings           Ping: Pong              Pulse: Echo             Confirm: Confirmed
    Fence: Fenced                       Claim: Fenced or Unsettled                      Retire: Retired
    Append: Appended, Gap or ClockRefused; later Applied        Learn: Appended         Fetch: Log
    Delegate: Completed, to the clients' managers               Ask: Answered           Inspect: Inspected
    ListSources: Sources                ListShards: Shards      TakeIncarnation: Welcome

Requests with a token may get Stale instead, and those that write may get NoRoom or Quarantined.
"""

import enum

import msgspec

from shadowq.protocol.commands import (
    NO_REPLICA_SET,
    OutboxMessage,
    QueueRecord,
    ReplicaSet,
    Result,
    ShardKey,
    Summary,
    Value,
)
from shadowq.protocol.etcd_reports import EtcdReport
from shadowq.protocol.link_reports import LinkReport
from shadowq.protocol.recovery import FIRST_STANDING, Recovery, Standing
from shadowq.protocol.value import peer_decoder


class Token(Value, frozen=True, order=True):
    """The fencing token of a shard's owner.

    ``epoch`` is from the owner's lock on the shard in etcd; ``attempt`` is a random number of this takeover. A node
    accepts a Fence with a greater epoch or the identical token, and an Append only with the identical token.
    """

    epoch: int
    attempt: int


NO_TOKEN = Token(0, 0)


class Position(Value, frozen=True, order=True):
    """A place in an operation log: an entry's seq, and the token under which the entry was sequenced.

    Logs that agree at a position agree on everything before it. Epoch and seq alone would not guarantee that: if etcd
    and a node's disk are both restored from backups, an epoch can be used twice.
    """

    epoch: int
    seq: int
    attempt: int


LOG_START = Position(0, 0, 0)

# --- manager to node -----------------------------------------------------------------------------------------------


class Hello(Value, frozen=True, tag=1):
    """The first message on a link. ``process_id`` is a random number of the manager process, new with every restart.

    The manager knows the versions from ``version`` to ``newest`` (see versions.py). As far as it knows, the cluster
    works at ``cluster_version``.
    """

    version: int
    cluster: str
    manager: str
    process_id: int
    region: str
    newest: int = 0
    cluster_version: int = 0


class Ping(Value, frozen=True, tag=2):
    """A heartbeat, or a request for credit. ``sent_at`` is the sender's clock; the Pong returns it."""

    sent_at: int
    etcd_report: EtcdReport | None = None
    """Until my next Ping, put this into your Pongs to other managers."""
    congested: bool = False
    """Unused. It keeps its slot."""


class Fence(Value, frozen=True, tag=3):
    """Promise to accept nothing under an older token. If you have no replica of the shard, create one."""

    shard: ShardKey
    token: Token


class Pulse(Value, frozen=True, tag=15):
    """Suspect me if you hear nothing for ``bound_ms``; 0: from now on. Answered by Echo."""

    bound_ms: int
    sent_at: int | None = None
    padding: bytes = b""
    """Return both in the Echo."""
    report: LinkReport | None = None
    """Put it into your Sighting of me."""


class Pace(Value, frozen=True, tag=20):
    """My frames wait for up to this time. If you are in another region, so may your writes, until my next Pulse."""

    interval_ms: int


class Relay(Value, frozen=True, tag=63):
    """A frame between two managers. To a node it names the receiver; from a node, the sender.

    It is dropped if the receiver has no link to the node. ``is_answer``: it is for the manager that has asked.
    """

    manager: str
    process_id: int
    is_answer: bool
    frame: bytes


class Claim(Value, frozen=True, tag=16):
    """A Fence with an epoch that etcd has reserved, not granted. Answered by Fenced, Stale or Unsettled.

    Promise only if the newest replica set in your log is settled and is this one, and if no
    owner after the epoch ``replaces`` has written to it.
    """

    shard: ShardKey
    token: Token
    replaces: int
    set_version: int
    members: list[tuple[str, str]]


class Append(Value, frozen=True, tag=4):
    """Add ``entries`` (encoded) after ``previous``. Everything up to ``commit_seq`` is committed.

    With ``want_results`` the node also answers Applied with the results of the entries that it applies now: it is the
    shard's primary. An Append without entries only reports commit_seq. ``shard_ms``: the shard's time; 0: unknown.
    """

    shard: ShardKey
    token: Token
    previous: Position
    entries: list[bytes]
    commit_seq: int
    want_results: bool
    shard_ms: int = 0
    traces: tuple[tuple[int, str], ...] = ()
    """(seq, trace) of each traced operation in the entries: see shadowq/telemetry/tracing.py. Cores ignore it."""


class Delegated(Value, frozen=True):
    """An operation of entry ``seq``. ``arrived_ms``: the shard's time when it reached the owner."""

    session: int
    counter: int
    seq: int
    arrived_ms: int


class Delegate(Value, frozen=True, tag=19):
    """Once your store ``incarnation`` has my entry ``seq`` on disk, that is committed.

    Then send Completed to the managers of these operations.
    """

    shard: ShardKey
    token: Token
    incarnation: str
    seq: int
    operations: list[Delegated]


class Ask(Value, frozen=True, tag=5):
    """What were the results of these operations, (session, counter) each, in your applied state? Answered by Answered.

    ``outbox_max``: also send up to this many messages of the outbox. ``lanes_after``: take them from
    the front of each lane, behind these numbers.
    """

    shard: ShardKey
    token: Token
    operations: list[tuple[int, int]]
    outbox_max: int = 0
    wants_bars: bool = False
    lanes_after: dict[str, int] | None = None


class Confirm(Value, frozen=True, tag=6):
    """Are these still the tokens that you promised? One round serves all shards and all waiting requests.

    Answered by Confirmed.
    """

    round: int
    shards: list[tuple[ShardKey, Token]]


class Fetch(Value, frozen=True, tag=7):
    """Send me your log after ``after_seq``, with its uncommitted tail. Answered by Log.

    A new owner copies the best log of the fenced replicas to the others.
    """

    shard: ShardKey
    token: Token
    after_seq: int


class Learn(Value, frozen=True, tag=8):
    """You lack entries that I no longer have. Copy committed entries, or a snapshot and the entries after it, from
    ``source``."""

    shard: ShardKey
    token: Token
    source: str
    """The address of another node, ``host:port``."""
    switches: bool = False
    """Unused. It keeps its slot."""
    unreachable: tuple[str, ...] = ()
    """The addresses of the replicas that do not answer the owner."""


class Inspect(Value, frozen=True, tag=9):
    """Report the state of these shards, or of all (None). For operators and tests. Answered by Inspected.

    ``queue``: also say what their logs know of the queue. ``consumption``: also say how their consumers get on.
    """

    request: int
    shards: list[ShardKey] | None
    digest: bool = False
    queue: bool = False
    consumption: bool = False
    shards_max: int | None = None
    """Further shards are only named, in ``Inspected.rest``."""


class Erase(Value, frozen=True, tag=10):
    """The queue is deleted, and etcd holds its tombstone: delete all data of the shard.

    ``if_blank``: only if you have no log of it. A recovery lets the shard begin anew at your node.
    """

    shard: ShardKey
    if_blank: bool = False


class Retire(Value, frozen=True, tag=11):
    """You are not in the replica set. Promise this token, as for a Fence, and delete everything else of the shard.

    The promise that remains is a tombstone: it refuses older owners, in whose replica set the node may have been.
    Answered by Retired, or Stale.
    """

    shard: ShardKey
    token: Token


class StoreAge(Value, frozen=True):
    """How far a node's store has come. ``age`` rises every few seconds while the store is written.

    ``written_ms``: when it last rose, in Unix time, plus one for each write that was counted since. It rises each time,
    too, even if the clock was set back. So a store that is behind in one of them has been set back to an older state,
    by a restored disk for instance: it has forgotten what it promised and acknowledged.
    """

    incarnation: str
    age: int
    written_ms: int = 0


class FormerStore(Value, frozen=True):
    """What a store was before it was set back to an older state.

    It lacks what was written to it after ``newest_ms``, until ``until_ms`` (Unix time).
    """

    incarnation: str
    newest_ms: int
    until_ms: int


class RememberAges(Value, frozen=True, tag=12):
    """The ages of other nodes' stores. Keep them, so that somebody knows even if etcd is set back as well."""

    ages: dict[str, StoreAge]


class TakeIncarnation(Value, frozen=True, tag=13):
    """Your store has been set back to an older state. If it still has this incarnation, it has to take a new one.

    Then its former promises count for nothing, and it is filled again by the others. It keeps its data, which may be
    the only copy of something. ``until_ms``: until when it was written. ``age``: your new one, greater than any before,
    so that the same old copy is noticed again. Answered by a new Welcome.
    """

    incarnation: str
    successor: str
    until_ms: int
    age: int


class Recovered(Value, frozen=True, tag=17):
    """Your store lacks this recovery (recovery.py). Answered by a new Welcome."""

    recovery: Recovery


class ListShards(Value, frozen=True, tag=14):
    """Which shards do you hold? Answered by Shards."""


class ListSources(Value, frozen=True, tag=61):
    """Which sources does the shard know? ``left``: of the last page. Answered by Sources, if any."""

    shard: ShardKey
    left: int | None = None


class Peers(Value, frozen=True, tag=18):
    """For ``Pong.damaged`` and ``lacking``: the addresses of the shard's other members, by node, or "" for none."""

    shard: ShardKey
    addresses: dict[str, str]


ToNode = (
    Hello
    | Ping
    | Pulse
    | Pace
    | Fence
    | Claim
    | Append
    | Delegate
    | Ask
    | Confirm
    | Fetch
    | Learn
    | Inspect
    | Erase
    | Retire
    | RememberAges
    | TakeIncarnation
    | Recovered
    | ListShards
    | ListSources
    | Peers
    | Relay
)

# --- node to manager -----------------------------------------------------------------------------------------------


class Load(Value, frozen=True):
    """The use of a node's resources. ``cpu`` and ``disk_free`` are fractions from 0 to 1."""

    cpu: float = 0.0
    memory_bytes: int = 0
    disk_free_bytes: int = 0
    disk_free: float = 1.0
    shards: int = 0
    has_room: bool = True
    """False once disk or memory are nearly full; owners then refuse operations that make queues grow. True again only
    after free space has clearly recovered (hysteresis)."""
    short_of: str = ""
    """While ``has_room`` is False: "disk", "memory" or "disk and memory"."""
    disk_busy: float = 0.0
    """The share of about the last second that the node spent in writes. As with iostat's %util, 1 need not be the
    limit: larger batches may still carry more."""
    loop_busy: float = 0.0
    """The share of the time that its event loop ran, or waited for a processor, as under a CPU limit."""

    @property
    def disk_has_room(self) -> bool:
        return self.has_room or self.short_of == "memory"


class Welcome(Value, frozen=True, tag=40):
    """The answer to Hello. ``incarnation`` is the random name of the node's store: a new store has promised nothing.

    ``release`` is ShadowQ's version, for people. The node knows the versions from ``version`` to ``newest`` (see
    versions.py). ``shards_version`` is the highest at which a shard in its store works.
    ``age`` and ``written_ms``: see StoreAge. ``former``: what the store was before it was set back. ``seen``: the ages
    of other nodes' stores that it knows. ``encrypts``: it has a key for its store.
    The defaults let a manager read the Welcome of any release, so that it can refuse it with a reason.
    """

    version: int
    cluster: str
    node: str
    region: str
    incarnation: str
    clock_ms: int
    release: str = ""
    newest: int = 0
    shards_version: int = 0
    age: int = 0
    written_ms: int = 0
    former: list[FormerStore] = []
    seen: dict[str, StoreAge] = {}
    standing: Standing = FIRST_STANDING
    encrypts: bool = False


class Faults(Value, frozen=True):
    """Why a node that answers is of no use: to any shard, or to some (TROUBLED_SHARDS_MAX at most)."""

    write_stalled: bool = False
    quarantined: tuple[ShardKey, ...] = ()


NO_FAULTS = Faults()


class Pong(Value, frozen=True, tag=41):
    sent_at: int
    clock_ms: int
    load: Load
    age: int = 0
    written_ms: int = 0
    faults: Faults = NO_FAULTS
    etcd_reports: tuple[EtcdReport, ...] = ()
    unwritten_bytes: int = 0
    """The entries that have come over this link and wait for the disk."""
    damaged: tuple[ShardKey, ...] = ()
    """Shards for whose repair the node needs Peers; TROUBLED_SHARDS_MAX at most."""
    lacking: tuple[ShardKey, ...] = ()
    """The same for shards whose history it wants to copy."""


class Fenced(Value, frozen=True, tag=42):
    """``token`` is promised, durably.

    ``last`` is the end of the node's log, ``committed`` the last entry that it knows to be committed. ``time_ms`` is
    the time of the log's newest entry; later entries may not be earlier. ``retired``: this is the tombstone of a
    replica that has left its set, so its empty log does not mean that nothing was committed. ``replica_set`` is the
    newest one in the entries that it has applied. ``shard_ms`` is the shard's time now, as the node has followed it.
    ``unix_offset_ms``: how far Unix time is ahead of that, by the log. ``queue_version``: that of the newest record of
    the queue in the entries that it has applied; 0: there is none.
    """

    shard: ShardKey
    token: Token
    incarnation: str
    last: Position
    committed: Position
    clock_ms: int
    time_ms: int
    retired: bool = False
    replica_set: ReplicaSet = NO_REPLICA_SET
    shard_ms: int = 0
    unix_offset_ms: int = 0
    queue_version: int = 0
    leeway_ms: int | None = None
    """How far Appends have set ``shard_ms`` back. The node accepts a first time that makes up for it. None: it has not
    been told the time since its newest entry or its start."""


class Stale(Value, frozen=True, tag=43):
    """Refused: the node has promised another token, ``promised``. NO_TOKEN: it has no replica of the shard.

    ``holder``: the manager and its process that got the promise, if the node remembers.
    """

    shard: ShardKey
    token: Token
    promised: Token
    holder: tuple[str, int] | None = None


class Unsettled(Value, frozen=True, tag=57):
    """A Claim is refused: etcd may name another replica set, or none."""

    shard: ShardKey
    token: Token


class Echo(Value, frozen=True, tag=58):
    """The answer to a Pulse, and to a part of a large frame, behind which pulses wait."""

    sent_at: int | None = None
    padding: bytes = b""
    write_ms: int = 0
    """How long the node's writes take at present."""


class Appended(Value, frozen=True, tag=44):
    """The node's log agrees with the owner's up to ``seq``, and is on disk that far.

    ``copies_history``: the node still copies earlier entries from the other members.
    """

    shard: ShardKey
    token: Token
    seq: int
    copies_history: bool = False


class Gap(Value, frozen=True, tag=45):
    """Refused: ``previous`` is not in the node's log. Continue after ``committed``.

    If the owner has another entry there, the replica finds out with the next Append, and is quarantined.
    """

    shard: ShardKey
    token: Token
    committed: Position


class ClockRefused(Value, frozen=True, tag=46):
    """Refused: an entry is more than CLOCK_SKEW_MAX_MS ahead of the shard's time, as the node has followed it."""

    shard: ShardKey
    token: Token
    clock_ms: int


class Applied(Value, frozen=True, tag=47):
    """The results of the entries after ``after_seq`` up to ``seq``, which the node has just applied.

    ``results``: (seq, index of the operation in its entry, result) of each result other than None. ``summary`` is of
    the state after ``seq``. The owner asks for results that it has not received, by Ask. ``dead_letters``: (seq, index,
    number) of each receive that made dead letters. ``number`` is that of the last one in the outbox.
    """

    shard: ShardKey
    token: Token
    after_seq: int
    seq: int
    results: list[tuple[int, int, Result]]
    summary: Summary
    dead_letters: list[tuple[int, int, int]] = []


class Completed(Value, frozen=True, tag=64):
    """(counter, result, ``Delegated.arrived_ms``) of committed operations of your session.

    ``summary``: only if it names the queue's shards.
    """

    shard: ShardKey
    results: list[tuple[int, Result | None, int]]
    summary: Summary | None


class AnswerState(enum.IntEnum):
    PENDING = 0
    """Not applied on this node yet, or its result did not fit into the message."""
    DONE = 1


class Answered(Value, frozen=True, tag=48):
    """(session, counter, state, result) of each operation of the Ask, in its order."""

    shard: ShardKey
    token: Token
    answers: list[tuple[int, int, AnswerState, Result | None]]
    summary: Summary
    outbox: list[OutboxMessage] = []
    barred_calls: list[bytes] | None = None
    """The fingerprints of the sends that have a bar. None: not asked for."""
    lanes_have_more: bool | None = None
    """Whether messages that were asked for did not fit. None: no lanes were read."""


class Confirmed(Value, frozen=True, tag=49):
    """All tokens of the round are still the promised ones, except those of the shards in ``refused``."""

    round: int
    refused: list[ShardKey]


class Log(Value, frozen=True, tag=50):
    """The answer to Fetch: encoded entries after ``after_seq``, in order, up to APPEND_BYTES_MAX.

    ``available`` is False if the log begins later than that. Otherwise ``previous`` is the position at ``after_seq``.
    """

    shard: ShardKey
    token: Token
    after_seq: int
    entries: list[bytes]
    available: bool
    previous: Position = LOG_START


class LinkState(enum.IntEnum):
    UP = 0
    CLOSED = 1
    SILENT = 2
    SUSPECT = 3
    """Silent for longer than its last Pulse has allowed, but not yet for SILENCE_BOUND_MS."""


class Sighting(Value, frozen=True):
    """The state of a manager's link, as a node sees it."""

    manager: str
    process_id: int
    state: LinkState
    report: LinkReport | None = None
    link: int = 0
    """The connection that brought the report. If it changes, a Relay may have been lost."""
    absent_ms: int = 0
    """Tells a new connection for how long this link has been silent or closed."""


class Sightings(Value, frozen=True, tag=51):
    """After Welcome: all managers that the node has seen since it started. Later: each change, at once."""

    sightings: list[Sighting]


class LoggedQueue(Value, frozen=True):
    """What a replica's applied entries say of its queue. From this its records in etcd can be made again.

    ``newest_ms``: when the last of these entries was made, in Unix time. ``sealed``: the queue was being deleted.
    """

    record: QueueRecord
    replica_set: ReplicaSet
    newest_ms: int
    sealed: bool


class LogEnd(Value, frozen=True):
    """What a recovery needs of a replica. ``committed_ms``: the Unix time of the last entry that it has applied.

    ``next_key``, ``next_outbox``: of the state after that entry. ``retired``, ``replica_set``: as in Fenced.
    """

    committed_ms: int
    next_key: int
    next_outbox: int
    retired: bool
    replica_set: ReplicaSet


class Outgoing(Value, frozen=True):
    """An outbox that has messages. ``first``: the number of the first one. ``targets``: where the first ones go.

    ``lanes``: for each of these targets, the number of its first message, and how many wait for it.
    """

    messages: int
    first: int
    targets: list[str]
    lanes: dict[str, tuple[int, int]] = {}
    copied_bytes: int = 0


class Consumption(Value, frozen=True):
    """How the consumers of a queue get on.

    ``deliveries``: the highest receive count of the messages in flight or in a backoff; 0: there are none.
    ``waited``: the share of its retention period that the oldest message has been there. At 1 it is deleted.
    ``late_deletes``: consumers often delete a message only after another one has received it.
    ``limited``: the blocked messages of a queue that has limits.
    """

    deliveries: int
    waited: float
    late_deletes: bool = False
    limited: int = 0
    outbox: Outgoing | None = None


class Inspection(Value, frozen=True):
    """The state of one replica. ``digest`` is the digest of the state at ``applied_seq``; "" if not requested."""

    shard: ShardKey
    promised: Token
    last: Position
    committed_seq: int
    applied_seq: int
    checkpoint_seq: int
    messages: int
    digest: str = ""
    quarantined: str = ""
    """Why the replica is quarantined; "" if it is not."""
    version: int = 0
    """The version at which it works."""
    queue: LoggedQueue | None = None
    """None if it was not requested, or the log does not have the queue's record."""
    consumption: Consumption | None = None
    """None if it was not requested."""
    end: LogEnd | None = None
    """It is requested with ``queue``."""
    due_seq: int = 0
    """The entries up to here are committed and at least LAG_MS_MAX old."""
    copies_history: bool = False


class Inspected(Value, frozen=True, tag=52):
    request: int
    incarnation: str
    shards: list[Inspection]
    rest: list[ShardKey] = []


class Quarantined(Value, frozen=True, tag=53):
    """The replica has stopped applying entries and answering. ``reason`` is for people.

    Either its state machine raised an exception, or it has committed a history that differs from its owner's.
    """

    shard: ShardKey
    token: Token
    reason: str


class NoRoom(Value, frozen=True, tag=54):
    """Refused: the node's disk is full, its memory has no room for another replica, or this one is being repaired.

    Nothing has changed, and the node keeps its promise. Try again later.
    """

    shard: ShardKey
    token: Token


class Retired(Value, frozen=True, tag=55):
    """``token`` is promised, durably, and the node has no other data of the shard."""

    shard: ShardKey
    token: Token


class Shards(Value, frozen=True, tag=56):
    """The shards whose logs have their queue's record. ``first``, ``more``: where this page is in the list.

    ``unnamed``: shards with a log, of which the replica has applied no such record.
    """

    shards: list[ShardKey]
    more: bool = False
    first: bool = True
    unnamed: tuple[ShardKey, ...] = ()


class Sources(Value, frozen=True, tag=62):
    """``sources``: as in Forget. ``now_ms``: the shard's time. ``left``: how many are on further pages."""

    shard: ShardKey
    sources: list[tuple[str, int]]
    now_ms: int
    left: int


FromReplica = (
    Fenced
    | Stale
    | Appended
    | Gap
    | ClockRefused
    | Applied
    | Answered
    | Log
    | Quarantined
    | NoRoom
    | Retired
    | Unsettled
)
"""Of one shard's replica: each has a ``shard``, and the ``token`` that it is an answer to."""
ToManager = (
    Welcome | Pong | Echo | Confirmed | Sightings | Inspected | Shards | Sources | Relay | Completed | FromReplica
)

# --- frames --------------------------------------------------------------------------------------------------------

encode_frame = msgspec.msgpack.Encoder().encode
decode_to_node = peer_decoder(list[ToNode], "a frame for a node")
decode_to_manager = peer_decoder(list[ToManager], "a frame for a manager")
