"""Where the entries of one shard's log are, in a node's segments.

Model: the log is a sequence of *runs*. A run has consecutive entries of one token, in one segment. Entries that were
moved to another segment are runs of their own.
Invariant: one thread changes it. Another one may read meanwhile. It then finds what was there before or after the
change, or a place whose entry has gone.
"""

from __future__ import annotations

from array import array
from bisect import bisect_right
from collections.abc import Collection, Iterator
from itertools import pairwise, repeat

from shadow_nodes.storage.log.log_part import Place, offset_of, place_at, segment_of
from shadowq.protocol.node_messages import Position

NOWHERE: Place = 0
"""The place of an entry whose commit cannot be found. No segment has this number."""
RUN_ENTRIES_MAX = 1_000
"""Entries leave the memory one run at a time."""
RUN_HEAD_BYTES, ENTRY_HEAD_BYTES = 100, 45
"""What a run and an entry take in a commit, at most, besides the data."""


class Run:
    """``size_bytes``: what it takes in a commit, at most."""

    __slots__ = ("attempt", "epoch", "first_seq", "offsets", "segment", "size_bytes")

    def __init__(self, first: Position, segment: int = segment_of(NOWHERE)) -> None:
        self.first_seq, self.epoch, self.attempt = first.seq, first.epoch, first.attempt
        self.segment, self.offsets = segment, array("I")
        self.size_bytes = RUN_HEAD_BYTES

    @property
    def end_seq(self) -> int:
        return self.first_seq + len(self.offsets) - 1

    def place(self, seq: int) -> Place:
        return place_at(self.segment, self.offsets[seq - self.first_seq])

    def position(self, seq: int) -> Position:
        return Position(self.epoch, seq, self.attempt)

    def takes(self, position: Position, place: Place) -> bool:
        """Whether this entry can be its next one."""
        count = len(self.offsets)
        return (
            position.seq == self.first_seq + count
            and position.epoch == self.epoch
            and position.attempt == self.attempt
            and segment_of(place) == self.segment
            and count < RUN_ENTRIES_MAX
        )

    def add(self, place: Place, data_bytes: int) -> None:
        self.offsets.append(offset_of(place))
        self.size_bytes += ENTRY_HEAD_BYTES + data_bytes

    def part(self, first_seq: int, end_seq: int) -> Run | None:
        """The entries from ``first_seq`` to ``end_seq``; None if it has none of them."""
        first_seq = max(first_seq, self.first_seq)
        offsets = self.offsets[first_seq - self.first_seq : max(end_seq + 1 - self.first_seq, 0)]
        if not offsets:
            return None
        part = Run(self.position(first_seq), self.segment)
        part.offsets, part.size_bytes = offsets, self.size_bytes
        return part


