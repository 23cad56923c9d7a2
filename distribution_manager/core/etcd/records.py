"""The records that the cluster keeps in etcd: one prefix per cluster, one readable JSON value per key.

    queues/<name>          -> queue id, 16 hex digits
    meta/<queue id>        -> QueueMetadata
    shards/<queue id>/<n>  -> ShardRecord: the lock (owner, epoch, attempt) and the replica set in one key
    graves/<queue id>      -> Tombstone of a deleted queue
    deletions/<hash>       -> LastDeletion among the names with that hash
    restores/<name>        -> Reservation of a queue that is being restored from a backup
    managers/<id>          -> ManagerRecord, under a lease
    nodes/<id>             -> NodeRecord
    latency/<manager>      -> LatencyRecord, under a lease
    keys/<access key id>   -> AccessKeyRecord
    revoked/<credential>   -> {} (metadata/revocations.py)
    moves/<queue id>       -> RedriveTasks (redrive_tasks.py)
    calls/<byte>           -> DoneCalls (idempotent_changes.py)
    fences/<byte>          -> {}: only its revision counts (coordination/write_guards.py)
    drains/node/<id>, drains/region/<name> -> Drain
    promotions/<n>         -> MoveSlot, under a lease (moves/move_slots.py)
    promotions/balance     -> the same, for replicas that move (moves/node_balance.py)
    cluster/version        -> ClusterVersion
    ages/<node>            -> StoreAgeRecord
    recovery/last          -> RecoveryRecord
    lost/<node>            -> NodeRecord of a store that a recovery has given up
    cuts/<shard>/<version> -> CutRecord of the recovery that gave the shard's replica set this version

Invariant: a shard's lock and its replica set change together. They share a key, so that no transaction can pair a new
lock with an old replica set.
"""

import base64
import hashlib
import re
import zlib
from functools import cached_property, lru_cache
from typing import Annotated, Literal, get_args

import msgspec

from distribution_manager.core.etcd.transactions import ABSENT, Compare, Outcome, Put, Transaction
from shadowq.protocol.answers import DECODING_ERRORS
from shadowq.protocol.commands import ShardKey, ShardState
from shadowq.protocol.errors import RejectedError, UnreadableError
from shadowq.protocol.node_messages import Token
from shadowq.protocol.recovery import Recovery
from shadowq.protocol.salvage import Cut
from shadowq.protocol.versions import NEWEST, OLDEST_DATA

Count = Annotated[int, msgspec.Meta(ge=0, le=1 << 62)]
"""At most 2**62, so that the next number still fits into messages and stores."""
SHARDS_MAX = 1_000
ShardCount = Annotated[int, msgspec.Meta(ge=1, le=SHARDS_MAX)]

Role = Literal["look", "read", "operate", "administer"]
"""Of an operator. Each includes those before it."""
ROLES: tuple[Role, ...] = get_args(Role)

SUBSCRIPTION_PREFIX = "Subscription."
"""Alone, it names the attribute with the compressed ones: a JSON object, in zlib's format and Base64."""
DELETION_KEYS_MAX = 4_096
SHARED_SETS_MAX = 1_024
"""Replica sets that are remembered, so that records can share them."""
_QUEUE_ID = re.compile(r"[0-9a-f]{16}", re.ASCII)
SHARD_PATTERN = re.compile(r"[0-9a-f]{16}/(0|[1-9][0-9]*)", re.ASCII)
_NAME_PATTERNS = {"meta": _QUEUE_ID, "graves": _QUEUE_ID, "moves": _QUEUE_ID, "shards": SHARD_PATTERN}


class UnreadableValueError(UnreadableError, RejectedError):
    """This release cannot read a value in etcd: somebody mistyped it, or another version wrote it.

    The message names the key. The managers neither use nor overwrite the value: an operator has to correct it.
    """


