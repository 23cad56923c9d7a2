"""The progress of a drain or an evacuation: what is still on the node or in the region, and whether it can be stopped.

Model: a function of the records in etcd and of what nodes report of their replicas.
Invariants: ``drained`` means that no primary and no owner is left. ``safe`` means that every queue also keeps a quorum,
even if everything that was drained earlier stops too. So all that is called safe can be stopped together.
``evacuated`` means that no replica is left either: every queue keeps its redundancy.
A queue with an unreadable value in etcd counts as not moved and without a quorum.
"""

from collections.abc import Iterable, Mapping

import msgspec

from distribution_manager.core.etcd.records import (
    QueueMetadata,
    ShardRecord,
    node_drain_key,
    queue_id_of,
    region_drain_key,
)
from distribution_manager.core.metadata.etcd_cache import Directory
from distribution_manager.core.placement.placement import Site
from distribution_manager.core.placement.queue_preferences import preferences_of
from distribution_manager.core.placement.repair_plan import free_sites
from distribution_manager.core.quorum import quorum
from shadowq.protocol.commands import ShardKey

Replicas = Mapping[str, Mapping[ShardKey, str]]
"""Node -> shard -> why the replica is quarantined, or "" if it is well. Nodes that do not answer are missing."""


class DrainProgress(msgspec.Struct, frozen=True):
    """The state of a node or region. Queues are given by name, sorted. ``marked``: it is being drained.

    The fields are keys of the admin API's DrainState.
    """

    name: str
    key: str
    marked: bool
    primaries: tuple[str, ...]
    owners: tuple[str, ...]
    replicas: int
    without_quorum: tuple[str, ...]
    """Queues that would lose their quorum if this node or region stopped."""
    evacuating: bool
    """Replicas have to leave, too."""
    holding: tuple[str, ...]
    """Queues with a replica here, or with a learner."""
    without_place: tuple[str, ...]
    """Those of them that no other node can take now."""
    copying: int
    """How many shards with a replica here are being copied to another node."""
    unlisted: int
    """How many queues have a replica here, but are not in etcd. So nothing moves them."""
    earlier_drains: tuple[str, ...]
    """The nodes and regions that were drained before. They count as stopped."""

    @property
    def drained(self) -> bool:
        return self.marked and not self.primaries and not self.owners

    @property
    def safe(self) -> bool:
        return self.drained and not self.without_quorum

    @property
    def evacuated(self) -> bool:
        return self.evacuating and self.drained and not self.holding and not self.unlisted


def drain_key(directory: Directory, name: str) -> str | None:
    """The key that drains the region of this name, or else the node; None if there is neither."""
    regions = {item.region for item in directory.nodes.values()}
    regions |= {item.region for item in directory.managers.values()}
    if name in regions or region_drain_key(name) in directory.drains:
        return region_drain_key(name)
    if name in directory.nodes or node_drain_key(name) in directory.drains:
        return node_drain_key(name)
    return None


def drain_progress(
    directory: Directory, name: str, key: str, replicas: Replicas, sites: Iterable[Site]
) -> DrainProgress:
    """Return how far a node's or region's drain is. ``key`` comes from ``drain_key``; ``sites`` are all nodes."""
    of_region = key == region_drain_key(name)
    nodes = {node for node, item in directory.nodes.items() if (item.region if of_region else node) == name}
    managers = {manager for manager, item in directory.managers.items() if of_region and item.region == name}
    unreadable = directory.unreadable_queues()
    primaries, owners, without_quorum, held = set(unreadable), set(unreadable), set(unreadable), 0
    holding, without_place, copying = set(unreadable), set[str](), 0
    sites, earlier = list(sites), _earlier_drains(directory, key)
    stores = {site.node: site.incarnation for site in sites}
    stopped = nodes | {
        node
        for node in directory.nodes
        if {node_drain_key(node), region_drain_key(directory.region_of(node))} & earlier
    }
    for shard, (record, _) in directory.shards.items():
        queue = directory.metadata(shard)
        if queue is None:
            continue
        if record.primary in nodes:
            primaries.add(queue.name)
        if record.owner is not None and record.owner.manager in managers:
            owners.add(queue.name)
        if record.learner in nodes:
            holding.add(queue.name)
        if not nodes.isdisjoint(record.nodes):
            held += 1
            holding.add(queue.name)
            copying += record.learner != ""
            if not _has_place(directory, queue, record, sites):
                without_place.add(queue.name)
            voters = {one.node for one in record.replicas if stores.get(one.node, one.incarnation) == one.incarnation}
            staying = [replicas[node].get(shard) for node in voters - stopped if node in replicas]
            # if a quorum has no replica, nothing was ever committed, and that quorum can open the shard
            if max(staying.count(""), staying.count(None)) < quorum(len(record.replicas)):
                without_quorum.add(queue.name)
    held_queues = {queue_id_of(shard) for node in nodes for shard in replicas.get(node, {})}
    mark = directory.drains.get(key)
    return DrainProgress(
        name,
        key,
        mark is not None,
        tuple(sorted(primaries)),
        tuple(sorted(owners)),
        held,
        tuple(sorted(without_quorum)),
        mark is not None and mark.evacuate,
        tuple(sorted(holding)),
        tuple(sorted(without_place)),
        copying,
        sum(not directory.is_listed(queue_id) for queue_id in held_queues),
        tuple(sorted(other.rpartition("/")[2] for other in earlier)),
    )


def _earlier_drains(directory: Directory, key: str) -> set[str]:
    """Returns the keys of the drains that began before this one, or of all if this one has not begun."""
    order = sorted(directory.drains, key=lambda other: (directory.drains[other].since_ms, other))
    return set(order[: order.index(key)] if key in order else order)


def _has_place(directory: Directory, queue: QueueMetadata, record: ShardRecord, sites: list[Site]) -> bool:
    """Return whether an evacuated replica of the shard can go: to another node, or as there are too many replicas."""
    if record.learner or len(record.replicas) > 1 + queue.shadow_factor:
        return True
    members = {replica.node for replica in record.replicas}
    alone = len(members) == 1  # then the newcomer joins the old replica first, which needs another region
    taken = {site.region for site in sites if site.node in members and (alone or not directory.is_evacuated(site.node))}
    return bool(free_sites(sites, members, taken, preferences_of(queue)))
