"""Which replica becomes primary when the primary's node fails: one near the clients, if their regions are known."""

from __future__ import annotations

from distribution_manager.core import change_reasons
from distribution_manager.core.limits import PROMOTE_AFTER_MS
from distribution_manager.core.manager_messages import Verdict
from distribution_manager.core.moves.promotion_config import PromotionConfig
from shadowq.protocol.limits import SILENCE_BOUND_MS
from tests.simulation.cluster.promotion_world import PromotionWorld

NOTICED_WITHIN_MS = SILENCE_BOUND_MS + PROMOTE_AFTER_MS + 1_000


def test_without_other_clients_the_replica_nearest_to_the_owner_becomes_primary() -> None:
    world = PromotionWorld(PromotionConfig())
    world.drive("a", 1_000, lambda _: 20)
    assert (world.record.primary, world.owner) == ("a", "m1")
    world.crash("a")
    world.drive("a", NOTICED_WITHIN_MS, lambda _: 20)
    assert (world.record.primary, world.owner) == ("b", "m1")
    assert world.record.promoted_for == change_reasons.FAILURE
    assert world.failed() == 0


def test_the_new_primary_is_near_the_clients_and_the_owner_follows() -> None:
    world = PromotionWorld(PromotionConfig())
    world.drive("a", 500, lambda _: 20)
    world.drive("c", 10_000, lambda _: 400)
    assert (world.record.primary, world.owner) == ("a", "m1")
    world.crash("a")
    world.drive("c", NOTICED_WITHIN_MS, lambda _: 400)
    assert (world.record.primary, world.owner) == ("c", "m3")
    assert world.record.promoted_for == change_reasons.FAILURE
    assert world.failed() == 0


def test_a_nearly_full_node_does_not_get_the_primary() -> None:
    world = PromotionWorld(PromotionConfig())
    world.load_node("b", disk_free=0.02)
    world.drive("a", 2_000, lambda _: 20)
    world.crash("a")
    world.drive("a", NOTICED_WITHIN_MS, lambda _: 20)
    assert (world.record.primary, world.owner) == ("c", "m3")
    assert world.failed() == 0


def test_a_failover_does_not_need_published_latencies() -> None:
    """The latencies that managers had published are gone from etcd. Nevertheless a replica becomes primary."""
    world = PromotionWorld(PromotionConfig())
    world.drive("c", 3_000, lambda _: 400)
    for manager in world.managers.values():
        manager.directory.latencies.clear()
    world.crash("a")
    world.drive("c", NOTICED_WITHIN_MS, lambda _: 400)
    assert world.record.primary in {"b", "c"}
    assert all(answer[0][0] is Verdict.DONE for answer in world.answers if answer)
    assert world.failed() == 0
