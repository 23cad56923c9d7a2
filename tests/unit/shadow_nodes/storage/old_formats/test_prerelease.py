"""Stores that the pre-release's own code has written open whole, wherever their checkpoints are."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from distribution_manager.admin.operation_log.log_reader import LoggedEntry
from distribution_manager.admin.operation_log.log_records import records
from shadow_nodes.core.async_losses import Losses
from shadow_nodes.core.history import read_page
from shadow_nodes.core.replica import Replica
from shadow_nodes.core.store_interface import Store
from shadow_nodes.storage.data_directory import DATABASE, WAL
from shadow_nodes.storage.database.sqlite_files import format_of
from shadow_nodes.storage.log_store import LogStore
from shadow_nodes.storage.opening import open_or_replace
from shadowq.protocol.commands import decode_entry, outbox_name
from shadowq.protocol.ids import message_id
from shadowq.protocol.limits import MIB
from tests.integration.test_releases import needs_history
from tests.releases import load_prerelease, python_of, unpack

pytestmark = needs_history

WRITE = """
import json, os, random, sys
from shadow_nodes.core.machine import Machine
from shadow_nodes.core.outcomes import Outcomes
from shadow_nodes.core.store import Checkpoint, LogEntry, ShardWrite
from shadow_nodes.protocol.commands import *
from shadow_nodes.protocol.handles import message_id
from shadow_nodes.protocol.messages import Token
from shadow_nodes.storage.sqlite import SqliteStore

STEPS = 150

