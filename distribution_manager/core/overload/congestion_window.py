"""How much work may be in flight on a path: enough to keep its bottleneck busy, and little more.

Model: whatever is scarce, work queues up before it, and acknowledgements take longer than the path's *base* latency.
The window grows while this delay is below DELAY_MS, and shrinks above it. To measure the base, a path with a queue
lowers its flight for one round trip. All managers *probe* like this at the same Unix time, so the queue really empties.
Invariant: an operation of any size passes an empty path.
Related algorithms: FAST TCP, Swift, and BBR's ProbeRTT.
"""

from __future__ import annotations

from collections.abc import Callable
from math import inf, sqrt
from statistics import fmean

from shadowq.protocol.limits import KIB, MIB

SIZE_BYTES_MIN = 16 * KIB
SIZE_BYTES_INITIAL = 64 * KIB
SIZE_BYTES_MAX = 24 * MIB
DELAY_MS = 10
DELAY_SHARE = 0.15
"""Of the base latency at the owner, if that is more: slow disks are uneven, too."""
SLACK_BYTES = 1 * KIB
"""A window may queue the geometric mean of this and its size on top of that delay."""
OPERATION_SLACK_BYTES_MAX = 32 * KIB
"""Or else one operation: a window of few would be crowded out, and leave a disk nothing to commit in groups."""
ANSWER_WAIT_SHARE = 0.73
"""A remote owner's answer waits on its link behind the next operation's replication, however small the window is.
The slack covers this share of a large operation, and the target delay the rest."""
ANSWER_WAIT_MS_MAX = 20
ROUNDS_PER_OPERATION = 3
BURST_MS, LONG_BURST_MS = 5, 30
"""So much of a paced rate leaves at once. Each burst becomes a log entry, so long ones take less CPU time."""
PACING_GAIN = 1.03
PACING_LATENCIES_MAX = 1.2
RAMP_GAIN = 0.8
"""The growth per round trip until the first delay."""
RAMP_GAIN_MIN, RAMP_SPEEDUP = 0.05, 0.5
"""A path that has had a backlog is probably near its capacity. Its next ramp begins gently, and gets steeper."""
GROW_GAIN, SHRINK_GAIN = 0.5, 0.25
"""Of the error, per round trip. With more, the rate overshoots, and a router drops packets."""
LARGE_BYTES = 64 * KIB
"""Such operations grow a window no faster than they shrink it. One too many is a long queue."""
LATENCY_MS_MAX = 1_500
"""Beyond it, a window shrinks to one of them on each hop. The slack of several managers would make calls expire."""
HUGE_BYTES = 256 * KIB
HOP_BYTES_MIN = 1_280 * KIB
"""A cut for quiet operations leaves so much in flight on each hop, but two to three operations, or a link idles."""
QUIET_DELAY_MS = 40
"""A quiet operation is late if it exceeds its least latency by this, and by that latency."""
LATE_AGAIN_MS = 1_000
QUIET_CUT, QUIET_CUT_MS = 0.5, 10_000
"""If a later round trip has a late one too, it is no stall. A window of huge operations then keeps this share."""
LACKING_CORES_GAIN = 0.1
"""While a manager ``lacks_cores``, its windows of huge operations shrink as if this share were queued."""
QUIET_DRIFT_MS = 0.1
"""With each quiet operation, the least latency may rise by so much."""
FAR_TOO_LARGE = 0.4
"""If this share of a window stays queued, it is cut off at once."""
PROBE_INTERVAL_MS = 2_000
PROBE_SHARE_MIN, PROBE_SHARE_MAX, PROBE_MARGIN = 0.35, 0.7, 1.1
"""Of the flight. A probe keeps about what the same rate would need at the least latency."""
PROBE_NOISE_SHARE = 0.2
PROBE_MS_MIN = 160
"""Near managers hold back for long enough that distant ones can measure."""
ROOMY_PROBE_MS = 360
"""At the least share, such a probe leaves about a tenth of the capacity unused."""
BASE_RISE_MAX = 1.6
"""By one probe, which may have met a stall."""
CREDIBLE_RISE = 0.4
"""Of the least latency. A base further above that takes two probes, or a busy node's stalls would ratchet it up."""


def is_probe_time(unix_ms: int, trip_ms: float) -> bool:
    """Whether a probe's operations, or their answers, may be on a link with this round trip."""
    return unix_ms % PROBE_INTERVAL_MS < PROBE_MS_MIN + 2 * trip_ms


