"""An undo of a log whose times go back, as they do when the clocks are corrected."""

from __future__ import annotations

from types import SimpleNamespace

from distribution_manager.admin.operation_log.log_reader import Extent, LoggedEntry
from distribution_manager.admin.operation_log.selection import Wanted
from distribution_manager.admin.operation_log.undo import _Undo
from shadowq.protocol.commands import Content, Entry, Operation, Send, Session, Tick
from shadowq.protocol.history import OF_ENTRY, Fate, Happened
from tests.unit.distribution_manager.admin.operation_log.test_replay import Out
from tests.unit.distribution_manager.memory_manager import start_memory_manager


def logged(seq, time_ms, command, *fates):
    entry = Entry(1, seq, time_ms, [Session(1, 0)], [Operation(0, 7, command)])
    return LoggedEntry(entry, {OF_ENTRY: Happened([(fate, 5, (1, 7, 0), "") for fate in fates], 0, 0)}, {})


async def test_an_entry_that_is_dated_too_late_hides_no_later_deletion():
    async def between(after_seq, end_seq, accepts_gaps):
        yield logged(1, 9_000, Tick())
        yield logged(2, 1_000, Send([Content("lost")]), Fate.ARRIVED)
        yield logged(3, 2_000, Tick(), Fate.DELETED)

    async def extent(since_ms):
        return Extent(0, 3, 0)

    manager, out = await start_memory_manager(), Out()
    queue = await manager.queues.create_queue("orders", {}, {})
    readers = {queue.home: SimpleNamespace(between=between, extent=extent, gap_until_ms=0)}
    undo = _Undo(manager.queues, queue, readers, out, accepts_gaps=False)
    await undo.run({queue.home: await undo.plan(queue.home, Wanted(500, 3_000))}, 0, dry_run=True)
    assert out.last["messages"] == 1
    await manager.close()
