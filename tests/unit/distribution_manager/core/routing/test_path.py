"""Which bottleneck a path names. tests/simulation/test_overload.py has flow control as a whole."""

from unittest.mock import Mock

import pytest

from distribution_manager.core.limits import SWEEP_INTERVAL_MS
from distribution_manager.core.routing.path import NAME_KEPT_MS, REST_INTERVAL_MS, REST_MS, TRIAL_MS, Path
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
    path = Path(Mock(), "m", frozenset())
    path.name(Bottleneck(LINK, "a"), backlog_ms)
    path.name(Bottleneck(resource, "b"), backlog_ms + later_ms)
    assert path.bottleneck.where == named


@pytest.mark.parametrize(("unix_ms", "rest_ms"), [(21_500, 500), (22_000, 0), (61_500, 0)])
def test_a_path_rests_by_the_unix_time_except_at_the_start_of_each_minute(unix_ms, rest_ms):
    path = Path(Mock(clock=Mock(unix_ms=lambda: unix_ms)), "m", frozenset({"n"}))
    assert path.rest_ms() == 0
    path.leaves_room = True
    assert path.rest_ms() == rest_ms


@pytest.mark.parametrize(
    ("seconds", "calls_wait", "took_ms", "lags", "leaves_room"),
    [
        (5, True, [], True, True),
        (5, False, [70], True, True),
        (60, False, [54], True, False),
        (5, True, [], False, False),
        (3, True, [], True, False),
        (60, False, [70, 45], True, False),
    ],
    ids=["waits here", "waits on the path", "its own size", "no lag", "burst", "jitter"],
)
def test_only_a_flood_leaves_room_for_a_lagging_replica(seconds, calls_wait, took_ms, lags, leaves_room):
    env = Mock(links=Mock(lags=lambda _: lags), clock=Mock(unix_ms=lambda: 0))
    path = Path(env, env.me.manager, frozenset({"n"}))
    path.window.acknowledged(1, 0, 40, False)
    path.window.flight, path.queue = 900, Mock(flows=calls_wait)
    for _ in range(seconds * 1000 // SWEEP_INTERVAL_MS):
        for one_ms in took_ms:
            path.window.acknowledged(100, 0, one_ms, False)
        path.review_room()
    assert path.leaves_room == leaves_room


@pytest.mark.parametrize("phase_ms", range(0, SWEEP_INTERVAL_MS, 50))
@pytest.mark.parametrize(("drains_ms", "leaves_room"), [(550, False), (REST_INTERVAL_MS, True)], ids=["light", "flood"])
def test_rests_end_if_the_backlog_of_each_drains_before_the_next(phase_ms, drains_ms, leaves_room):
    env = Mock(clock=Mock(unix_ms=lambda: env.now.monotonic_ms))
    path = Path(env, env.me.manager, frozenset({"n"}))
    path.queue = Mock(flows=True, since_ms=0)
    flood_end_ms, end_ms = TRIAL_MS, TRIAL_MS + 4 * REST_INTERVAL_MS
    for now_ms in range(phase_ms, end_ms, SWEEP_INTERVAL_MS):
        env.now.monotonic_ms = now_ms
        if now_ms > flood_end_ms and now_ms % REST_INTERVAL_MS >= drains_ms:
            path.queue.since_ms = now_ms - now_ms % REST_INTERVAL_MS + REST_INTERVAL_MS - REST_MS
            path.queue.flows = path.rest_ms() > 0
        path.review_room()
        assert path.leaves_room or not flood_end_ms <= now_ms < flood_end_ms + REST_INTERVAL_MS
    assert path.leaves_room == leaves_room
