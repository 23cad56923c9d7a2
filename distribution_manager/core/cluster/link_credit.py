"""Flow control for the log entries that all owners of a manager send to one node.

Model: a Ping follows each piece of entries, and its Pong shows that all before it has arrived. The bytes in flight are
bounded by a window: what the link delivers in its base round trip and a short queueing delay. There is no credit either
while the node's disk lags. Shards without credit wait here, and get one piece at a time, in turn.
Invariant: credit cannot leak. Whatever becomes of the entries, the answer to the next heartbeat returns it.
"""

from __future__ import annotations

from collections import OrderedDict, deque
from collections.abc import Iterator
from math import exp, inf
from typing import NamedTuple

from distribution_manager.core.cluster.node_lag import NodeLag
from distribution_manager.core.cluster.return_wait import ReturnWait
from shadowq.protocol.commands import ShardKey
from shadowq.protocol.limits import HEARTBEAT_INTERVAL_MS, KIB, MIB
from shadowq.protocol.node_messages import Pong

PIECE_BYTES = 128 * KIB
"""Entries in one shard's turn, and at least between two pings. An entry is never split."""
LARGEST_KEPT = 0.95
"""Of the largest piece's size, with each smaller one."""
QUIET_BYTES_MIN, QUIET_PIECE_SHARE = 32 * KIB, 0.6
"""See ``quiet_bytes``."""
PINGS_PER_WINDOW_MAX = 16
"""Each costs a frame in both directions."""
CREDIT_BYTES_MIN = 512 * KIB
CREDIT_BYTES_FIRST = 2 * MIB
CREDIT_BYTES_MAX = 16 * MIB
UNWRITTEN_BYTES_MAX = 8 * MIB
FAST_DISK_TIMES, WRITTEN_MS = 3, 1_000
"""A node may have up to so many times that unwritten, if it has written as much in about the last WRITTEN_MS."""
DISK_POLL_MS = 10
"""How soon a node with more unwritten entries than that is asked again."""
QUEUEING_MS = 30
"""The delay that a full window adds; half the base round trip, if that is more."""
BUSY_CPU = 0.8
OWN_DELAY_MS = 150
"""A manager that is so busy reads answers late. This much of their delay is not blamed on the link."""
BASE_KEPT_MS = 5_000
"""With the least window, a full link is drained this often: a longer route would look like a queue for ever."""
CONGESTION_KEPT_MS = 2 * HEARTBEAT_INTERVAL_MS
THIN_BYTES, THIN_KEPT_MS = 2 * CREDIT_BYTES_MIN, 10_000
"""A congested link is *thin* until it fits a larger window. A few pieces are a long queue there."""
BEHIND_KEPT_MS = 1_000
"""A node is *behind* if it lacks half a piece of committed entries. No quorum then depends on its link."""

assert 2 * PIECE_BYTES < CREDIT_BYTES_MIN < CREDIT_BYTES_FIRST < CREDIT_BYTES_MAX


class LinkEstimate(NamedTuple):
    """Its round trip without queues, and what it has just carried in that time at least.

    ``is_probing``: its queue should be short now, since paths measure their base latency.
    ``yields``: it leads to a lagging replica that gets no room (node_lag.py), and quiet calls go first.
    """

    trip_ms: float
    carried_bytes: float = 0
    bytes_per_ms: float = 0
    return_wait_ms: float = 0
    is_probing: bool = False
    yields: bool = False


class _OpenPing(NamedTuple):
    sent_ms: int
    sent_bytes: int
    in_flight_bytes: int
    is_heartbeat: bool
    measures_base: bool


