"""A store with a log of its own: damage, crashes between its two parts, space, and stores of the former format."""

from __future__ import annotations

import random
import shutil
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import pytest

from shadow_nodes.core.store_interface import (
    NOT_INTACT,
    Checkpoint,
    LogEntry,
    RowChanges,
    ShardWrite,
    Store,
)
from shadow_nodes.storage import log_store, opening
from shadow_nodes.storage.data_directory import SEGMENT_MARK, SEGMENTS, DirectoryInUseError
from shadow_nodes.storage.database.contents import ShardState
from shadow_nodes.storage.database.sqlite import SqliteDatabase
from shadow_nodes.storage.log import segments
from shadow_nodes.storage.log.segments import BLOCK_BYTES, SegmentLog
from shadow_nodes.storage.log_store import LogStore
from shadow_nodes.storage.opening import open_or_replace
from shadowq.protocol.errors import CorruptError, UnreadableError
from shadowq.protocol.node_messages import Position, Token
from tests.counting import lines_run
from tests.old_store import OldStore
from tests.unit.shadow_nodes.node_harness import files_in
from tests.unit.shadow_nodes.storage.stored import SHARDS, contents, write_some

A, B = SHARDS[:2]
REPLACED, REFUSED = "moved aside and replaced by an empty store", "refused"


