"""Message move tasks: when a task fails, and when it must continue."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any

from distribution_manager.core.cluster.records import QueueMetadata
from distribution_manager.core.metadata.redrive_tasks import FAILED, RedriveTask
from distribution_manager.queues.redrive_runner import STUCK_SECONDS_MAX, _RedriveRun
from shadowq.protocol.commands import Redriven
from shadowq.protocol.limits import CHECKPOINT_COPIED_BYTES_MAX, MIB

QUEUE = QueueMetadata(queue_id=f"{7:016x}", name="dead")
TASK = RedriveTask(task="1")


class Queues:
    """A queue service with messages in the outbox that no queue accepts."""

    def __init__(self) -> None:
        self.ended = ""

    async def summarize_all(self, queue: QueueMetadata) -> Any:
        return {queue.home: SimpleNamespace(moving=5, ready=0, held=0)}

    async def execute(self, queue: QueueMetadata, shard: str, command: Any, principal: Any) -> Any:
        return 1, 1, Redriven(0, 0)

    async def change_redrive(self, queue: QueueMetadata, task: str, change: Any) -> None:
        self.ended = change(TASK).status


async def test_a_task_fails_only_if_the_target_queue_is_certainly_deleted() -> None:
    unreadable = True
    runner: Any = SimpleNamespace(exists=lambda name: True, any_unreadable=lambda: unreadable)
    queues: Any = Queues()
    redrive = _RedriveRun(runner, queues, QUEUE, TASK)
    long_ago_s = asyncio.get_running_loop().time() - STUCK_SECONDS_MAX - 1
    await redrive._step()
    redrive._outbox_changed_s = long_ago_s
    assert await redrive._step() == (False, False), "the target may be a queue with unreadable records"
    unreadable = False
    assert await redrive._step() == (False, False), "the timeout starts again once all records are readable"
    redrive._outbox_changed_s = long_ago_s
    assert await redrive._step() == (True, False)
    assert queues.ended == FAILED


async def test_a_task_moves_large_messages_a_few_at_a_time() -> None:
    summary = SimpleNamespace(moving=0, ready=1_000, held=1_000, held_bytes=1_000 * MIB)

    class LargeMessages(Queues):
        async def summarize_all(self, queue: QueueMetadata) -> Any:
            return {queue.home: summary}

        async def execute(self, queue: QueueMetadata, shard: str, command: Any, principal: Any) -> Any:
            summary.moving += command.max_messages
            return 1, 1, Redriven(command.max_messages, 1)

    runner: Any = SimpleNamespace(exists=lambda name: True, any_unreadable=lambda: False)
    queues: Any = LargeMessages()
    redrive = _RedriveRun(runner, queues, QUEUE, TASK)
    for _ in range(20):
        await redrive._step()
    assert 0 < summary.moving * MIB < CHECKPOINT_COPIED_BYTES_MAX
