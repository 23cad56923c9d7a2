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
