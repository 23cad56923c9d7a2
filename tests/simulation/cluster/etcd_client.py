"""A manager's way to etcd's twin: transactions, and the watch.

Model: what etcd does is the FaultyEtcd's business. Subclasses decide how requests and answers travel, and
which of them are lost.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from distribution_manager.core.etcd.transactions import Outcome, Transaction
from shadowq.protocol.errors import OutcomeUnknownError, RejectedError
from tests.simulation.cluster.faulty_etcd import FaultyEtcd, InterruptibleWatch
from tests.simulation.cluster.loop import MS

WATCH_RETRY_US = 300 * MS
Answer = Callable[[Outcome | None], None]
"""Takes the outcome; None where it is unknown."""


class EtcdClient:
    """For one life of a manager."""

    def __init__(self, manager: Any, cluster: FaultyEtcd) -> None:
        self.manager = manager
        self.cluster = cluster
        self.lease: int | None = None
        self.watch = InterruptibleWatch(cluster)
        self._looking = False
        cluster.listeners.append(self._look)
        self._look()

    def close(self) -> None:
        self.cluster.listeners.remove(self._look)

    # --- how things travel

    def request(self, transaction: Transaction, execute: Callable[[], None], answer: Answer) -> None:
        """Calls ``execute`` when the request has reached etcd, or ``answer`` when the manager gives it up."""
        raise NotImplementedError

    def reply(self, transaction: Transaction, outcome: Outcome | None, answer: Answer) -> None:
        """Calls ``answer`` as an input of the manager."""
        raise NotImplementedError

    def ask_for_news(self, see: Callable[[], None]) -> None:
        """Asks the watch for changes. Calls ``see`` as an input of the manager when the answer has arrived."""
        raise NotImplementedError

    def cut(self) -> bool:
        return False

    # --- what a manager does

    def transact(self, transaction: Transaction, done: Answer) -> None:
        over, lease = False, self.lease

        def answer(outcome: Outcome | None) -> None:
            nonlocal over
            if not over:
                over = True
                done(outcome)

        def execute() -> None:
            try:
                outcome = self.cluster.transact(transaction, lease)
            except OutcomeUnknownError, RejectedError:
                self.reply(transaction, None, answer)
            else:
                self.reply(transaction, outcome, answer)

        self.request(transaction, execute, answer)

    def _look(self) -> None:
        if not self._looking:
            self._looking = True
            self.ask_for_news(self._see)

    def _see(self) -> None:
        if self.cut() or not self.cluster.available or self.watch.interrupted:
            self.manager.timer(WATCH_RETRY_US, self._see)
            return
        self._looking = False
        item = self.watch.step()
        if item is not None:
            self.manager.etcd_says(item)
            self._look()
