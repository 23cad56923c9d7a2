import pytest

from distribution_manager.core.shard.follower_progress import CopyProgress


@pytest.mark.parametrize(
    ("snapshot_s", "per_s", "given_up_s"), [(0, 50, 6), (0, 110, None), (60, 110, None), (60, 50, 122)]
)
def test_a_copy_is_given_up_when_it_has_lost_ground_for_as_long_as_it_ran_before(snapshot_s, per_s, given_up_s):
    copy = CopyProgress(0, 10_000, 0)
    losing = (s for s in range(200) if copy.keeps_losing(per_s * max(0, s - snapshot_s), 10_000 + 100 * s, 1000 * s))
    assert next(losing, None) == given_up_s
