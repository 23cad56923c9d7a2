"""Garbage collection: surviving objects are frozen, and frozen objects are freed some time after they die."""

from __future__ import annotations

import gc
import weakref
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from shadowq.runtime.gc_pauses import COLLECTIONS_PER_COUNT, YOUNG_OBJECTS_MAX, GcPauses


class Ring:
    """An object that refers to itself, so that only the garbage collector frees it."""

    def __init__(self) -> None:
        self.self = self


@contextmanager
def started(slack_objects: int, collections_per_count: int = COLLECTIONS_PER_COUNT, shards: int = 0) -> Iterator[None]:
    threshold, pauses = gc.get_threshold(), GcPauses(shards=lambda: shards)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("shadowq.runtime.gc_pauses.SLACK_OBJECTS", slack_objects)
        patch.setattr("shadowq.runtime.gc_pauses.COLLECTIONS_PER_COUNT", collections_per_count)
        pauses.start()
        try:
            yield
        finally:
            gc.set_threshold(*threshold)
            gc.callbacks.remove(pauses._on_collection)
            gc.unfreeze()


@pytest.fixture
def gc_pauses() -> Iterator[None]:
    with started(-(1 << 40), 2):
        yield
    gc.collect()


def test_what_survives_a_full_collection_is_frozen(gc_pauses: None) -> None:
    kept = [Ring() for _ in range(1_000)]
    assert any(one is kept[-1] for one in gc.get_objects())
    gc.collect()
    assert not any(type(one) is Ring for one in gc.get_objects())  # it leaves frozen objects out


@pytest.mark.slow
def test_an_unfrozen_cycle_is_freed_by_the_next_collection(gc_pauses: None) -> None:
    ring = Ring()
    gone = weakref.ref(ring)
    del ring
    gc.collect()
    assert gone() is None


@pytest.mark.slow
def test_a_frozen_cycle_is_freed_once_everything_is_unfrozen(gc_pauses: None) -> None:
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
    with started(slack, 1, shards):
        ring = Ring()
        gone = weakref.ref(ring)
        gc.collect()
        del ring
        gc.collect()
        assert gone() is not None
    gc.collect()
    assert gone() is None


def test_no_collection_of_a_growing_process_meets_many_objects() -> None:
    with started(1 << 40):
        gc.collect()  # Python puts off a full collection by what the one before has met
        kept: list[list[int]] = []
        for _ in range(8):
            kept += [[] for _ in range(5 * YOUNG_OBJECTS_MAX)]
            assert len(gc.get_objects()) < 20 * YOUNG_OBJECTS_MAX
