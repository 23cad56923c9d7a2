"""Keeps a saturated disk just short of stalling, so that quiet shards stay quick: see docs/design/write-shaping.md.

Model: while there is a limit (write_limit.py), entries wait here before the core sees them, as on a slower link. The
managers' windows then hold the rest back. Far smaller entries pass, and those of far less busy shards.
Invariants: nothing is dropped. On each link, a shard's messages keep their order, and an unlisted message overtakes
none. No entry waits that is known to be committed. The wait and the memory are bounded.
"""

from __future__ import annotations

from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable
from dataclasses import dataclass
from math import inf

from shadow_nodes.core.pending_output import LinkId
from shadow_nodes.core.write_limit import PIECE_SYNCS, WriteLimit
from shadowq.protocol.commands import ShardKey
from shadowq.protocol.limits import HEARTBEAT_INTERVAL_MS, MIB
from shadowq.protocol.node_messages import Append, Confirm, Inspect, Ping, Pulse, RememberAges, ShardTraffic, ToNode

HELD_BYTES_MAX, HELD_MESSAGES_MAX, HELD_MS_MAX = 12 * MIB, 2_048, 4_000
PAUSE_MS_MAX = 1_000
GATHERED_MS, BURST_MS = 10, 20
"""Entries leave no more often, since each fsync writes some blocks of its own. So much of unused time is saved."""
LONG_WRITE_MS = 30
QUIET_SHARE = 1 / 8
"""Of the busiest shard's bytes, or of the usual size of an Append."""
PASSING_SHARE = 1 / 4
"""An entry passes if its shard then has written this share of what the next waiting shard has, or less."""
KEPT_PER_TICK = 0.6
"""Of those counts, so that a new flood stands out at once."""
COUNTED_MS, QUIET_REMEMBERED_MS = 5_000, 60_000
SMOOTHING = 1 / 4


@dataclass(eq=False, slots=True)
class _Held:
    link: LinkId
    shard: ShardKey | None
    message: ToNode
    size_bytes: int
    since_ms: int

    def is_committed_by(self, later: ToNode) -> bool:
        mine = self.message
        return isinstance(mine, Append) and isinstance(later, Append) and mine.previous.seq < later.commit_seq


