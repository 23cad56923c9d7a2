"""A simulated manager: its settings, its etcd session, and the calls of clients that it has not answered."""

from __future__ import annotations

from collections.abc import Callable, Generator
from typing import TYPE_CHECKING, Any

from distribution_manager.core.etcd.transactions import Outcome, Transaction
from distribution_manager.core.load.load_signals import SignalTiming, Thresholds
from distribution_manager.core.manager import CoreConfig
from distribution_manager.core.manager_messages import Forward, Handoff, Verdict
from distribution_manager.core.moves.promotion_config import PromotionConfig
from distribution_manager.core.request import Request
from distribution_manager.core.routing.router import OnAnswer
from shadowq.protocol.commands import Command, Result, Send, ShardKey, Summary
from shadowq.protocol.errors import RejectedError
from shadowq.protocol.ids import SESSION_BITS
from shadowq.protocol.limits import HEARTBEAT_INTERVAL_MS
from tests.simulation.cluster.connection import Connection
from tests.simulation.cluster.loop import MS, SECOND
from tests.simulation.cluster.manager import Manager
from tests.simulation.etcd_front import CALL_US, EtcdFront
from tests.simulation.outages.member_front import MemberFront

if TYPE_CHECKING:
    from tests.simulation.world import World

REGISTRATION_LOOK_US = 2 * SECOND
"""The same as REGISTRATION_LOOK_SECONDS in distribution_manager/manager_process.py."""
PROCEDURE_US = 8 * SECOND
"""The same as PROCEDURE_SECONDS_MAX in the queue service."""

Procedure = Generator[Transaction, Outcome, Any]
Ended = Callable[[str, Any], None]
"""("ok", value), ("refused", error) or ("unknown", None)."""


class ManagerProcess(Manager):
    def __init__(self, world: World, name: str, region: str) -> None:
        super().__init__(world, name, region, "sim")
        self.world = world

    # --- lives -----------------------------------------------------------------------------------------------------

    def start(self) -> None:
        self.calls: dict[int, Callable[[], None]] = {}
        """For each call without an answer, a function that ends it. All are called when this process dies."""
        self._etcd_heard_us = self.world.loop.now_us
        super().start()
        self.core.admission.connections_max = self.world.plan.connections_max
        self.timer(self.world.random.randrange(HEARTBEAT_INTERVAL_MS * MS), self.tick)
        self.timer(REGISTRATION_LOOK_US, self._stay_registered)

    def etcd_client(self) -> EtcdFront:
        return EtcdFront(self) if self.world.members is None else MemberFront(self, self.world.members)

    def config(self) -> CoreConfig:
        plan = self.world.plan
        promotion = PromotionConfig()
        if plan.quick_promotion:
            promotion = PromotionConfig(
                Thresholds(plan.message_rate, cpu=0.8),
                SignalTiming(window_ms=1_000, after_ms=500, horizon_ms=4_000),
                cooldown_ms=1_000,
                failback_after_ms=1_500,
                move_slots=1,
            )
        elif len(plan.nodes) > len(plan.regions):
            promotion = PromotionConfig(cooldown_ms=1_000)
        life = self.world.random.getrandbits(SESSION_BITS)
        return CoreConfig(self.name, life, self.region, promotion, plan.heal_after_ms, False, plan.balance_after_ms)

    def crash(self) -> None:
        super().crash()
        self.world.network.died(self)
        calls, self.calls = self.calls, {}
        for lost in calls.values():
            self.world.loop.later(self.world.random.uniform(0, 20 * MS), lost)

    def tick(self) -> None:
        self.timer(HEARTBEAT_INTERVAL_MS * MS, self.tick)
        now_us = self.world.loop.now_us
        if self.world.cluster.available and not self.etcd.cut():
            self._etcd_heard_us = now_us
        silent_us = now_us - self._etcd_heard_us
        self.directory.age_ms = int(silent_us // MS) if silent_us > CALL_US / 2 else 0
        super().tick()

    # --- what the checkers see -------------------------------------------------------------------------------------

    def submit(
        self, shard: ShardKey, command: Command | None, wait_ms: int, answered: OnAnswer, *more: Any, **named: Any
    ) -> None:
        judged = self.world.verdicts.asked(self.core.env.me, shard, command)

        def seen(request: Request, verdict: Verdict, result: Result | None, summary: Summary | None) -> None:
            judged(request, verdict, result)
            self.world.refusals.answered(request, verdict, result)
            self.world.coverage.reach("a node relays a call", request.route is not None)
            if self.world.losses and isinstance(command, Send) and (verdict, result) == (Verdict.DONE, None):
                self.world.losses.acknowledged(request)
            answered(request, verdict, result, summary)

        super().submit(shard, command, wait_ms, seen, *more, **named)

    def received(self, link: Connection, messages: list[Any]) -> None:
        if self.world.patience and link.listener.name in self.world.nodes:
            self.world.patience.heard(self, link.listener.name, messages)
        super().received(link, messages)

    def _gather(self, link: Connection | None, messages: list[Any]) -> None:
        for message in messages:
            if type(message) is Forward and message.session != self.core.env.me.process_id:
                self.world.coverage.reach("a manager relays a call")
            if isinstance(message, Handoff) and message.shard in self.owners:
                record = self.owners[message.shard].record
                self.world.owners.offered(message.shard, record)
                if self.world.losses:
                    self.world.losses.offered(message, record.token)
        super()._gather(link, messages)

    # --- etcd ------------------------------------------------------------------------------------------------------

    def register(self, lease: int) -> None:
        def done(outcome: Outcome | None) -> None:
            if outcome is None and self.etcd.lease == lease:
                self.timer(200 * MS, self.register, lease)

        self.transact(self.registration(), done)

    def _stay_registered(self) -> None:
        self.timer(REGISTRATION_LOOK_US, self._stay_registered)
        if self.etcd.lease is not None and self.directory.synchronized and not self.core.env.registered:
            self.register(self.etcd.lease)

    def run(self, begin: Callable[[], Procedure], ended: Ended) -> None:
        """Runs a procedure. Repeats it while outcomes are unknown, as the queue service does."""
        until_us = self.world.loop.now_us + PROCEDURE_US

        def advance(procedure: Procedure, outcome: Outcome | None) -> None:
            try:
                transaction = next(procedure) if outcome is None else procedure.send(outcome)
            except StopIteration as stop:
                ended("ok", stop.value)
            except RejectedError as error:
                ended("refused", error)
            else:
                self.transact(transaction, lambda answer: answered(procedure, answer))

        def answered(procedure: Procedure, outcome: Outcome | None) -> None:
            if outcome is not None:
                self.directory.outcome(outcome)
                advance(procedure, outcome)
            elif self.world.loop.now_us < until_us:
                self.timer(self.world.random.uniform(0.05, 0.5) * SECOND, advance, begin(), None)
            else:
                ended("unknown", None)

        advance(begin(), None)
