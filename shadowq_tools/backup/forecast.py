"""Counts what a restore would bring back. It rebuilds each shard's state in this process, and writes nothing."""

from typing import NamedTuple

from shadow_nodes.core.machine import Machine
from shadow_nodes.core.machine.checkpoints.rows import READ_ON_DEMAND
from shadowq.protocol import moves
from shadowq.protocol.browsing import Browse, Cursor, Filter
from shadowq.protocol.commands import decode_entry
from shadowq.protocol.limits import EXPIRE_PER_ENTRY_MAX, MIB
from shadowq_tools.backup.manifest import ShardCopy
from shadowq_tools.backup.repository import Repository
from shadowq_tools.backup.restore_plan import ShardPlan
from shadowq_tools.backup.work import Work

REBUILT_BYTES_MAX = 64 * MIB
"""A larger shard is not held in memory, so the backup's own estimate stands in."""


class Forecast(NamedTuple):
    """``expired`` of the ``messages`` are past their deadline. Unless ``is_exact``, that is only a lower bound."""

    messages: int
    expired: int
    is_exact: bool


class _Rows(dict[tuple[int, int], bytes]):
    def read(self, kind: int, key: int) -> bytes:
        return self[kind, key]

    def read_ahead(self, kind: int, keys: list[int]) -> dict[int, bytes]:
        return {}


def forecast(repository: Repository, shards: list[tuple[ShardPlan, ShardCopy]], unix_ms: int, work: Work) -> Forecast:
    """Return what one queue would have if it were restored at this time."""
    messages, expired, is_exact = 0, 0, True
    for plan, copy in shards:
        if plan.snapshot.size_bytes + sum(piece.size_bytes for piece in plan.log) > REBUILT_BYTES_MAX:
            messages, is_exact = messages + copy.messages, False
        else:
            machine = _rebuilt(repository, plan)
            messages, expired = messages + machine.messages(), expired + _expired(machine, unix_ms)
        work.advance(1)
    return Forecast(messages, expired, is_exact)


def _rebuilt(repository: Repository, plan: ShardPlan) -> Machine:
    rows = _Rows(((kind, key), value) for chunk in plan.snapshot.chunks for kind, key, value in repository.rows(chunk))
    loaded = ((kind, key, rows[kind, key]) for kind, key in sorted(rows) if kind not in READ_ON_DEMAND)
    machine = Machine.load(plan.snapshot.checkpoint, loaded, rows)
    for piece in plan.log:
        for item in repository.entries(piece):
            if machine.applied.seq < item.seq <= plan.end_seq:
                machine.apply(decode_entry(item.data), wants_results=False)
    return machine


def _expired(machine: Machine, unix_ms: int) -> int:
    """A dead letter's deadline has no effect where it is."""
    count = 0
    cursor: Cursor | None = Cursor()
    while cursor is not None:
        page = machine.page(Browse(0, cursor, Filter(), EXPIRE_PER_ENTRY_MAX, True), machine.now_ms)
        contents = (one.message.content for one in page.found if not one.message.source)
        count, cursor = (
            count + sum(moves.is_too_late(moves.Move.RESTORE, one, unix_ms) for one in contents),
            page.cursor,
        )
    return count
