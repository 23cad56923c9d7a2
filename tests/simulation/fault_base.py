"""What all faults share: what they reach, how they are undone, and how links are cut.

Model: a *link* joins a manager with a node, or with etcd. A fault excuses only what depends on a link that it reaches:

    a crash, a pause or a disk             all links of that process
    a cut, loss, delay, stall or reset     the links among its ways, in either direction
    an outage of etcd, a lease that ends   the link to etcd, of all managers or of that one
    a restore of etcd                      all links, at the time of the restore
    a planned move, a drain, a busy node   the links of the processes concerned, but harmlessly
    anything else, such as a wall clock    nothing

Through a node, it reaches only the shards that have a replica there: see checkers/takeovers.py.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from itertools import product
from typing import TYPE_CHECKING

from tests.simulation.history import ETCD, Disturbance
from tests.simulation.manager_process import ManagerProcess
from tests.simulation.node_process import NodeProcess

if TYPE_CHECKING:
    from tests.simulation.world import World


class FaultBase:
    def __init__(self, world: World) -> None:
        self.world = world
        self.happened: dict[str, int] = {}
        """The number of faults that happened, by kind."""
        self._undo_by_number: dict[int, Callable[[], None]] = {}
        """How to undo each fault that has begun, by the fault's number."""
        self._noted: dict[int, Disturbance] = {}
        self._reached: set[tuple[str, str]] = set()
        """The links that the fault which now begins has reached."""

    @contextmanager
    def noted(self, *, harmless: bool = False) -> Iterator[None]:
        """Enter what the block does into the history, as one fault. It lasts until all its parts are undone."""
        earlier, self._reached = set(self._undo_by_number), set()
        yield
        if self._reached:
            now_us = self.world.loop.now_us
            disturbance = Disturbance(now_us, now_us, frozenset(self._reached), harmless)
            self.world.history.faults.append(disturbance)
            self._noted |= dict.fromkeys(self._undo_by_number.keys() - earlier, disturbance)

    def _links(self) -> Iterator[tuple[str, str]]:
        return product(self.world.managers, (*self.world.nodes, ETCD))

    def _reach(self, *names: str) -> None:
        """The fault reaches all links of these processes, or of etcd."""
        self._reached |= {link for link in self._links() if not set(link).isdisjoint(names)}

    def _reach_ways(self, ways: Iterable[tuple[str, str]]) -> None:
        """Any manager may depend on any member of etcd."""
        both_ways = {link for way in ways for link in (way, way[::-1])}
        self._reached |= both_ways.intersection(self._links())
        if any(source.startswith(f"{ETCD}.") for source, _ in both_ways):
            self._reach_etcd()

    def _reach_etcd(self) -> None:
        """Where calls must succeed, no trouble of etcd itself excuses anything (P7)."""
        if not self.world.plan.promises_success:
            self._reach(ETCD)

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

    def _crash(self, process: NodeProcess | ManagerProcess) -> Callable[[], None]:
        self._reach(process.name)
        process.crash()
        return self._restart(process)

    def _restart(self, process: NodeProcess | ManagerProcess) -> Callable[[], None]:
        def undo() -> None:
            if not process.alive and not (isinstance(process, NodeProcess) and (process.dead or process.lost)):
                process.start()

        return undo

    def _pause(self, process: NodeProcess | ManagerProcess) -> Callable[[], None] | bool:
        if not process.alive or process.paused:
            return False
        self._reach(process.name)
        process.pause()
        return process.resume

    def _names(self) -> list[str]:
        return [*self.world.processes, ETCD]

    def _cut(self, ways: list[tuple[str, str]]) -> Callable[[], None]:
        self._reach_ways(ways)
        self.world.network.cut_ways(ways)
        return lambda: self.world.network.restore_ways(ways)

    def _cut_from_etcd(self, manager: str) -> Callable[[], None]:
        return self._cut([(manager, ETCD), (ETCD, manager)])

    def _cut_apart(self, some: Iterable[str]) -> Callable[[], None]:
        """Cuts these processes off from all others, in both directions. Clients still reach every manager."""
        side, names = set(some), self._names()
        return self._cut([(a, b) for a in names for b in names if (a in side) != (b in side)])
