"""A store in memory that behaves like etcd, for ``shadowq dev``, tests and the simulation.

Model: as in etcd, there are keys with revisions, and a history of changes for watches. The store ends with its process,
so a leased key is like any other. tests/simulation/cluster/faulty_etcd.py adds leases, time and faults.
Invariants: a transaction that changes anything increments the revision by one. The history has every change, in order.
The same tests pass with this store and with a real etcd (coordination/test_contract.py).
"""

import asyncio
from bisect import bisect_right
from collections.abc import AsyncGenerator, Callable

from distribution_manager.coordination.interface import CoordinationUnavailable, check_transaction
from distribution_manager.core.etcd.transactions import (
    ABSENT,
    Change,
    Compare,
    KeyValue,
    Outcome,
    Put,
    Remove,
    Snapshot,
    Transaction,
)

FIRST_REVISION = 1
"""The revision of an empty store, as in etcd."""


class MemoryCluster:
    """The store itself: pure and synchronous."""

    def __init__(self) -> None:
        self.revision = FIRST_REVISION
        self.listeners: list[Callable[[], None]] = []
        """Called after every transaction that has changed something."""
        self._items: dict[str, KeyValue] = {}
        self._history: list[Change] = []

    def transact(self, transaction: Transaction) -> Outcome:
        """Raises the same errors as ``Coordination.transact``."""
        check_transaction(transaction)
        succeeded = all(self._holds(compare) for compare in transaction.compares)
        if succeeded:
            self._apply(transaction.changes)
        found = {key: self._items[key] for key in transaction.reads if key in self._items}
        return Outcome(succeeded, self.revision, found)

    def get(self, key: str) -> KeyValue | None:
        return self._items.get(key)

    def list_prefix(self, prefix: str) -> Snapshot:
        return Snapshot(self.revision, [self._items[key] for key in sorted(self._items) if key.startswith(prefix)])

    def changes_after(self, revision: int) -> list[Change]:
        return self._history[bisect_right(self._history, revision, key=lambda change: change.mod_revision) :]

    def _apply(self, changes: list[Put | Remove]) -> None:
        effective = [change for change in changes if isinstance(change, Put) or change.key in self._items]
        if not effective:
            return
        self.revision += 1
        for change in effective:
            if isinstance(change, Remove):
                del self._items[change.key]
                self._history.append(Change(change.key, None, self.revision))
                continue
            self._items[change.key] = KeyValue(change.key, change.value, self.revision)
            self._history.append(Change(change.key, change.value, self.revision))
        self._notify()

    def _holds(self, compare: Compare) -> bool:
        item = self._items.get(compare.key)
        if item is None:
            return compare.mod_revision == ABSENT and compare.value is None
        return item.mod_revision == compare.mod_revision and compare.value in (None, item.value)

    def _notify(self) -> None:
        for listener in list(self.listeners):
            listener()


class MemoryCoordination:
    """Implements interface.Coordination. Managers in one process may share a cluster, as they would share an etcd."""

    healthy = True
    last_success_s = None

    def __init__(self, cluster: MemoryCluster | None = None) -> None:
        self.cluster = cluster or MemoryCluster()
        self._changed = asyncio.Event()
        self._is_closed = False

    async def start(self) -> None:
        self.cluster.listeners.append(self._wake_watches)

    async def close(self) -> None:
        self._is_closed = True
        self._wake_watches()

    async def transact(self, transaction: Transaction) -> Outcome:
        return (await self._reached()).transact(transaction)

    async def get(self, key: str) -> KeyValue | None:
        return (await self._reached()).get(key)

    async def list_prefix(self, prefix: str) -> Snapshot:
        return (await self._reached()).list_prefix(prefix)

    async def watch(self) -> AsyncGenerator[Snapshot | list[Change]]:
        delivered = self.cluster.revision
        yield self.cluster.list_prefix("")
        while not self._is_closed:
            if changes := self.cluster.changes_after(delivered):
                delivered = changes[-1].mod_revision
                yield changes
            else:
                await self._changed.wait()

    async def _reached(self) -> MemoryCluster:
        await asyncio.sleep(0)  # lets other tasks run, as a real call would
        if self._is_closed:
            raise CoordinationUnavailable("coordination is closed")
        return self.cluster

    def _wake_watches(self) -> None:
        self._changed.set()
        self._changed.clear()
