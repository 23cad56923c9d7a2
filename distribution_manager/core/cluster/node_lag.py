"""Whether floods should leave a lagging node room to catch up: docs/design/replication-credit.md.

Model: each shard in which the node lags reports its progress here. The node is judged by their sum, since they share
its link, CPU and disk. It *trails* if it has about the quorum's speed: without room, it would never catch up.
Invariant: a node that is too slow, or gains nothing by the room, does not keep throttling the quorum.
"""

from __future__ import annotations

from math import inf
from typing import NamedTuple

from shadowq.protocol.commands import ShardKey

COMPARED_MS, COMPARED_ENTRIES = 2_000, 16
"""Its progress is compared with at least so much of the quorum's."""
LAG_SHARE_MIN, LAG_SHARE_KEPT = 1 / 4, 1 / 8
"""Of what was committed meanwhile: the lag at which it begins to trail, and that at which it stops."""
SPEED_MIN, GAINING_SPEED, SPEED_MAX = 0.9, 1.02, 1.3
TRAILING_KEPT_MS, LAG_KEPT_MS = 3_000, 5_000
TRIAL_MS, FAILED_TRIALS_MAX, REST_MS = 10_000, 2, 80_000
"""If it does not gain in so many trials in a row, it gets no room for a while. The end of a copy often spoils one."""


class Progress(NamedTuple):
    """Of one shard. ``entry_bytes``: the mean size of its entries."""

    held_seq: int
    commit_seq: int
    entry_bytes: float

    @property
    def lag(self) -> int:
        return self.commit_seq - self.held_seq


class NodeLag:
    def __init__(self) -> None:
        self.lasts_until_ms = self.trails_until_ms = self._rests_until_ms = self._compared_ms = self._entries = 0
        self._before: dict[ShardKey, Progress] = {}
        self._latest: dict[ShardKey, Progress] = {}
        self._trial_ms = -inf
        """When the trial began."""
        self._surplus_bytes, self._failed_trials = 0.0, 0
        """Its progress in that trial, beyond GAINING_SPEED."""

    def note(self, shard: ShardKey, progress: Progress, now_ms: int) -> None:
        if not self._before:
            self._compared_ms = now_ms
        before = self._before.setdefault(shard, progress)
        self._entries += max(0, progress.commit_seq - self._latest.get(shard, before).commit_seq)
        self._latest[shard] = progress
        if now_ms - self._compared_ms >= COMPARED_MS and self._entries >= COMPARED_ENTRIES:
            self._compare(now_ms)
            self._before, self._latest, self._compared_ms, self._entries = self._latest, {}, now_ms, 0

    def _compare(self, now_ms: int) -> None:
        committed_bytes = lag_bytes = lag_before_bytes = 0.0
        for shard, latest in self._latest.items():
            before = self._before[shard]
            committed_bytes += (latest.commit_seq - before.commit_seq) * latest.entry_bytes
            lag_bytes += latest.lag * latest.entry_bytes
            lag_before_bytes += before.lag * latest.entry_bytes
        speed = 1 + (lag_before_bytes - lag_bytes) / max(1, committed_bytes)
        self._surplus_bytes += (speed - GAINING_SPEED) * committed_bytes
        share = LAG_SHARE_KEPT if now_ms < self.trails_until_ms else LAG_SHARE_MIN
        if min(lag_bytes, lag_before_bytes) < share * committed_bytes:
            return
        self.lasts_until_ms = now_ms + LAG_KEPT_MS
        if SPEED_MIN <= speed <= SPEED_MAX:
            self._ask_for_room(now_ms)

    def _ask_for_room(self, now_ms: int) -> None:
        if now_ms < self._rests_until_ms:
            return
        self.trails_until_ms = now_ms + TRAILING_KEPT_MS
        if (tried_ms := now_ms - self._trial_ms) < TRIAL_MS:
            return
        has_failed = self._surplus_bytes < 0 and tried_ms < 2 * TRIAL_MS  # an older trial was of another lag
        self._failed_trials = self._failed_trials + 1 if has_failed else 0
        self._trial_ms, self._surplus_bytes = now_ms, 0.0
        if self._failed_trials >= FAILED_TRIALS_MAX:
            self._rests_until_ms = now_ms + REST_MS
