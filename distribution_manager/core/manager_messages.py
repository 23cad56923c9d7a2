"""Messages between managers.

Model: each manager dials every other one, with one WebSocket each. The dialling manager asks, the other one answers
with the same request number. A frame holds a list of messages.
"""

import enum

import msgspec

from distribution_manager.core.etcd.records import ManagerProcess
from shadowq.protocol.commands import Command, Result, ShardKey, Summary, Value
from shadowq.protocol.node_messages import Faults
from shadowq.protocol.saturation import Saturation
from shadowq.protocol.value import peer_decoder


class Greeting(Value, frozen=True, tag=1):
    """The first message of either side. The sender knows the versions from ``version`` to ``newest``: versions.py."""

    version: int
    cluster: str
    manager: str
    process_id: int
    region: str
    newest: int = 0


class ManagerPing(Value, frozen=True, tag=2):
    sent_at: int


class ManagerPulse(Value, frozen=True, tag=10):
    """A quick heartbeat, and its answer: see link_health/heartbeats.py. An empty one answers a part of a frame."""

    sent_at: int | None = None
    padding: bytes = b""


class OwnerLoad(Value, frozen=True):
    """``operations``: per second, on the shards that a manager owns. ``gives``: it has shards for a less busy one."""

    shares_port: bool
    operations: float = 0.0
    gives: bool = False


class ManagerLoad(Value, frozen=True):
    """See moves/owner_balancer.py and load/node_rates.py."""

    owner: OwnerLoad
    node_rates: dict[str, int]


class NodeView(Value, frozen=True):
    incarnation: str
    has_room: bool
    faults: Faults
    queued_ms: float = 0.0
    """See RoundTrip."""
    trails: bool = False
    """Whether floods should leave it room to catch up: see routing/path.py."""


class View(Value, frozen=True):
    """See health_reports.py. ``nodes``: those linked to the sender. ``stalled``: its shards that make no progress."""

    nodes: dict[str, NodeView]
    has_etcd: bool
    stalled: tuple[ShardKey, ...]
    cpu: float = 0.0
    saturations: tuple[Saturation, ...] = ()
    shards_revision: int = 0
    """Of the newest shard record that the sender has read."""
    reserved: bool = True
    """Release 0.6 sends True in this position, so a new field here would read that as its value."""


class ManagerPong(Value, frozen=True, tag=3):
    sent_at: int
    load: ManagerLoad
    view: View


class Origin(Value, frozen=True):
    """The client's request from which an operation comes. It is for logs, traces and counts of requests.

    ``client``: an IP address. ``prefix`` is random for each manager process, which counts its requests by ``number``.
    ``trace``: see shadowq/telemetry/tracing.py; "" if the request is not traced.
    ``bundled``: the numbers of further requests that share the operation: see frontends/sqs/request_bundling.py.
    """

    client: str = ""
    prefix: str = ""
    number: int = 0
    trace: str = ""
    bundled: tuple[int, ...] = ()

    @property
    def request_id(self) -> str:
        return request_id_of(self.prefix, self.number)


def request_id_of(prefix: str, number: int) -> str:
    """Return the request id that the client is told. It looks like a UUID."""
    return prefix + number.to_bytes(6).hex()


NO_ORIGIN = Origin()


class Forward(Value, frozen=True, tag=4):
    """Asks a shard's owner to carry out an operation. The answer is a Reply with the same ``request``.

    ``session``, ``counter``: the operation's id. ``command``: None asks for the Summary.
    ``deadline_ms``: Unix time after which the client has given up. The operation must not be sequenced later.
    ``wait_ms``: how long a receive may wait for messages. ``hops``: how often the message may be forwarded again.
    """

    request: int
    shard: ShardKey
    session: int
    counter: int
    answered_below: int
    deadline_ms: int
    wait_ms: int
    hops: int
    region: str
    """The region of the manager that the client has asked. Owners count their clients by region."""
    command: Command | None
    repeated: bool = False
    """The operation was sent to an owner before, which may have sequenced it."""
    left_ms: int = 0
    """The time left until the deadline. Managers' clocks may differ by more than that."""
    key: str = ""
    """The access key id that the client has signed with; "" if there was none."""
    origin: Origin = NO_ORIGIN
    unmetered: bool = False
    nearby: str = ""
    """For both, see Request."""


class Verdict(enum.IntEnum):
    DONE = 0
    NOT_OWNER = 1
    """Not applied here. ``Reply.owner`` is the owner, if its epoch is newer than the one that the asker knows."""
    RETRY = 2
    """May or may not have been applied: repeat the operation with the same id, here or at another manager."""
    EXPIRED = 3
    """The deadline has passed. The operation may or may not have been applied."""
    GONE = 4
    """The queue does not exist."""
    BACKLOG = 5
    """An unmetered receive was not applied. ``Reply.summary`` says what it would have found."""
    DELEGATED = 6
    """A receive has taken messages, which its ``nearby`` node was told to deliver. If they do not come, as RETRY."""


class Reply(Value, frozen=True, tag=5):
    """``usable_ms``: for how long after the Forward a receive's result may go to the client. None: no limit.

    ``may_find_more``, ``result_bytes`` and ``substitute``: see Request.
    """

    request: int
    verdict: Verdict
    result: Result | None = None
    summary: Summary | None = None
    epoch: int = 0
    owner: ManagerProcess | None = None
    usable_ms: int | None = None
    may_find_more: bool = False
    result_bytes: int = 0
    substitute: str | None = None


class Withdraw(Value, frozen=True, tag=7):
    """The client of this Forward has hung up. Its receive must not take messages any more."""

    request: int
    shard: ShardKey = ""
    """It is unused, and keeps its slot."""
    only_wait: bool = False
    """The client is still there, and only its wait ends."""


class Handoff(Value, frozen=True, tag=6):
    """The shard's owner asks the receiver to take the shard over. There is no answer.

    ``epoch``: the sender's. ``clients``: how much each region's clients use the shard (shard/traffic.py).
    """

    shard: ShardKey
    epoch: int
    clients: dict[str, float] = {}


class WhoOwns(Value, frozen=True, tag=8):
    """etcd does not tell the sender who owns these shards. The answer is Owners."""

    shards: list[ShardKey]
    are_stuck: bool = False
    """Requests wait for them, and the sender's links are impaired. Take them over if that is due."""


class Owners(Value, frozen=True, tag=9):
    """(shard, epoch, owner) of those that the sender's copy of etcd has."""

    owners: list[tuple[ShardKey, int, ManagerProcess | None]]


ManagerMessage = (
    Greeting | ManagerPing | ManagerPong | ManagerPulse | Forward | Reply | Withdraw | Handoff | WhoOwns | Owners
)

encode_manager_frame = msgspec.msgpack.Encoder().encode
decode_manager_frame = peer_decoder(list[ManagerMessage], "a frame of a manager")
