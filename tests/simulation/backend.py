"""Passes a client's call to a manager's core, as service/queue_service.py does, but without asyncio."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from distribution_manager.core.etcd.records import QueueMetadata, UnreadableValueError
from distribution_manager.core.manager_messages import Verdict
from distribution_manager.core.metadata import queue_transactions
from distribution_manager.core.placement.placement import NotEnoughRegionsError, placements
from distribution_manager.core.placement.queue_preferences import preferences_of
from distribution_manager.core.queue_config.queue_attributes import configure_commands
from distribution_manager.core.request import Request
from shadowq.protocol.commands import Batch, Command, Refused, Result, Seal, Summary
from shadowq.protocol.ids import SESSION_BITS
from tests.simulation.history import Op
from tests.simulation.manager_process import ManagerProcess

Answer = Callable[[str, Any], None]

ETCD_SILENT = "etcd did not answer"
UNREADABLE = "the queue's record cannot be read"
"""The value of an operation that was refused because the queue could not be looked up."""


class Backend:
    """Serves one call. ``wanted``: whether the client still waits for the answer."""

    def __init__(self, process: ManagerProcess, wanted: Callable[[], bool]) -> None:
        self.process = process
        self._life = process.life_number
        self.world = process.world
        self.wanted = wanted

    def _find(self, name: str, answer: Answer, then: Callable[[QueueMetadata], None], queue_id: str = "") -> None:
        if queue_id:
            known = self.process.directory.queues.get(queue_id)
            if known is None:
                answer("refused", None)
            else:
                then(known)
            return
        try:
            found = self.process.directory.queue(name)
        except UnreadableValueError:
            answer("refused", UNREADABLE)
            return
        if found is not None:
            then(found)
            return

        def looked_up(status: str, value: Any) -> None:
            if status != "ok":
                answer("refused", ETCD_SILENT)
            elif value is None:
                answer("refused", None)
            else:
                then(value)

        self.process.run(lambda: queue_transactions.look_up(name), looked_up)

    def execute(self, name: str, op: Op, command: Command, wait_ms: int, answer: Answer, *, queue_id: str = "") -> None:
        self._find(name, answer, lambda queue: self._submit(queue, op, command, wait_ms, answer), queue_id)

    def _submit(self, queue: QueueMetadata, op: Op, command: Command, wait_ms: int, answer: Answer) -> None:
        op.queue = queue.queue_id
        watch, shard = self.world.watch, queue.shard(0)
        # messages expire without a command, so the check for empty answers cannot see it
        ready = watch.ready(shard) if "MessageRetentionPeriod" not in queue.attributes else (0, 0)

        def answered(request: Request, verdict: Verdict, result: Result | None, _: Summary | None) -> None:
            if verdict is Verdict.GONE:
                answer("gone", None)
            elif verdict is not Verdict.DONE:
                answer("unknown", None)
            elif isinstance(result, Refused):
                answer("refused", result)
            else:
                if result == Batch([]):
                    watch.empty_answer(shard, ready)
                answer("ok", (request.session, request.counter, result))

        if self._life != self.process.life_number or not self.process.alive:
            answer("unknown", None)  # the manager that took this call has died
            return
        self.process.submit(shard, command, wait_ms, answered, self.wanted)

    # --- queues ----------------------------------------------------------------------------------------------------

    def create(self, queue: dict[str, Any], op: Op, answer: Answer) -> None:
        random = self.world.random
        wanted = QueueMetadata(
            queue_id=f"{random.getrandbits(SESSION_BITS):016x}",
            name=queue["name"],
            attributes=queue["attributes"],
            created_ms=self.process.now().clock_ms,
            shadow_factor=queue["factor"],
        )
        try:
            best = placements(
                self.process.topology.sites(),
                1 + queue["factor"],
                self.process.topology,
                {self.process.region: 1.0},
                preferences=preferences_of(wanted),
            )[0]
        except NotEnoughRegionsError:
            answer("refused", None)
            return
        attempt = random.getrandbits(SESSION_BITS)
        owner = self.process.first_owner(wanted.queue_id, best.sites[0].region)
        wanted, others = self.process.core.shard_placer.new_queue(wanted, best.replicas, owner)

        def ended(status: str, value: Any) -> None:
            if status == "ok":
                op.queue = value.metadata.queue_id
                if value.record is not None:
                    self.process.created(wanted.shard(0), value.record)
                answer("ok", value.metadata)
            elif isinstance(value, queue_transactions.AttributesDifferError):
                answer("ok", self.process.directory.queue(queue["name"]))
            else:
                answer(status, None)

        self.process.run(
            lambda: queue_transactions.create_queue(wanted, best.replicas, owner, attempt, others=others), ended
        )

    def change(self, name: str, op: Op, attributes: dict[str, str | None], answer: Answer) -> None:
        def found(queue: QueueMetadata) -> None:
            queue_id, now_ms = queue.queue_id, self.process.now().clock_ms
            logged = self.world.paused_version(queue_id)
            self.process.run(
                lambda: queue_transactions.change_queue(queue_id, attributes, {}, None, now_ms, logged_version=logged),
                changed,
            )

        def changed(status: str, value: Any) -> None:
            if status == "ok":
                self._submit(value, op, configure_commands(value)[value.home], 0, answer)
            else:
                answer(status, None)

        self._find(name, answer, found)

    def drop(self, name: str, op: Op, answer: Answer, queue_id: str = "") -> None:
        def found(queue: QueueMetadata) -> None:
            def sealed(status: str, value: Any) -> None:
                if status == "unknown":
                    answer(status, None)
                    return
                now_ms = self.process.now().clock_ms
                # if the queue was gone already, an earlier attempt of ours may have deleted it without an answer
                self.process.run(
                    lambda: queue_transactions.delete_queue(queue, now_ms),
                    lambda status, value: answer("ok" if status == "ok" else "unknown", None),
                )

            self._submit(queue, op, Seal(), 0, sealed)

        self._find(name, answer, found, queue_id)
