"""Which followers of a shard can get a small entry with their next frame, instead of a frame of its own.

Model: with three replicas, a commit needs the acting one beside the owner, and one other. The third is *spare*: it gets
the entry within a heartbeat, and writes it together with others. A follower that will get a Delegate as soon as the
acting replica has voted gets both in one frame.
Invariant: this affects speed, never safety. Once a needed replica answers late, every follower gets entries at once.
Source: the "thrifty" mode of Moraru, Andersen & Kaminsky 2013 (EPaxos), section 6.
"""

from __future__ import annotations

from collections.abc import Container, Mapping

from distribution_manager.core.cluster.link_probe import LinkProbe
from distribution_manager.core.limits import PRIMARY_DISTANCE_MARGIN_MS

QUICK_VOTE_MS_MAX = 2
"""An entry waits for its Delegate only if the acting replica's round trip and write take no longer than this."""
PROMPT_MS_MAX = 20
"""A replica is prompt if its last probe has taken no more than this beyond its distance."""


def unhurried(
    probes: Mapping[str, LinkProbe], acting: str, others: list[str], delegates: Container[str]
) -> Container[str]:
    """``others``: the two followers beside the acting one. All three must be voters that keep up."""
    near, far = others
    lead_ms = PRIMARY_DISTANCE_MARGIN_MS * ((far in delegates) - (near in delegates))
    if probes[far].distance_ms - lead_ms < probes[near].distance_ms:
        near, far = far, near
    acting_ms, needed = probes[acting].current_ms, probes[near]
    found = [node for node in others if node in delegates] if acting_ms <= QUICK_VOTE_MS_MAX else []
    if far not in delegates and max(acting_ms, needed.current_ms - needed.distance_ms) <= PROMPT_MS_MAX:
        found.append(far)
    return found
