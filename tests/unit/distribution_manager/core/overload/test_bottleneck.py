"""A processor or a disk? tests/simulation/test_overload.py saturates each resource in turn."""

from unittest.mock import Mock

import pytest

from distribution_manager.core.overload.bottleneck import bottleneck_of
from shadowq.protocol.saturation import DISK, MANAGER_CPU


@pytest.mark.parametrize(
    ("cpu", "disk_busy", "named"),
    [(0.69, 0.3, MANAGER_CPU), (0.75, 0.4, MANAGER_CPU), (0.9, 1, MANAGER_CPU), (0.75, 0.6, DISK), (0.3, 0.4, DISK)],
)
def test_a_disk_at_its_quota_is_named_unless_a_processor_is_nearly_full(cpu, disk_busy, named):
    node = Mock(load=Mock(cpu=0.2, disk_busy=disk_busy), round_trip=Mock(queued_ms=0))
    env = Mock(cpu=cpu, links=Mock(managers={}, nodes={"n": node}))
    assert bottleneck_of(env, "m", ["n"]).resource == named
