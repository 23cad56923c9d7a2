import pytest

from distribution_manager.core.cluster.node_lag import NodeLag, Progress


def roomy_s(*shards):
    """Of 100. Each shard: the entries per second of the node and of the quorum, and their size."""
    lag, seconds = NodeLag(), 0
    for second in range(100):
        for number, (held, committed, size) in enumerate(shards):
            lag.note(f"q/{number}", Progress(int(held * second), committed * (100 + second), size), 1000 * second)
        seconds += 1000 * second < lag.trails_until_ms
    return seconds


@pytest.mark.parametrize(("per_s", "least_s", "most_s"), [(50, 0, 0), (98, 10, 30), (110, 95, 100), (150, 0, 0)])
def test_only_a_node_that_needs_room_and_gains_by_it_keeps_getting_it(per_s, least_s, most_s):
    assert least_s <= roomy_s((per_s, 100, 1000)) <= most_s


def test_a_light_shard_wins_no_room_for_a_node_that_is_too_slow():
    assert roomy_s((5, 10, 100_000), (110, 100, 1000)) == 0


def test_many_shards_with_few_entries_count_together():
    assert roomy_s(*[(1.05 + number / 1000, 1, 1000) for number in range(100)]) >= 90


def test_a_lag_that_only_swings_does_not_keep_its_room():
    lag, seconds = NodeLag(), 0
    for second in range(200):
        lag.note("q/0", Progress(100 * second + 15 * (second // 2 % 2), 500 + 100 * second, 1000), 1000 * second)
        seconds += 1000 * second < lag.trails_until_ms
    assert 20 <= seconds <= 60


def test_a_moment_is_no_lag():
    lag = NodeLag()
    for seq in range(100):
        lag.note("q/0", Progress(seq, seq + 50, 1000), 60_000 + seq)
    assert not lag.lasts_until_ms
