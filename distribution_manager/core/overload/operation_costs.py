"""What an operation costs its path, in bytes, and its priority there.

Model: a receive costs what it will bring back. While a shard has no backlog, that is no more than was sent, and its
receives wait at the owner for free. With a backlog, the owner returns them (Verdict.BACKLOG). They are then *metered*,
and do not wait for messages, until one comes back empty. Large results over a congested link have the same effect.
"""

from __future__ import annotations

from typing import NamedTuple

from msgspec.structs import replace

from distribution_manager.core.limits import DEPENDENCY_WEIGHT_BYTES
from distribution_manager.core.overload.fair_queue import BACKGROUND, DELETES, RECEIVES, SENDS
from shadowq.protocol.commands import (
    FINGERPRINT_BYTES,
    Accept,
    Cancel,
    ChangeVisibility,
    Command,
    Delete,
    Describe,
    Recall,
    Receive,
    Report,
    Send,
    ShardKey,
    Submit,
    Summary,
    memory_bytes,
    total_memory_bytes,
    weight_bytes,
)
from shadowq.protocol.limits import KIB, MESSAGE_WEIGHT_BYTES

OPERATION_BYTES = 256
"""For its ids, and for the work that does not depend on its size."""
SIZE_SMOOTHING = 0.25
CONGESTED_RESULT_BYTES_MAX = 512 * KIB
"""Or one message. A window cannot hold back a part of a result, and one that comes too late has used the link, and its
messages' receive counts, for nothing."""
NEARBY_RESULT_SHARE = 1 / 8
"""A result from this region's replica crosses no link and is not written. At its full cost, consumers in one region
could not keep up with producers in three, since each manager's window gets about the same share."""


def priority_of(command: Command | None) -> int:
    if isinstance(command, Send):
        return SENDS
    return RECEIVES if type(command) is Receive else BACKGROUND if type(command) is Accept else DELETES


def size_of(command: Command | None) -> int:  # noqa: PLR0911 - a table
    """What it counts against windows and entries. 0: flow control does not hold it back."""
    if isinstance(command, Send):
        if type(command) is not Submit:
            return weight_bytes(command.messages)
        dependencies = sum(len(item.task.after) for item in command.messages if item.task)
        return weight_bytes(command.messages) + DEPENDENCY_WEIGHT_BYTES * dependencies
    if type(command) is Receive:
        return 0
    if isinstance(command, Delete):
        return MESSAGE_WEIGHT_BYTES * len(command.handles) + sum(map(len, command.results))
    if isinstance(command, Accept):
        return weight_bytes([item.content for item in command.messages])
    if isinstance(command, ChangeVisibility):
        return MESSAGE_WEIGHT_BYTES + sum(map(len, command.progress))
    if isinstance(command, Report):
        return MESSAGE_WEIGHT_BYTES + sum(len(one.text + one.error + one.traceback) for _, _, one in command.reports)
    if isinstance(command, Cancel | Describe):
        return sum(len(name) + len(group_id) for name, group_id in command.references)
    return MESSAGE_WEIGHT_BYTES if type(command) is Recall else 0


def result_cost(size_bytes: float, is_nearby: bool) -> int:
    return OPERATION_BYTES + int(NEARBY_RESULT_SHARE * size_bytes if is_nearby else size_bytes)


def held_bytes(command: Command | None) -> int:
    """The memory of its messages."""
    if isinstance(command, Send):
        return total_memory_bytes(command.messages)
    return sum(memory_bytes(message.content) for message in command.messages) if type(command) is Accept else 0


class _Expected(NamedTuple):
    """``size_bytes``: for each message that is asked for. ``message_bytes``: for each that comes."""

    size_bytes: float
    message_bytes: float
    is_nearby: bool = False


class ReceiveSizes(dict[ShardKey, _Expected]):
    """For the shards whose receives are metered."""

    def cost_of(self, shard: ShardKey, command: Receive) -> int:
        size_bytes, message_bytes, is_nearby = self[shard]
        return result_cost(max(command.max_messages * size_bytes, message_bytes), is_nearby)

    def shortened(self, shard: ShardKey, command: Receive) -> Receive:
        """For a congested link. The calls that a bundle loses run alone, as when it finds too few messages."""
        size_bytes, message_bytes, _ = self[shard]
        count = max(1, int(CONGESTED_RESULT_BYTES_MAX / max(1, size_bytes, message_bytes)))
        if count >= command.max_messages:
            return command
        return replace(command, max_messages=count, calls=command.calls[: count * FINGERPRINT_BYTES])

    def are_nearby(self, shard: ShardKey) -> bool:
        return shard in self and self[shard].is_nearby

    def hear_backlog(self, shard: ShardKey, summary: Summary) -> None:
        if summary.held:
            mean_bytes = summary.held_bytes / summary.held
            self.setdefault(shard, _Expected(mean_bytes, mean_bytes))

    def hear_result(self, shard: ShardKey, size_bytes: int, asked: int, got: int, is_nearby: bool) -> None:
        if size_bytes:
            before = self[shard].size_bytes if shard in self else size_bytes / asked
            smoothed = before + SIZE_SMOOTHING * (size_bytes / asked - before)
            self[shard] = _Expected(smoothed, size_bytes / got, is_nearby)
