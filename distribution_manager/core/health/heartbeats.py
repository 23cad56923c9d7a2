"""Quick heartbeats, by which a silent manager or link is noticed within a few round trips. Since version 3.

Model: each Pulse tells a node for how long this manager may be silent before the node suspects it. The bound follows
the link's round trip. It is longer if this process has stalled lately, and shorter while the node's answers are
overdue: a manager that is heard but hears nothing is of no use either. It is shorter still if most nodes are late
again and again, as behind a network that loses many packets. Pulses are quick while there are requests.
Invariant: a process that has just stalled blames no link for it.
"""

from __future__ import annotations

from collections.abc import Callable

from distribution_manager.core.cluster.failure_detector import LATE_MS, ManagerLink, NodeLink
from distribution_manager.core.cluster.manager_messages import ManagerPulse
from distribution_manager.core.cluster.quorum import quorum
from distribution_manager.core.environment import Environment
from distribution_manager.core.limits import (
    DELAY_EXCUSED_MS,
    DELAY_REMEMBERED_MS,
    QUICK_PULSES_MS,
    STALL_MARGIN,
    STALL_REMEMBERED_MS,
)
from shadowq.protocol import versions
from shadowq.protocol.limits import HEARTBEAT_INTERVAL_MS, PULSE_INTERVAL_MS, SILENCE_BOUND_MS, STALLED_MS
from shadowq.protocol.node_messages import Pulse


class Heartbeats:
    """``lapsed`` is called when the answers of a linked manager become overdue."""

    def __init__(self, env: Environment, lapsed: Callable[[str], None]) -> None:
        self._env = env
        self._lapsed = lapsed
        self._quick = False
        self._quick_until_ms = 0
        self._due_ms: int | None = None
        """When the next pulse should be sent at the latest."""
        self._stall_ms = 0
        """The longest stall that is remembered."""
        self._stalled_at_ms = 0
        self._delayed_ms = 0.0
        """For how long most nodes' answers have been late at once, lately."""

    @property
    def are_quick(self) -> bool:
        """Whether there have been requests lately."""
        return self._env.now.monotonic_ms < self._quick_until_ms

    def tick(self) -> None:
        if self._env.version >= versions.CLAIMS and not self._quick:
            self._send(HEARTBEAT_INTERVAL_MS)

    def quicken(self) -> None:
        """There are requests."""
        self._quick_until_ms = self._env.now.monotonic_ms + QUICK_PULSES_MS
        if not self._quick and self._env.version >= versions.CLAIMS:
            self._beat()

    def _beat(self) -> None:
        self._quick = self.are_quick
        self._send(PULSE_INTERVAL_MS if self._quick else HEARTBEAT_INTERVAL_MS)
        if self._quick:
            self._env.later(PULSE_INTERVAL_MS, self._beat)

    def _send(self, interval_ms: int) -> None:
        env, now_ms = self._env, self._env.now.monotonic_ms
        stalled = self._note_stall(now_ms, interval_ms)
        # a lost packet is sent again after the next one, or after TCP's shortest timeout
        patience_ms = 2 * interval_ms + max(LATE_MS, int(STALL_MARGIN * self._stall_ms))
        overdue = {node: _overdue_ms(link, now_ms, stalled=stalled) for node, link in env.links.nodes.items()}
        late = [node for node, overdue_ms in overdue.items() if overdue_ms > PULSE_INTERVAL_MS]
        excess_ms = self._note_delay(interval_ms, most_are_late=quorum(len(overdue)) <= len(late) < len(overdue))
        for node, link in env.links.nodes.items():
            bound_ms = patience_ms + link.round_trip.least_ms - overdue[node] - excess_ms * (node in late)
            env.send(node, Pulse(max(0, bound_ms)))
        for manager, other in list(env.links.managers.items()):
            env.send_to_manager(manager, ManagerPulse())
            if _overdue_ms(other, now_ms, stalled=stalled) > LATE_MS + interval_ms and not other.lapsed:
                other.lapsed = True
                self._lapsed(manager)

    def _note_delay(self, interval_ms: int, *, most_are_late: bool) -> int:
        """Returns by how much the late links' bounds shrink. If all links are late, the cause may be this process."""
        self._delayed_ms *= 1 - interval_ms / DELAY_REMEMBERED_MS
        if not most_are_late:
            return 0
        self._delayed_ms += PULSE_INTERVAL_MS
        return max(0, int(self._delayed_ms) - DELAY_EXCUSED_MS)

    def _note_stall(self, now_ms: int, interval_ms: int) -> bool:
        """After a stall beyond SILENCE_BOUND_MS no takeover was needless, so it is not remembered."""
        late_ms = 0 if self._due_ms is None else now_ms - self._due_ms
        self._due_ms = now_ms + interval_ms
        if now_ms - self._stalled_at_ms > STALL_REMEMBERED_MS:
            self._stall_ms, self._stalled_at_ms = self._stall_ms // 2, now_ms
        if self._stall_ms < late_ms < SILENCE_BOUND_MS:
            self._stall_ms, self._stalled_at_ms = late_ms, now_ms
        return late_ms > STALLED_MS - PULSE_INTERVAL_MS


def _overdue_ms(link: NodeLink | ManagerLink, now_ms: int, *, stalled: bool) -> int:
    """A pulse is being sent. Returns how late the answer to the oldest open one is."""
    if stalled or link.heard_ms >= link.pulsed_ms:
        link.pulsed_ms = now_ms
    return max(0, now_ms - link.pulsed_ms - link.round_trip.least_ms)
