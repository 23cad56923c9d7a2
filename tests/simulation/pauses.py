"""An operator who pauses and resumes queues, and the check that a paused queue delivers nothing.

Model: a pause holds from its acknowledgement until etcd has a newer record without it, or until its end. A restored
etcd has an older record, and so ends no pause. Afterwards the checks of empty answers apply again.
"""

from __future__ import annotations

from dataclasses import dataclass
from math import inf
from typing import TYPE_CHECKING, Any

from distribution_manager.core.etcd.records import QueueMetadata
from distribution_manager.core.manager_messages import Verdict
from distribution_manager.core.metadata import queue_transactions
from distribution_manager.core.queue_config.pause_attributes import PAUSE_ATTRIBUTES, PAUSED, PAUSED_UNTIL
from distribution_manager.core.queue_config.queue_attributes import configure_commands
from distribution_manager.core.shard.sequencer import UNIX_STEP_MS
from tests.simulation.backend import Answer, Backend
from tests.simulation.clients import Client
from tests.simulation.cluster.loop import MS, SECOND
from tests.simulation.history import Op

if TYPE_CHECKING:
    from tests.simulation.world import World

LASTS_US = (50 * MS, 500 * MS, 2 * SECOND, 5 * SECOND)
CLOCK_KINDS = frozenset({"clock_jump", "clock_stop", "clocks_set"})


@dataclass
class Span:
    queue: str
    version: int
    began_us: int
    ends_us: float


class Pauser(Client):
    """Beside it, a second client changes another attribute, so that the two overtake each other."""

    def __init__(self, world: World) -> None:
        super().__init__(world, "pauser")
        self.spans: list[Span] = []
        self._resumed_us: dict[tuple[str, int], int] = {}
        """When etcd first had each (queue, version) that is not paused for good."""
        plan = world.plan
        self._trusts_clocks = not (plan.skew_ms or plan.drift or any(one.kind in CLOCK_KINDS for one in plan.faults))
        world.cluster.listeners.append(self._look)

    def _look(self) -> None:
        for queue in self.world.metadata().values():
            if PAUSED not in queue.attributes or PAUSED_UNTIL in queue.attributes:
                self._resumed_us.setdefault((queue.queue_id, queue.version), self.world.loop.now_us)

    def _think(self) -> None:
        self.world.loop.later(self.random.choice(LASTS_US) if self.world.working else 500 * MS, self._next)

    def _next(self) -> None:
        """It goes on after the faults, since a change that it has given up may still be carried out."""
        paused = [queue.name for queue in self.world.metadata().values() if PAUSED in queue.attributes]
        if paused:
            self._set(self.random.choice(paused), dict.fromkeys(PAUSE_ATTRIBUTES), 0)
        elif self.world.working:
            has_end = self._trusts_clocks and self.random.random() < 0.3
            self._set(self.random.choice(self.world.names), {PAUSED: "true"}, has_end and self.random.choice((3, 5)))
        else:
            self._think()

    def _set(self, name: str, changes: dict[str, str | None], lasts_s: int) -> None:
        ends_us = inf

        def work(backend: Backend, op: Op, answer: Answer) -> None:
            nonlocal ends_us
            until = str(backend.process.now().clock_ms // 1000 + 1 + lasts_s) if lasts_s else None
            ends_us = self.world.loop.now_us + lasts_s * SECOND - UNIX_STEP_MS * MS if lasts_s else inf
            _change(backend, name, op, changes | {PAUSED_UNTIL: until}, answer)

        def ended(op: Op, after: Any) -> None:
            if op.status == "ok" and changes[PAUSED]:
                self.spans.append(Span(op.queue, after.version, self.world.loop.now_us, ends_us))
            self._think()

        def other(backend: Backend, op: Op, answer: Answer) -> None:
            _change(backend, name, op, {"ReceiveMessageWaitTimeSeconds": str(op.number % 20)}, answer)

        if self.world.working and self.random.random() < 0.5:
            self.ask(self._op("pause"), other, lambda *_: None)
        self.ask(self._op("pause"), work, ended)

    def paused_receives(self) -> list[Op]:
        """The answered receives that began and ended while their queue was certainly paused."""
        found = []
        for span in self.spans:
            later = (us for key, us in self._resumed_us.items() if key[0] == span.queue and key[1] > span.version)
            ends_us = min(span.ends_us, min(later, default=inf))
            receives = (op for op in self.world.history.of("receive", span.queue) if op.status == "ok")
            found += [op for op in receives if span.began_us < op.invoked_us and op.completed_us < ends_us]
        return found

    def judge(self) -> list[tuple[str, str]]:
        wrong = [op for op in self.paused_receives() if op.got]
        return [("pause", f"receive {op.number} got {op.got[0].body} from a paused queue") for op in wrong]


def _change(backend: Backend, name: str, op: Op, changes: dict[str, str | None], answer: Answer) -> None:
    """As ``QueueService.change_queue``: it asks the log, changes etcd, and then configures every shard."""
    process, life = backend.process, backend.process.life_number

    def call(shard: str, command: Any, then: Any) -> None:
        def answered(_: Any, verdict: Verdict, result: Any, summary: Any) -> None:
            then(summary) if verdict is Verdict.DONE else answer("unknown", None)

        if process.alive and process.life_number == life:
            process.submit(shard, command, 0, answered, backend.wanted)

    def in_etcd(queue: QueueMetadata, logged: int) -> None:
        op.queue, now_ms = queue.queue_id, process.now().clock_ms
        process.run(
            lambda: queue_transactions.change_queue(queue.queue_id, changes, {}, None, now_ms, logged_version=logged),
            lambda status, after: in_logs(after) if status == "ok" else answer(status, None),
        )

    def in_logs(after: QueueMetadata) -> None:
        commands, done = configure_commands(after), []

        def configured(_: Any) -> None:
            done.append(True)
            if len(done) == len(commands):
                answer("ok", after)

        for shard, command in commands.items():
            call(shard, command, configured)

    backend._find(
        name, answer, lambda queue: call(queue.home, None, lambda home: in_etcd(queue, home.settings_version))
    )
