"""Sends the messages of an undo or a replay in batches, at a rate, and again after an unknown outcome."""

import asyncio
import time
from collections.abc import Awaitable, Callable
from functools import partial

from distribution_manager.admin.operation_log.log_reader import IncompleteError
from distribution_manager.core.limits import MESSAGES_PER_ACCEPT_MAX
from distribution_manager.service.errors import QueueUnavailableError
from shadowq.protocol.commands import OutboxMessage, memory_bytes
from shadowq.protocol.limits import ENTRY_BYTES_MAX

RETRY_SECONDS = 1.0
TRIES_MAX = 20
BATCHES_PER_SECOND_MIN = 5


async def until_answered(send: Callable[[], Awaitable[None]]) -> None:
    """Raises what ``send`` does, but QueueUnavailableError only after many attempts."""
    for number in range(1, TRIES_MAX + 1):
        try:
            return await send()
        except QueueUnavailableError as error:
            if number == TRIES_MAX or isinstance(error, IncompleteError):
                raise
            await asyncio.sleep(RETRY_SECONDS)


class Batches:
    """``send`` stores a batch once, however often it is called. ``rate`` is in messages per second, or 0 for any.

    The methods raise what ``until_answered`` does.
    """

    def __init__(self, send: Callable[[list[OutboxMessage]], Awaitable[None]], rate: int = 0) -> None:
        self._send, self._rate = send, rate
        self._count_max = min(MESSAGES_PER_ACCEPT_MAX, max(1, rate // BATCHES_PER_SECOND_MIN) if rate else 1 << 30)
        self.waiting: list[OutboxMessage] = []
        self._waiting_bytes = 0
        self._due_s = 0.0

    async def add(self, message: OutboxMessage) -> None:
        size_bytes = memory_bytes(message.content)
        is_full = len(self.waiting) >= self._count_max or self._waiting_bytes + size_bytes > ENTRY_BYTES_MAX // 2
        # Within a batch, a shard skips a message whose number does not rise.
        if is_full or (self.waiting and message.number < self.waiting[-1].number):
            await self.flush()
        self.waiting.append(message)
        self._waiting_bytes += size_bytes

    async def flush(self) -> None:
        if not self.waiting:
            return
        if self._rate:
            await asyncio.sleep(self._due_s - time.monotonic())
            self._due_s = time.monotonic() + len(self.waiting) / self._rate
        await until_answered(partial(self._send, self.waiting))
        self.waiting, self._waiting_bytes = [], 0
