"""What all faults share: how they are undone, and how links are cut."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING

from tests.simulation.etcd_front import ETCD
from tests.simulation.history import Disturbance
from tests.simulation.manager_process import ManagerProcess
from tests.simulation.node_process import NodeProcess

if TYPE_CHECKING:
    from tests.simulation.world import World


class FaultBase:
    def __init__(self, world: World) -> None:
        self.world = world
        self.happened: dict[str, int] = {}
        """The number of faults that happened, by kind."""
        self.victims: list[str] = []
        """Processes that were crashed, paused or cut off."""
        self.cut_from_etcd: list[str] = []
        """Managers that were cut off from etcd alone. They could change no attributes."""
        self._undo_by_number: dict[int, Callable[[], None]] = {}
        """How to undo each fault that has begun, by the fault's number."""
        self._noted: dict[int, Disturbance] = {}

    def _note(self, hidden: Iterable[str], numbers: Iterable[int], *, harmless: bool = False) -> None:
        """Enters a fault into the history. It lasts until its parts with these numbers are undone."""
        world = self.world
        managers = frozenset(world.managers.keys() & hidden)
        disturbance = Disturbance(world.loop.now_us, world.loop.now_us, managers, harmless)
        world.history.faults.append(disturbance)
        self._noted |= dict.fromkeys(numbers, disturbance)

    def _lasting(self, lasts_us: float, undo: Callable[[], None]) -> None:
        """Undoes a fault after this time, or earlier if all faults end."""
        number = self.world.number()
        self._undo_by_number[number] = undo
        self.world.loop.later(lasts_us, self._end, number)

    def _end(self, number: int) -> None:
        undo = self._undo_by_number.pop(number, None)
        if undo is not None:
            undo()
        if number in self._noted:
            self._noted.pop(number).ended_us = self.world.loop.now_us

    def _count(self, kind: str) -> None:
        self.happened[kind] = self.happened.get(kind, 0) + 1

    def _restart(self, process: NodeProcess | ManagerProcess) -> Callable[[], None]:
        def undo() -> None:
            if not process.alive and not (isinstance(process, NodeProcess) and (process.dead or process.lost)):
                process.start()

        return undo

    def _pause(self, process: NodeProcess | ManagerProcess) -> Callable[[], None] | bool:
        if not process.alive or process.paused:
            return False
        self.victims.append(process.name)
        process.pause()
        return process.resume

    def _names(self) -> list[str]:
        return [*self.world.processes, ETCD]

    def _cut(self, ways: list[tuple[str, str]]) -> Callable[[], None]:
        self.world.network.cut_ways(ways)
        return lambda: self.world.network.restore_ways(ways)

    def _cut_from_etcd(self, manager: str) -> Callable[[], None]:
        self.cut_from_etcd.append(manager)
        return self._cut([(manager, ETCD), (ETCD, manager)])

    def _cut_apart(self, some: Iterable[str]) -> Callable[[], None]:
        """Cuts these processes off from all others, in both directions. Clients still reach every manager."""
        side, names = set(some), self._names()
        return self._cut([(a, b) for a in names for b in names if (a in side) != (b in side)])
