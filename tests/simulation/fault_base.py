"""What all faults share: how they are undone, and how links are cut."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING

from tests.simulation.etcd_front import ETCD

if TYPE_CHECKING:
    from tests.simulation.world import World


class FaultBase:
    def __init__(self, world: World) -> None:
        self.world = world
        self.happened: dict[str, int] = {}
        """The number of faults that happened, by kind."""
        self.cut_from_etcd: set[str] = set()
        """Managers that were cut off from etcd alone. They could change no attributes."""
        self._undo_by_number: dict[int, Callable[[], None]] = {}
        """How to undo each fault that has begun, by the fault's number."""

    def _lasting(self, lasts_us: float, undo: Callable[[], None]) -> None:
        """Undoes a fault after this time, or earlier if all faults end."""
        number = self.world.number()
        self._undo_by_number[number] = undo
        self.world.loop.later(lasts_us, self._end, number)

    def _end(self, number: int) -> None:
        undo = self._undo_by_number.pop(number, None)
        if undo is not None:
            undo()

    def _count(self, kind: str) -> None:
        self.happened[kind] = self.happened.get(kind, 0) + 1

    def _names(self) -> list[str]:
        return [*self.world.processes, ETCD]

    def _cut(self, ways: list[tuple[str, str]]) -> Callable[[], None]:
        self.world.network.cut_ways(ways)
        return lambda: self.world.network.restore_ways(ways)

    def _cut_from_etcd(self, manager: str) -> Callable[[], None]:
        self.cut_from_etcd.add(manager)
        return self._cut([(manager, ETCD), (ETCD, manager)])

    def _cut_apart(self, some: Iterable[str]) -> Callable[[], None]:
        """Cuts these processes off from all others, in both directions. Clients still reach every manager."""
        side, names = set(some), self._names()
        return self._cut([(a, b) for a in names for b in names if (a in side) != (b in side)])
