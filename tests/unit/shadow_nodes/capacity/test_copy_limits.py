"""How much of the disk copies may take, and how long a shard rests after a copy that did not fit."""

from __future__ import annotations

import shutil

import pytest

from shadow_nodes.capacity.copy_limits import (
    FORGET_SECONDS,
    REST_SECONDS_MAX,
    REST_SECONDS_MIN,
    CopyRoom,
    RateLimit,
    Rests,
)
from shadow_nodes.capacity.disk_and_cpu_meter import DiskSpace, space_of_directory
from shadowq.protocol.errors import NoRoomError
from shadowq.protocol.limits import MIB

TOTAL_BYTES = 100 * MIB
"""Such a disk is nearly full below 20 MiB."""
CHUNK = [(6, 1, bytes(MIB - 100))]


@pytest.mark.parametrize(("free_mib", "left_mib"), [(90, 10), (20, 10), (8, 4), (0, -1), (-20, -21)])
def test_a_copy_stops_while_there_is_room_unless_it_is_small(free_mib: int, left_mib: int) -> None:
    room = CopyRoom(lambda: DiskSpace(free_mib * MIB, TOTAL_BYTES))
    claim = room.claim()
    for _ in range(free_mib - left_mib):
        room.take(claim, CHUNK)
        free_mib -= 1
    with pytest.raises(NoRoomError):
        room.take(claim, CHUNK)


def test_reserved_blocks_do_not_count_as_used(monkeypatch, tmp_path):
    usage = shutil.disk_usage(tmp_path)._replace(total=250, used=60, free=20)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: usage)
    assert space_of_directory(tmp_path) == DiskSpace(20, 80)


def test_of_two_copies_that_do_not_fit_together_only_one_begins() -> None:
    room = CopyRoom(lambda: DiskSpace(90 * MIB, TOTAL_BYTES))
    first = room.claim(50 * MIB)
    with pytest.raises(NoRoomError, match="needs 50 MiB or more, the disk has space for 30 MiB"):
        room.claim(50 * MIB)
    room.end(first)
    room.claim(80 * MIB)


@pytest.mark.parametrize(("took_s", "rest_s"), [(0, REST_SECONDS_MIN), (10, 90), (1_000, REST_SECONDS_MAX)])
def test_a_long_attempt_gets_a_long_rest_and_only_the_first_is_news(took_s: float, rest_s: float) -> None:
    rests = Rests()
    assert rests.begin("a", -took_s, 0)
    assert rests.is_resting("a", rest_s - 1)
    assert not rests.is_resting("a", rest_s)
    assert not rests.is_resting("b", 0)
    assert not rests.begin("a", rest_s, rest_s)
    later_s = rest_s + REST_SECONDS_MIN + FORGET_SECONDS
    assert rests.begin("b", later_s, later_s)
    assert list(rests._until_s) == ["b"]


def test_copies_share_the_rate_and_idle_time_is_not_saved_up() -> None:
    rate_limit = RateLimit(1_000)
    assert rate_limit.wait_s(500, 10.0) == 0.5
    assert rate_limit.wait_s(500, 10.0) == 1.0  # another copy at the same time
    assert rate_limit.wait_s(250, 10.5) == 0.75
    assert rate_limit.wait_s(125, 60.0) == 0.125
