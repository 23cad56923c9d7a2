import pytest

from distribution_manager.core.cluster.link_credit import LinkCredit
from distribution_manager.core.shard.follower_progress import Follower


@pytest.mark.parametrize(("per_s", "least_s", "most_s"), [(50, 0, 0), (98, 10, 30), (110, 95, 100), (150, 0, 0)])
def test_only_a_replica_that_needs_room_and_gains_by_it_keeps_getting_it(per_s, least_s, most_s):
    follower, roomy_s = Follower("a", LinkCredit()), 0
    for second in range(100):
        follower.note_lag(per_s * second, 10_000 + 100 * second, 1000 * second)
        roomy_s += 1000 * second < follower.credit.trails_until_ms
    assert least_s <= roomy_s <= most_s
