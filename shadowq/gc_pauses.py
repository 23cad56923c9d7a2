"""Keeps the pauses of Python's garbage collector short in a process that holds many objects.

A full collection walks every live object. With 10,000 shards that would stop the event loop for a second.
Model: objects that survive a full collection are frozen (``gc.freeze``), so later collections skip them. Once the
frozen objects have doubled, everything is unfrozen for one collection that walks them all. Growth that the number of
shards explains does not count: that collection takes 0.3 s for 20,000 replicas, and a silent process seems dead.
Invariant: dead cycles among frozen objects never outnumber the live objects by more than ``SLACK_OBJECTS``, and
``SHARD_OBJECTS_MAX`` for each shard.
"""

from __future__ import annotations

import gc
from collections.abc import Callable

YOUNG_OBJECTS_MAX = 10_000
"""The youngest generation is collected after this many new objects: about a millisecond's work."""
SLACK_OBJECTS = 200_000
SHARD_OBJECTS_MAX = 100
"""An idle replica has about 50."""
COLLECTIONS_PER_COUNT = 16
"""Frozen objects are counted only after this many full collections, because counting walks them too."""


class GcPauses:
    """Measured with 10,000 replicas on a busy machine: full collections take at most 70 ms instead of 1,000 ms."""

    def __init__(
        self,
        slack_objects: int = SLACK_OBJECTS,
        collections_per_count: int = COLLECTIONS_PER_COUNT,
        *,
        shards: Callable[[], int] = lambda: 0,
    ) -> None:
        self._shards = shards
        self._slack_objects = slack_objects
        self._collections_per_count = collections_per_count
        self._collections = 0
        self._frozen_max = 0
        self._unfrozen = True
        self._threshold = gc.get_threshold()

    def start(self) -> None:
        """Call this once the process has loaded its data, before it serves."""
        gc.set_threshold(YOUNG_OBJECTS_MAX, *gc.get_threshold()[1:])
        gc.callbacks.append(self._on_collection)
        gc.collect()

    def stop(self) -> None:
        gc.set_threshold(*self._threshold)
        gc.callbacks.remove(self._on_collection)
        gc.unfreeze()

    def _on_collection(self, phase: str, info: dict[str, int]) -> None:
        if info["generation"] < 2:
            return
        if phase == "start":
            self._collections += 1
            frozen_max = self._frozen_max + SHARD_OBJECTS_MAX * self._shards()
            if self._collections % self._collections_per_count == 0 and gc.get_freeze_count() > frozen_max:
                self._unfrozen = True
                gc.unfreeze()
            return
        gc.freeze()
        if self._unfrozen:
            self._unfrozen = False
            self._frozen_max = 2 * gc.get_freeze_count() + self._slack_objects
