"""Truncated files and flipped bits everywhere in a store's files. Either the content is exactly right, or the damage is
noticed.

The damaged store is a copy of an open one, as a killed process leaves it: database, log and mark. If the damage is
proven, the store is moved aside. If data is missing or unknown, it is refused and left unchanged (see
``test_sqlite_refusal``).
"""

from __future__ import annotations

import random
import shutil
import sqlite3
from collections.abc import Iterator
from pathlib import Path

import pytest

from shadow_nodes.core.store_interface import Store
from shadow_nodes.storage import opening
from shadow_nodes.storage.data_directory import FILES, condemn
from shadow_nodes.storage.database.wal_mark import LogState, MarkValue, encode_mark
from shadow_nodes.storage.database.wal_scan import scan_wal
from shadow_nodes.storage.opening import open_or_replace
from shadowq.protocol.errors import CorruptError, DamagedError, NoRoomError, UnreadableError
from tests.old_store import OldStore
from tests.unit.shadow_nodes.node_harness import files_in
from tests.unit.shadow_nodes.storage.stored import Contents, contents, write_some

DATABASE, WAL, MARK = "store.db", "store.db-wal", "mark"
FRAME_BYTES = 24 + 4096

REPLACED, REFUSED = "moved aside and replaced by an empty store", "refused and left unchanged"
TO_REPAIR = "in use, with records to repair"
NOTICED = (REPLACED, REFUSED, TO_REPAIR)


class Specimen:
    """Copies of a store's files, with the store's contents, also as they were before the last transaction."""

    def __init__(self, path_dir: Path, fold_after: int, rounds: int) -> None:
        """``fold_after``: this many rounds are in the database file, the later ones in the log."""
        self.path_dir = path_dir
        store = OldStore(path_dir / "live")
        for round_ in range(rounds):
            if round_ == fold_after:
                store.close()
                store = OldStore(path_dir / "live")
            if round_ == rounds - 1:
                self.before_last = contents(store)
                self.frames_before_last = scan_wal(path_dir / "live" / WAL).frames
            write_some(store, round_)
        self.incarnation = store.identity.incarnation
        self.contents = contents(store)
        names = [DATABASE, WAL, MARK] if fold_after < rounds else [DATABASE, MARK]
        if fold_after == rounds:
            store.close()
        self.files = {name: (path_dir / "live" / name).read_bytes() for name in names}
        store.close()
        shutil.rmtree(path_dir / "live")

    def opened(self, changed: dict[str, bytes | None], stale_mark: bool = False) -> Contents | str:
        """Opens a store of these files, some of them changed or (None) missing.

        Returns its contents, or one of NOTICED.
        """
        place = self.path_dir / "damaged"
        place.mkdir()
        files = self.files | ({MARK: encode_mark(MarkValue(LogState.EMPTY))} if stale_mark else {}) | changed
        files = {name: content for name, content in files.items() if content is not None}
        for name, content in files.items():
            (place / name).write_bytes(content)
        try:
            store, replaced = open_or_replace(place)
        except UnreadableError:
            assert files_in(place) == files
            shutil.rmtree(place)
            return REFUSED
        try:
            if replaced is None:
                assert store.identity.incarnation == self.incarnation
                return contents(store)
            assert store.identity.incarnation != self.incarnation
            assert store.read_records() == []
            assert any((place / "corrupt-1").iterdir())
            return REPLACED
        except DamagedError:
            assert store.read_records()
            return TO_REPAIR
        except CorruptError:
            store.close()
            store, replaced = open_or_replace(place)
            assert replaced is not None, "a store that was found damaged must not be opened again"
            return REPLACED
        except UnreadableError:
            store.close()
            assert files_in(place) == files
            return REFUSED
        finally:
            store.close()
            shutil.rmtree(place)


@pytest.fixture(autouse=True)
def without_an_import(monkeypatch: pytest.MonkeyPatch) -> None:
    """The specimens have all their data in the database. An import of each would take minutes."""
    monkeypatch.setattr(opening, "_OLD_FORMATS", {})
    monkeypatch.setattr(opening, "LogStore", OldStore)


@pytest.fixture(scope="module")
def live(tmp_path_factory: pytest.TempPathFactory) -> Specimen:
    return Specimen(tmp_path_factory.mktemp("live"), 20, 24)


@pytest.fixture(scope="module")
def closed(tmp_path_factory: pytest.TempPathFactory) -> Specimen:
    return Specimen(tmp_path_factory.mktemp("closed"), 20, 20)


def flipped(content: bytes, position: int, bit: int) -> bytes:
    changed = bytearray(content)
    changed[position] ^= 1 << bit
    return bytes(changed)


