"""The etcd in memory, with what only tests need: leases, a clock, outages, compaction, backups and lost requests.

Model: the caller sets the time by which leases expire. Compaction removes the beginning of the history.
Invariant: the history has every change after ``compacted``, in order.
"""

from __future__ import annotations

import asyncio
import copy
import time
from collections.abc import AsyncGenerator, Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import TypeVar

from distribution_manager.coordination.interface import CoordinationUnavailable, check_transaction
from distribution_manager.coordination.memory_etcd import FIRST_REVISION, MemoryCluster
from distribution_manager.core.etcd.transactions import Change, KeyValue, Outcome, Put, Remove, Snapshot, Transaction
from shadowq.protocol.errors import OutcomeUnknownError, RejectedError

T = TypeVar("T")

SESSION_TTL_MS = 5_000


@dataclass
class _Term:
    ttl_ms: int
    expires_ms: int


@dataclass
class Backup:
    """A store's whole state."""

    revision: int
    compacted: int
    items: dict[str, KeyValue]
    history: list[Change]
    leases: dict[int, set[str]]
    terms: dict[int, _Term]


class FaultyEtcd(MemoryCluster):
    """Tests cause faults through attributes:

    ``available``: if False, every call raises CoordinationUnavailable. Change it with ``set_available``.
    ``requests_to_lose``, ``replies_to_lose``: so many of the next transactions raise OutcomeUnknownError. Those with a
    lost request are not executed; those with a lost reply are.
    ``expiry_delay_ms``: leases expire late by this time. etcd promises only that they do not expire early.
    """

    available = True

    def __init__(self) -> None:
        super().__init__()
        self.generation = 0
        """Rises when the store loses data or is restored. Then every watch must read all keys again."""
        self.compacted = 0
        self.requests_to_lose = 0
        self.replies_to_lose = 0
        self.expiry_delay_ms = 0
        self._leases: dict[int, set[str]] = {}
        """The keys that are bound to each."""
        self._last_lease = 0
        self._callers_lease: int | None = None
        self._terms: dict[int, _Term] = {}
        self._now_ms = 0

    # --- calls ----------------------------------------------------------------------------------------------

    def transact(self, transaction: Transaction, lease: int | None = None) -> Outcome:
        check_transaction(transaction)
        self._require_available()
        if self.requests_to_lose:
            self.requests_to_lose -= 1
            raise OutcomeUnknownError("the request was lost")
        self._callers_lease = lease
        outcome = super().transact(transaction)
        if self.replies_to_lose:
            self.replies_to_lose -= 1
            raise OutcomeUnknownError("the reply was lost")
        return outcome

    def get(self, key: str) -> KeyValue | None:
        self._require_available()
        return super().get(key)

    def list_prefix(self, prefix: str) -> Snapshot:
        self._require_available()
        return super().list_prefix(prefix)

    def changes_after(self, revision: int) -> list[Change]:
        self._require_available()
        assert revision >= self.compacted
        return super().changes_after(revision)

    def _apply(self, changes: list[Put | Remove]) -> None:
        lease = self._callers_lease
        leased = {change.key for change in changes if isinstance(change, Put) and change.leased}
        if leased and lease not in self._leases:
            raise CoordinationUnavailable(f"there is no session lease {lease}")
        for one, keys in self._leases.items():
            keys.difference_update(change.key for change in changes)
            if one == lease:
                keys.update(leased)
        super()._apply(changes)

    def _require_available(self) -> None:
        if not self.available:
            raise CoordinationUnavailable("coordination is unavailable")

    # --- leases ---------------------------------------------------------------------------------------------

    def grant(self, ttl_ms: int = SESSION_TTL_MS, now_ms: int = 0) -> int:
        self._require_available()
        lease = self._last_lease = self._last_lease + 1
        self._leases[lease] = set()
        self._terms[lease] = _Term(ttl_ms, now_ms + ttl_ms)
        return lease

    def has_lease(self, lease: int) -> bool:
        return lease in self._leases

    def keep_alive(self, lease: int, now_ms: int) -> bool:
        """False if there is no such lease."""
        self._require_available()
        if lease not in self._terms:
            return False
        self._terms[lease].expires_ms = now_ms + self._terms[lease].ttl_ms
        return True

    def revoke(self, lease: int) -> None:
        self._require_available()
        self.expire(lease)

    def expire(self, lease: int) -> None:
        """Ends a lease at once, even while the store is unavailable."""
        self._terms.pop(lease, None)
        if (keys := self._leases.pop(lease, None)) is not None:
            self._apply([Remove(key) for key in sorted(keys)])
            self._notify()

    def tick(self, now_ms: int) -> None:
        """Sets the time by which leases expire. While the store is unavailable none expires, as in etcd."""
        self._now_ms = max(self._now_ms, now_ms)
        if self.available:
            ended = [i for i, term in self._terms.items() if term.expires_ms + self.expiry_delay_ms <= self._now_ms]
            for lease in ended:
                self.expire(lease)

    # --- faults ---------------------------------------------------------------------------------------------

    def set_available(self, available: bool, now_ms: int = 0) -> None:
        """When the store becomes available, every lease gets its full time again, as after an election in etcd."""
        if available and not self.available:
            self._now_ms = max(self._now_ms, now_ms)
            for term in self._terms.values():
                term.expires_ms = max(term.expires_ms, self._now_ms + term.ttl_ms)
        self.available = available
        self._notify()

    def compact(self, revision: int | None = None) -> None:
        """Removes changes up to ``revision``, by default all. Watches that have not read them get a Snapshot."""
        self.compacted = max(self.compacted, self.revision if revision is None else revision)
        self._history = [change for change in self._history if change.mod_revision > self.compacted]
        self._notify()

    def backup(self) -> Backup:
        state = Backup(self.revision, self.compacted, self._items, self._history, self._leases, self._terms)
        return copy.deepcopy(state)

    def restore(self, backup: Backup | None) -> None:
        """Restores a backup. None: all data is lost."""
        old = copy.deepcopy(backup) if backup else Backup(FIRST_REVISION, 0, {}, [], {}, {})
        self.revision, self.compacted = old.revision, old.compacted
        self._items, self._history, self._leases, self._terms = old.items, old.history, old.leases, old.terms
        self.generation += 1
        self._notify()