class StoredRecord(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Base of stored records, which are JSON objects. Unknown fields are ignored, so that versions can be mixed.

    ``format``: a later release raises it where ignoring or losing its new fields would do harm. This release then
    treats the record as unreadable.
    """

    format: Annotated[int, msgspec.Meta(ge=1, le=1)] = 1


class ReplicaId(StoredRecord, frozen=True, gc=False):
    """A node and the incarnation of its store."""

    node: str
    incarnation: str


class ManagerProcess(StoredRecord, frozen=True, gc=False):
    """``process_id``: a random number that the process draws when it starts. Its key in etcd is ``life``."""

    manager: str
    process_id: Count = msgspec.field(name="life")


class ShardRecord(StoredRecord, frozen=True, gc=False):
    """The shard's lock (epoch, attempt, owner) and its replica set.

    ``epoch``: rises by one each time a manager takes the lock; it never goes back.
    ``replicas``: the replica set. ``primary`` is the node of one of them; the others are the shadows.
    ``version``: rises with every change of the replica set.
    ``promoted_ms``, ``promoted_for``: when (Unix time) and why (change_reasons.py) a shadow last became
    primary; 0 and "" if none ever did.
    ``learner``: the node that copies the shard in order to join the set; "" if there is none.
    ``outside``: the nodes outside the set that may still store data of the shard: the learner, and former replicas and
    learners, even if only a tombstone is left there.
    """

    epoch: Count = 0
    attempt: Count = 0
    owner: ManagerProcess | None = None
    primary: str = ""
    replicas: tuple[ReplicaId, ...] = ()
    version: Count = 1
    promoted_ms: int = 0
    promoted_for: str = ""
    learner: str = ""
    outside: tuple[str, ...] = ()

    @property
    def token(self) -> Token:
        return Token(self.epoch, self.attempt)

    @property
    def nodes(self) -> list[str]:
        """Return the nodes of the replica set, in its order."""
        return [replica.node for replica in self.replicas]

    @property
    def followers(self) -> set[str]:
        """The nodes that get the log: the members of the set, and the learner."""
        return {replica.node for replica in self.replicas} | ({self.learner} if self.learner else set())

    @property
    def shadows(self) -> list[str]:
        return [replica.node for replica in self.replicas if replica.node != self.primary]


def shards_of(queue_id: str, count: int) -> list[ShardKey]:
    return [f"{queue_id}/{number}" for number in range(count)]


def queue_id_of(shard: ShardKey) -> str:
    return shard.partition("/")[0]


def number_of(shard: ShardKey) -> int:
    return int(shard.partition("/")[2])


class ShardPlace(StoredRecord, frozen=True):
    """A shard in its queue's layout. ``region``: where its owner should be. ``replicas``: its first replica set."""

    region: str
    replicas: Annotated[tuple[ReplicaId, ...], msgspec.Meta(min_length=1)]
    state: ShardState


class QueueMetadata(StoredRecord, frozen=True, dict=True):
    """``attributes``: as given to SetQueueAttributes, without defaults. ``version``: rises with every change.

    ``shadow_factor_grows``: nobody named a ShadowFactor, so it rises as regions are added
    (placement/default_shadow_factor.py).
    ``restored_from``: the cut of a backup and the id of the queue there; "" if the queue was not restored.
    ``former_ids``: the ids that it had under this name, one for each restore.
    ``layout``: each shard by its number; empty if there is one. ``layout_number`` rises with each change of it.
    ``closed_to``: queues and topics that pointed at its name before it existed, and that its creator could not read.
    ``creator``: that principal's ARN, unless it could read all queues. service/consent.py explains both.
    ``compressed``: etcd and the log have its subscriptions as one attribute, since each change writes them all.
    ``sources``, since version 7: what protects the queues that it follows or has followed (queue_config/protection.py).
    """

    queue_id: str
    name: str
    attributes: dict[str, str] = {}
    tags: dict[str, str] = {}
    created_ms: int = 0
    modified_ms: int = 0
    version: Count = 1
    shadow_factor: Count = 2
    shards: ShardCount = 1
    shadow_factor_grows: bool = False
    restored_from: str = ""
    layout: tuple[ShardPlace, ...] = ()
    layout_number: Count = 0
    closed_to: tuple[str, ...] = ()
    creator: str = ""
    compressed: bool = False
    former_ids: tuple[str, ...] = ()
    sources: tuple[QueueMetadata, ...] = ()

    @cached_property
    def fifo(self) -> bool:
        return self.name.endswith(".fifo")

    def shard(self, number: int) -> ShardKey:
        """The same key as ``shard_key`` makes."""
        return f"{self.queue_id}/{number}"

    @property
    def shard_keys(self) -> list[ShardKey]:
        return shards_of(self.queue_id, self.shards)

    @cached_property
    def home(self) -> ShardKey:
        return f"{self.queue_id}/0"

    def shards_in(self, *states: ShardState) -> list[ShardKey]:
        found = [place.state for place in self.layout] or ["open"]
        return [self.shard(number) for number, state in enumerate(found) if state in states]

    @property
    def live_shards(self) -> list[ShardKey]:
        """Return the shards that may hold messages. The home shard is the first."""
        return self.shards_in("open", "closed")

    @property
    def is_spread(self) -> bool:
        """Return whether more than one shard may hold messages."""
        return self.shards > 1 and any(place.state != "idle" for place in self.layout[1:])


class Tombstone(StoredRecord, frozen=True):
    """A deleted queue. ``replicas``: the nodes that may still store data of it, and have to erase it."""

    name: str
    deleted_ms: int
    shards: ShardCount = 1
    replicas: tuple[str, ...] = ()


class LastDeletion(StoredRecord, frozen=True):
    """It outlasts the tombstone. Names share DELETION_KEYS_MAX such records, so these need no cleanup."""

    deleted_ms: int


class Reservation(StoredRecord, frozen=True):
    """A queue that is being restored onto these replicas. Clients do not see it yet."""

    queue_id: str
    shards: ShardCount
    replicas: tuple[ReplicaId, ...]


class ManagerRecord(StoredRecord, frozen=True):
    """``address``: host:port of the link listener. ``endpoint``: the URL of the client listener."""

    manager: str
    process_id: int = msgspec.field(name="life")
    region: str
    address: str
    endpoint: str
    pid: int = 0
    version: str = ""
    keys: tuple[str, ...] = ()
    """The ids of the lines of its key-encryption-file."""

    @property
    def process(self) -> ManagerProcess:
        return ManagerProcess(manager=self.manager, process_id=self.process_id)


class NodeRecord(StoredRecord, frozen=True):
    """``address``: host:port. Not under a lease: a node's address is needed most after the node has been away."""

    node: str
    region: str
    address: str
    incarnation: str
    encrypts: bool | None = None
    """Whether it had a key when it last registered. None: that was with release 0.5 or an earlier one."""


class LinkStats(StoredRecord, frozen=True, gc=False):
    """What a manager measures on its link to a peer (failure_detector.RoundTrip). ``loss``: a share, 0 to 1."""

    region: str
    round_trip_ms: float
    jitter_ms: float = 0.0
    loss: float = 0.0


class LatencyRecord(StoredRecord, frozen=True):
    """The links of one manager, by the peer's name. ``measured_ms``: Unix time when the manager wrote the record."""

    manager: str
    region: str
    measured_ms: int
    nodes: dict[str, LinkStats] = {}
    managers: dict[str, LinkStats] = {}


class Drain(StoredRecord, frozen=True):
    """An operator drains the node or region that the key names: primaries and owners have to leave it.

    ``evacuate``: all replicas, too.
    """

    since_ms: int = 0
    evacuate: bool = False


class MoveSlot(StoredRecord, frozen=True):
    """The right of a manager's process to move this shard. The cluster has a fixed number of such slots."""

    manager: str
    process_id: int = msgspec.field(name="life")
    shard: ShardKey


class ClusterVersion(StoredRecord, frozen=True):
    """The version at which the cluster works (shadowq/protocol/versions.py). Without this record it is version 1.

    Since version 7, ``cluster_id`` is a random number that tells this cluster from others.
    """

    version: Annotated[int, msgspec.Meta(ge=OLDEST_DATA, le=NEWEST)]
    cluster_id: Count = 0


class StoreAgeRecord(StoredRecord, frozen=True):
    """How far the node's store has come (node_messages.StoreAge)."""

    incarnation: str
    age: Count
    written_ms: int = 0


class RecoveryRecord(StoredRecord, frozen=True):
    """See shadowq/protocol/recovery.py. ``lost``: the nodes that the operator has named.

    ``left_out``: names of queues that etcd lacks, though they were not deleted. Messages for them wait.
    """

    number: Count = 0
    since: Count = 0
    kept: tuple[str, ...] = ()
    lost: tuple[str, ...] = ()
    left_out: tuple[str, ...] = ()
    finished: bool = False

    @property
    def recovery(self) -> Recovery:
        return Recovery(self.number, self.since, self.kept)


class CutRecord(StoredRecord, frozen=True):
    """A recovered shard had ``messages``, and all that was acknowledged before ``complete_ms`` (Unix time)."""

    complete_ms: int
    messages: int = 0
    cut: Cut = Cut()


_NOT_GIVEN = tuple("*")
"""Equal to a ``("*",)`` that was given, but never the same object. Only this one is omitted from a stored record."""


class Grant(StoredRecord, frozen=True):
    """Allows ``actions`` on the queues and topics whose names match. ``*`` and ``?`` are wildcards, as in IAM.

    With ``topics``, the default of ``queues`` is none.
    """

    actions: tuple[str, ...] = ("*",)
    queues: tuple[str, ...] = _NOT_GIVEN
    topics: tuple[str, ...] | None = None

    def __post_init__(self) -> None:
        if self.topics is not None and self.queues is _NOT_GIVEN:
            msgspec.structs.force_setattr(self, "queues", ())

    @property
    def covered_topics(self) -> tuple[str, ...]:
        """Without ``topics``, only full access covers topics. Such a key could already read any message."""
        if self.topics is None:
            return ("*",) if "*" in self.actions and "*" in self.queues else ()
        return self.topics


class AccessKeyRecord(StoredRecord, frozen=True):
    """The secret is either in ``secret`` or, encrypted, in ``sealed``.

    ``user``: the last part of the principal's ARN. ``account``: "" means the managers' own account. The limits
    apply in each manager separately; 0 means the manager's default.
    ``created_ms`` rises whenever the key loses a right (metadata/key_changes.py), and ``first_created_ms`` then keeps
    its first value. ``expires_ms``: Unix time; 0 means never. ``successor``: the id of the key that has replaced it.
    """

    access_key_id: str
    user: str
    secret: str = ""
    sealed: str = ""
    account: str = ""
    grants: tuple[Grant, ...] = (Grant(),)
    requests_per_second: int = 0
    connections_max: int = 0
    created_ms: int = 0
    bytes_per_second: int = 0
    expires_ms: int = 0
    first_created_ms: int = 0
    successor: str = ""

    @property
    def born_ms(self) -> int:
        return self.first_created_ms or self.created_ms

    def __repr__(self) -> str:
        return f"AccessKeyRecord({self.access_key_id!r}, user={self.user!r})"


class OperatorRecord(StoredRecord, frozen=True):
    """A person or a script that may use the admin API. The token itself is stored nowhere.

    ``sign_outs``: how often the operator has ended all sessions of the console.
    """

    role: Role
    token_sha256: str
    created_ms: int = 0
    sign_outs: Count = 0


def token_digest(token: str) -> str:
    """Needs no salt: a token has 256 random bits, so nobody can guess it."""
    return hashlib.sha256(token.encode("utf-8", "surrogateescape")).hexdigest()


def queue_key(name: str) -> str:
    return f"queues/{name}"


def meta_key(queue_id: str) -> str:
    return f"meta/{queue_id}"


def shard_record_key(shard: ShardKey) -> str:
    return f"shards/{shard}"


def tombstone_key(queue_id: str) -> str:
    return f"graves/{queue_id}"


def deletion_key(name: str) -> str:
    return f"deletions/{zlib.crc32(name.encode()) % DELETION_KEYS_MAX:03x}"


def reservation_key(name: str) -> str:
    return f"restores/{name}"


def manager_key(manager: str) -> str:
    return f"managers/{manager}"


def node_key(node: str) -> str:
    return f"nodes/{node}"


def latency_key(manager: str) -> str:
    return f"latency/{manager}"


def node_drain_key(node: str) -> str:
    return f"drains/node/{node}"


def region_drain_key(region: str) -> str:
    return f"drains/region/{region}"


def move_slot_key(number: int) -> str:
    return f"promotions/{number}"


def store_age_key(node: str) -> str:
    return f"ages/{node}"


def lost_node_key(node: str) -> str:
    return f"lost/{node}"


def cut_key(shard: ShardKey, version: int) -> str:
    return f"{CUTS_PREFIX}{shard}/{version}"


CUTS_PREFIX = "cuts/"
RECOVERY_KEY = "recovery/last"
CLUSTER_VERSION_KEY = "cluster/version"
BALANCE_SLOT_KEY = "promotions/balance"


def access_key_key(access_key_id: str) -> str:
    return f"keys/{access_key_id}"


def operator_key(operator: str) -> str:
    return f"operators/{operator}"


encode_plainly = msgspec.json.Encoder(order="deterministic").encode


def encode_record(record: object) -> bytes:
    if type(record) is QueueMetadata and record.compressed:
        others = dict(record.attributes)
        subscriptions = {name: others.pop(name) for name in record.attributes if name.startswith(SUBSCRIPTION_PREFIX)}
        others[SUBSCRIPTION_PREFIX] = _compressed(encode_plainly(subscriptions))
        record = msgspec.structs.replace(record, attributes=others)
    return encode_plainly(record)


@lru_cache(maxsize=2)  # One change is encoded for its limit, for etcd and for the log.
def _compressed(data: bytes) -> str:
    return base64.b64encode(zlib.compress(data, zlib.Z_BEST_SPEED)).decode()


def decode_record[T](kind: type[T], key: str, value: bytes) -> T:
    """Raises UnreadableValueError."""
    try:
        record = msgspec.json.decode(value, type=kind)
        if isinstance(record, QueueMetadata) and (text := record.attributes.pop(SUBSCRIPTION_PREFIX, "")):
            record.attributes.update(msgspec.json.decode(zlib.decompress(base64.b64decode(text)), type=dict[str, str]))
    except (*DECODING_ERRORS, ValueError, zlib.error) as error:
        raise unreadable(key, kind.__name__, str(error)) from error
    return record


def found_or_empty[T](kind: type[T], key: str, outcome: Outcome) -> tuple[T, int]:
    """The record that a transaction has read, and its mod_revision. Raises UnreadableValueError."""
    item = outcome.found.get(key)
    return (kind(), ABSENT) if item is None else (decode_record(kind, key, item.value), item.mod_revision)


def compare_and_swap(key: str, revision: int, record: StoredRecord) -> Transaction:
    """Writes the record if the key has this mod_revision. Reads the key in either case."""
    return Transaction([Compare(key, revision)], [Put(key, encode_record(record))], [key])


def decode_shard(key: str, value: bytes) -> ShardRecord:
    """Raises UnreadableValueError, also for a record without replicas: no manager could own such a shard."""
    record = decode_record(ShardRecord, key, value)
    if not record.replicas:
        raise unreadable(key, "ShardRecord", "it names no replicas")
    return msgspec.structs.replace(record, replicas=_shared(record.replicas))


@lru_cache(SHARED_SETS_MAX)
def _shared(replicas: tuple[ReplicaId, ...]) -> tuple[ReplicaId, ...]:
    """One object for all shards on the same nodes. With many busy shards, cache misses are a manager's main cost."""
    return replicas


def check_name(name: str, queue: QueueMetadata) -> None:
    """Raises UnreadableValueError if the queue that was found under ``name`` has another name."""
    if queue.name != name:
        raise unreadable(queue_key(name), "id of that queue", f"it is the id of {queue.name}")


def decode_queue_id(key: str, value: bytes) -> str:
    """Raises UnreadableValueError. Whitespace around the id is ignored: some tools add a line end."""
    value = value.strip()
    queue_id = value.decode(errors="replace")
    if not _QUEUE_ID.fullmatch(queue_id):
        raise unreadable(key, "queue id", "a queue id has 16 hexadecimal digits, in lower case")
    return queue_id


def check_key(kind: str, name: str) -> None:
    """Raises UnreadableValueError if ``name`` is not a valid id for keys of this kind."""
    pattern = _NAME_PATTERNS.get(kind)
    if pattern is not None and not pattern.fullmatch(name):
        raise UnreadableValueError(f"etcd key {kind}/{name} belongs to no queue: {name} is not the id of one")


def unreadable(key: str, expected: str, reason: str) -> UnreadableValueError:
    return UnreadableValueError(f"etcd key {key} holds no {expected}: {reason}")