class WriteShaper:
    """``has_resources``: whether the node has CPU time and memory to spare. Otherwise, stalls are not the disk's."""

    def __init__(self, has_resources: Callable[[], bool]) -> None:
        self.limit = WriteLimit(lambda: has_resources() and self._has_quiet_shard())
        self.held: OrderedDict[_Held, None] = OrderedDict()
        self.held_bytes = Counter[LinkId]()
        self.appended_bytes: dict[ShardKey, float] = defaultdict(int)
        """Lately. The core counts them."""
        self.busy = 0.0
        """The share of the limit that is used."""
        self._is_reviewed = False
        """Whether ``appended_bytes`` has been, since the last tick."""
        self._held_of: dict[tuple[LinkId, ShardKey | None], deque[_Held]] = defaultdict(deque)
        self._free_ms = self._released_ms = self._counted_from_ms = self._quiet_until_ms = -inf
        self._passed_bytes = Counter[ShardKey]()
        """Of the current frame. The core has not counted them yet."""
        self._ticked_ms = 0
        self._usual_bytes = self._used_ms = 0.0

    def _has_quiet_shard(self) -> bool:
        if not self._is_reviewed:
            self._is_reviewed, sizes = True, self.appended_bytes.values()
            if sizes and min(sizes) <= QUIET_SHARE * max(sizes):
                self._quiet_until_ms = self._ticked_ms + QUIET_REMEMBERED_MS
        return self._ticked_ms < self._quiet_until_ms

    def admit(self, link: LinkId, messages: list[ToNode], now_ms: int) -> list[ToNode]:
        """Returns those of the link that are to be handled now."""
        if not self.held and self.limit.rate == inf and now_ms >= self.limit.wary_until_ms:
            return messages
        passing: list[ToNode] = []
        self._passed_bytes.clear()
        for message in messages:
            if isinstance(message, ShardTraffic):
                passing += self._admit_to_shard(link, message, now_ms)
            elif isinstance(message, Inspect | RememberAges):
                self._hold(_Held(link, None, message, 0, now_ms))
            elif isinstance(message, Ping | Pulse | Confirm):
                passing.append(message)
            else:
                passing += *self.flush(link, now_ms), message
        if len(self.held) > HELD_MESSAGES_MAX or self.held_bytes.total() > HELD_BYTES_MAX:
            passing += self.flush(link, now_ms)
        return passing

    def _admit_to_shard(self, link: LinkId, message: ShardTraffic, now_ms: int) -> list[ToNode]:
        """If a quorum has gone on without this node, holding entries slows no sender down. It only delays results."""
        size_bytes = sum(map(len, message.entries)) if isinstance(message, Append) else 0
        self._hold(_Held(link, message.shard, message, size_bytes, now_ms))
        weight = size_bytes / max(1, size_bytes, self._usual_bytes)
        self._usual_bytes += SMOOTHING * weight * (size_bytes - self._usual_bytes)
        waiting, small_bytes, passing = self._held_of[link, message.shard], QUIET_SHARE * self._usual_bytes, []
        lately, next_shard = self.appended_bytes, next(iter(self.held)).shard or message.shard
        spare_bytes = PASSING_SHARE * lately.get(next_shard, 0) - lately.get(message.shard, 0)
        while waiting:
            one, left_bytes = waiting[0], spare_bytes - self._passed_bytes[message.shard]
            if one.size_bytes > max(small_bytes, left_bytes) and not one.is_committed_by(message):
                break
            self._passed_bytes[message.shard] += one.size_bytes
            passing.append(self._let_go(one, now_ms))
        return passing

    def _hold(self, one: _Held) -> None:
        self.held[one] = None
        self.held_bytes[one.link] += one.size_bytes
        self._held_of[one.link, one.shard].append(one)

    def _let_go(self, one: _Held, now_ms: int) -> ToNode:
        """It must be the first of its shard and link."""
        del self.held[one]
        self.held_bytes -= Counter({one.link: one.size_bytes})
        self._held_of[one.link, one.shard].popleft()
        if not self._held_of[one.link, one.shard]:
            del self._held_of[one.link, one.shard]
        self._charge(one, now_ms)
        return one.message

    def _charge(self, one: _Held, now_ms: int) -> None:
        """The time in which entries have waited for a write is made up for."""
        takes_ms = self.limit.use(one.size_bytes, now_ms)
        self._used_ms += takes_ms
        since_ms = min(one.since_ms, next(iter(self.held), one).since_ms)
        begins_ms = max(self._free_ms, since_ms - BURST_MS)
        self._free_ms = min(begins_ms + takes_ms, now_ms + PAUSE_MS_MAX)

    def flush(self, link: LinkId, now_ms: int) -> list[ToNode]:
        return [self._let_go(one, now_ms) for one in list(self.held) if one.link == link]

    def wait_ms(self, now_ms: int, *, is_writing: bool) -> float:
        """Until the first of ``held`` is due. Entries must not gather behind a write: it may be stalling."""
        first = next(iter(self.held))
        if not first.size_bytes:
            return 0
        if self.limit.rate == inf:
            due_ms = self.limit.wary_until_ms if is_writing else self._free_ms
        else:
            due_ms = inf if is_writing else max(self._free_ms, self._released_ms + GATHERED_MS)
        return max(0, min(due_ms, first.since_ms + HELD_MS_MAX) - now_ms)

    def release(self, now_ms: int, *, is_writing: bool) -> dict[LinkId, list[ToNode]]:
        due: dict[LinkId, list[ToNode]] = defaultdict(list)
        size_bytes = 0
        while self.held and not self.wait_ms(now_ms, is_writing=is_writing):
            one = next(iter(self.held))
            due[one.link].append(self._let_go(one, now_ms))
            size_bytes += one.size_bytes
            is_writing |= size_bytes >= self.limit.piece_bytes
        if size_bytes:
            self._released_ms = now_ms
        return due

    def written(self, size_bytes: int, took_ms: float, now_ms: int) -> None:
        rate = self.limit.rate
        self.limit.written(size_bytes, took_ms, now_ms)
        if self.limit.rate == inf:  # after a long write, what has waited gets one of its own
            self._free_ms = now_ms + (1 if took_ms >= LONG_WRITE_MS + PIECE_SYNCS * self.limit.sync_ms else 0)
        elif self.limit.rate < rate:  # a hold begins, and the quota is overdrawn
            self._free_ms = max(self._free_ms, now_ms + min(took_ms, PAUSE_MS_MAX))

    def tick(self, now_ms: int) -> None:
        """Call it every HEARTBEAT_INTERVAL_MS."""
        self.limit.tick(now_ms)
        self._is_reviewed, self._ticked_ms = False, now_ms
        self.busy, self._used_ms = min(1, (self.busy + self._used_ms / HEARTBEAT_INTERVAL_MS) / 2), 0.0
        for shard in self.appended_bytes:
            self.appended_bytes[shard] *= KEPT_PER_TICK
        if now_ms - self._counted_from_ms >= COUNTED_MS:
            self._has_quiet_shard()
            self.appended_bytes, self._counted_from_ms = defaultdict(int), now_ms
