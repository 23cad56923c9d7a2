"""A cluster of an older release that was stopped as a whole, at the moment when this release is started on its data."""

from __future__ import annotations

from msgspec.structs import replace

from distribution_manager.core.etcd.records import encode_record, shard_record_key
from shadowq.protocol.commands import (
    Command,
    Configure,
    Content,
    Entry,
    Operation,
    Send,
    Session,
    Settings,
    Upgrade,
    encode,
)
from shadowq.protocol.node_messages import LOG_START, Append, Fence, Hello, Token
from shadowq.protocol.versions import NEWEST, OLDEST_DATA
from tests.simulation.cluster.cluster import SHARD
from tests.simulation.cluster.process import EPOCH_MS
from tests.simulation.cluster.virtual_cluster import World

OLD_TOKEN = Token(1, 0)
"""Also that of tests/unit/shadow_nodes/recorded_logs/."""


def old_log(version: int, *bodies: str) -> list[bytes]:
    """Return the log that an owner at this version makes of these sends."""
    commands: list[Command] = [Upgrade(version)] if version > OLDEST_DATA else []
    commands += [Configure(Settings(version=1)), *(Send([Content(body)]) for body in bodies)]
    return [
        encode(Entry(OLD_TOKEN.epoch, seq, EPOCH_MS, [Session(1, 0)], [Operation(0, seq, command)]))
        for seq, command in enumerate(commands, 1)
    ]


class _OldOwner:
    """The link over which the log reaches a node."""

    number = -1

    def send(self, *_: object) -> None:
        """The owner is stopped before it reads an answer."""


class StoppedWorld(World):
    """etcd is at ``version``. The replicas hold ``log``, but have not heard that its last entry is committed.

    ``lacking``: by node, how many of the last entries it has missed.
    """

    def __init__(
        self, version: int, log: list[bytes], lacking: dict[str, int] | None = None, *, managers: int = 2, **more
    ) -> None:
        super().__init__(managers, version=version, **more)
        self.write_key(shard_record_key(SHARD), encode_record(replace(self.record, epoch=OLD_TOKEN.epoch)))
        for name in "abc":
            node, link, entries = self.nodes[name], _OldOwner(), log[: len(log) - (lacking or {}).get(name, 0)]
            node.accepted(link, Hello(OLDEST_DATA, "test", "old", 1, name, NEWEST))
            append = Append(SHARD, OLD_TOKEN, LOG_START, entries, len(entries) - 1, want_results=False)
            node.received(link, [Fence(SHARD, OLD_TOKEN), append])
            node.disconnected(link)