class LogPlaces:
    __slots__ = ("runs",)

    def __init__(self) -> None:
        self.runs: list[Run] = []
        """In order. While a log is replayed, there may be gaps."""

    def add(self, position: Position, place: Place, data_bytes: int) -> None:
        """Adds an entry after the one before it. Those that the log has from there on are dropped."""
        if self.runs and self.runs[-1].takes(position, place):
            self.runs[-1].add(place, data_bytes)
        elif self.runs and self.runs[-1].end_seq >= position.seq:
            self.cut(position.seq - 1)
            self.add(position, place, data_bytes)
        else:
            run = Run(position, segment_of(place))
            run.add(place, data_bytes)
            self.runs = [*self.runs, run]

    def put(self, moved: Run) -> None:
        """Adds moved entries. They replace those that are there."""
        runs = [moved]
        for run in self.runs:
            before, after = run.part(run.first_seq, moved.first_seq - 1), run.part(moved.end_seq + 1, run.end_seq)
            runs += [part for part in (before, after) if part is not None]
        self.runs = sorted(runs, key=lambda run: run.first_seq)

    def cut(self, after_seq: int) -> None:
        """Drops the entries after this one."""
        if self.runs and self.runs[-1].end_seq > after_seq:
            parts = (run.part(run.first_seq, after_seq) for run in self.runs)
            self.runs = [part for part in parts if part is not None]

    def trim(self, start_seq: int) -> None:
        """Drops the runs that end at this entry or before."""
        if self.runs and self.runs[0].end_seq <= start_seq:
            self.runs = [run for run in self.runs if run.end_seq > start_seq]

    def _runs_from(self, seq: int) -> list[Run]:
        runs = self.runs
        return runs[max(bisect_right(runs, seq, key=lambda run: run.first_seq) - 1, 0) :]

    def position_at(self, seq: int) -> Position:
        """The position of an existing entry."""
        return self._runs_from(seq)[0].position(seq)

    def entries(self, after_seq: int, up_to_seq: int) -> Iterator[tuple[Position, Place]]:
        """The entries with after_seq < seq <= up_to_seq."""
        for run in self._runs_from(after_seq + 1):
            for seq in range(max(after_seq + 1, run.first_seq), min(up_to_seq, run.end_seq) + 1):
                yield run.position(seq), run.place(seq)

    def epochs(self, log_start_seq: int) -> list[Position]:
        """The first position of each token after the log's start."""
        firsts: list[Position] = []
        for run in (runs := self._runs_from(log_start_seq + 1)):
            if run.end_seq <= log_start_seq:
                continue
            if not firsts or (firsts[-1].epoch, firsts[-1].attempt) != (run.epoch, run.attempt):
                firsts.append(run.position(max(run.first_seq, log_start_seq + 1)))
                if (run.epoch, run.attempt) == (runs[-1].epoch, runs[-1].attempt):  # a token's entries are adjacent
                    break
        return firsts

    def has_all(self, after_seq: int, last: Position) -> bool:
        found = [run for run in self.runs if run.end_seq > after_seq and run.place(run.first_seq) != NOWHERE]
        return sum(run.end_seq - max(after_seq, run.first_seq - 1) for run in found) == last.seq - after_seq

    def conform(self, epochs: list[Position], last_seq: int) -> None:
        """Makes these the entries of a log with these ``epochs``, after a replay that may have missed commits.

        An entry that it lacks, or has with another token, is NOWHERE.
        """
        runs: list[Run] = []
        for first, after in pairwise([*epochs, Position(0, last_seq + 1, 0)]):
            same = (run for run in self._runs_from(first.seq) if run.position(first.seq) == first)
            seq = first.seq
            for run in (*filter(None, (run.part(first.seq, after.seq - 1) for run in same)), Run(after)):
                if run.first_seq > seq:
                    runs.append(Run(Position(first.epoch, seq, first.attempt)))
                    runs[-1].offsets.extend(repeat(0, run.first_seq - seq))
                runs.append(run)
                seq = run.end_seq + 1
        self.runs = [run for run in runs if run.offsets]

    def complete(self, start: Position, last: Position, faults: Collection[Place]) -> bool:
        """Makes these the entries after ``start`` up to ``last``, after a replay without the commits at ``faults``.

        It is for a log whose tokens an earlier release has not recorded.
        A gap between entries of one token has that token: its entries are NOWHERE. Returns False, and changes nothing,
        if a token is unknown. That is also so where it changes across a fault: the skipped commit may have cut the log.
        """
        runs: list[Run] = []
        known, next_place = Position(last.epoch, last.seq + 1, last.attempt), None
        for run in (*reversed([run for run in self.runs if run.end_seq > start.seq]), None):
            end = start if run is None else run.position(run.end_seq)
            missing = known.seq - 1 - end.seq
            if missing >= 0 and (end.epoch, end.attempt) != (known.epoch, known.attempt):
                if (
                    missing
                    or next_place is None
                    or (run and any(run.place(end.seq) < at < next_place for at in faults))
                ):
                    return False
            elif missing > 0:
                runs.append(Run(Position(end.epoch, end.seq + 1, end.attempt)))
                runs[-1].offsets.extend(repeat(0, missing))
            if run is not None:
                runs.append(run)
                known, next_place = run.position(run.first_seq), run.place(run.first_seq)
        self.runs = runs[::-1]
        return True
