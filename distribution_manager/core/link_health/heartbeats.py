"""Quick heartbeats, by which a silent manager or link is noticed within a few round trips.

Model: each Pulse tells a node for how long this manager may be silent before the node suspects it. The bound follows
the link's round trip. It is longer if this process has stalled lately, and shorter while the node's answers are
overdue: a manager that is heard but hears nothing is of no use either. It is shorter still if most nodes are late
again and again, as behind a network that loses many packets. Pulses are quick while there are requests.
They also probe their links (link_probe.py), and carry this manager's LinkReport.
Invariant: a process blames no link for the time in which it has stalled itself.
"""

from collections.abc import Callable

from distribution_manager.core.limits import (
    DELAY_EXCUSED_MS,
    DELAY_REMEMBERED_MS,
    QUICK_PULSES_MS,
    STALL_MARGIN,
    STALL_REMEMBERED_MS,
)
from distribution_manager.core.link_health.link import LATE_MS, ManagerLink, NodeLink
from distribution_manager.core.link_health.link_monitor import LinkMonitor
from distribution_manager.core.link_health.links import Links
from distribution_manager.core.manager_messages import ManagerMessage, ManagerPing, ManagerPulse
from distribution_manager.core.process_load import ProcessLoad
from distribution_manager.core.quorum import quorum
from distribution_manager.core.timers import Timers, on_beat
from shadowq.protocol.limits import HEARTBEAT_INTERVAL_MS, PULSE_INTERVAL_MS, SILENCE_BOUND_MS, STALLED_MS
from shadowq.protocol.node_messages import Echo, Pace, Pulse


