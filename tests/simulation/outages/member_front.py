"""A simulated manager's client of etcd's members. It finds a living one as coordination/etcd_connection.py does.

Model: all calls go to one member, until a call gets no answer or is refused. Then the next member is used. A request
is sent once at most, and only to a member that has answered the last call or a probe. The watch follows the calls.
"""

from __future__ import annotations

from collections.abc import Callable
from itertools import pairwise, permutations
from typing import TYPE_CHECKING

from distribution_manager.core.etcd.transactions import Outcome, Put, Transaction
from tests.simulation.cluster.etcd_client import Answer
from tests.simulation.cluster.loop import MS
from tests.simulation.etcd_front import CALL_US, EtcdFront
from tests.simulation.outages.members import Members

if TYPE_CHECKING:
    from tests.simulation.manager_process import ManagerProcess

REPEAT_US = 250 * MS
"""The same as REPEAT_WAIT_MAX_S in coordination/etcd.py."""


class MemberFront(EtcdFront):
    def __init__(self, process: ManagerProcess, members: Members) -> None:
        self._members = members
        self._endpoints = list(members.by_region.values())
        self._used = self._endpoints[0]
        self._trusted = False
        self._back: Callable[[Callable[[], None]], None]
        """While a request is executed: the way of its answer."""
        super().__init__(process)

    def cut(self) -> bool:
        network, member = self.world.network, self._used
        apart = network.cut(self.process, member) or network.cut(member, self.process)
        return apart or super().cut() or not self._members.serves(member)

    def is_lossy(self) -> bool:
        path = [self.process, self._used, self._members.leader, self._members.last_voter(self._members.leader)]
        ways = (way for one, other in pairwise(path) for way in permutations((one.name, other.name)))
        return any(way in self.world.network.loss for way in ways)

    def ask_for_news(self, see: Callable[[], None]) -> None:
        delay_us = self.world.network.delay_us
        self.process.input(delay_us(self._members.leader, self._used) + delay_us(self._used, self.process), see)

    def request(self, transaction: Transaction, execute: Callable[[], None], answer: Answer) -> None:
        lease = self.lease
        leased = any(isinstance(change, Put) and change.leased for change in transaction.changes)
        self._call(lambda: None if leased and lease != self.lease else execute())
        self.process.timer(CALL_US, answer, None)

    def reply(self, transaction: Transaction, outcome: Outcome | None, answer: Answer) -> None:
        self._back(lambda: answer(outcome))

    def _renew(self, number: int) -> None:
        def execute() -> None:
            lease = self._kept_or_granted()
            self._back(lambda: self._answered(lease, number))

        self._call(execute)

    # --- one call --------------------------------------------------------------------------------------------------

    def _call(self, execute: Callable[[], None], until_us: int = 0) -> None:
        now_us = self.world.loop.now_us
        until_us = until_us or now_us + CALL_US

        def again() -> None:
            self.process.timer(self.world.random.uniform(10 * MS, REPEAT_US), self._call, execute, until_us)

        if now_us >= until_us:
            return
        if self._trusted:
            self._send(execute, until_us - now_us, refused=again, unanswered=lambda: None)
        else:
            probed = lambda: self._back(lambda: self._call(execute, until_us))  # noqa: E731
            self._send(probed, (until_us - now_us) / 2, refused=again, unanswered=again)

    def _send(
        self,
        execute: Callable[[], None],
        timeout_us: float,
        *,
        refused: Callable[[], None],
        unanswered: Callable[[], None],
    ) -> None:
        """Calls ``execute`` when etcd commits the request, which may be after its timeout."""
        process, members, member = self.process, self._members, self._used
        over = False

        def end(answered: bool, then: Callable[[], None]) -> None:
            nonlocal over
            if over:
                return
            over = True
            if member is self._used:
                self._trusted = answered
                if not answered:
                    self._used = self._endpoints[(self._endpoints.index(member) + 1) % len(self._endpoints)]
            then()

        ended = process.for_this_life(lambda: end(False, refused))
        life_number = process.life_number

        def back(then: Callable[[], None]) -> None:
            def at_member() -> None:
                if member.alive:
                    members.carry(member, process, lambda: process.reach(life_number, False, end, (True, then)))

            members.carry(members.leader, member, at_member)

        def committed() -> None:
            self._back = back
            execute()

        def arrived() -> None:
            if EtcdFront.cut(self):
                return
            if not member.alive or members.knows_no_leader(member):
                members.carry(member, process, ended)
            else:
                members.propose(member, committed)

        members.carry(process, member, arrived)
        process.timer(timeout_us, end, False, unanswered)
