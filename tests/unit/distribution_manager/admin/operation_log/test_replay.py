"""If the target refuses messages, the replay reports that, and the entry at which to continue."""

from __future__ import annotations

import math
from collections.abc import AsyncIterator
from typing import Any

from distribution_manager.admin.operation_log.log_reader import LoggedEntry
from distribution_manager.admin.operation_log.replay import _Replay
from shadowq.protocol.commands import Content, Entry, Operation, Refusal, Send, Session
from tests.unit.distribution_manager.memory_manager import start_memory_manager


class Log:
    """Entries 5 to 7 of a queue's log. Each entry has one message."""

    async def entries(self, after_seq: int, end_seq: int) -> AsyncIterator[LoggedEntry]:
        for seq in range(after_seq + 1, end_seq + 1):
            operation = Operation(0, seq, Send([Content(str(seq))]))
            yield LoggedEntry(Entry(1, seq, 1_000, [Session(1, 1)], [operation]), {}, {})


async def test_refused_messages_are_not_counted_as_replayed() -> None:
    manager = await start_memory_manager()
    target = await manager.queues.create_queue("copy", {}, {})
    written: list[dict[str, Any]] = []

    async def write(value: dict[str, Any]) -> None:
        written.append(value)

    def replay() -> _Replay:
        return _Replay(manager.queues, target, "0" * 16, write, rate=0, dry_run=False)

    log: Any = Log()
    manager.refusal = Refusal.NO_ROOM
    await replay().run(log, 5, 7, math.inf)
    assert written[-1]["type"] == "failed"
    assert "nearly full" in written[-1]["text"]
    assert written[-1]["next"] == 5
    manager.refusal = None
    for _ in range(2):
        await replay().run(log, 5, 7, math.inf)
        assert written[-1] == {"type": "end", "next": 8, "messages": 3, "left_out": 0, "purges": 0}
        assert (await manager.queues.counts(target)).waiting == 3, "each message once"
    await manager.close()
