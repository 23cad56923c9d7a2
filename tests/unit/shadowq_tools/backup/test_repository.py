"""Encryption, the lock, pruning and chunks, in a real directory."""

from __future__ import annotations

import os
import secrets
import time
from pathlib import Path

import pytest

from distribution_manager.admin.backup_messages import Access
from shadowq_tools.backup import lock
from shadowq_tools.backup.check_and_prune import DAY_MS
from shadowq_tools.backup.errors import BackupError, DamagedError
from shadowq_tools.backup.manifest import Manifest, ShardCopy, Snapshot
from shadowq_tools.backup.repository import LABEL, Writer, chunk_name, manifest_name, writing
from shadowq_tools.backup.shard_copier import in_stable_chunks
from shadowq_tools.backup.targets import DirectoryTarget
from tests.backups import Place


@pytest.fixture
def place(tmp_path: Path) -> Place:
    return Place(tmp_path)


def manifest_of(writer: Writer, number: int, *values: bytes, day: int = 1, warning: str = "") -> Manifest:
    shards = {"s": ShardCopy([Snapshot(chunks=[writer.add([(1, 1, value)]) for value in values])])}
    return Manifest(2, "0.2", number, day * DAY_MS, "cut", [], shards, Access(), [warning] if warning else [])


def add(place: Place, number: int, *values: bytes, day: int = 1, warning: str = "") -> None:
    with writing(place.repository) as writer:
        writer.commit(manifest_of(writer, number, *values, day=day, warning=warning))


def test_objects_are_encrypted_and_cannot_be_exchanged(place: Place) -> None:
    incompressible = secrets.token_bytes(10_000)
    add(place, 1, incompressible, b"other")
    assert not any(incompressible[5_000:5_016] in stored for stored in place.files().values())
    one, other = place.repository.chunks()
    (place.path / chunk_name(one)).replace(place.path / chunk_name(other))
    with pytest.raises(DamagedError, match="is damaged"):
        place.repository.rows(other)


def test_a_target_that_does_not_keep_what_was_written_is_noticed(place: Place, monkeypatch: pytest.MonkeyPatch) -> None:
    put = DirectoryTarget.put
    monkeypatch.setattr(DirectoryTarget, "put", lambda target, name, data: put(target, name, data[:-1]))
    with pytest.raises(BackupError, match="as it was written"):
        add(place, 1, b"x")
    assert place.files() == {}


def test_a_full_backup_mends_damaged_chunks_and_risks_no_others(place: Place, monkeypatch: pytest.MonkeyPatch) -> None:
    def add_full() -> None:
        with writing(place.repository) as writer:
            writer.stored.clear()
            writer.commit(manifest_of(writer, 2, b"shared"))

    add(place, 1, b"shared")
    files, put = place.files(), DirectoryTarget.put
    with monkeypatch.context() as patch:
        patch.setattr(DirectoryTarget, "put", lambda target, name, data: put(target, name, data[:-1]))
        with pytest.raises(BackupError, match="as it was written"):
            add_full()
    assert place.files() == files
    (place.path / chunk_name(*place.repository.chunks())).write_bytes(b"")
    add_full()
    assert place.backup("check")["intact"] == [1, 2]


def test_without_the_label_a_wrong_key_is_not_simply_called_damage(place: Place) -> None:
    add(place, 1)
    (place.path / LABEL).unlink()
    place.key_file.write_text("k" * 32)
    assert "another key" in place.backup("prune", "--keep-last", 1, status=1)


def test_pruning_keeps_the_last_backup_that_has_all_its_objects(place: Place) -> None:
    add(place, 1, b"old")
    add(place, 2, b"new")
    (place.path / chunk_name(*place.repository.manifest(2).chunks())).unlink()
    assert place.backup("prune", "--keep-last", 1)["kept"] == [1, 2]


def test_another_format_is_refused(place: Place) -> None:
    add(place, 1)
    (place.path / LABEL).write_text('{"format": 2}')
    assert "use the release that wrote them" in place.backup("list", status=1)


def test_pruning_keeps_the_last_the_daily_and_a_complete_backup_and_other_peoples_files(place: Place) -> None:
    for number, day in enumerate([1, 1, 2, 3, 3, 9, 9, 9], 1):
        add(place, number, b"shared", b"%d" % number, day=day, warning="a queue is left out" * (number > 2))
    (place.path / "data" / "notes").write_text("mine")
    files, keep = place.files(), ("--keep-last", 2, "--keep-daily", 2)
    assert place.backup("prune", *keep, "--dry-run")["removed"] == [1, 3, 4, 6]
    assert place.files() == files
    assert place.backup("prune", *keep)["kept"] == place.backup("check")["intact"] == [2, 5, 7, 8]
    assert len(place.repository.chunks()) == 5
    assert (place.path / "data" / "notes").exists()


def test_nothing_is_pruned_while_a_manifest_is_damaged(place: Place) -> None:
    add(place, 1, b"old")
    add(place, 2, b"new")
    (place.path / manifest_name(2)).write_bytes(b"")
    files = place.files()
    assert "so nothing is pruned" in place.backup("prune", "--keep-last", 1, status=1)
    assert place.files() == files


def test_pruning_is_refused_beside_a_running_backup(place: Place) -> None:
    add(place, 1, b"old")
    with writing(place.repository) as writer:
        manifest = manifest_of(writer, 2, b"new")
        assert "another command is writing" in place.backup("prune", "--keep-last", 1, status=1)
        writer.commit(manifest)
    assert place.backup("check")["intact"] == [1, 2]


def test_a_backup_that_slept_through_its_lease_writes_no_manifest(
    place: Place, monkeypatch: pytest.MonkeyPatch
) -> None:
    add(place, 1, b"old")
    with writing(place.repository) as writer:
        manifest = manifest_of(writer, 2, b"new")
        os.utime(next(place.path.glob("lock-*")), (0, time.time() - lock.LEASE_SECONDS - 1))
        monkeypatch.setattr(lock, "_clocks", lambda: (time.monotonic(), time.time() + lock.LEASE_SECONDS))
        place.backup("prune", "--keep-last", 1)
        with pytest.raises(BackupError, match="not renewed in time"):
            writer.commit(manifest)
    assert place.backup("check")["intact"] == [1]


def test_the_unchanged_middle_of_a_deep_queue_gives_the_same_chunks() -> None:
    def chunks(first: int) -> set[tuple[int, int]]:
        rows = ((6, (1 << 50) + key, bytes(1000)) for key in range(first, first + 20_000))
        return {(chunk[0][1], len(chunk)) for chunk, _ in in_stable_chunks(rows)}

    assert len(chunks(0)) > 30
    assert len(chunks(123) - chunks(0)) <= 3
