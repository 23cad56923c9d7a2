"""Which bottleneck a path names. tests/simulation/test_overload.py has flow control as a whole."""

from unittest.mock import Mock

import pytest

from distribution_manager.core.routing.path import NAME_KEPT_MS, Path
from shadowq.protocol.saturation import DISK, LINK, Bottleneck


@pytest.mark.parametrize(
    ("backlog_ms", "later_ms", "resource", "named"),
    [
        (9_000, 250, LINK, "a"),
        (9_000, NAME_KEPT_MS, LINK, "b"),
        (9_000, 250, DISK, "a"),
        (9_000, NAME_KEPT_MS, DISK, "b"),
        (100, 250, LINK, "b"),
    ],
)
def test_equally_busy_links_do_not_take_turns(backlog_ms, later_ms, resource, named):
    path = Path(Mock(), "m", frozenset(), 0)
    path.name(Bottleneck(LINK, "a"), backlog_ms)
    path.name(Bottleneck(resource, "b"), backlog_ms + later_ms)
    assert path.bottleneck.where == named


@pytest.mark.parametrize(
    ("lasted_ms", "wait_ms", "lags", "rest_ms"),
    [(5_000, 4_000, True, 500), (5_000, 4_000, False, 0), (3_000, 3_000, True, 0), (60_000, 800, True, 0)],
    ids=["flood", "no lag", "burst", "only rests"],
)
def test_a_flood_that_waits_for_the_cpu_rests_for_a_lagging_replica_too(lasted_ms, wait_ms, lags, rest_ms):
    env = Mock(saturations=[Mock(lasted_ms=lasted_ms, wait_ms=wait_ms)], lags=lambda _: lags, unix_ms=lambda: 21_500)
    path = Path(env, env.me.manager, frozenset({"n"}), 0)
    path.review_room()
    assert path.rest_ms() == rest_ms
