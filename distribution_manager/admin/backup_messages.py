"""What ``shadowq backup`` and ``shadowq restore`` exchange with a manager, as msgpack. Requests may be repeated."""

from collections.abc import Iterable
from typing import Final

import msgspec

from distribution_manager.core.etcd.records import (
    AccessKeyRecord,
    OperatorRecord,
    QueueMetadata,
    access_key_key,
    operator_key,
)
from distribution_manager.core.metadata.revocations import Credential
from shadowq.protocol.copies import Loaded
from shadowq.protocol.errors import ProtocolError
from shadowq.protocol.limits import KIB
from shadowq.protocol.node_messages import LOG_START, Position

LOG_BEGINS_LATER: Final = "the node's log begins later"
MARKS_MAX: Final = 25
"""In one request. The manager works on them all at once."""
BRIEF_BYTES_MAX: Final = 256 * KIB
"""Many copies of up to this size may be under way at once."""
SNAPSHOTS_MAX: Final = 2
"""At a time. A node serves four, and repairs need some."""


class Access(msgspec.Struct, frozen=True):
    """Who may use the cluster. ``operators``: by name. ``revoked``: see metadata/revocations.py."""

    keys: list[AccessKeyRecord] = []
    operators: dict[str, OperatorRecord] = {}
    revoked: list[str] = []

    def credentials(self) -> dict[str, Credential]:
        """Returns them by their keys in etcd."""
        found: dict[str, Credential] = {access_key_key(key.access_key_id): key for key in self.keys}
        return found | {operator_key(name): record for name, record in self.operators.items()}

    @classmethod
    def of(cls, credentials: dict[str, Credential], revoked: Iterable[str] = ()) -> Access:
        keys = [one for one in credentials.values() if isinstance(one, AccessKeyRecord)]
        operators = {key.partition("/")[2]: one for key, one in credentials.items() if isinstance(one, OperatorRecord)}
        return cls(keys, operators, sorted(revoked))


class Catalog(msgspec.Struct, frozen=True):
    """What etcd had at one revision, soon after ``unix_ms``.

    ``restoring``: the names that are reserved. ``unreadable``: why records are left out.
    ``stores``: the origins of the linked nodes' stores, which tell this cluster from one that was restored from it.
    """

    unix_ms: int
    version: int
    queues: list[QueueMetadata]
    access: Access
    restoring: list[str]
    unreadable: list[str]
    stores: list[str] = []


class RestoredQueue(QueueMetadata, frozen=True):
    """``target_creators``: by name, the ``creator`` of each queue that was open to this one at the backup."""

    target_creators: dict[str, str] = {}


class Mark(msgspec.Struct, frozen=True):
    """The shard's log has all acknowledged operations up to ``seq``. ``nodes`` have that entry, the nearest first.

    ``last``: that entry, if the log of one of them ends with it. The entries up to ``ended_seq`` have left the queue's
    history. Those up to ``aging_seq`` have left it, or have spent half of their time there. ``erased_seq``: the entry
    that has last erased the history, or 0.
    """

    unix_ms: int
    seq: int = 0
    nodes: list[str] = []
    messages: int = 0
    deleted: bool = False
    last: Position = LOG_START
    ended_seq: int = 0
    aging_seq: int = 0
    erased_seq: int = 0


class LoadAnswer(msgspec.Struct, frozen=True):
    """``loaded``: the state on which all replicas agree."""

    unix_ms: int
    loaded: Loaded


def decode[T](data: bytes, kind: type[T]) -> T:
    """Raises ProtocolError."""
    try:
        return msgspec.msgpack.decode(data, type=kind)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise ProtocolError(f"not a {kind.__name__} of this release: {error}") from error
