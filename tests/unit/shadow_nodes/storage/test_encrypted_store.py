"""Encryption under a real core: what the files show, and which keys a start needs."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from shadow_nodes.core.integrity.merging import merged
from shadow_nodes.core.integrity.scrub import Scrub
from shadow_nodes.core.machine.checkpoints.rows import Kind
from shadow_nodes.core.node import NodeConfig, NodeCore
from shadow_nodes.core.store_interface import DAMAGED, Checkpoint, LateRow, LogEntry, RowChanges, ShardWrite, Store
from shadow_nodes.storage.encrypted_store import PLAIN_KINDS
from shadow_nodes.storage.log import segments
from shadow_nodes.storage.log.log_part import offset_of
from shadow_nodes.storage.log_store import LogStore
from shadow_nodes.storage.opening import open_in_place
from shadow_nodes.storage.record_cipher import RecordCipher
from shadow_nodes.store_choice import with_encryption
from shadowq.net.watched_files import WatchedFiles
from shadowq.protocol.errors import ConfigError, UnreadableError
from shadowq.protocol.limits import MIB
from shadowq.protocol.node_messages import LOG_START
from tests.old_store import OldStore
from tests.simulation.cluster.bit_rot import flip, flip_content
from tests.unit.shadow_nodes.node_harness import SHARD, files_in, sends_entry
from tests.unit.shadow_nodes.storage.stored import contents

OLD, NEW = "old-" * 8, "new-" * 8
MARK = "SECRET"
BODIES = [MARK * count for count in (1, 30, 400, 3_000)]
ENTRIES = {seq: sends_entry(seq, 1, 5, body) for seq, body in enumerate(BODIES, 1)}


@pytest.fixture(autouse=True)
def small_segments(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(segments, "SEGMENT_BYTES", 64 * segments.BLOCK_BYTES)


class Keyed:
    """A node with these lines in its key file."""

    def __init__(self, store: Store, path: Path, *keys: str) -> None:
        self.close, self.path, self.has_room = store.close, path, True
        path.write_text("\n".join(keys))
        self.encrypted = with_encryption(store, path if keys else None, WatchedFiles())
        self.core = NodeCore(NodeConfig("n", "r", "c", MIB), self.encrypted or store)

    def fill(self) -> None:
        """All but the last body are in a checkpoint."""
        for seq, data in ENTRIES.items():
            self.core.restore_entries(self.core.restorable(SHARD), [LogEntry(1, seq, data, 0)])
            if seq < len(BODIES):
                self.core.room.checkpoint_soon(SHARD)
            batch = self.core.take_batch()
            self.core.store.write(batch.writes, batch.identity)
            self.core.written(batch)

    def use(self, *keys: str) -> None:
        self.path.write_text("\n".join(keys))
        self.encrypted.load_keys(self.path)

    def scrub(self) -> Iterator[None]:
        scrub = Scrub(self.core.checked, self.core.repairs, self.encrypted, lambda: self.has_room)
        yield from scrub.steps()
        yield from scrub.last_steps()

    def has_all(self) -> bool:
        return [one.content.body for one in self.core.replicas[SHARD].machine.browse()] == sorted(BODIES * 5)


def marked(path_dir: Path) -> list[str]:
    return [name for name, data in files_in(path_dir).items() if MARK.encode() in data]


def test_an_encrypted_store_of_an_old_format_is_imported(tmp_path: Path) -> None:
    with closing(Keyed(OldStore(tmp_path / "data"), tmp_path / "key", OLD)) as node:
        node.fill()
        before = contents(node.core.store)
    with closing(Keyed(open_in_place(tmp_path / "data"), tmp_path / "key", OLD)) as node:
        assert contents(node.core.store) == before
    assert not marked(tmp_path / "data")


def test_no_way_to_write_leaves_plain_text(tmp_path: Path) -> None:
    with closing(Keyed(LogStore(tmp_path / "data"), tmp_path / "key", OLD)) as node:
        node.fill()
        store, rows = node.core.store, [(kind, 1, MARK.encode() * 20) for kind in Kind if kind not in PLAIN_KINDS]
        store.stage("other", 1, LOG_START, rows)
        changes = RowChanges(rows, late=[LateRow(99, 2, MARK.encode)])
        store.write([ShardWrite("other", install=1, checkpoint=Checkpoint(LOG_START, changes))])
        assert next(store.snapshot("other", MIB)[1]) == [*rows, (99, 2, MARK.encode())]
        assert not marked(tmp_path / "data")


def test_turning_it_on_removes_the_plain_text(tmp_path: Path) -> None:
    data, key = tmp_path / "data", tmp_path / "key"
    with closing(Keyed(LogStore(data), key)) as node:
        node.fill()
    with closing(Keyed(LogStore(data), key, NEW)) as node:
        assert marked(data)
        list(node.scrub())
        assert not node.encrypted.needs_rekeying
        assert not marked(data)
        assert node.has_all()


def test_a_rotation_survives_a_kill_after_each_step(tmp_path: Path) -> None:
    data, key = tmp_path / "data", tmp_path / "key"
    with closing(Keyed(LogStore(data), key, OLD)) as node:
        node.fill()
        node.use(NEW, OLD)
        for _ in node.scrub():
            with pytest.raises(ValueError, match="lacks key"):
                node.use(NEW)
            killed = shutil.copytree(data, tmp_path / "killed", ignore=shutil.ignore_patterns("reserve"))
            assert not marked(killed)
            with closing(Keyed(LogStore(killed), key, NEW, OLD)) as restarted:
                list(restarted.scrub())
                restarted.use(NEW)
                assert restarted.has_all()
            shutil.rmtree(killed)
    with closing(Keyed(LogStore(data), key, NEW)) as node:
        assert node.has_all()


@pytest.mark.parametrize("obstacle", ["copy", "damage", "another rotation", "filling disk"])
def test_the_old_key_stays_while_a_record_may_have_it(tmp_path: Path, obstacle: str) -> None:
    with closing(Keyed(store := LogStore(tmp_path / "data"), tmp_path / "key", OLD)) as node:
        node.fill()
        if obstacle == "copy":
            node.core.store.stage("other", 1, LOG_START, [(Kind.CONTENT, 1, b"old")])
        if obstacle == "damage":
            flip_content(store, SHARD, 12)
        node.use(NEW, OLD)
        for _ in node.scrub():
            if obstacle == "another rotation":
                node.use(OLD, NEW)
            node.has_room = obstacle != "filling disk"
        assert set(store.identity.keys) >= set(node.encrypted.cipher.ids)


@pytest.mark.parametrize("keys", [(), (NEW,), ("short",)])
def test_a_wrong_or_missing_key_changes_nothing(tmp_path: Path, keys: tuple[str, ...]) -> None:
    with closing(Keyed(LogStore(tmp_path / "data"), tmp_path / "key", OLD)) as node:
        node.fill()
    before = files_in(tmp_path / "data")
    with closing(LogStore(tmp_path / "data")) as store, pytest.raises(ConfigError, match=r"^encryption-key-file"):
        Keyed(store, tmp_path / "key", *keys)
    assert files_in(tmp_path / "data") == before


def test_a_record_is_bound_to_its_place_and_its_key() -> None:
    sealed = RecordCipher([OLD]).seal(b"value", b"here")
    clones = [RecordCipher([OLD]), RecordCipher([OLD])] * 200
    assert len({cipher.seal(b"value", b"here") for cipher in clones}) == len(clones), "a nonce came twice"
    assert [RecordCipher([NEW, OLD]).open(sealed, place) for place in (b"here", b"there")] == [b"value", DAMAGED]
    with pytest.raises(UnreadableError):
        RecordCipher([NEW]).open(sealed, b"here")


def test_a_large_message_is_written_once_and_damaged_alone(tmp_path: Path) -> None:
    with closing(Keyed(store := LogStore(tmp_path / "data"), tmp_path / "key", OLD)) as node:
        node.fill()
        flip_content(store, SHARD, 12)
        assert store.read_log(SHARD, 2, 3, MIB)[0].data == DAMAGED
        found = node.core.store.read_ahead(SHARD, Kind.CONTENT, list(range(1, 16)), MIB)
        assert [key for key, value in found.items() if MARK.encode() not in value] == [12]


@pytest.mark.parametrize("seq", [2, 4])
def test_damaged_entries_with_different_keys_complete_each_other(tmp_path: Path, seq: int) -> None:
    copies = []
    for key, start in (OLD, 300), (NEW, 600):
        with closing(Keyed(store := LogStore(tmp_path / key), tmp_path / "key", key)) as node:
            node.fill()
            ((_, place),) = store._shards[SHARD].places.entries(seq - 1, seq)
            for offset in range(start, start + 9):
                flip(store._log._newest.path, offset_of(place) + offset)
            copies.append(node.core.store.damaged_entry(SHARD, seq))
    assert merged(copies[0], []) is None
    assert merged(copies[0], [copies[1].data]) == ENTRIES[seq]


def test_a_comment_is_no_key(tmp_path: Path) -> None:
    path, comment = tmp_path / "key", "The key of this node, since last December"
    path.write_text(f"# {comment}\n{NEW}")
    assert RecordCipher.read(path).ids == RecordCipher([NEW]).ids
    path.write_text(f"{comment}\n{NEW}")
    with pytest.raises(ValueError, match="line 1 "):
        RecordCipher.read(path)
