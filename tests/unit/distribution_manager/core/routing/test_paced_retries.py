"""Retries for many shards, in steps."""

from types import SimpleNamespace

from distribution_manager.core.routing.paced_retries import AT_ONCE_MAX, REORDERS_MAX, STEPS_MAX, PacedRetries


def paced(shards):
    """A shard's name is the time at which its request arrived."""
    timers, retried = [], []
    waiting = {shard: [SimpleNamespace(wait_until_ms=shard)] for shard in reversed(range(shards))}
    retries = PacedRetries(SimpleNamespace(later=lambda _, step: timers.append(step)), retried.append)
    retries.add(waiting)
    return retries, waiting, timers, retried


def test_a_few_shards_do_not_wait():
    _, waiting, timers, retried = paced(AT_ONCE_MAX)
    assert (retried, timers) == (list(waiting), [])


def test_the_oldest_come_first_and_starve_nobody_if_they_go_on_waiting():
    retries, waiting, timers, retried = paced(10 * STEPS_MAX)
    for _ in range(STEPS_MAX - 1):
        retries.add(waiting)
        timers.pop()()
    assert retried == sorted(waiting)


def test_recalled_requests_overtake_younger_ones():
    retries, waiting, timers, retried = paced(10 * STEPS_MAX)
    retries.reorder()
    retries.add(waiting)
    timers.pop()()
    assert retried == [*range(10), *range(10)]


def test_a_way_that_fails_again_and_again_starves_nobody():
    retries, waiting, timers, retried = paced(10 * STEPS_MAX)
    for _ in range(REORDERS_MAX + STEPS_MAX):
        retries.reorder()
        retries.add(waiting)
        timers.pop()()
    assert set(retried) == set(waiting)
