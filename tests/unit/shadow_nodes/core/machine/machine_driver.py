"""Helpers for tests of the state machine: a shard that executes commands, and a store that keeps rows in a dict."""

from __future__ import annotations

from typing import Any

import pytest

from shadow_nodes.core.machine import Kind, Machine, outbox, state
from shadow_nodes.core.machine.commands import receiving
from shadow_nodes.core.machine.idempotency import session_results
from shadow_nodes.core.store_interface import Row, RowChanges
from shadowq.protocol.commands import (
    Command,
    Configure,
    Content,
    Entry,
    Operation,
    Result,
    Send,
    Session,
    Settings,
    decode_entry,
    encode,
)
from shadowq.protocol.errors import UnreadableError
from shadowq.protocol.node_messages import LOG_START, Position

START_MS = 1_700_000_000_000


class RowStore:
    """Rows in a dict. With ``lazy``, dropped ranges are deleted only by ``sweep``."""

    def __init__(self, lazy: bool = False) -> None:
        self.rows: dict[tuple[int, int], bytes] = {}
        self.position: Position = LOG_START
        self.lazy = lazy
        self.pending: list[tuple[int, int]] = []
        self.written = 0

    def write(self, position: Position, changes: RowChanges) -> None:
        self.position, puts = position, changes.all_puts
        self.pending += changes.drop
        if not self.lazy:
            self.sweep()
        for key in changes.deletes:
            self.rows.pop(key, None)
        for kind, number, value in puts:
            self.rows[(int(kind), number)] = value
        self.written += len(puts) + len(changes.deletes)

    def sweep(self) -> None:
        for kind, below in self.pending:
            for row in [row for row in self.rows if row[0] == kind and row[1] < below]:
                del self.rows[row]
        self.pending.clear()

    def read(self, kind: int, key: int) -> bytes:
        if (kind, key) not in self.rows:
            raise UnreadableError(f"row ({kind}, {key}) is not in the store")
        return self.rows[kind, key]

    def read_ahead(self, kind: int, keys: list[int]) -> dict[int, bytes]:
        return {key: self.rows[kind, key] for key in keys[:3] if (kind, key) in self.rows}

    def sorted_rows(self) -> list[Row]:
        return [(kind, key, value) for (kind, key), value in sorted(self.rows.items())]

    def load(self) -> Machine:
        return Machine.load(self.position, self.sorted_rows(), self)


class Shard:
    """Applies commands to a machine. Each call is one entry; all commands belong to one session."""

    def __init__(self, store: RowStore | None = None, **settings: Any) -> None:
        self.store = store or RowStore()
        self.machine = Machine(self.store)
        self.now = START_MS
        self.counter = 0
        self.session = 7
        self.log: dict[int, bytes] = {}
        self.do(Configure(Settings(version=1, **settings)))

    def entry(self, operations: list[Operation], sessions: list[Session]) -> Entry:
        applied = self.machine.applied
        entry = Entry(max(applied.epoch, 1), applied.seq + 1, self.now, sessions, operations)
        self.log[entry.seq] = encode(entry)
        return decode_entry(self.log[entry.seq])

    def do_all(self, *commands: Command) -> list[Result | None]:
        operations = [Operation(0, self.counter + place, command) for place, command in enumerate(commands, 1)]
        self.counter += len(commands)
        return self.machine.apply(self.entry(operations, [Session(self.session, 0)]))

    def do(self, command: Command) -> Any:
        return self.do_all(command)[0]

    def at(self, counter: int, command: Command, answered_below: int = 0, session: int = 7) -> Any:
        """Applies one operation with a given id."""
        entry = self.entry([Operation(0, counter, command)], [Session(session, answered_below)])
        return self.machine.apply(entry)[0]

    def send(self, *bodies: str, **content: Any) -> Any:
        return self.do(Send([Content(body, **content) for body in bodies]))

    def summary(self) -> Any:
        return self.machine.summary(self.now)

    def checkpoint(self) -> RowChanges:
        changes = self.machine.take_changes()
        assert all(kind != Kind.CONTENT for kind, _, _ in changes.puts)
        assert all(value in self.log[some.seq] for some in changes.in_log for value in some.values)
        self.store.write(self.machine.applied, changes)
        self.machine.checkpoint_written()
        return changes

    def restart(self) -> None:
        """Makes a checkpoint and loads a new machine from it, which must be equal."""
        before = self.machine.digest()
        self.checkpoint()
        self.machine = self.store.load()
        assert self.machine.digest() == before


def make_all_contents_large(monkeypatch: pytest.MonkeyPatch, *, late: bool) -> None:
    """``late``: the store makes the outbox's rows while it writes them."""
    for module in (session_results, receiving, state):
        monkeypatch.setattr(module, "LARGE_BYTES", 1)
    monkeypatch.setattr(outbox, "KEPT_BYTES_MAX", 0)
    if late:
        monkeypatch.setattr(outbox, "ENCODED_AT_ONCE_BYTES_MAX", 0)


def bodies(batch: Any) -> list[str]:
    return [message.content.body for message in batch.messages]


def handles(batch: Any) -> list[tuple[int, int]]:
    return [(message.key, message.delivery) for message in batch.messages]
