"""A shard changes its owner only for a reason. A needless takeover loses nothing, but clients wait for it.

Model: if the former owner runs, a takeover needs one of these reasons. fault_base.py says which links a fault reaches.
- Faults and late messages have left it no untouched links to a quorum of this shard's replicas.
- The same holds for the owner that it has only just replaced: managers race for an orphan.
- It has lost its lease, and a fault has reached its link to etcd.
- It has offered the shard, and a fault or planned move has reached its link to a replica or to etcd.
- It has offered the shard to follow a primary that moves by itself, or to spread a queue's shards within its region.
- It begins a new epoch itself, for a cause that ``Takeover`` names.
Even so, managers must not take a shard from each other faster than they can tell that an owner is silent.
"""

from __future__ import annotations

from collections import defaultdict
from itertools import pairwise

from distribution_manager.core.limits import CLAIM_REPLICAS_MIN
from distribution_manager.core.quorum import quorum
from tests.simulation.cluster.loop import MS, SECOND
from tests.simulation.history import ETCD, Disturbance, History, Lapse, Takeover

AFTERMATH_US = 5 * SECOND
"""For this long after a fault has ended, managers may still act on what they saw during it."""
SILENT_US = 1_500 * MS
STORM_US = 1_500 * MS
"""About as long as it takes to suspect four owners, one after the other."""
STORM_TAKEOVERS_MAX = 4
"""Of one shard within STORM_US. Each fault or move that reaches it, and begins or ends then, allows one more."""
CALM_TAKEOVERS_MAX = 1
"""Of one shard for one fault, if faults come one at a time. Planned handoffs do not count."""


def check_takeovers(history: History) -> list[tuple[str, str]]:
    by_shard: dict[str, list[Takeover]] = defaultdict(list)
    for takeover in history.takeovers:
        by_shard[takeover.shard].append(takeover)
    return [
        ("takeovers", f"{shard}: {text}")
        for shard, takeovers in by_shard.items()
        for text in (_without_reason(history, takeovers), _storm(history, takeovers), _repeated(history, takeovers))
        if text
    ]


def _is_recent(disturbance: Disturbance | Lapse, takeover: Takeover) -> bool:
    return disturbance.began_us <= takeover.at_us <= disturbance.ended_us + AFTERMATH_US


def _reached(history: History, takeover: Takeover, manager: str, *, harmless: bool = False) -> set[str]:
    """The peers to which recent faults have reached the manager's links. ``harmless``: planned moves count, too."""
    faults = (one for one in history.faults if _is_recent(one, takeover) and (harmless or not one.harmless))
    return {peer for one in faults for name, peer in one.links if name == manager}


def _late(history: History, takeover: Takeover, manager: str, least_us: int = 0) -> set[str]:
    """The shard's nodes that have recently missed the manager for at least this long."""
    lapses = (one for one in history.lapses if one.manager == manager and one.ended_us - one.began_us >= least_us)
    return {one.node for one in lapses if one.node in takeover.nodes and _is_recent(one, takeover)}


def _is_hidden(history: History, takeover: Takeover, manager: str) -> bool:
    """Whether the manager may have looked gone. A shard that cannot be claimed is not taken on suspicion."""
    least_us = 0 if len(takeover.nodes) >= CLAIM_REPLICAS_MIN else SILENT_US
    lost = _reached(history, takeover, manager) | _late(history, takeover, manager, least_us)
    return bool(lost) and len(set(takeover.nodes) - lost) < quorum(len(takeover.nodes))


def _was_late(history: History, takeover: Takeover) -> bool:
    """Whether late messages have helped to hide the former owner."""
    return bool(_late(history, takeover, takeover.former)) and _is_hidden(history, takeover, takeover.former)


def _has_reason(history: History, one: Takeover, previous: Takeover | None) -> bool:
    concerned = _reached(history, one, one.former, harmless=True) & {*one.nodes, ETCD}
    planned = one.offered and (one.follows_primary or one.spreads or bool(concerned))
    lost_lease = one.unregistered and ETCD in _reached(history, one, one.former)
    missed_node = bool(_late(history, one, one.former) | (_reached(history, one, one.former) & {*one.nodes}))
    begins_again = one.manager == one.former and (one.doubted or one.retries or (one.skips and missed_node))
    races = previous is not None and not previous.offered and one.at_us - previous.at_us < STORM_US
    hidden = _is_hidden(history, one, one.former) or (races and _is_hidden(history, one, previous.former))
    return not one.former_runs or planned or lost_lease or begins_again or hidden


def _without_reason(history: History, takeovers: list[Takeover]) -> str:
    for previous, one in pairwise([None, *takeovers]):
        if not _has_reason(history, one, previous):
            return f"{one.manager} took it from {one.former} at {one.at_us / SECOND} s without a reason"
    return ""


def _storm(history: History, takeovers: list[Takeover]) -> str:
    for first in takeovers:
        storm = [one for one in takeovers if first.at_us <= one.at_us < first.at_us + STORM_US]
        links = {(name, peer) for one in storm for name in (one.manager, one.former) for peer in (*one.nodes, ETCD)}
        changes_us = [at_us for one in history.faults if one.links & links for at_us in {one.began_us, one.ended_us}]
        if len(storm) > STORM_TAKEOVERS_MAX + sum(abs(at_us - first.at_us) < STORM_US for at_us in changes_us):
            return f"{len(storm)} takeovers within {STORM_US / SECOND} s from {first.at_us / SECOND} s on"
    return ""


def _repeated(history: History, takeovers: list[Takeover]) -> str:
    for fault in history.faults if history.calm else ():
        count = sum(_is_recent(fault, one) and not one.offered and not _was_late(history, one) for one in takeovers)
        if not fault.harmless and count > CALM_TAKEOVERS_MAX:
            return f"{count} takeovers for the one fault at {fault.began_us / SECOND} s"
    return ""
