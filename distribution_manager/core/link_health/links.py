"""Which nodes and managers are linked with this manager, how far away they are, and how good the links are.

Model: ``nodes`` and ``managers`` are the links that are up. Round trips, probes and credit outlive a link.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable
from math import inf

from distribution_manager.core.clock import Clock
from distribution_manager.core.etcd.records import ManagerProcess, ShardRecord
from distribution_manager.core.limits import FIRST_LINKS_MS, TIMEOUT_ROUND_TRIPS
from distribution_manager.core.link_health.link import RUNNING, ManagerLink, NodeLink, RoundTrip
from distribution_manager.core.link_health.link_credit import LinkCredit
from distribution_manager.core.link_health.link_events import LinkEventLog
from distribution_manager.core.link_health.link_probe import LinkProbe
from distribution_manager.core.manager_messages import Greeting
from distribution_manager.core.metadata.etcd_cache import Directory
from distribution_manager.core.quorum import quorum
from shadowq.protocol.etcd_reports import EtcdReport
from shadowq.protocol.link_reports import DOWN_MS, SILENT, SLOW_DISK, LinkReport
from shadowq.protocol.node_messages import Load, Ping, ToNode, Welcome

NO_REPORT = LinkReport()


class Links:
    def __init__(
        self, me: ManagerProcess, region: str, directory: Directory, clock: Clock, send: Callable[[str, ToNode], None]
    ) -> None:
        self.me = me
        self.region = region
        self.directory = directory
        self.clock = clock
        self.events = LinkEventLog()
        self.etcd_report: EtcdReport | None = None
        """Every Ping repeats the report of the last heartbeat."""
        self.nodes: dict[str, NodeLink] = {}
        self.managers: dict[str, ManagerLink] = {}
        self.credits: dict[str, LinkCredit] = defaultdict(LinkCredit)
        """By node. Each outlives its links, since followers refer to it."""
        self.node_probes: dict[str, LinkProbe] = defaultdict(LinkProbe)
        self.manager_probes: dict[str, LinkProbe] = defaultdict(LinkProbe)
        self.reports: dict[str, tuple[int, LinkReport]] = {}
        """By manager, this one too: a process id, and its newest report."""
        self.encrypts: dict[str, bool] = {}
        """What each node has said in its last Welcome. It outlives the link."""
        self.stall_ms = 0
        """The length of this process's pauses, while it is paused most of the time."""
        self.result_bytes = 0
        """Of all messages that consumers have received here from other managers."""
        self.largest_bytes = 0
        """Of the operations and results since the last heartbeat."""
        self._send = send
        self._short_of_room: set[str] = set()
        """The nodes whose last report has said so. Mostly there is none."""
        self._round_trips: dict[str, RoundTrip] = {}
        self._first_up_ms: int | None = None
        """When this process had its first link to a node."""

    # --- who is linked -----------------------------------------------------------------------------------------------

    def node_up(self, node: str, welcome: Welcome, now_ms: int) -> None:
        if self._first_up_ms is None:
            self._first_up_ms = now_ms
        self.credits[node].reset()
        self.encrypts[node] = welcome.encrypts
        self.nodes[node] = NodeLink(welcome, self._round_trip(f"nodes/{node}"), now_ms)

    def node_down(self, node: str) -> bool:
        """Return whether the link was up."""
        self._short_of_room.discard(node)
        link = self.nodes.pop(node, None)
        if link is not None:
            self.credits[node].reset()
            link.round_trip.broken()
        return link is not None

    def manager_up(self, greeting: Greeting, now_ms: int) -> None:
        manager = greeting.manager
        self.managers[manager] = ManagerLink(greeting, self._round_trip(f"managers/{manager}"), now_ms)

    def manager_down(self, manager: str) -> bool:
        """Return whether the link was up."""
        link = self.managers.pop(manager, None)
        if link is not None:
            link.round_trip.broken()
        return link is not None

    def _round_trip(self, peer: str) -> RoundTrip:
        round_trip = self._round_trips.setdefault(peer, RoundTrip())
        round_trip.under_way = 0
        return round_trip

    def forget_all_but(self, nodes: Iterable[str], managers: Iterable[str]) -> None:
        """Forget the round trips of peers that are neither linked nor among these."""
        kept = {f"nodes/{node}" for node in (*self.nodes, *nodes)}
        kept |= {f"managers/{manager}" for manager in (*self.managers, *managers)}
        self._round_trips = {peer: trip for peer, trip in self._round_trips.items() if peer in kept}
        for kind, by_peer in (("nodes", self.node_probes), ("managers", self.manager_probes)):
            for peer in [peer for peer in by_peer if f"{kind}/{peer}" not in kept]:
                del by_peer[peer]
        kept |= {f"managers/{manager}" for manager in self.seen_running().values()}
        self.reports = {manager: one for manager, one in self.reports.items() if f"managers/{manager}" in kept}

    def expects(self, node: str, now_ms: int) -> bool:
        """Return whether this process has just started, and may still get its first link to the node."""
        return self._has_just_started(now_ms) and f"nodes/{node}" not in self._round_trips

    def expects_answer(self, manager: str, now_ms: int) -> bool:
        """Return whether a new process may still get the manager's first pong, which follows all earlier answers."""
        round_trip = self._round_trips.get(f"managers/{manager}")
        return self._has_just_started(now_ms) and (round_trip is None or not round_trip.samples)

    def _has_just_started(self, now_ms: int) -> bool:
        return self._first_up_ms is None or now_ms - self._first_up_ms < FIRST_LINKS_MS

    def reachable(self, process: ManagerProcess) -> bool:
        """Return whether we are linked with this process, and not with an earlier or later one of the same manager."""
        link = self.managers.get(process.manager)
        return link is not None and link.process.process_id == process.process_id

    def linked(self, node: str) -> bool:
        return node in self.nodes

    def to_replicas(self, record: ShardRecord) -> list[NodeLink]:
        """Return the links that are up to the nodes of the shard's replica set."""
        return [self.nodes[node] for node in record.nodes if node in self.nodes]

    def reaches_quorum(self, record: ShardRecord) -> bool:
        return sum(replica.node in self.nodes for replica in record.replicas) >= quorum(len(record.replicas))

    def incarnation(self, node: str) -> str | None:
        """Return the incarnation of the node's store; None if the node is not linked."""
        link = self.nodes.get(node)
        return None if link is None else link.welcome.incarnation

    def seen_running(self) -> dict[int, str]:
        """Return the managers with which some node reports a working link, by process id."""
        sightings = (one for link in self.nodes.values() for one in link.sightings.values())
        return {one.process_id: one.manager for one in sightings if one.state in RUNNING}

    def is_seen_running(self, process: ManagerProcess) -> bool:
        """Return whether some node reports a working link with this process."""
        sightings = filter(None, (link.sightings.get(process.manager) for link in self.nodes.values()))
        return any(one.process_id == process.process_id and one.state in RUNNING for one in sightings)

    # --- how good the links are --------------------------------------------------------------------------------------

    def ping(self, node: str, *, is_heartbeat: bool = False) -> None:
        self.credits[node].pinged(self.clock.now.monotonic_ms, is_heartbeat=is_heartbeat)
        self._send(node, Ping(self.clock.now.monotonic_ms, self.etcd_report))

    def distance_ms(self, node: str) -> float:
        """Return the smoothed round-trip time; infinite for a node that is not linked, 0 within this region.

        A node that lags (link_probe.py) counts as so much farther away.
        """
        link = self.nodes.get(node)
        if link is None:
            return inf
        distance_ms = 0.0 if link.welcome.region == self.region else link.round_trip.smoothed_ms
        return distance_ms + self.node_probes[node].slowness_ms

    def timeout_ms(self, node: str, base_ms: int) -> int:
        """Return how long to wait for a node's answer: ``base_ms`` and a few of its round trips."""
        link = self.nodes.get(node)
        return base_ms if link is None else base_ms + int(TIMEOUT_ROUND_TRIPS * link.round_trip.smoothed_ms)

    def lags(self, node: str) -> bool:
        """Return whether the node needs room to catch up with our shards."""
        credit = self.credits.get(node)
        return credit is not None and self.clock.now.monotonic_ms < credit.lags_until_ms

    @property
    def are_loaded(self) -> bool:
        """Return whether this manager's links carry more than a trickle."""
        own = self.reports.get(self.me.manager)
        return own is not None and own[1].loaded

    def report_of(self, process: ManagerProcess) -> LinkReport:
        process_id, report = self.reports.get(process.manager, (None, NO_REPORT))
        return report if process_id == process.process_id else NO_REPORT

    def delay_ms(self, process: ManagerProcess, node: str) -> int:
        """Return the delay that the manager reports for its link, without the node's disk; 0 if the link is healthy."""
        found = self.report_of(process).impaired.get(node)
        return 0 if found is None or found.cause == SLOW_DISK else found.delay_ms

    def cut_nodes(self, process: ManagerProcess) -> set[str]:
        """Return the nodes that the manager does not reach, by its own report."""
        return {node for node in self.report_of(process).impaired if self.delay_ms(process, node) >= DOWN_MS}

    def is_measured(self, node: str) -> bool:
        probe = self.node_probes[node]
        is_silent = probe.impairment is not None and probe.impairment.cause == SILENT
        return self.linked(node) and probe.is_proven and not is_silent and probe.distance_ms < DOWN_MS

    # --- the nodes' room ---------------------------------------------------------------------------------------------

    def hear_load(self, node: str, load: Load) -> None:
        self.nodes[node].load = load
        if load.has_room:
            self._short_of_room.discard(node)
        else:
            self._short_of_room.add(node)

    def has_room(self, record: ShardRecord) -> bool:
        """Return whether the shard can store more: a quorum of its nodes has room on disk and in memory.

        A node that is out of reach stores nothing, so the others must have the room. If they are no quorum, operations
        wait in any case.
        """
        if not self._short_of_room:
            return True
        links, needed = self.to_replicas(record), quorum(len(record.replicas))
        return sum(link.load.has_room for link in links) >= needed or len(links) < needed

    def lacks_memory(self, record: ShardRecord) -> bool:
        """Return whether the shard can store no more, and a node's memory is among the reasons."""
        return not self.has_room(record) and any("memory" in link.load.short_of for link in self.to_replicas(record))