@pytest.fixture(autouse=True)
def small_segments(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(segments, "SEGMENT_BYTES", 16 * BLOCK_BYTES)
    monkeypatch.setattr(log_store, "DEAD_BYTES_MAX", 64 * BLOCK_BYTES)


@pytest.fixture(scope="module")
def specimen(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The files of a store as a killed process leaves them."""
    path_dir = tmp_path_factory.mktemp("specimen")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(segments, "SEGMENT_BYTES", 16 * BLOCK_BYTES)
        store = LogStore(path_dir / "live")
        for round_ in range(40):
            write_some(store, round_)
            if round_ == 38:
                shutil.copytree(path_dir / "live", path_dir / "before_last")
        shutil.copytree(path_dir / "live", path_dir / "killed")
        store.close()
    return path_dir


def opened(path_dir: Path) -> list[object] | str:
    """Opens a store that may be damaged. Returns its contents, REPLACED or REFUSED."""
    try:
        store, replaced = open_or_replace(path_dir)
    except UnreadableError:
        return REFUSED
    try:
        return REPLACED if replaced else contents(store)
    except CorruptError:
        return REPLACED
    finally:
        store.close()


def changed(specimen: Path, place: Path, name: str, change: Callable[[bytearray], object]) -> list[object] | str:
    """What becomes of the specimen if a file is changed."""
    shutil.copytree(specimen / "killed", place)
    content = bytearray((place / name).read_bytes())
    change(content)
    (place / name).write_bytes(content)
    found = opened(place)
    shutil.rmtree(place)
    return found


def names(specimen: Path) -> list[str]:
    return sorted(path.name for path in (specimen / "killed").glob(SEGMENTS))


@pytest.mark.slow
def test_flipped_bits_in_the_log_are_noticed(specimen: Path, tmp_path: Path) -> None:
    chance = random.Random(1)
    shutil.copytree(specimen / "killed", tmp_path / "whole")
    whole = opened(tmp_path / "whole")
    noticed = 0
    for name in names(specimen) * 12:

        def flip(content: bytearray) -> None:
            used = [at for at in range(0, len(content), 512) if any(content[at : at + 512])]
            content[chance.choice(used) + chance.randrange(512)] ^= 1 << chance.randrange(8)

        found = changed(specimen, tmp_path / "flipped", name, flip)
        assert found in (REPLACED, REFUSED, whole), name  # some bytes are between commits, or of trimmed entries
        noticed += found != whole
    assert noticed > 10


@pytest.mark.parametrize("zeroed", range(1, 8))
def test_an_entry_whose_commit_is_gone_is_asked_for_only_if_its_token_is_certain(
    tmp_path: Path, zeroed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Commit 5 replaces entry 4. Without it, the former entry would seem to be the right one."""
    monkeypatch.setattr(ShardState, "folded_epochs", None)  # as release 0.3 leaves a store
    entries = [LogEntry(1, seq, b"old", 0) for seq in (1, 2, 3, 4)] + [
        LogEntry(2, seq, b"new", 0) for seq in (4, 5, 6, 7)
    ]
    store = LogStore(tmp_path)
    for entry in entries:
        store.write([ShardWrite(A, cut_after=entry.seq - 1, entries=[entry])])
    whole = contents(store)
    store.close()
    with min(tmp_path.glob(SEGMENTS)).open("r+b") as file:
        file.seek(zeroed * BLOCK_BYTES)
        file.write(bytes(BLOCK_BYTES))
    if zeroed not in {2, 6, 7}:
        assert opened(tmp_path) == REPLACED
        return
    store = LogStore(tmp_path)
    assert [one.seq for one in store.read_log(A, 0, 9, 999) if one.data in NOT_INTACT] == [entries[zeroed - 1].seq]
    store.rewrite(A, [entries[zeroed - 1]], [])
    store.close()
    assert opened(tmp_path) == whole


def test_a_log_that_lacks_something_is_refused(specimen: Path, tmp_path: Path) -> None:
    newest = names(specimen)[-1]
    for missing in (newest, SEGMENT_MARK):
        shutil.copytree(specimen / "killed", tmp_path / "part")
        (tmp_path / "part" / missing).unlink()
        assert opened(tmp_path / "part") == REFUSED
        shutil.rmtree(tmp_path / "part")
    shutil.copytree(specimen / "killed", tmp_path / "older")
    shutil.copy(specimen / "before_last" / newest, tmp_path / "older" / newest)
    assert opened(tmp_path / "older") == REFUSED, "an acknowledged commit is lost"


def test_a_commit_that_a_power_loss_interrupted_is_dropped(specimen: Path, tmp_path: Path) -> None:
    """Any of its blocks may be missing. It was never acknowledged, so the mark does not have it."""
    shutil.copytree(specimen / "before_last", tmp_path / "before")
    before = opened(tmp_path / "before")
    newest = names(specimen)[-1]
    old = (specimen / "before_last" / newest).read_bytes()
    new = (specimen / "killed" / newest).read_bytes()
    blocks = [at for at in range(0, len(new), 512) if old[at : at + 512] != new[at : at + 512]]
    assert len(blocks) > 3
    for block in blocks:
        shutil.copytree(specimen / "before_last", tmp_path / "torn")
        (tmp_path / "torn" / newest).write_bytes(new[:block] + old[block : block + 512] + new[block + 512 :])
        store, _ = open_or_replace(tmp_path / "torn")
        assert contents(store) == before
        write_some(store, 39)
        store.close()
        assert opened(tmp_path / "torn") != before
        shutil.rmtree(tmp_path / "torn")


def test_a_store_that_replaces_a_damaged_one_holds_the_lock(specimen: Path, tmp_path: Path) -> None:
    shutil.copytree(specimen / "killed", tmp_path / "damaged")
    newest = tmp_path / "damaged" / names(specimen)[-1]
    newest.write_bytes(b"shadowq3" + bytes(BLOCK_BYTES))
    store, replaced = open_or_replace(tmp_path / "damaged")
    assert replaced is not None
    with pytest.raises(DirectoryInUseError):
        open_or_replace(tmp_path / "damaged")
    store.close()


def test_a_power_loss_at_the_start_may_take_a_commit_that_was_never_durable(
    specimen: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A killed process has left its last commit in the kernel's memory only. The next one reads it there."""
    newest = names(specimen)[-1]
    shutil.copytree(specimen / "killed", tmp_path / "live")
    shutil.copy(specimen / "before_last" / SEGMENT_MARK, tmp_path / "live" / SEGMENT_MARK)
    store = LogStore(tmp_path / "live")

    def crash(*_: object) -> None:
        shutil.copytree(tmp_path / "live", tmp_path / "crashed")
        raise OSError("crashed")

    with monkeypatch.context() as patch:
        patch.setattr(SegmentLog, "_create", crash)
        with pytest.raises(OSError, match="crashed"):
            store.start_writing()
    store.close()
    shutil.copy(specimen / "before_last" / newest, tmp_path / "crashed" / newest)
    shutil.copytree(specimen / "before_last", tmp_path / "before")
    assert opened(tmp_path / "crashed") == opened(tmp_path / "before") != REFUSED


def test_a_store_that_lacks_its_only_segment_is_refused(tmp_path: Path) -> None:
    store = LogStore(tmp_path)
    store.write([ShardWrite(A, promised=Token(1, 1))])
    store.close()
    (segment,) = tmp_path.glob(SEGMENTS)
    segment.unlink()
    assert opened(tmp_path) == REFUSED


def entries(first: int, last: int, size_bytes: int = 100) -> list[LogEntry]:
    return [LogEntry(1, seq, b"%09d" % seq + bytes(size_bytes), 0) for seq in range(first, last + 1)]


@pytest.mark.parametrize("change", ["install", "erase"])
def test_a_crash_between_log_and_database_undoes_the_whole_write(
    change: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    store = LogStore(tmp_path / "live")
    store.write([ShardWrite(A, promised=Token(1, 1), entries=entries(1, 5)), ShardWrite(B, entries=entries(1, 2))])
    store.stage(A, 1, Position(2, 9, 0), [(1, 1, b"row")])
    first = ShardWrite(A, install=1, entries=entries(10, 11)) if change == "install" else ShardWrite(A, erase=True)
    if change == "install":
        first.entries = [LogEntry(2, seq, b"new", 0) for seq in (10, 11)]
    project, calls = SqliteDatabase.project, []

    def crash(self: SqliteDatabase, *arguments: object) -> None:
        calls.append(1)
        if len(calls) == 2:
            shutil.copytree(tmp_path / "live", tmp_path / "crashed")
        project(self, *arguments)  # type: ignore[arg-type]

    monkeypatch.setattr(SqliteDatabase, "project", crash)
    store.write([first, ShardWrite(B, entries=entries(3, 3))])
    monkeypatch.undo()
    store.close()
    for _ in range(2):  # also after a further restart
        store = LogStore(tmp_path / "crashed")
        assert [entry.seq for entry in store.read_log(A, 0, 99, 1 << 20)] == [1, 2, 3, 4, 5]
        last = store.read_log(B, 0, 99, 1 << 20)[-1].seq
        store.write([ShardWrite(B, entries=entries(last + 1, last + 1))])
        store.close()
    assert last == 3


def test_mostly_dead_segments_are_emptied(tmp_path: Path) -> None:
    """An idle shard's few entries may not keep what a busy one wrote beside them."""
    store = LogStore(tmp_path)
    last = 0
    for number in range(300):
        writes = [ShardWrite(B, entries=entries(last + 1, last + 10, 1_000), commit_seq=last + 10)]
        last += 10
        if number % 30 == 0:
            writes.append(ShardWrite(A, entries=entries(number // 30 + 1, number // 30 + 1)))
        position = Position(1, last, 0)
        store.write(writes)
        store.write([ShardWrite(B, checkpoint=Checkpoint(position, RowChanges()), trim=position)])
    assert sum(path.stat().st_size for path in tmp_path.glob(SEGMENTS)) < 100 * BLOCK_BYTES
    for _ in range(2):
        assert store.read_log(A, 0, 99, 1 << 20) == entries(1, 10)
        store.close()
        store = LogStore(tmp_path)
    store.close()


@pytest.mark.parametrize("size_bytes", [0, 100, 1_000])
def test_half_dead_segments_are_not_emptied_in_turns_for_ever(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, size_bytes: int
) -> None:
    """On a nearly full disk, a node would do nothing else."""
    monkeypatch.setattr(segments, "THRIFTY_BYTES", 1 << 60)
    monkeypatch.setattr(log_store, "DEAD_BYTES_MAX", 0)
    for living in range(5, 13):
        store = LogStore(tmp_path / f"{living}")
        for first in (1, 2):  # two segments, of which B needs a part
            number = living * 3_000 // (9 + size_bytes)
            kept = entries((first - 1) * number + 1, first * number, size_bytes)
            store.write([ShardWrite(B, entries=kept)])
            store.write([ShardWrite(A, entries=entries(first, first, (16 - living) * 3_500))])
        position = Position(1, 2, 0)
        store.write([ShardWrite(A, commit_seq=2, checkpoint=Checkpoint(position, RowChanges()), trim=position)])
        for _ in range(9):
            store.reclaim_space()
        assert not store.has_space_to_reclaim
        assert len(store.read_log(B, 0, 1 << 60, 1 << 60)) == 2 * number
        store.close()


def test_the_epochs_of_a_log_that_was_cut_to_its_start(tmp_path: Path) -> None:
    store = LogStore(tmp_path)
    position = Position(1, 5, 0)
    store.write([ShardWrite(A, entries=entries(1, 10))])
    store.write([ShardWrite(A, commit_seq=5, checkpoint=Checkpoint(position, RowChanges()), trim=position)])
    store.write([ShardWrite(A, cut_after=5)])
    assert store.log_epochs(A) == []
    store.close()


def test_reading_outcomes_does_not_wait_for_a_fold(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The event loop reads them."""
    store = LogStore(tmp_path)
    store.write([ShardWrite(A, entries=entries(1, 30))])
    for seq in (10, 20, 30):
        chunks = [(seq - 5, b"%d" % (seq - 5)), (seq, b"%d" % seq)]
        store.write([ShardWrite(A, checkpoint=Checkpoint(Position(1, seq, 0), RowChanges(), chunks))])
        if seq == 10:
            assert list(store.read_rows(A)) == []  # folds
    with monkeypatch.context() as patch:
        patch.delattr(LogStore, "_fold")
        assert store.read_outcomes(A, 0, 30) == [b"5", b"10", b"15", b"20", b"25", b"30"]
        assert store.read_outcomes(A, 5, 11) == [b"10", b"15"]
        assert store.read_outcomes(A, 12, 25) == [b"15", b"20", b"25"]
    store.close()


@pytest.mark.slow
def test_a_thread_can_ask_for_the_newest_segment_while_others_go(tmp_path: Path, eager_threads: None) -> None:
    """The event loop asks whether the next write is long, while a snapshot's thread folds."""
    log = SegmentLog(tmp_path, lambda: False)
    log.start_writing()
    with ThreadPoolExecutor(1) as thread:

        def change() -> None:
            for _ in range(500):
                log.append(b"", [bytes(10 * BLOCK_BYTES)])
                log.keep_only(())

        changing = thread.submit(change)
        seen = {log.newest_segment}
        while not changing.done():
            seen.add(log.newest_segment)
        changing.result()
    assert len(seen) > 1
    log.close()


# --- stores of the former format -----------------------------------------------------------------------------------


@pytest.fixture
def former(tmp_path: Path) -> tuple[Path, list[object]]:
    store = OldStore(tmp_path / "data")
    for round_ in range(30):
        write_some(store, round_)
    store.write([ShardWrite(A, erase=True), ShardWrite(A, promised=Token(8, 8), retired=True)])
    found = [store.identity, *contents(store)]
    store.close()
    return tmp_path / "data", found


def reopened(path_dir: Path) -> tuple[type[Store], list[object]]:
    store, replaced = open_or_replace(path_dir)
    assert replaced is None
    found = [store.identity, *contents(store)]
    store.close()
    return type(store), found


@pytest.mark.parametrize("left_over", ["new-format", "copying/store.db"])
def test_an_old_store_is_imported(former: tuple[Path, list[object]], left_over: str) -> None:
    """Release 0.5 may have been about to convert it, or have begun."""
    path_dir, found = former
    (path_dir / left_over).parent.mkdir(exist_ok=True)
    (path_dir / left_over).touch()
    assert reopened(path_dir) == (LogStore, found)
    assert reopened(path_dir) == (LogStore, found)


@pytest.mark.parametrize("step", range(7))
@pytest.mark.slow
def test_a_crash_while_the_format_changes_loses_nothing(
    former: tuple[Path, list[object]], step: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    path_dir, found = former
    steps = []

    def interrupted(change: Callable[..., object]) -> Callable[..., object]:
        def run(*arguments: object, **options: object) -> object:
            steps.append(change)
            if len(steps) > step:
                raise OSError("crashed")
            return change(*arguments, **options)

        return run

    with monkeypatch.context() as patch:
        for name in ("rename", "replace", "unlink"):
            patch.setattr(Path, name, interrupted(getattr(Path, name)))
        with pytest.raises(OSError, match="crashed"):
            open_or_replace(path_dir)
    assert reopened(path_dir) == (LogStore, found)


def test_a_copy_that_cannot_fit_does_not_begin(
    former: tuple[Path, list[object]], monkeypatch: pytest.MonkeyPatch
) -> None:
    path_dir, found = former
    usage = shutil.disk_usage(path_dir)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: usage._replace(free=1))
    monkeypatch.setattr(opening, "copy_readable", lambda *_: pytest.fail("it has begun"))
    before = files_in(path_dir)
    with pytest.raises(OSError, match=r"its import needs more than \d+ free bytes"):
        open_or_replace(path_dir)
    assert files_in(path_dir) == before
    monkeypatch.undo()
    assert reopened(path_dir) == (LogStore, found)


def test_erasing_a_shard_does_no_work_for_the_others(tmp_path: Path) -> None:
    def cost(shards: int) -> int:
        with closing(LogStore(tmp_path / str(shards))) as store:
            keys = [f"{number:016x}/0" for number in range(shards)]
            store.write([ShardWrite(key, promised=Token(1, 0), entries=[LogEntry(1, 1, b"x", 0)]) for key in keys])
            store.reclaim_space()
            return lines_run(lambda: store.write([ShardWrite(keys[0], erase=True)]))

    assert cost(300) < cost(10) + 290


@pytest.mark.parametrize(("others_bytes", "rows", "folds"), [(1_000, 5, False), (10, 5, True), (1_000, 11, True)])
def test_folds_are_small_only_beside_a_quiet_shard(tmp_path, monkeypatch, others_bytes, rows, folds):
    monkeypatch.setattr(log_store, "UNFOLDED_BYTES_MAX", 100_000)
    changes = RowChanges([(1, key, bytes(10_000)) for key in range(rows)], [], [], [])
    with closing(LogStore(tmp_path)) as store:
        store.write([ShardWrite(shard, promised=Token(1, 1)) for shard in (A, B)])
        busy = ShardWrite(A, entries=[LogEntry(1, 1, bytes(1_000), 0)], commit_seq=1)
        busy.checkpoint = Checkpoint(Position(1, 1, 0), changes)
        store.write([busy, ShardWrite(B, entries=[LogEntry(1, 1, bytes(others_bytes), 0)])])
        assert store.next_write_is_long == folds


def test_chosen_entries_come_from_the_disk_with_one_read(tmp_path, monkeypatch):
    reads, read = [], segments.OpenFile.read
    with closing(LogStore(tmp_path)) as store:
        for seq in range(1, 6):
            store.write([ShardWrite(A, entries=entries(seq, seq))])
        monkeypatch.setattr(segments.OpenFile, "read", lambda *given: reads.append(given[1:]) or read(*given))
        assert store.read_entries(A, {1, 3, 5}, 1 << 20) == entries(1, 5)[::2]
    (size_bytes, start), *later = reads
    assert all(start <= offset <= start + size_bytes for _, offset in later)
