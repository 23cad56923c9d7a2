"""Message move tasks: when a task fails, and when it must continue."""

from __future__ import annotations

from functools import partial
from itertools import count
from types import SimpleNamespace
from typing import Any

import pytest
from msgspec.structs import replace

from distribution_manager.core.etcd.records import QueueMetadata
from distribution_manager.core.metadata.redrive_tasks import CANCELLING, FAILED, RedriveTask
from distribution_manager.service.redrive_runner import SOURCE_DENIED, _RedriveRun
from shadowq.protocol import versions
from shadowq.protocol.commands import DENIED, Content, Redrive, Redriven, Send, Upgrade
from shadowq.protocol.limits import CHECKPOINT_COPIED_BYTES_MAX, MIB
from tests.unit.shadow_nodes.core.machine.machine_driver import Shard

QUEUE = QueueMetadata(queue_id=f"{7:016x}", name="dead")
TASK = RedriveTask(task="1")


class Queues:
    def __init__(self) -> None:
        self.ended: RedriveTask | None = None

    async def summarize_all(self, queue: QueueMetadata) -> Any:
        return {queue.home: SimpleNamespace(moving=0, ready=5, held=5, held_bytes=5)}

    async def change_redrive(self, queue: QueueMetadata, task: str, change: Any) -> None:
        self.ended = change(replace(TASK, permitted=("mine",)))


@pytest.mark.parametrize("held", [0, 1_000_000], ids=["the target is down", "it moves as many as arrive"])
async def test_a_task_goes_on_while_its_outbox_keeps_its_length(held: int) -> None:
    class Steady(Queues):
        async def summarize_all(self, queue: QueueMetadata) -> Any:
            return {queue.home: SimpleNamespace(moving=100, ready=held, held=held, held_bytes=held)}

        async def execute(self, queue: QueueMetadata, shard: str, command: Any, principal: Any) -> Any:
            return 1, 1, Redriven(command.max_messages, held)

    queues: Any = Steady()
    redrive = _RedriveRun(queues, QUEUE, TASK)
    redrive._clock = partial(next, count(0.0, 3_600.0))
    assert [await redrive._step() for _ in range(5)] == 5 * [(False, held > 0)]
    assert queues.ended is None


async def test_a_task_fails_at_a_dead_letter_that_it_may_not_return() -> None:
    class Denying(Queues):
        async def execute(self, queue: QueueMetadata, shard: str, command: Any, principal: Any) -> Any:
            assert command.permitted == ("mine",)
            return 1, 1, Redriven(2, DENIED)

    queues: Any = Denying()
    redrive = _RedriveRun(queues, QUEUE, replace(TASK, permitted=("mine",)))
    assert await redrive._step() == (True, False)
    assert queues.ended == replace(TASK, status=FAILED, failure=SOURCE_DENIED, moved=2)


async def test_a_cancelled_task_counts_what_a_lost_manager_has_moved() -> None:
    shard = Shard()
    shard.do(Upgrade(versions.COUNTED_REDRIVES))
    shard.do(Send([Content("x")] * 9))
    for task, most in (TASK.task, 2), ("another", 1), (TASK.task, 3):
        shard.do(Redrive(task, most, "target"))

    class OneShard(Queues):
        async def execute(self, queue: QueueMetadata, key: str, command: Any, principal: Any) -> Any:
            return 1, 1, shard.do(command)

    queues: Any = OneShard()
    assert await _RedriveRun(queues, QUEUE, replace(TASK, status=CANCELLING))._step() == (True, False)
    assert queues.ended.moved == 5


async def test_a_task_moves_large_messages_a_few_at_a_time() -> None:
    summary = SimpleNamespace(moving=0, ready=1_000, held=1_000, held_bytes=1_000 * MIB)

    class LargeMessages(Queues):
        async def summarize_all(self, queue: QueueMetadata) -> Any:
            return {queue.home: summary}

        async def execute(self, queue: QueueMetadata, shard: str, command: Any, principal: Any) -> Any:
            summary.moving += command.max_messages
            return 1, 1, Redriven(command.max_messages, 1)

    queues: Any = LargeMessages()
    redrive = _RedriveRun(queues, QUEUE, TASK)
    for _ in range(20):
        await redrive._step()
    assert 0 < summary.moving * MIB < CHECKPOINT_COPIED_BYTES_MAX