class Heartbeats:
    """``to_node`` also sends over links on trial. ``assessed`` is called after each beat: links may have changed."""

    def __init__(
        self,
        links: Links,
        load: ProcessLoad,
        timers: Timers,
        *,
        to_node: Callable[[str, Pulse | Pace], None],
        to_manager: Callable[[str, ManagerMessage], None],
        assessed: Callable[[], None],
        take_pace_ms: Callable[[], int],
    ) -> None:
        self._links = links
        self._timers = timers
        self._to_node = to_node
        self._to_manager = to_manager
        self._assessed = assessed
        self._take_pace_ms = take_pace_ms
        self._monitor = LinkMonitor(links, load)
        self._quick = False
        self._skips_managers = False
        """Other managers get every second quick pulse, because no takeover waits for those."""
        self._quick_until_ms = 0
        self._ping_is_due = False
        self._due_ms: int | None = None
        """When the next pulse should be sent at the latest."""
        self._stall_ms = 0
        """The longest stall that is remembered."""
        self._stalled_at_ms = 0
        self._delayed_ms = 0.0
        """For how long most nodes' answers have been late at once, lately."""

    @property
    def are_quick(self) -> bool:
        """Return whether heartbeats run at the quick rate, because there have been requests lately."""
        return self._links.clock.now.monotonic_ms < self._quick_until_ms

    def tick(self) -> None:
        """Ping all peers. The pings go with a beat, so that they share the frames of its pulses."""
        if self._ping_is_due:  # The last tick has had no beat.
            self._ping_all()
        self._ping_is_due = True
        if not self._quick:
            self._beat()

    def _ping_all(self) -> None:
        for node, link in self._links.nodes.items():
            link.round_trip.under_way += 1
            self._links.ping(node, is_heartbeat=True)
        for manager, other in self._links.managers.items():
            other.round_trip.under_way += 1
            self._to_manager(manager, ManagerPing(self._links.clock.now.monotonic_ms))

    def quicken(self) -> None:
        """There are requests."""
        self._quick_until_ms = self._links.clock.now.monotonic_ms + QUICK_PULSES_MS
        if not self._quick:
            self._beat()

    def _beat(self) -> None:
        if self._ping_is_due:
            self._ping_is_due = False
            self._ping_all()
        self._quick = self.are_quick or self._links.stall_ms > 0  # slow pulses might miss the next stalls
        self._send(PULSE_INTERVAL_MS if self._quick else HEARTBEAT_INTERVAL_MS)
        if self._quick:
            self._timers.at(on_beat(self._links.clock.now.monotonic_ms + 1), self._beat)

    def _send(self, interval_ms: int) -> None:
        links, now_ms = self._links, self._links.clock.now.monotonic_ms
        stalled_ms = self._note_stall(now_ms, interval_ms)
        # a lost packet is sent again after the next one, or after TCP's shortest timeout
        patience_ms = 2 * interval_ms + max(LATE_MS, int(STALL_MARGIN * self._stall_ms))
        overdue = {node: _overdue_ms(link, now_ms, stalled_ms) for node, link in links.nodes.items()}
        late = [node for node, overdue_ms in overdue.items() if overdue_ms > PULSE_INTERVAL_MS]
        excess_ms = self._note_delay(interval_ms, most_are_late=quorum(len(overdue)) <= len(late) < len(overdue))
        silent = {name: _overdue_ms(other, now_ms, stalled_ms) for name, other in links.managers.items()}
        self._monitor.assess(overdue, silent)
        pace_ms = self._take_pace_ms()
        for node, link in links.nodes.items():
            bound_ms = patience_ms + link.round_trip.least_ms - overdue[node] - excess_ms * (node in late)
            self._pulse_node(node, max(0, bound_ms))
            if pace_ms:
                self._to_node(node, Pace(pace_ms))
        self._skips_managers = self._quick and not self._skips_managers
        for manager, other in links.managers.items():
            if not self._skips_managers:
                self._pulse_manager(manager)
            other.lapsed |= silent[manager] > LATE_MS + interval_ms
        self._assessed()

    def _pulse_node(self, node: str, bound_ms: int, *, continues_proof: bool = False) -> None:
        links, now_ms = self._links, self._links.clock.now.monotonic_ms
        padding = links.node_probes[node].pulse(now_ms, pads=self._monitor.pads, continues_proof=continues_proof)
        self._to_node(node, Pulse(bound_ms, now_ms, padding, self._monitor.report))

    def _pulse_manager(self, manager: str, *, continues_proof: bool = False) -> None:
        links, now_ms = self._links, self._links.clock.now.monotonic_ms
        probe = links.manager_probes[manager]
        padding = probe.pulse(now_ms, pads=self._monitor.pads, continues_proof=continues_proof)
        self._to_manager(manager, ManagerPulse(now_ms, padding))

    def node_up(self, node: str, *, is_needed: bool) -> None:
        probe = self._links.node_probes[node]
        probe.greeted(self._links.clock.now.monotonic_ms, pads=self._monitor.pads, is_needed=is_needed)
        if not probe.is_proven:
            self._pulse_node(node, SILENCE_BOUND_MS)

    def node_answered(self, node: str, echo: Echo) -> None:
        probe, now_ms = self._links.node_probes[node], self._links.clock.now.monotonic_ms
        if echo.sent_at is not None and probe.answered(echo.sent_at, len(echo.padding), echo.write_ms, now_ms):
            self._pulse_node(node, SILENCE_BOUND_MS, continues_proof=True)

    def manager_answered(self, manager: str, echo: ManagerPulse) -> None:
        probe, now_ms = self._links.manager_probes[manager], self._links.clock.now.monotonic_ms
        if echo.sent_at is not None and probe.answered(echo.sent_at, len(echo.padding), 0, now_ms):
            self._pulse_manager(manager, continues_proof=True)

    def _note_delay(self, interval_ms: int, *, most_are_late: bool) -> int:
        """Returns by how much the late links' bounds shrink. If all links are late, the cause may be this process."""
        self._delayed_ms *= 1 - interval_ms / DELAY_REMEMBERED_MS
        if not most_are_late:
            return 0
        self._delayed_ms += PULSE_INTERVAL_MS
        return max(0, int(self._delayed_ms) - DELAY_EXCUSED_MS)

    def _note_stall(self, now_ms: int, interval_ms: int) -> int:
        """Returns its length, or 0. After one beyond SILENCE_BOUND_MS no takeover was needless: it is forgotten."""
        late_ms = 0 if self._due_ms is None else now_ms - self._due_ms
        self._due_ms = now_ms + interval_ms
        self._monitor.note_beat(late_ms)
        if now_ms - self._stalled_at_ms > STALL_REMEMBERED_MS:
            self._stall_ms, self._stalled_at_ms = self._stall_ms // 2, now_ms
        if self._stall_ms < late_ms < SILENCE_BOUND_MS:
            self._stall_ms, self._stalled_at_ms = late_ms, now_ms
        return late_ms if late_ms > STALLED_MS - PULSE_INTERVAL_MS else 0


def _overdue_ms(link: NodeLink | ManagerLink, now_ms: int, stalled_ms: int) -> int:
    """A pulse is being sent. Returns how late the answer to the oldest open one is."""
    link.pulsed_ms = now_ms if link.heard_ms >= link.pulsed_ms else min(now_ms, link.pulsed_ms + stalled_ms)
    return max(0, now_ms - link.pulsed_ms - link.round_trip.least_ms)
