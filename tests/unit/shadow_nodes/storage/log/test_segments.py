"""The segment log alone: a kill and a power loss at every write, and a flipped bit in every byte."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from random import Random
from types import SimpleNamespace

import pytest

from shadow_nodes.storage.data_directory import SEGMENTS
from shadow_nodes.storage.log import segments
from shadow_nodes.storage.log.log_part import offset_of
from shadow_nodes.storage.log.segments import BLOCK_BYTES, SegmentLog, place_after
from shadowq.protocol.errors import CorruptError, UnreadableError

SECTOR_BYTES = 512
Files = dict[str, bytes]
Commits = dict[int, tuple[bytes, bytes]]
"""By number: the head, and the only entry."""


@pytest.fixture(autouse=True)
def small_bounds(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(segments, "SEGMENT_BYTES", 8 * BLOCK_BYTES)
    monkeypatch.setattr(segments, "SMALL_COMMIT_BYTES_MAX", BLOCK_BYTES)
    monkeypatch.setattr(segments, "SMALL_COMMITS_MIN", 1)
    monkeypatch.setattr(segments, "ZEROS_AHEAD_BYTES", 2 * BLOCK_BYTES)
    monkeypatch.setattr(segments, "ZEROS_AT_ONCE_BYTES", BLOCK_BYTES)
    monkeypatch.setattr(segments, "THRIFTY_BYTES", 0)


class Disk:
    """Of each sector, a power loss leaves any content that it has had since its file was synced. Names are durable."""

    def __init__(self, path: Path, chance: Random, monkeypatch: pytest.MonkeyPatch) -> None:
        self.crashes: list[Files] = []
        self._path, self._chance = path, chance
        self._versions: dict[int, list[bytes]] = {}
        """By inode. The first one is durable."""
        pwrite = os.pwrite

        def write(descriptor: int, content: bytes, offset: int) -> int:
            self._note_versions()
            written = pwrite(descriptor, content, offset)
            self._note_versions()
            self.crashes += [self._files(loses_power=False), self._files(loses_power=True)]
            return written

        monkeypatch.setattr(os, "pwrite", write)
        monkeypatch.setattr(os, "fsync", self._sync)
        monkeypatch.setattr(os, "fdatasync", self._sync)

    def _sync(self, descriptor: int) -> None:
        del self._versions.get(os.fstat(descriptor).st_ino, [])[:-1]

    def _note_versions(self) -> None:
        now = {path.stat().st_ino: path.read_bytes() for path in self._path.iterdir()}
        self._versions = {inode: [*self._versions.get(inode, ()), content] for inode, content in now.items()}

    def _files(self, *, loses_power: bool) -> Files:
        files = {}
        for path in self._path.iterdir():
            versions = self._versions[path.stat().st_ino][0 if loses_power else -1 :]
            starts = range(0, len(versions[-1]), SECTOR_BYTES)
            files[path.name] = b"".join(self._chance.choice(versions)[at : at + SECTOR_BYTES] for at in starts)
        return files


def opened(path: Path, needed_from: int = 1) -> tuple[SegmentLog, Commits]:
    log = SegmentLog(path, lambda: False)
    found = {commit.number: (commit.head, log.read(commit.place)) for commit in log.commits(needed_from)}
    return log, {number: commit for number, commit in found.items() if number >= needed_from}


def history(path: Path, chance: Random) -> Iterator[tuple[int, list[Commits]]]:
    """After each step: the first commit that is needed, and the logs that a crash during the step may have left."""
    log, commits = opened(path)
    log.start_writing()
    first, taken_back = 1, list[Commits]()
    for step in range(1, 41):
        commit = chance.randbytes(chance.choice([9, 900])), chance.randbytes(chance.choice([1, 2_000, 9_000]))
        log.append(commit[0], [commit[1]])
        longer = commits | {log.last_commit: commit}
        yield first, [commits, longer, *taken_back]
        if step % 7 == 0:
            log.take_back()
            taken_back = [longer]
        else:
            commits, taken_back = longer, []
        yield first, [commits, *taken_back]
        if step % 9 == 0:
            log.keep_only(())  # the next segments are these files again
            first, commits = log.last_commit, {log.last_commit: commit}
        if step % 11 == 0:
            log.close()
            log, _ = opened(path, first)
            log.start_writing()
        yield first, [commits, *taken_back]
    log.close()


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(1, 20))])
def test_a_kill_or_a_power_loss_at_every_write(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, seed: int) -> None:
    (tmp_path / "live").mkdir()
    monkeypatch.setattr(os, "fsync", lambda _: None)
    monkeypatch.setattr(os, "fdatasync", lambda _: None)
    cases = []
    with monkeypatch.context() as patch:
        disk = Disk(tmp_path / "live", Random(seed), patch)
        for first, possible in history(tmp_path / "live", Random(seed)):
            cases += [(files, first, possible) for files in disk.crashes]
            disk.crashes.clear()
    assert any(name.startswith("spare") for files, _, _ in cases for name in files)
    for number, (files, first, possible) in enumerate(cases):
        (path := tmp_path / str(number)).mkdir()
        for name, content in files.items():
            (path / name).write_bytes(content)
        log, found = opened(path, first)
        with closing(log):
            assert found in possible, number
            log.start_writing()
            log.append(b"head", [b"entry"])
        log, then = opened(path, first)
        log.close()
        assert then == found | {log.last_commit: (b"head", b"entry")}, number


def test_every_byte_of_a_commit_has_a_checksum(tmp_path: Path) -> None:
    """Also of the last commit, behind which there are only zeros."""
    log, _ = opened(tmp_path)
    with closing(log):
        log.start_writing()
        places = [log.append(b"head", [b"entry"]) for _ in range(2)]
    (segment,) = tmp_path.glob(SEGMENTS)
    whole = segment.read_bytes()
    for place in places:
        end = offset_of(place_after(place, len(b"entry")))
        for at in range(end - end % BLOCK_BYTES, end):
            segment.write_bytes(whole[:at] + bytes([whole[at] ^ 1 << at % 8]) + whole[at + 1 :])
            if at >= offset_of(place):
                with closing(opened(tmp_path)[0]) as log:
                    assert [log.read(one) == b"entry" for one in places] == [one != place for one in places]
                continue
            with pytest.raises((CorruptError, UnreadableError)):
                opened(tmp_path)


@pytest.mark.parametrize(("sizes", "has_zeros"), [([1, 9_000] * 3, False), ([9_000, 1, 1], True)])
def test_zeros_are_written_only_ahead_of_several_small_commits(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, sizes: list[int], has_zeros: bool
) -> None:
    monkeypatch.setattr(segments, "SMALL_COMMITS_MIN", 2)
    log, _ = opened(tmp_path)
    with closing(log):
        log.start_writing()
        written: list[bytes] = []
        pwrite = os.pwrite

        def write(descriptor: int, content: bytes, offset: int) -> int:
            written.append(bytes(content))
            return pwrite(descriptor, content, offset)

        monkeypatch.setattr(os, "pwrite", write)
        for size in sizes:
            log.append(b"head", [b"e" * size])
    assert any(content.endswith(bytes(BLOCK_BYTES)) for content in written) == has_zeros


@pytest.mark.parametrize(
    ("usual_s", "with_zeros_s", "pauses"), [(0.001, 0.2, True), (0.001, 0.005, False), (0.1, 0.2, False)]
)
def test_zeros_pause_on_a_disk_that_lacks_bandwidth(tmp_path, monkeypatch, usual_s, with_zeros_s, pauses):
    monkeypatch.setattr(segments, "SMALL_COMMITS_MIN", 2)
    log, _ = opened(tmp_path)
    seconds, zeroed = [], {BLOCK_BYTES}

    def sync(_):
        seconds.append(usual_s if log._newest.zeroed in zeroed else with_zeros_s)
        zeroed.add(log._newest.zeroed)

    with closing(log):
        log.start_writing()
        monkeypatch.setattr(segments, "time", SimpleNamespace(monotonic=lambda: sum(seconds)))
        monkeypatch.setattr(segments.disk, "sync_data", sync)
        for _ in range(6):
            log.append(b"head", [b"e"])
    assert (seconds.count(with_zeros_s) == 1) == pauses
