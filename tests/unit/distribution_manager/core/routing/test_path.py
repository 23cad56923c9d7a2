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
    path = Path(Mock(), "m", frozenset())
    path.name(Bottleneck(LINK, "a"), backlog_ms)
    path.name(Bottleneck(resource, "b"), backlog_ms + later_ms)
    assert path.bottleneck.where == named


@pytest.mark.parametrize(("unix_ms", "rest_ms"), [(21_500, 500), (22_000, 0), (61_500, 0)])
def test_a_path_rests_by_the_unix_time_except_at_the_start_of_each_minute(unix_ms, rest_ms):
    path = Path(Mock(unix_ms=lambda: unix_ms), "m", frozenset({"n"}))
    assert path.rest_ms() == 0
    path.leaves_room = True
    assert path.rest_ms() == rest_ms
