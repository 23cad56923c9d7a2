"""The topology: which nodes can hold replicas, and the round trips between regions.

Model: the directory names the nodes, and our links to them give their state and load. Each manager measures its own
links (link_health/links.py) and reads those of the others from etcd (latency_report.py), so that latencies
between two other regions are known as well. The direction does not matter. If several links connect two regions, the
one with the median latency counts, so that a single bad link does not.
Invariant: nothing here chooses a placement; placement.py does. An unknown latency is UNKNOWN_ROUND_TRIP_MS, no error.
"""

from collections.abc import Iterable, Iterator

import msgspec

from distribution_manager.core.environment import Environment
from distribution_manager.core.etcd.records import LinkStats, QueueMetadata
from distribution_manager.core.placement.latency_report import effective_ms, measured
from distribution_manager.core.placement.placement import UNKNOWN_ROUND_TRIP_MS, Site
from distribution_manager.core.placement.queue_preferences import preferences_of
from distribution_manager.core.queue_config.queue_attributes import ALLOWED_REGIONS, asked_encryption


class MeasuredLink(msgspec.Struct, frozen=True):
    """A link from a manager to a peer. ``kind``: node or manager.

    ``measured_ms``: Unix time of the measurement; 0 for this manager's own links, which are measured all the time.
    """

    manager: str
    region: str
    peer: str
    kind: str
    stats: LinkStats
    measured_ms: int = 0


class Topology:
    """Implements the ``Latencies`` of placement.py."""

    def __init__(self, env: Environment) -> None:
        self._env = env
        self._by_regions: dict[tuple[str, str], list[MeasuredLink]] | None = None
        """The links between each two regions, the shortest first; None until somebody asks."""

    def sites(self) -> list[Site]:
        """All known nodes, sorted by name."""
        return [self.site(node) for node in sorted(self._env.directory.nodes)]

    def site(self, node: str) -> Site:
        """Raises KeyError."""
        record = self._env.directory.nodes[node]
        link = self._env.links.nodes.get(node)
        draining, keyless = self._env.directory.is_draining(node), _is_keyless(self._env, node)
        if link is None:
            return Site(node, record.region, record.incarnation, reachable=False, draining=draining, keyless=keyless)
        load = link.load
        return Site(
            node,
            record.region,
            link.welcome.incarnation,
            reachable=not self._env.failures.is_sick(node),
            draining=draining,
            disk_free=load.disk_free,
            short_of=link.load.short_of,
            cpu=load.cpu,
            shards=self._env.directory.replica_counts[node],
            keyless=keyless,
        )

    def keeps_encrypted(self, queue: QueueMetadata) -> bool:
        """Return whether the queue asks for encryption, some nodes encrypt, and no keyless node holds its replicas."""
        directory, said = self._env.directory, self._env.encrypts
        if not asked_encryption(queue.attributes) or not any(map(said, directory.nodes)):
            return False
        records = filter(None, map(directory.shards.get, queue.shard_keys))
        return all(said(node) for record, _ in records for node in record.followers)

    def refresh(self) -> None:
        """Latencies are computed once and stay the same until this is called. To be called at every tick."""
        self._by_regions = None

    def round_trip_ms(self, region: str, other: str) -> float:
        """The expected round trip between two regions: see latency_report.effective_ms."""
        if region == other:
            return 0.0
        measured_ms = self._measured_ms(region, other)
        return self._detour_ms(region, other) if measured_ms is None else measured_ms

    def _measured_ms(self, region: str, other: str) -> float | None:
        found = self.between(region, other)
        return effective_ms(median_link(found)) if found else None

    def _detour_ms(self, region: str, other: str) -> float:
        """An estimate for two regions without a measured link: the shortest detour through a third region.

        In its first seconds a manager knows only its own links. If all others counted as UNKNOWN_ROUND_TRIP_MS, a queue
        would seem to be lost without the manager's own region, and its primary would be placed elsewhere.
        """
        regions = {name for pair in self._by_regions or {} for name in pair}
        detours = ((self._measured_ms(region, via), self._measured_ms(via, other)) for via in regions)
        return min(
            (first + second for first, second in detours if first is not None and second is not None),
            default=UNKNOWN_ROUND_TRIP_MS,
        )

    def between(self, region: str, other: str) -> list[MeasuredLink]:
        """The links between two regions, the shortest first."""
        if self._by_regions is None:
            self._by_regions = {}
            for link in sorted(self.links(), key=lambda link: effective_ms(link.stats)):
                self._by_regions.setdefault(_pair(link.region, link.stats.region), []).append(link)
        return self._by_regions.get(_pair(region, other), [])

    def links(self) -> Iterator[MeasuredLink]:
        """All known links: those that this manager measures, and those that the others have published."""
        env = self._env
        yield from _links_of(env.me.manager, env.region, measured(env.links.nodes), measured(env.links.managers), 0)
        for name, record in sorted(env.directory.latencies.items()):
            if name != env.me.manager:
                yield from _links_of(name, record.region, record.nodes, record.managers, record.measured_ms)


def forbidden(env: Environment, queue: QueueMetadata, nodes: Iterable[str]) -> list[str]:
    """Returns the nodes that are known to be outside the queue's AllowedRegions, or to lack a key that it needs."""
    if ALLOWED_REGIONS not in queue.attributes and not asked_encryption(queue.attributes):
        return []
    forbids, known = preferences_of(queue).forbids, filter(None, map(env.directory.nodes.get, nodes))
    return [one.node for one in known if forbids(Site(one.node, one.region, keyless=_is_keyless(env, one.node)))]


def _is_keyless(env: Environment, node: str) -> bool:
    """Where no node encrypts, no queue reports encryption. One that once asked for it must still be repaired there."""
    return not env.encrypts(node) and any(map(env.encrypts, env.directory.nodes))


def _links_of(
    manager: str, region: str, nodes: dict[str, LinkStats], managers: dict[str, LinkStats], measured_ms: int
) -> Iterator[MeasuredLink]:
    for kind, peers in (("node", nodes), ("manager", managers)):
        for peer, stats in sorted(peers.items()):
            yield MeasuredLink(manager, region, peer, kind, stats, measured_ms)


def median_link(links: list[MeasuredLink]) -> LinkStats:
    """The link with the median latency; of two, the shorter one. ``links``: at least one, sorted as by ``between``."""
    return links[(len(links) - 1) // 2].stats


def _pair(region: str, other: str) -> tuple[str, str]:
    return (region, other) if region < other else (other, region)