class CongestionWindow:
    """More may be sent while ``flight`` is below ``limit``. The caller counts the flight."""

    __slots__ = (  # without them, CPython is slow to read more than 30 attributes
        "_base_cost", "_byte_ms", "_bytes", "_credible_ms", "_cut_ms", "_full_ms", "_held_size", "_held_until_ms",
        "_is_probed", "_last_ms", "_late_since", "_latency_ms", "_least_ms", "_needed_size", "_next_probe_ms",
        "_probe_end_ms", "_probe_limit", "_probe_ms", "_probed", "_quiet_late_ms", "_quiet_ms", "_ramp_gain",
        "_ramps_up", "_refilled_ms", "_size_before", "_unix_ms", "_unprobed_ms", "_usual_cost", "answer_wait_ms",
        "base_ms", "flight", "lacks_cores", "leaves_room", "limit", "next_send_ms", "ramped_ms", "rests_until_ms",
        "round_ms", "size", "to_owner_ms",
    )  # fmt: skip

    def __init__(self, unix_ms: Callable[[], int], size: float = 0) -> None:
        self.flight = 0
        self.limit = self.size = self._size_before = max(size, SIZE_BYTES_INITIAL)
        self.base_ms = inf
        self.to_owner_ms = 0
        """The round trip. The target delay leaves it out, so that near and far managers aim at the same one."""
        self.answer_wait_ms = 0.0
        """Its operations meet this queue twice. It counts once, or the owner's own clients would crowd them out."""
        self.round_ms = 0.0
        """Of this manager's event loop, if that is saturated. No window can shorten it."""
        self.lacks_cores = False
        """Whether quiet clients share a manager that waits for a core. Each huge operation makes that worse."""
        self.leaves_room = False
        """For a replica to catch up."""
        self.ramped_ms = -inf
        """When it last grew quickly."""
        self.next_send_ms = self.rests_until_ms = 0.0
        """Until the latter, even an empty path waits. One large operation from each manager would leave no room."""
        self._unix_ms = unix_ms
        self._is_probed = False
        """Until then, the base is the least latency."""
        self._ramps_up = True
        self._ramp_gain = RAMP_GAIN
        self._needed_size = 0.0
        """Its size in the last backlog."""
        self._next_probe_ms = 0
        self._full_ms = 0.0
        """The latency at which the window neither grows nor shrinks."""
        self._latency_ms = self._usual_cost = 0.0
        """Over about the last window."""
        self._last_ms = 0
        """The latest latency of an operation of the usual size."""
        self._probe_ms = self._probe_end_ms = self._refilled_ms = self._cut_ms = self._held_until_ms = -inf
        self._probe_limit = self._held_size = 0.0
        self._quiet_ms, self._quiet_late_ms = inf, -inf
        self._late_since: tuple[int, float] | None = None
        """Since when it is far too large, and its size then."""
        self._bytes = self._byte_ms = 0
        """Acknowledged since the last probe was due, and the sum of their latencies."""
        self._probed: list[tuple[int, int]] = []
        """The cost and latency of what was sent during the probe."""
        self._base_cost = 0
        """The mean cost of the operations by which the base was measured."""
        self._least_ms = inf
        """Of an operation of the usual size, since the last probe was due."""
        self._credible_ms = inf
        """The next probe raises the base no higher."""
        self._unprobed_ms = 0.0
        """The mean latency before the last probe."""

    def acknowledged(self, cost: int, sent_ms: int, now_ms: int, is_limiting: bool, harmless_ms: int = 0) -> None:
        """``harmless_ms``: a latency that nobody minds, whatever the base is."""
        latency_ms = now_ms - sent_ms or 1
        self._bytes += cost
        self._byte_ms += cost * latency_ms
        if latency_ms < self._least_ms and 2 * cost >= self._usual_cost:
            self._least_ms = latency_ms
        if latency_ms < self.base_ms and not self._is_probed:
            self.base_ms = latency_ms
            self._base_cost = 0 if self.to_owner_ms else cost  # a remote owner's answers meet transfers on both hops
        if sent_ms < self._refilled_ms:
            if self._probe_ms <= sent_ms < self._probe_end_ms:
                self._probed.append((cost, latency_ms))
        elif self._probed:
            self._learn_base()
        may_grow = is_limiting and sent_ms >= self._refilled_ms
        is_late = latency_ms > harmless_ms and latency_ms > self.base_ms + DELAY_MS
        if (may_grow or is_late or self._late_since) and sent_ms >= self._cut_ms:
            self._resize(cost, latency_ms, max(harmless_ms, self._target_ms()), now_ms, may_grow)
        if now_ms >= self._next_probe_ms:
            self._probe_if_queued(cost, now_ms, is_limiting, harmless_ms)
        self.limit = self._probe_limit if now_ms < self._probe_end_ms else self.size

    def _target_ms(self) -> float:
        usual_ms, excused_ms = self.base_ms, ROUNDS_PER_OPERATION * self.round_ms
        if self._usual_cost >= HUGE_BYTES:  # their own transfers and rounds are no reason for a longer queue
            usual_ms, excused_ms = min(usual_ms, self._quiet_ms), 0
        elif self._usual_cost < LARGE_BYTES:  # for others, the slack has the answers' wait
            excused_ms += min(self.answer_wait_ms, ANSWER_WAIT_MS_MAX)
        return self.base_ms + max(DELAY_MS, DELAY_SHARE * (usual_ms - self.to_owner_ms)) + excused_ms

    def _resize(self, cost: int, latency_ms: int, target_ms: float, now_ms: int, is_limiting: bool) -> None:
        """The slack lets small windows catch up with large ones. It also has a large message's transfer on each hop."""
        self._latency_ms += min(1, cost / self.size) * (min(latency_ms, 2 * target_ms) - self._latency_ms)
        self._usual_cost += min(1, 2 * cost / self.size) * (cost - self._usual_cost)
        if is_usual := 2 * cost >= self._usual_cost:  # smaller ones are quicker, however full the path is
            self._last_ms = latency_ms
        slack = max(sqrt(SLACK_BYTES * self.size), min(self._usual_cost, OPERATION_SLACK_BYTES_MAX))
        slack += self._hops * max(0, max(cost, self._usual_cost) - self._base_cost)
        if self.to_owner_ms and self._usual_cost >= LARGE_BYTES:
            slack += ANSWER_WAIT_SHARE * self._usual_cost
        self._full_ms = target_ms + self._latency_ms * slack / self.size
        yields = self.lacks_cores and self._usual_cost >= HUGE_BYTES and self.size > self._least_limit
        gain = min(-LACKING_CORES_GAIN if yields else 1.0, target_ms / latency_ms - 1 + slack / self.size)
        if latency_ms > LATENCY_MS_MAX and cost >= LARGE_BYTES and self.size >= self._hops * cost:
            gain = min(gain, LATENCY_MS_MAX / latency_ms - 1)
        if self._late_since is None:
            if gain <= -FAR_TOO_LARGE:
                self._late_since = now_ms, self.size
        elif is_usual and now_ms - latency_ms >= self._late_since[0]:  # only those can tell a queue from a stall
            size, self._late_since = self._late_since[1], None
            if gain <= -FAR_TOO_LARGE:
                self.size, self._cut_ms = max(SIZE_BYTES_MIN, min(self.size, (1 + gain) * size)), now_ms
                return
        if gain < 0:
            self.size, self._ramps_up = max(SIZE_BYTES_MIN, self.size + SHRINK_GAIN * gain * cost), False
        elif is_limiting and self.flight + cost >= self.size / 2:
            size_max = self._size_max(now_ms)
            if self._ramps_up and latency_ms < target_ms and self.size < size_max:
                self._ramp_gain = min(RAMP_GAIN, self._ramp_gain * (1 + RAMP_SPEEDUP * cost / self.size))
                gain = max(gain, self._ramp_gain)
            if is_steep := is_usual and gain >= RAMP_GAIN / 2 and self.size < size_max:
                self.ramped_ms = now_ms
            if not is_steep or (cost >= LARGE_BYTES and 0 < self._needed_size < self.size):
                gain *= GROW_GAIN if cost < LARGE_BYTES else SHRINK_GAIN
            used = max(self.size, cost) if cost >= LARGE_BYTES else self.size  # one operation always passes
            self.size = min(size_max, used + gain * cost)

    def _size_max(self, now_ms: int) -> float:
        return max(self._held_size, self._least_limit) if now_ms < self._held_until_ms else SIZE_BYTES_MAX

    def quiet_acknowledged(self, sent_ms: int, now_ms: int) -> None:
        """A small operation has passed the full window. Among huge ones, it meets peaks that the mean delay hides."""
        latency_ms = now_ms - sent_ms
        least_ms = self._quiet_ms = min(latency_ms, self.base_ms, self._quiet_ms + QUIET_DRIFT_MS)
        if latency_ms - least_ms <= max(QUIET_DELAY_MS, least_ms) or self._usual_cost < HUGE_BYTES:
            return
        if 0 <= sent_ms - self._quiet_late_ms < LATE_AGAIN_MS and now_ms >= self._held_until_ms + LATE_AGAIN_MS:
            self._held_size, self._cut_ms, self._held_until_ms = QUIET_CUT * self.size, now_ms, now_ms + QUIET_CUT_MS
            self.size = min(self.size, self._size_max(now_ms))
        if sent_ms >= self._quiet_late_ms:
            self._quiet_late_ms = now_ms

    @property
    def _hops(self) -> int:
        return 2 if self.to_owner_ms else 1

    @property
    def _least_limit(self) -> float:
        return self._hops * min(max(HOP_BYTES_MIN, 2 * self._usual_cost), 3 * self._usual_cost)

    def _probe_if_queued(self, cost: int, now_ms: int, is_limiting: bool, harmless_ms: int) -> None:
        self._next_probe_ms = now_ms + PROBE_INTERVAL_MS - (self._unix_ms() + DELAY_MS) % PROBE_INTERVAL_MS + DELAY_MS
        mean_ms = self._byte_ms / self._bytes
        if now_ms < max(self._refilled_ms, self.ramped_ms) + 2 * mean_ms:  # distant and growing paths skip probes
            return
        self._bytes, self._byte_ms, self._size_before, self._unprobed_ms = 0, 0, self.size, mean_ms
        least_ms, self._least_ms = min(self._least_ms, mean_ms), inf
        self._credible_ms = max(
            min(self._credible_ms, mean_ms), least_ms + CREDIBLE_RISE * min(least_ms, self._quiet_ms)
        )
        if mean_ms < self.base_ms - DELAY_MS:
            self._base_cost = 0
        self.base_ms = min(self.base_ms, mean_ms)
        self._ramps_up = mean_ms < self.base_ms + DELAY_MS / 2
        if is_limiting:
            self._ramp_gain, self._needed_size = RAMP_GAIN_MIN, self.size
        elif (1 + RAMP_GAIN) * self.size < self._needed_size:
            self._ramp_gain = RAMP_GAIN
        if self.leaves_room:
            lasts_ms, share = ROOMY_PROBE_MS, PROBE_SHARE_MIN
        elif not self._ramps_up and least_ms > harmless_ms:
            lasts_ms = PROBE_MS_MIN
            share = min(max(PROBE_MARGIN * least_ms / mean_ms, PROBE_SHARE_MIN), PROBE_SHARE_MAX)
        else:
            return
        self._probe_ms, self._probe_end_ms = now_ms, now_ms + max(mean_ms, lasts_ms)
        self._refilled_ms = self._probe_end_ms + mean_ms * (1.5 if self._is_probed else 0.5)
        self._probe_limit = max(SIZE_BYTES_MIN, min(self.flight + cost, self.size) * share)

    def _learn_base(self) -> None:
        """A probe that has shortened a queue may not have emptied it. So it cannot show that the base has risen."""
        costs, latencies = zip(*self._probed, strict=True)
        cost, probed_ms = fmean(costs, costs), fmean(latencies, costs)
        if self.to_owner_ms and self._usual_cost >= LARGE_BYTES:  # without the answers' wait, which the slack has
            least_ms = min(latency_ms for one, latency_ms in self._probed if 2 * one >= cost)
            probed_ms = max(least_ms, probed_ms * (1 - cost / self._size_before))
        may_rise = self._unprobed_ms - probed_ms < max(DELAY_MS, PROBE_NOISE_SHARE * probed_ms) or not self._is_probed
        rise_ms_max = (BASE_RISE_MAX - 1) * self.base_ms + DELAY_MS if may_rise else 0
        rise_ms_max, self._credible_ms = min(rise_ms_max, max(0, self._credible_ms - self.base_ms)), probed_ms
        share = 1.0 if probed_ms - self.base_ms <= rise_ms_max else rise_ms_max / (probed_ms - self.base_ms)
        self.base_ms += share * (probed_ms - self.base_ms)
        self._base_cost += int(share * (cost - self._base_cost))
        self._ramps_up = self._unprobed_ms - probed_ms < DELAY_MS / 2
        self._probed, self._is_probed = [], True

    def pace(self, cost: int, now_ms: int, burst_ms: int = BURST_MS) -> None:
        """Spreads a window over a round trip. In one piece, it would keep only one stage of the path busy at a time."""
        if self._ramps_up:
            trip_ms = self._latency_ms / (1 + self._ramp_gain)
        else:  # a growing queue slows it at once, but neither a stall nor an emptied path changes the rate much
            halfway_ms = (self._full_ms + self._last_ms) / 2
            trip_ms = min(halfway_ms, PACING_LATENCIES_MAX * min(self._full_ms, self._latency_ms)) / PACING_GAIN
        pause_ms = min(1, cost / self.limit) * trip_ms
        self.next_send_ms = max(self.next_send_ms, now_ms - burst_ms - 2 * self.round_ms) + pause_ms
        if self.leaves_room and now_ms < self._probe_end_ms and cost > self.limit / 2:
            self.rests_until_ms = min(self._probe_end_ms, now_ms + cost / self.limit * self._unprobed_ms)
            self.next_send_ms = max(self.next_send_ms, self.rests_until_ms)

    def forget_base(self) -> None:
        """A replica has fallen silent, so the quorum may be farther away. That delay is no queue."""
        self.base_ms, self._is_probed, self._ramps_up = inf, False, True
        self._base_cost, self._probed, self._ramp_gain = 0, [], RAMP_GAIN
        self._probe_end_ms = self._refilled_ms = self._held_until_ms = -inf
        self._quiet_ms = self._credible_ms = inf
        self.size = max(self.size, self._size_before)