def history(seed):
    chance, machine, fifo = random.Random(seed), Machine(), bool(seed % 2)
    entries, ids, held, accepted = [], [], [(0, 0)], 0
    def content(name):
        return Content(name, group_id=chance.choice("ab") * fifo, deduplication_id=str(chance.randrange(99)) * fifo)
    for seq in range(1, STEPS + 1):
        letters = [
            Letter(accepted + i, (5, seq, i), content(f"dead {seq}"), 900_000, "q", "origin") for i in range(2)
        ]
        command = chance.choices([
            Send([content(f"{seq}.{i}") for i in range(3)]),
            Receive(chance.choice([1, 3]), chance.choice([0, 5_000, 60_000])),
            Delete([chance.choice(held[-6:])]),
            ChangeVisibility([(*chance.choice(held[-6:]), 0)]),
            Accept("00000000000000ff/0", letters),
            Move("task", 1, chance.choice(["", "elsewhere"])),
            Settle(machine._state.outbox.next - 1),
        ], [3, 6, 2, 4, 1, 1, 2 * (seq < STEPS - 20)])[0]
        if seq == 1:
            command = Configure(Settings(1, fifo, max_receive_count=3, dead_letter_queue="dead"))
        accepted += isinstance(command, Accept)
        entry = Entry(1 + seq // 60, seq, 10**6 + 500 * seq, [Session(7, seq - 9)], [Operation(0, seq, command)])
        (result,) = machine.apply(entry)
        entries.append(entry)
        if isinstance(command, Send):
            ids.append([message_id(7, seq, i) for i in range(3)])
        if isinstance(result, Batch):
            held += [(one.key, one.delivery) for one in result.messages]
            ids.append([message_id(*one.message_id) for one in result.messages])
    state = machine._state
    return entries, {
        "logged": ids,
        "messages": [
            [m.key, message_id(m.session, m.counter, m.index), state.shelf.content(m).body, m.sent_ms, m.source,
             m.delivery.number, m.delivery.until_ms] for m in state.shelf.messages.values()
        ],
        "outbox": [[one.number, message_id(*one.message_id), one.target, one.source] for one in state.outbox.letters],
        "accepted": state.accepted.last,
    }

store, expected = SqliteStore(sys.argv[1]), []
for seed in range(int(sys.argv[2])):
    entries, state = history(seed)
    expected.append(state)
    for checkpoint_seq in (0, 80, STEPS):
        shard, machine, outcomes, checkpoint = shard_key(seed, checkpoint_seq), Machine(), Outcomes(), None
        for entry in entries[:checkpoint_seq]:
            results = machine.apply(entry)
            outcomes.add(entry, results, machine.asides)
            checkpoint = Checkpoint(machine.applied, machine.take_changes(), outcomes.take()) if (
                entry.seq == checkpoint_seq) else None
        log = [LogEntry(entry.epoch, entry.seq, encode(entry)) for entry in entries]
        store.write([ShardWrite(shard, promised=Token(3, 9), entries=log, commit_seq=STEPS, checkpoint=checkpoint)])
print(json.dumps([store.incarnation, expected]), flush=True)
os._exit(0)  # as in a crash: the last writes are in SQLite's log only
"""
HISTORIES = 12


class Written(NamedTuple):
    data: Path
    incarnation: str
    expected: list[dict[str, Any]]


@pytest.fixture(scope="module")
def tree(tmp_path_factory: pytest.TempPathFactory) -> Path:
    tree = tmp_path_factory.mktemp("prerelease")
    unpack(load_prerelease().commit, tree)
    return tree


def write(tree: Path, data: Path, histories: int) -> Written:
    command = [*python_of(tree), "-c", WRITE, str(data), str(histories)]
    return Written(data, *json.loads(subprocess.run(command, stdout=subprocess.PIPE, check=True).stdout))


def contents(replica: Replica) -> dict[str, Any]:
    state, page = replica.machine._state, read_page(replica, 0, None, 0)
    outcomes, logged = dict(page.outcomes), []
    for entry in map(decode_entry, page.entries):
        (record,) = records(LoggedEntry(entry, dict(outcomes.get(entry.seq, ())), {}), fifo=False, bodies=False)
        if record["operation"] in ("send", "receive"):
            logged.append([item["id"] for item in record.get("messages") or record["given"]])
    messages = []
    for one in state.table.by_key():
        named = one.key, message_id(one.session, one.counter, one.index), state.table.content(one).body
        messages.append([*named, one.sent_ms, one.source, one.delivery.number, one.delivery.until_ms])
    source = "00000000000000ff/0"
    return {
        "logged": logged,
        "messages": messages,
        "outbox": [
            [one.number, message_id(*one.message_id), one.target, one.source] for one in state.outbox.messages.values()
        ],
        "accepted": {source: state.accepted.last_of(outbox_name(source, state.outbox.id))},
    }


def check(store: Store, written: Written) -> None:
    assert store.identity.incarnation == written.incarnation
    digests: dict[int, set[str]] = {}
    for record in store.read_records():
        replica, seed = Replica(record, store, MIB, Losses("n")), int(record.shard.partition("/")[0], 16)
        assert (replica.promised.epoch, replica.promised.attempt, replica.quarantined) == (3, 9, "")
        assert contents(replica) == written.expected[seed], record.shard
        digests.setdefault(seed, set()).add(replica.machine.digest())
    assert [len(found) for found in digests.values()] == [1] * len(written.expected), "replicas agree"


@pytest.mark.slow
def test_messages_deliveries_ids_and_the_log_are_as_the_prerelease_had_them(tree: Path, tmp_path: Path) -> None:
    written = write(tree, tmp_path, HISTORIES)
    store, replaced = open_or_replace(tmp_path)
    with closing(store):
        assert replaced is None
        check(store, written)
    with closing(open_or_replace(tmp_path)[0]) as store:
        assert isinstance(store, LogStore)
        check(store, written)


@pytest.mark.slow
def test_a_crash_at_any_step_of_the_migration_loses_nothing(tree: Path, tmp_path: Path) -> None:
    written = write(tree, tmp_path / "original", 1)
    moments: list[Path] = []

    def after_a_copy(call: Callable[..., None]) -> Callable[..., None]:
        def copy_and_call(*arguments: Any, **named: Any) -> None:
            moments.append(shutil.copytree(written.data, tmp_path / str(len(moments))))
            call(*arguments, **named)

        return copy_and_call

    with pytest.MonkeyPatch.context() as patch:
        for name in ("fsync", "rename", "replace", "unlink"):
            patch.setattr(os, name, after_a_copy(getattr(os, name)))
        store, _ = open_or_replace(written.data)
    store.close()
    assert {format_of(moment / DATABASE) for moment in moments} == {0, 1, 3}
    for moment in moments:
        with closing(open_or_replace(moment)[0]) as store:
            check(store, written)


def test_without_room_for_a_copy_nothing_is_changed(
    tree: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    write(tree, tmp_path, 1)
    before = [(tmp_path / name).read_bytes() for name in (DATABASE, WAL)]
    full = shutil.disk_usage(tmp_path)._replace(free=0)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: full)
    with pytest.raises(OSError, match=r"its import needs more than \d+ free bytes"):
        open_or_replace(tmp_path)
    assert [(tmp_path / name).read_bytes() for name in (DATABASE, WAL)] == before
