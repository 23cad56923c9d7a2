"""If the target refuses messages, the replay reports that, and the entry at which to continue."""

from __future__ import annotations

import math
from collections.abc import AsyncIterator
from functools import partial

import pytest

from distribution_manager.admin.operation_log import batches
from distribution_manager.admin.operation_log.log_api import Lines, Range
from distribution_manager.admin.operation_log.log_reader import Extent, IncompleteError, LoggedEntry
from distribution_manager.admin.operation_log.replay import _Replay
from distribution_manager.admin.operation_log.selection import Wanted
from shadowq.protocol.commands import Content, Entry, Operation, Refusal, Send, Session
from shadowq.protocol.errors import RejectedError
from tests.unit.distribution_manager.memory_manager import start_memory_manager


class Log:
    """Entries 5 to 7 of a queue's log. Each entry has one message."""

    horizon_ms = gap_until_ms = 0

    async def extent(self, since_ms: int) -> Extent:
        return Extent(4, 7, 4, 3_600_000)

    async def between(self, after_seq: int, end_seq: int, accepts_gaps: bool) -> AsyncIterator[LoggedEntry]:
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
        await _Replay(manager.queues, source, target, out, sending, Wanted()).run(log, Range(5, 7, math.inf, 1, 7, 0))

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


async def test_a_replay_needs_the_undos_since_its_first_entry() -> None:
    manager, out, wanted = await start_memory_manager(), Out(), Range(5, 7, math.inf, 1, 7, 0)
    queue = await manager.queues.create_queue("q", {}, {})
    replay = partial(_Replay, manager.queues, queue, queue, out, None, Wanted())
    with pytest.raises(IncompleteError, match="undos in q begins at 1970-01-01T01"):
        await replay(home=Log()).run(Log(), wanted, 1)
    await replay(home=Log(), accepts_gaps=True).run(Log(), wanted, 1)
    assert out.last["messages"] == 3
    await manager.close()
