"""The state of the nodes' data at rest."""

from typing import Final, TypedDict

NODE_STORAGE_PATH: Final = "/storage"
"""At a node. GET answers a NodeStorage. POST starts a scrub first."""
PLAIN: Final = "none"
"""In the place of a key's id."""


class LostMessage(TypedDict):
    queue: str
    id: str


class ScrubProgress(TypedDict):
    began_ms: int
    read_bytes: int
    shards: int
    shards_done: int


class NodeStorage(TypedDict):
    """``scrubbed_ms``: when the last complete scrub began. ``damaged``: records that wait for their repair.

    ``repaired`` counts records since the node started, ``resynced`` replicas. ``lost``: damaged on every replica.
    ``key``: the id of the first one in its file, or "none". ``keys_in_use``: those that its stored data may have.
    ``keys``: all that it has loaded. ``key_file_problem``: why it has not loaded the file as it is now, or "".
    ``damaged_histories``: queues whose history it dropped in the last day, since no replica had an entry intact.
    """

    node: str
    store_bytes: int
    scrubbed_ms: int | None
    scrub: ScrubProgress | None
    scrub_is_overdue: bool
    damaged: int
    repaired: int
    resynced: int
    lost: list[LostMessage]
    damaged_histories: list[str]
    key: str
    keys: list[str]
    key_file_problem: str
    keys_in_use: list[str]


class Storage(TypedDict):
    """``silent``: nodes that are unreachable."""

    nodes: list[NodeStorage]
    silent: list[str]


class EtcdEncryption(TypedDict):
    """``first_keys``: by manager. ``records``: how many access keys, and queues with schedules, have each key.

    ``keys``: all that the managers have loaded.
    """

    first_keys: dict[str, str]
    keys: list[str]
    records: dict[str, int]
