"""How a state machine reads those rows of its checkpoint that it does not keep in memory."""

from __future__ import annotations

from typing import NamedTuple, Protocol

from shadow_nodes.core.store_interface import Store
from shadowq.protocol.commands import ShardKey
from shadowq.protocol.errors import UnreadableError
from shadowq.protocol.limits import KIB

READ_AHEAD_BYTES_MAX = 256 * KIB


class RowReader(Protocol):
    def read(self, kind: int, key: int) -> bytes:
        """A row that must exist. Raises CorruptError, UnreadableError, OSError."""

    def read_ahead(self, kind: int, keys: list[int]) -> dict[int, bytes]:
        """Some of these rows, the first ones first."""


class StoredRows(NamedTuple):
    """The rows of one shard in a store."""

    store: Store
    shard: ShardKey

    def read(self, kind: int, key: int) -> bytes:
        value = self.store.read_row(self.shard, kind, key)
        if value is None:
            raise UnreadableError(f"shard {self.shard}: row ({kind}, {key}) is not in the store")
        return value

    def read_ahead(self, kind: int, keys: list[int]) -> dict[int, bytes]:
        return self.store.read_ahead(self.shard, kind, keys, READ_AHEAD_BYTES_MAX)


class NoRows:
    """For a machine that makes no checkpoints, and so keeps everything in memory."""

    def read(self, kind: int, key: int) -> bytes:
        raise UnreadableError(f"row ({kind}, {key}) was not kept: this machine has no store")

    def read_ahead(self, kind: int, keys: list[int]) -> dict[int, bytes]:
        return {}
