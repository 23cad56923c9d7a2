"""A simulated manager's etcd client: delays, lost requests and answers, and a session.

Model: after the client has given up a request, etcd may still carry it out.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

from distribution_manager.core.etcd.transactions import Outcome, Put, Transaction
from tests.simulation.cluster.etcd_client import Answer, EtcdClient
from tests.simulation.cluster.loop import MS, SECOND
from tests.simulation.history import ETCD

if TYPE_CHECKING:
    from tests.simulation.manager_process import ManagerProcess

CALL_US = 2 * SECOND
"""The timeout of a call."""


class EtcdFront(EtcdClient):
    def __init__(self, process: ManagerProcess) -> None:
        self.process = process
        self.world = process.world
        super().__init__(process, self.world.cluster)
        self._call_number = 0
        self._calling_until_us = 0
        """The session waits for an answer until this time, and ignores a later one."""
        self._keep_session()

    def cut(self) -> bool:
        cuts = self.world.network._cuts
        return (self.process.name, ETCD) in cuts or (ETCD, self.process.name) in cuts

    def is_lossy(self) -> bool:
        """Whether the network loses packets of this manager's calls. It carries them only if etcd has members."""
        return False

    def _delay_us(self) -> float:
        return self.world.random.uniform(0.5, 2.0) * self.world.plan.etcd_us * self.world.etcd_factor

    # --- requests and answers --------------------------------------------------------------------------------------

    def transact(self, transaction: Transaction, done: Answer) -> None:
        def answer(outcome: Outcome | None) -> None:
            if outcome is None:
                self.world.owners.outcome_unknown(transaction)
            done(outcome)

        super().transact(transaction, answer)

    def request(self, transaction: Transaction, execute: Callable[[], None], answer: Answer) -> None:
        lease, generation = self.lease, self.cluster.generation
        leased = any(isinstance(change, Put) and change.leased for change in transaction.changes)

        def arrive() -> None:
            if self.cut():
                return
            if self.world.random.random() < self.world.etcd_loss or generation != self.cluster.generation:
                # a restore of etcd breaks all connections, so the requests on their way are lost
                return
            if leased and lease != self.lease:
                # a session makes one call at a time, so no call of the next session overtakes this one
                return
            execute()

        self.world.loop.later(self._delay_us(), arrive)
        self.process.timer(CALL_US, answer, None)

    def reply(self, transaction: Transaction, outcome: Outcome | None, answer: Answer) -> None:
        generation = self.cluster.generation

        def arrive() -> None:
            """A restore stops all members of etcd, so the answers on their way are lost."""
            if generation == self.cluster.generation:
                answer(outcome)

        if outcome is None:
            self.process.input(self._delay_us(), answer, None)
        elif self.world.random.random() >= self.world.etcd_loss:
            self.process.input(self._delay_us(), arrive)

    def ask_for_news(self, see: Callable[[], None]) -> None:
        # a call that takes longer than CALL_US is repeated
        self.process.input(min(self._delay_us(), CALL_US), see)

    # --- session ---------------------------------------------------------------------------------------------------

    def _keep_session(self) -> None:
        """Renews the lease, or gets a new one, three times per lease. Makes one call at a time."""
        process, now_us = self.process, self.world.loop.now_us
        ttl_ms = self.world.plan.lease_ms
        process.timer(ttl_ms * MS / 3, self._keep_session)
        if now_us < self._calling_until_us:
            return
        self._calling_until_us = now_us + CALL_US
        self._call_number += 1
        self._renew(self._call_number)

    def _renew(self, number: int) -> None:
        def call() -> None:
            if self.cluster.available and not self.cut():
                lease = self._kept_or_granted()
                self.process.input(self._delay_us(), self._answered, lease, number)

        self.world.loop.later(self._delay_us(), call)

    def _kept_or_granted(self) -> int:
        now_ms = self.world.loop.now_us // MS
        if self.lease is not None and self.cluster.keep_alive(self.lease, now_ms):
            return self.lease
        return self.cluster.grant(self.world.plan.lease_ms, now_ms)

    def _answered(self, lease: int, number: int) -> None:
        if number != self._call_number or self.world.loop.now_us >= self._calling_until_us:
            return
        self._calling_until_us = 0
        if lease != self.lease:
            self.lease = lease
            self.process.register(lease)
