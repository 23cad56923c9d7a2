"""When a node has memory for more messages: marks, hysteresis, what is free for reuse, and what contents may take."""

from __future__ import annotations

import pytest

from shadow_nodes.capacity import allocators
from shadow_nodes.capacity.memory_limits import MemoryLimit, MemoryLimits
from shadow_nodes.capacity.memory_pressure import RESERVE_BYTES_MAX, MemoryMeter
from shadow_nodes.core.memory_budget import MemoryBudget
from shadowq.protocol.limits import MIB

TOTAL = 1024 * MIB
RESERVE = 256 * MIB


class World(MemoryLimits):
    """Limits, allocators and a clock that the test sets."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.total, self.free, self.reusable = TOTAL, TOTAL, 0
        self.now_s = self.work_s = 0.0
        self.asked = 0
        monkeypatch.setattr(allocators, "give_back", self._work)
        monkeypatch.setattr(allocators, "reusable_bytes", lambda: self.reusable)
        self.meter = MemoryMeter(self, lambda: self.now_s)

    def _work(self) -> None:
        self.asked += 1
        self.now_s += self.work_s

    def read(self) -> list[MemoryLimit]:
        return [MemoryLimit("test", self.total, self.free), MemoryLimit("machine", 1 << 40, 1 << 39)]

    def measure(self, free: int, reusable: int = 0, contents: int = 0) -> MemoryBudget:
        self.free, self.reusable = free, reusable
        return self.meter.measure(contents)


@pytest.fixture
def world(monkeypatch: pytest.MonkeyPatch) -> World:
    return World(monkeypatch)


def test_queues_may_grow_until_the_reserve_is_touched_and_again_with_a_clear_margin(world: World) -> None:
    found = [world.measure(free).has_room for free in (RESERVE, RESERVE - 1, RESERVE, RESERVE * 3 // 2 - 1)]
    assert found == [True, False, False, False]
    assert world.measure(RESERVE * 3 // 2).has_room
    assert world.measure(RESERVE).has_room


def test_a_large_machine_keeps_no_more_than_the_largest_reserve(world: World) -> None:
    world.total = 64 * TOTAL
    assert world.measure(RESERVE_BYTES_MAX).has_room
    assert not world.measure(RESERVE_BYTES_MAX - 1).has_room


def test_memory_that_python_uses_again_counts_as_free(world: World) -> None:
    assert not world.measure(RESERVE - 1).has_room
    assert world.measure(RESERVE - 1, reusable=RESERVE).has_room


def test_gaps_do_not_help_where_hardly_anything_is_really_free(world: World) -> None:
    """New messages may be larger than the gaps."""
    assert not world.measure(RESERVE // 4, reusable=TOTAL).has_room


def test_contents_have_a_share_and_make_room_before_sends_are_refused(world: World) -> None:
    assert world.measure(TOTAL, contents=TOTAL // 4).release_bytes == 0
    assert world.measure(TOTAL, contents=TOTAL // 4 + 7).release_bytes == 7
    room = world.measure(2 * RESERVE - 10 * MIB, contents=100 * MIB)
    assert (room.has_room, room.scarce, room.release_bytes) == (True, True, 10 * MIB)
    assert world.measure(RESERVE, contents=100 * MIB).release_bytes == 100 * MIB


def test_allocators_are_asked_rarely_if_that_takes_long_and_never_while_there_is_enough(world: World) -> None:
    world.work_s = 0.2
    world.measure(2 * RESERVE)
    assert world.asked == 0
    for _ in range(20):
        world.measure(RESERVE)
        world.now_s += 1
    assert world.asked == 5


def test_what_python_keeps_is_known() -> None:
    """Of 100,000 objects every 50th lives, so hardly any memory can go back to the system."""
    objects = [f"{number:0100}" for number in range(100_000)]
    before = allocators.reusable_bytes()
    kept = objects[::50]
    del objects
    allocators.give_back()
    assert allocators.reusable_bytes() - before > 10_000_000
    assert len(kept) == 2_000
