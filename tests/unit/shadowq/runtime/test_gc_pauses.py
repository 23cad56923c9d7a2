"""Garbage collection: surviving objects are frozen, and frozen objects are freed some time after they die."""

from __future__ import annotations

import gc
import weakref
from collections.abc import Iterator

import pytest

from shadowq.runtime.gc_pauses import YOUNG_OBJECTS_MAX, GcPauses


class Ring:
    """An object that refers to itself, so that only the garbage collector frees it."""

    def __init__(self) -> None:
        self.self = self


@pytest.fixture
def gc_pauses() -> Iterator[GcPauses]:
    gc_pauses = GcPauses(slack_objects=-(1 << 40), collections_per_count=2)
    gc_pauses.start()
    yield gc_pauses
    gc_pauses.stop()
    gc.collect()


@pytest.mark.medium
def test_what_survives_a_full_collection_is_frozen(gc_pauses: GcPauses) -> None:
    kept = [Ring() for _ in range(1_000)]
    assert any(one is kept[-1] for one in gc.get_objects())
    gc.collect()
    assert not any(type(one) is Ring for one in gc.get_objects())  # it leaves frozen objects out


@pytest.mark.slow
def test_an_unfrozen_cycle_is_freed_by_the_next_collection(gc_pauses: GcPauses) -> None:
    ring = Ring()
    gone = weakref.ref(ring)
    del ring
    gc.collect()
    assert gone() is None


@pytest.mark.slow
def test_a_frozen_cycle_is_freed_once_everything_is_unfrozen(gc_pauses: GcPauses) -> None:
    ring = Ring()
    gone = weakref.ref(ring)
    gc.collect()
    del ring
    for _ in range(2):
        gc.collect()
    assert gone() is None


@pytest.mark.slow
@pytest.mark.parametrize(("slack", "shards"), [(200_000, 0), (-(1 << 40), 1 << 40)])
def test_nothing_is_unfrozen_while_few_objects_are_frozen_or_shards_explain_them(slack: int, shards: int) -> None:
    gc_pauses = GcPauses(slack, 1, shards=lambda: shards)
    gc_pauses.start()
    try:
        ring = Ring()
        gone = weakref.ref(ring)
        gc.collect()
        del ring
        gc.collect()
        assert gone() is not None
    finally:
        gc_pauses.stop()
    gc.collect()
    assert gone() is None


def test_no_collection_of_a_growing_process_meets_many_objects() -> None:
    gc_pauses = GcPauses(slack_objects=1 << 40)
    gc_pauses.start()
    try:
        gc.collect()  # Python puts off a full collection by what the one before has met
        kept: list[list[int]] = []
        for _ in range(8):
            kept += [[] for _ in range(5 * YOUNG_OBJECTS_MAX)]
            assert len(gc.get_objects()) < 20 * YOUNG_OBJECTS_MAX
    finally:
        gc_pauses.stop()