class InterruptibleWatch:
    """A watch without a loop of its own: ``step()`` returns what is new. While ``interrupted``, nothing is."""

    interrupted = False

    def __init__(self, cluster: FaultyEtcd) -> None:
        self._cluster = cluster
        self._generation = -1
        self._delivered = 0

    def step(self) -> Snapshot | list[Change] | None:
        """None if nothing is new, or the store is unavailable."""
        cluster = self._cluster
        if self.interrupted or not cluster.available:
            return None
        if self._generation != cluster.generation or self._delivered < cluster.compacted:
            snapshot = cluster.list_prefix("")
            self._generation, self._delivered = cluster.generation, snapshot.revision
            return snapshot
        if not (changes := cluster.changes_after(self._delivered)):
            return None
        self._delivered = changes[-1].mod_revision
        return changes


class FaultyCoordination:
    """Implements interface.Coordination, with a session like that of etcd's client. Only a test ends its lease."""

    def __init__(self, cluster: FaultyEtcd) -> None:
        self.cluster = cluster
        self.healthy = False
        self.last_success_s: float | None = None
        self.session: int | None = None
        self._callbacks: list[Callable[[int], object]] = []
        self._events: set[asyncio.Event] = set()
        self._started = False
        self._closed = False

    def on_session(self, callback: Callable[[int], object]) -> None:
        self._callbacks.append(callback)
        if self.session is not None:
            callback(self.session)

    async def start(self) -> None:
        self._started = True
        self.cluster.listeners.append(self._on_event)
        self._on_event()

    async def close(self) -> None:
        if self._closed:
            return
        self._closed = True
        if self._started:
            self.cluster.listeners.remove(self._on_event)
        if self.session is not None:
            with suppress(RejectedError):
                self.cluster.revoke(self.session)
        self.session = None
        self._wake_watches()

    async def transact(self, transaction: Transaction) -> Outcome:
        return await self._call(lambda: self.cluster.transact(transaction, self.session))

    async def get(self, key: str) -> KeyValue | None:
        return await self._call(lambda: self.cluster.get(key))

    async def list_prefix(self, prefix: str) -> Snapshot:
        return await self._call(lambda: self.cluster.list_prefix(prefix))

    async def watch(self) -> AsyncGenerator[Snapshot | list[Change]]:
        watch, event = InterruptibleWatch(self.cluster), asyncio.Event()
        self._events.add(event)
        try:
            while not self._closed:
                event.clear()
                while (item := watch.step()) is not None:
                    yield item
                if not self._closed:
                    await event.wait()
        finally:
            self._events.discard(event)

    async def _call(self, call: Callable[[], T]) -> T:
        await asyncio.sleep(0)  # lets other tasks run, as a real call would
        try:
            if self._closed or not self._started:
                raise CoordinationUnavailable("coordination is closed")
            answer = call()
        except CoordinationUnavailable, OutcomeUnknownError:
            self.healthy = False
            raise
        self.healthy = True
        self.last_success_s = time.monotonic()
        return answer

    def _on_event(self) -> None:
        """After an event in the cluster: replaces a session that has ended, and wakes the watches."""
        if self.session is not None and not self.cluster.has_lease(self.session):
            self.session = None
        if self.session is None and self.cluster.available and not self._closed:
            self.session = self.cluster.grant()
            self.healthy = True
            for callback in self._callbacks:
                asyncio.get_running_loop().call_soon(callback, self.session)
        self._wake_watches()

    def _wake_watches(self) -> None:
        for event in self._events:
            event.set()
