"""The bytes of messages that wait in this manager for their commit. Without a quorum, they wait until their deadline.

Invariant: a shard gets more only while it has no more than is free. So a few shards cannot take the room of all others.
"""

from __future__ import annotations

from distribution_manager.core.limits import WAITING_BYTES_MAX, WAITING_PER_SHARD_BYTES_MAX
from distribution_manager.core.routing.request import Request
from shadowq.protocol.commands import Accept, Send, ShardKey, memory_bytes
from shadowq.protocol.limits import KIB

COUNTED_BYTES_MIN = 2 * KIB
"""Smaller operations take less than their requests do, whose number has a bound."""


class WaitingBytes:
    def __init__(self) -> None:
        self._total = 0
        self._by_shard: dict[ShardKey, int] = {}

    def admit(self, request: Request) -> bool:
        """Whether there is room for it. If so, call ``release`` when it is finished."""
        command = request.command
        if isinstance(command, Send):
            size_bytes = sum(map(memory_bytes, command.messages))
        elif type(command) is Accept:
            size_bytes = sum(memory_bytes(message.content) for message in command.messages)
        else:
            return True
        if size_bytes < COUNTED_BYTES_MIN:
            return True
        of_shard, free_bytes = self._by_shard.get(request.shard, 0), WAITING_BYTES_MAX - self._total
        if of_shard + size_bytes > WAITING_PER_SHARD_BYTES_MAX or max(of_shard, size_bytes) > free_bytes:
            return False
        self._by_shard[request.shard] = of_shard + size_bytes
        self._total += size_bytes
        request.admitted_bytes = size_bytes
        return True

    def release(self, request: Request) -> None:
        if request.admitted_bytes:
            self._total -= request.admitted_bytes
            if left := self._by_shard.pop(request.shard) - request.admitted_bytes:
                self._by_shard[request.shard] = left