class LinkCredit:
    """Senders add to ``sent_bytes``. While it stays below ``unchecked_bytes``, they have credit and owe no ping."""

    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        """The link has begun or ended."""
        self.sent_bytes = self._pinged_bytes = self._arrived_bytes = 0
        self.unchecked_bytes = PIECE_BYTES
        self.waiting: OrderedDict[ShardKey, None] = OrderedDict()
        self.congested_until_ms = self.thin_until_ms = self.behind_until_ms = 0
        self.lag = NodeLag()
        self._window_bytes = self._limit_bytes = CREDIT_BYTES_FIRST
        self._piece_bytes = self.carried_bytes = self._turn_bytes = 0
        self._largest_bytes: float = PIECE_BYTES
        """Of the recent pieces."""
        self._pings: deque[_OpenPing] = deque()
        self._base_ms = inf
        self.return_wait = ReturnWait()
        self._drained_ms = self._answered_ms = self._written_bytes = 0
        self._lately_written_bytes = 0.0
        self._drain_to_bytes: int | None = None

    @property
    def is_left(self) -> bool:
        return self.sent_bytes < self._limit_bytes

    @property
    def may_be_overdrawn(self) -> bool:
        """Quiet shards share a second window, so that they do not wait for the turns of busy ones."""
        return self.sent_bytes - self._arrived_bytes < 2 * (self._window_bytes + self._piece_bytes)

    @property
    def quiet_bytes(self) -> float:
        """A shard with no more outstanding is quiet. That is more beside huge entries, whose turns are long."""
        return QUIET_BYTES_MIN + QUIET_PIECE_SHARE * (self._largest_bytes - PIECE_BYTES)

    @property
    def behind_bytes(self) -> float:
        """See BEHIND_KEPT_MS. Entries whose acknowledgements wait on the way back do not count."""
        return PIECE_BYTES / 2 + self.return_wait.last * self.bytes_per_ms

    @property
    def bytes_per_ms(self) -> float:
        """What the node has lately received and written."""
        return max(0, self._lately_written_bytes) / WRITTEN_MS

    @property
    def ping_is_due(self) -> bool:
        return self.sent_bytes - self._pinged_bytes >= self._bytes_between_pings or self._is_drained

    @property
    def _bytes_between_pings(self) -> int:
        return max(PIECE_BYTES, self._window_bytes // PINGS_PER_WINDOW_MAX)

    @property
    def is_stuck(self) -> bool:
        """Shards wait, and no Pong is to come."""
        return bool(self.waiting) and not self._pings

    @property
    def _is_drained(self) -> bool:
        return self._drain_to_bytes is not None and self._arrived_bytes >= self._drain_to_bytes

    def pinged(self, now_ms: int, *, is_heartbeat: bool) -> None:
        in_flight_bytes = self.sent_bytes - self._arrived_bytes
        self._pings.append(_OpenPing(now_ms, self.sent_bytes, in_flight_bytes, is_heartbeat, self._is_drained))
        if self._is_drained:
            self._drain_to_bytes, self._drained_ms = None, now_ms
        self._pinged_bytes = self.sent_bytes
        self._limit_to(self._limit_bytes)

    def answered(self, pong: Pong, now_ms: int, own_cpu: float) -> bool:
        """Returns whether it answers a heartbeat."""
        pings = self._pings
        while pings and pings[0].sent_ms < pong.sent_at:
            pings.popleft()
        if not pings or pings[0].sent_ms != pong.sent_at:
            return True  # it was sent before the link counted as up
        ping = pings.popleft()
        self._measure(ping, now_ms, own_cpu)
        self.return_wait.measure(pong.clock_ms - ping.sent_ms, max(0, now_ms - ping.sent_ms - self._base_ms))
        self._arrived_bytes = ping.sent_bytes
        is_draining = self._drain_to_bytes is not None and not self._is_drained
        self._count_written(ping.sent_bytes - pong.unwritten_bytes, now_ms)
        fast_bytes = min(self._lately_written_bytes, FAST_DISK_TIMES * UNWRITTEN_BYTES_MAX)
        if is_draining or pong.unwritten_bytes > max(UNWRITTEN_BYTES_MAX, fast_bytes):
            self._limit_to(0)
        else:  # a piece returns its credit only when all of it has arrived: the link must not idle meanwhile
            self._limit_to(self._arrived_bytes + self._window_bytes + self._piece_bytes)
        return ping.is_heartbeat

    def _count_written(self, total_bytes: int, now_ms: int) -> None:
        self._lately_written_bytes *= exp((self._answered_ms - now_ms) / WRITTEN_MS)
        self._lately_written_bytes += total_bytes - self._written_bytes
        self._written_bytes, self._answered_ms = total_bytes, now_ms

    def _measure(self, ping: _OpenPing, now_ms: int, own_cpu: float) -> None:
        """The window grows at once. It shrinks by at most half per round trip, and only if entries have queued."""
        took_ms, new_bytes = max(1, now_ms - ping.sent_ms), ping.sent_bytes - self._arrived_bytes
        if new_bytes >= PIECE_BYTES:
            self._piece_bytes = new_bytes
            self._largest_bytes = max(new_bytes, LARGEST_KEPT * self._largest_bytes)
        self._base_ms = took_ms if ping.measures_base else min(self._base_ms, took_ms)
        # most of the oldest piece may have arrived before this ping left
        self.carried_bytes = int((ping.in_flight_bytes - self._piece_bytes) * self._base_ms / took_ms)
        target_ms = self._base_ms + max(QUEUEING_MS, self._base_ms / 2) + OWN_DELAY_MS * (own_cpu >= BUSY_CPU)
        fitting_bytes = min(max(int(ping.in_flight_bytes * target_ms / took_ms), CREDIT_BYTES_MIN), CREDIT_BYTES_MAX)
        self._window_bytes = max(self._window_bytes, fitting_bytes)
        if took_ms > target_ms and ping.in_flight_bytes - new_bytes >= PIECE_BYTES:
            self._window_bytes -= (self._window_bytes - fitting_bytes) * new_bytes // (2 * ping.in_flight_bytes)
            self.congested_until_ms = now_ms + CONGESTION_KEPT_MS
            is_starved = self.waiting and self._window_bytes < CREDIT_BYTES_MIN + PIECE_BYTES
            if is_starved and self._drain_to_bytes is None and now_ms - self._drained_ms >= BASE_KEPT_MS:
                self._drain_to_bytes = self._pinged_bytes
        if fitting_bytes > THIN_BYTES:
            self.thin_until_ms = 0
        elif took_ms > target_ms and ping.in_flight_bytes >= PIECE_BYTES:
            self.thin_until_ms = now_ms + THIN_KEPT_MS

    def _limit_to(self, limit_bytes: int) -> None:
        self._limit_bytes = limit_bytes
        self.unchecked_bytes = min(limit_bytes, self._pinged_bytes + self._bytes_between_pings)

    def turns(self) -> Iterator[ShardKey]:
        """The shards that may send a piece now. One that has more joins ``waiting`` again.

        It keeps its turn for as many bytes as the largest piece has, or huge entries would take most of the link.
        """
        while self.waiting and self.is_left:
            shard, before_bytes = self.waiting.popitem(last=False)[0], self.sent_bytes
            yield shard
            size_bytes = self.sent_bytes - before_bytes
            self._turn_bytes += size_bytes
            if size_bytes and shard in self.waiting and self._turn_bytes + size_bytes <= self._largest_bytes:
                self.waiting.move_to_end(shard, last=False)
            else:
                self._turn_bytes = 0
