"""If the target refuses messages, the replay reports that, and the entry at which to continue."""

from __future__ import annotations

import math
from collections.abc import AsyncIterator
from functools import partial

import pytest

from distribution_manager.admin.operation_log import batches
from distribution_manager.admin.operation_log.log_api import Lines, Range
from distribution_manager.admin.operation_log.log_reader import LoggedEntry
from distribution_manager.admin.operation_log.replay import _Replay
from distribution_manager.admin.operation_log.selection import Wanted
from shadowq.protocol.commands import Content, Entry, Operation, Refusal, Send, Session
from shadowq.protocol.errors import RejectedError
from tests.unit.distribution_manager.memory_manager import start_memory_manager


class Log:
    """Entries 5 to 7 of a queue's log. Each entry has one message."""

    async def between(self, after_seq: int, end_seq: int) -> AsyncIterator[LoggedEntry]:
        for seq in range(after_seq + 1, end_seq + 1):
            operation = Operation(0, seq, Send([Content(str(seq))]))
            yield LoggedEntry(Entry(1, seq, 1_000, [Session(1, 1)], [operation]), {}, {})


class Out(Lines):
    async def write(self, line):
        self.last = line


async def test_refused_messages_are_not_counted_as_replayed(monkeypatch) -> None:
    monkeypatch.setattr(batches, "RETRY_SECONDS", 0)
    manager = await start_memory_manager()
    source, target = [await manager.queues.create_queue(name, {}, {}) for name in ("orders", "copy")]
    out, log = Out(), Log()

    async def replay() -> None:
        sending = batches.Batches(partial(manager.queues.accept, target, "replay/" + "0" * 16))
        await _Replay(manager.queues, source, out, sending, Wanted()).run(log, Range(5, 7, math.inf, 1, 7, 0))

    manager.refusal = Refusal.NO_ROOM
    with pytest.raises(RejectedError, match="nearly full"):
        await replay()
    assert out.next_seq() == 5
    manager.refusal = None
    for _ in range(2):
        await replay()
        assert (out.last["type"], out.last["next"], out.last["messages"], out.last["left_out"]) == ("end", 8, 3, 0)
        assert (await manager.queues.counts(target)).waiting == 3, "each message once"
    await manager.close()