def spread(size: int, count: int, seed: int) -> Iterator[int]:
    """A random position in each of ``count`` equal parts."""
    chance = random.Random(seed)
    for part in range(count):
        yield chance.randrange(part * size // count, (part + 1) * size // count)


def test_unchanged_files_are_read_completely(live: Specimen, closed: Specimen) -> None:
    assert live.opened({}) == live.contents
    assert live.opened({}, stale_mark=True) == live.contents
    assert closed.opened({}) == closed.contents


@pytest.mark.parametrize("stale_mark", [False, True])
@pytest.mark.slow
def test_flipped_bits_in_the_log_are_noticed(live: Specimen, stale_mark: bool) -> None:
    """With the mark, every flip is noticed. Without it, a flip in the last transaction may silently drop that one."""
    wal = live.files[WAL]
    last_starts = 32 + live.frames_before_last * FRAME_BYTES
    headers = [
        32 + frame * FRAME_BYTES + at for frame in range((len(wal) - 32) // FRAME_BYTES) for at in (2, 6, 11, 17)
    ]
    unknown = range(8)  # magic number and version: a change there may mean another release
    for position in [*range(0, 32, 3), *headers[:60], *spread(len(wal), 40, 1)]:
        found = live.opened({WAL: flipped(wal, position, position % 8)}, stale_mark)
        if position >= last_starts:
            assert found == (live.before_last if stale_mark else REFUSED), position
        else:
            assert found in NOTICED, position
            assert found == REPLACED or position in unknown, position


@pytest.mark.slow
def test_a_truncated_log_is_refused(live: Specimen) -> None:
    """It may be an incomplete copy. And disks that report writes too early may do so on all nodes at once."""
    wal = live.files[WAL]
    boundaries = range(32, len(wal), FRAME_BYTES)
    for size in [0, 1, 31, *boundaries, *spread(len(wal), 30, 2)]:
        assert live.opened({WAL: wal[:size]}) == REFUSED, size
    assert live.opened({WAL: None}) == REFUSED


@pytest.mark.slow
def test_an_incomplete_last_transaction_after_a_power_loss_is_dropped(live: Specimen) -> None:
    """It was never acknowledged, so the mark does not have it.

    Any of its sectors may be missing, but nothing before it.
    """
    wal = live.files[WAL]
    last_starts = 32 + live.frames_before_last * FRAME_BYTES
    mark_before = {MARK: _mark_at(live, live.frames_before_last)}
    for size in [last_starts, *range(last_starts + 100, len(wal), 3000), len(wal) - 1]:
        assert live.opened({WAL: wal[:size]} | mark_before) == live.before_last
    for sector in range(last_starts // 512 + 1, len(wal) // 512, 5):
        torn = wal[: sector * 512] + bytes(512) + wal[sector * 512 + 512 :]
        assert live.opened({WAL: torn[: len(wal)]} | mark_before) in (live.before_last, live.contents)


def test_an_interrupted_fold_loses_nothing(live: Specimen, closed: Specimen) -> None:
    """After a crash, the log is complete or empty.

    After a failed sync and a power loss, its end is missing: refused.
    """
    frames = (len(live.files[WAL]) - 32) // FRAME_BYTES
    folding = {MARK: _mark_at(live, frames, LogState.FOLDING)}
    assert live.opened(folding) == live.contents
    assert closed.opened(folding | {WAL: b""}) == closed.contents
    last_starts = 32 + live.frames_before_last * FRAME_BYTES
    assert live.opened(folding | {WAL: live.files[WAL][:last_starts]}) == REFUSED


def _mark_at(specimen: Specimen, frames: int, state: LogState = LogState.WRITTEN) -> bytes:
    place = specimen.path_dir / "scanned"
    place.write_bytes(specimen.files[WAL])
    scan = scan_wal(place)
    return encode_mark(MarkValue(state, frames, scan.salts, scan.checksums[frames]))


def test_frames_of_an_older_log_after_the_end_are_ignored(live: Specimen) -> None:
    old = bytearray(live.files[WAL][32 : 32 + 3 * FRAME_BYTES])
    for frame in range(3):
        old[frame * FRAME_BYTES + 8 : frame * FRAME_BYTES + 16] = b"oldsalts"
    assert live.opened({WAL: live.files[WAL] + bytes(old)}) == live.contents
    assert live.opened({WAL: live.files[WAL] + bytes(old[:5000])}) == live.contents


@pytest.mark.parametrize("name", ["live", "closed"])
@pytest.mark.slow
def test_flipped_bits_in_the_database_are_noticed(name: str, request: pytest.FixtureRequest) -> None:
    """After the first page, a checksum or SQLite proves the damage.

    The first page has the header and the tables' definitions. If these differ, another release may have written them.
    """
    specimen: Specimen = request.getfixturevalue(name)
    database = specimen.files[DATABASE]
    pages = range(0, len(database), 4096)
    page_headers = [page + at for page in pages for at in (0, 1, 3, 4, 6, 8, 9, 12, 20, 22, 26)]
    chance = random.Random(3)
    positions = [*range(100), *chance.sample(page_headers, 90), *spread(len(database), 70, 4)]
    noticed = 0
    for position in positions:
        found = specimen.opened({DATABASE: flipped(database, position, position % 8)})
        assert found in (REFUSED if position < 100 else REPLACED, TO_REPAIR, specimen.contents) or (
            found == REFUSED and position < 4096
        )
        noticed += found in NOTICED
    assert noticed > len(positions) // 8


@pytest.mark.parametrize("name", ["live", "closed"])
def test_a_truncated_database_is_refused(name: str, request: pytest.FixtureRequest) -> None:
    """It may be an incomplete copy."""
    specimen: Specimen = request.getfixturevalue(name)
    database = specimen.files[DATABASE]
    for size in [0, 1, 99, 100, *range(4096, len(database), 3 * 4096), *spread(len(database), 20, 5)]:
        found = specimen.opened({DATABASE: database[:size]})
        assert found == REFUSED or (name == "live" and found == specimen.contents), size
    assert specimen.opened({DATABASE: None}) == REFUSED


@pytest.mark.slow
def test_a_missing_or_damaged_mark_is_noticed(live: Specimen) -> None:
    mark = live.files[MARK]
    assert live.opened({MARK: None}) == REFUSED
    for position in range(len(mark)):
        assert live.opened({MARK: flipped(mark, position, position % 8)}) == REPLACED
        assert live.opened({MARK: mark[:position]}) == REFUSED


def test_an_older_log_with_a_newer_mark_is_refused(live: Specimen) -> None:
    """That happens if files from different backups are restored."""
    newer = int.from_bytes(live.files[WAL][16:20], "big")
    other = encode_mark(MarkValue(LogState.WRITTEN, 1, ((newer + 1) % 2**32).to_bytes(4, "big") + b"abcd", (1, 2)))
    assert live.opened({MARK: other}) == REFUSED


def test_an_interrupted_creation_starts_again(tmp_path: Path) -> None:
    (tmp_path / "creating.db").write_bytes(b"half")
    (tmp_path / MARK).write_bytes(b"")
    store, replaced = open_or_replace(tmp_path)
    assert replaced is None
    store.close()


def test_an_io_error_while_in_use_ends_the_store_and_does_not_condemn_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    store = OldStore(tmp_path)
    write_some(store, 0)
    before = contents(store)

    def fail(*_: object, **__: object) -> None:
        error = sqlite3.OperationalError("disk I/O error")
        error.sqlite_errorcode = sqlite3.SQLITE_IOERR_FSYNC
        raise error

    with monkeypatch.context() as patch:
        patch.setattr("shadow_nodes.storage.database.transaction.StoreTransaction.finish", fail)
        with pytest.raises(OSError, match="disk I/O error"):
            write_some(store, 1)
    with pytest.raises(OSError, match="disk I/O error"):
        store.read_records()
    store.close()
    store, replaced = open_or_replace(tmp_path)
    assert (replaced, contents(store)) == (None, before)
    store.close()


def write_until_full(store: Store) -> None:
    for round_ in range(100):
        write_some(store, round_)


def test_a_full_disk_does_not_condemn_the_store(tmp_path: Path) -> None:
    store = OldStore(tmp_path)
    store.start_writing()
    store._writer.execute("PRAGMA max_page_count = 1")
    with pytest.raises(NoRoomError):
        write_until_full(store)
    store.close()
    store, replaced = open_or_replace(tmp_path)
    assert replaced is None
    store.close()


def test_damaged_files_are_moved_aside_and_kept(tmp_path: Path) -> None:
    for number in (1, 2):
        store, _ = open_or_replace(tmp_path)
        store.close()
        damaged = flipped((tmp_path / MARK).read_bytes(), 9, 0)
        (tmp_path / MARK).write_bytes(damaged)
        store, replaced = open_or_replace(tmp_path)
        assert replaced is not None
        assert f"corrupt-{number}" in replaced
        store.close()
        assert (tmp_path / f"corrupt-{number}" / MARK).read_bytes() == damaged


@pytest.mark.parametrize("moved", range(len(FILES)))
def test_moving_files_aside_continues_after_a_crash(live: Specimen, tmp_path: Path, moved: int) -> None:
    for name, content in live.files.items():
        (tmp_path / name).write_bytes(content)
    condemn(tmp_path, "flipped")
    for name in FILES[:moved]:
        (tmp_path / name).unlink(missing_ok=True)
    store, replaced = open_or_replace(tmp_path)
    assert replaced is not None
    assert "flipped" in replaced
    assert store.read_records() == []
    store.close()
