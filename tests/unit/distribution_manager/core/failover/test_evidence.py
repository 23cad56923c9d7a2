"""What a manager holds against another one."""

from __future__ import annotations

import pytest

from distribution_manager.core.failover import evidence
from shadowq.protocol.node_messages import Faults
from tests.simulation.cluster.cluster import SHARD
from tests.simulation.cluster.virtual_cluster import World


@pytest.mark.parametrize(("unheard", "has_quorum"), [("", False), ("b", True)])
def test_an_old_report_of_a_quarantine_does_not_depose_an_asynchronous_owner(
    unheard: str, has_quorum: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The replica may be voting again, and a needless takeover would lose sends."""
    world = World(managers=2)
    world.run(5_000)
    monkeypatch.setattr(evidence, "may_lose_sends", lambda *_: True)
    rival, owner = (world.managers[name].core.env for name in ("m1", "m2"))
    world.loses = lambda source, target, _: (source, target) == (unheard, "m1")
    world.run(1_000)
    for node in "ab":
        rival.links.nodes[node].faults = Faults(quarantined=(SHARD,))
    assert evidence.health_of(rival, SHARD, world.record, owner.me).has_quorum == has_quorum
