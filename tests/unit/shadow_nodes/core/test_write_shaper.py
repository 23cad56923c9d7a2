"""The order and the bounds of held entries. tests/simulation/test_scarce_disks.py has whole clusters."""

from itertools import combinations
from math import inf
from random import Random

import pytest

from shadow_nodes.core import write_limit, write_shaper
from shadowq.protocol.node_messages import LOG_START, NO_TOKEN, Append, Fence, Learn, Ping, Token

QUOTA = 10_000
"""Bytes per millisecond."""
UNEVEN_MS = range(7_000, 7_400, 100)
"""Stalls that go on under a limit, and so end it."""


def append(shard, size, number=0, commit_seq=0):
    return Append(shard, NO_TOKEN, LOG_START, [bytes(size)], commit_seq, False, number)


def stall(shaper, *times_ms):
    for now_ms in times_ms:
        rate = int(min(QUOTA, shaper.limit.rate))
        shaper.written(90 * rate, 1, now_ms - 99)
        shaper.written(10 * rate, 60, now_ms)


def stalled(*times_ms, quiet_bytes=100, has_resources=True):
    shaper = write_shaper.WriteShaper(lambda: has_resources)
    shaper.appended_bytes |= {"loud": 1_000_000, "quiet": quiet_bytes}
    stall(shaper, *times_ms)
    return shaper


def limited(**case):
    return stalled(0, 100, 200, **case)


def test_steady_stalls_set_a_limit_below_what_was_written_between_them():
    assert limited().limit.bytes_per_s() == write_limit.HOLD_SHARE * QUOTA * 1000


@pytest.mark.parametrize(("earlier_ms", "is_limited"), [([], True), ([9_000], True), (UNEVEN_MS, False)])
def test_two_stalls_suffice_only_on_a_disk_that_has_been_even(earlier_ms, is_limited):
    shaper = stalled(*earlier_ms, 10_000, 10_100)
    assert (shaper.limit.rate < inf) == is_limited


@pytest.mark.parametrize(("earlier_ms", "entries"), [([], 4), (UNEVEN_MS, 14)])
def test_pieces_are_small_only_on_a_disk_that_has_been_even(earlier_ms, entries):
    shaper = stalled(*earlier_ms, 10_000)
    shaper.admit(1, [append("loud", 10_000)] * 50, 10_000)
    assert len(shaper.release(10_001, is_writing=False)[1]) == entries


@pytest.mark.parametrize(("took_ms", "is_held"), [(3, False), (8, True)])
def test_a_flood_does_not_gather_behind_a_write_that_is_late(took_ms, is_held):
    shaper = stalled()
    shaper.written(100, 1, 0)
    shaper.limit.still_writing(took_ms, 10)
    shaper.admit(1, [append("loud", 250_000)], 10)
    assert bool(shaper.held) == is_held


@pytest.mark.parametrize("case", [{"quiet_bytes": 500_000}, {"has_resources": False}])
def test_there_is_no_limit_without_a_quiet_shard_or_if_the_cpu_may_be_the_cause(case):
    assert limited(**case).limit.bytes_per_s() == 0


def test_a_limit_that_does_not_prevent_stalls_is_mostly_off():
    shaper, rates = limited(), []
    for now_ms in range(300, 30_000, 100):
        stall(shaper, now_ms)
        rates.append(shaper.limit.rate)
    assert rates.count(inf) > 0.9 * len(rates)


def test_stalls_after_bursts_beyond_the_quota_do_not_end_the_limit():
    shaper = limited()
    for now_ms in range(300, 1_300, 100):
        shaper.written(90 * QUOTA, 1, now_ms - 60)
        shaper.written(10 * QUOTA, 60, now_ms)
        assert shaper.limit.rate < QUOTA


def test_a_limit_ends_if_the_disk_takes_more_or_nobody_uses_it():
    used, unused, now_ms = limited(), limited(), 200
    while takes_ms := used.limit.use(50_000, now_ms):
        now_ms += takes_ms
    assert 1_000 < now_ms < 3_000
    unused.tick(4_000)
    assert unused.limit.rate == inf


@pytest.mark.parametrize("seed", range(10))
def test_all_messages_pass_once_and_only_independent_ones_change_places(seed):
    random, shaper, sent, passed = Random(seed), limited(), [], []
    for now_ms in range(200, 400):
        shard, link = random.choice("abc"), random.randrange(2)
        appends = [append(shard, size, now_ms, random.random() < 0.1) for size in (1, 1, 1, 20_000, 60_000)]
        message = random.choice([Ping(now_ms), Fence(shard, Token(now_ms, 0)), *appends, *appends])
        sent.append((link, message))
        passed += [(link, one) for one in shaper.admit(link, [message], now_ms)]
        due = shaper.release(now_ms, is_writing=random.random() < 0.5)
        passed += [(link, one) for link in due for one in due[link]]
    due = shaper.release(400 + write_shaper.HELD_MS_MAX, is_writing=True)
    places = [sent.index(one) for one in passed + [(link, one) for link in due for one in due[link]]]
    assert places != sorted(places) == list(range(len(sent)))
    assert not shaper.held_bytes
    for (link, quick), (other, slow) in ((sent[a], sent[b]) for a, b in combinations(places, 2) if a > b):
        assert link != other or type(quick) is Ping or (type(quick) is Append and quick.shard != slow.shard)


def test_entries_wait_only_until_the_others_have_committed_them():
    shaper, first, notice = limited(), append("loud", 50_000), append("loud", 0, commit_seq=1)
    assert shaper.admit(1, [first], 200) == []
    assert shaper.admit(1, [notice], 200) == [first, notice]


@pytest.mark.parametrize("size", [1, 1_000_000])
def test_what_is_held_has_a_bound(size):
    shaper, message = limited(), append("loud", size)
    for number in range(2 * write_shaper.HELD_MESSAGES_MAX):
        shaper.admit(number % 2, [message], 200)
        assert len(shaper.held) <= min(write_shaper.HELD_MESSAGES_MAX, write_shaper.HELD_BYTES_MAX / size)


def test_a_far_less_busy_shard_passes_until_it_has_a_quarter_of_the_floods_bytes():
    shaper, entries = limited(), [append("quiet", 100_000, number) for number in range(3)]
    shaper.appended_bytes["quiet"] = 200_000
    assert shaper.admit(1, [append("loud", 100_000), *entries[:2]], 200) == []
    shaper.appended_bytes["quiet"] = 0
    assert shaper.admit(1, entries[2:] * 2, 200) == entries[:2]


def test_the_catch_up_of_another_shard_releases_no_flood():
    learn = Learn("other", NO_TOKEN, "")
    assert limited().admit(1, [append("loud", 100_000), learn], 200) == [learn]
