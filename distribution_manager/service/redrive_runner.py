"""Runs redrive tasks (SQS: message move tasks): the manager of a dead-letter queue's home shard moves its messages.

Model: the tasks are in etcd (metadata/redrive_tasks.py), so that after a failover the next owner goes on with them.
Each step is a replicated ``Redrive`` command. It puts messages into the queue's outbox, and the owner delivers them
from there, each once.
Invariant: a task ends as COMPLETED only after its last message has been delivered, and waits for a target that is down.
No message is lost or moved twice. Since version 7 the shards count what a task moves, so its last count is exact.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from functools import partial

import msgspec

from distribution_manager.access.principals import INTERNAL
from distribution_manager.core.etcd.records import QueueMetadata
from distribution_manager.core.metadata.etcd_cache import Directory
from distribution_manager.core.metadata.redrive_tasks import CANCELLED, CANCELLING, COMPLETED, FAILED, RedriveTask
from distribution_manager.service.errors import NoSuchQueueError
from distribution_manager.service.queue_service import QueueService
from shadowq.protocol.commands import DENIED, Redrive, Redriven, ShardKey
from shadowq.protocol.errors import RejectedError
from shadowq.protocol.limits import CHECKPOINT_COPIED_BYTES_MAX

SCAN_SECONDS = 0.25
BATCH_MAX = 100
OUTBOX_MAX = 1_000
"""No more messages are moved while this many wait in the outbox."""
OUTBOX_BYTES_MAX = CHECKPOINT_COPIED_BYTES_MAX // 4
"""The same in bytes, by the average size of the queue's messages, and for one batch. So no checkpoint copies them."""
RECORD_SECONDS = 1.0
"""How often the count of moved messages is written to etcd."""
PAUSE_SECONDS_MIN = 0.02
PAUSE_SECONDS_MAX = 1.0

QUEUE_MISSING = "AWS.SimpleQueueService.NonExistentQueue"
SOURCE_UNKNOWN = "CouldNotDetermineMessageSource"
SOURCE_DENIED = (
    "AccessDenied: the caller may not send to the queue that a dead letter comes from. Give a DestinationArn, use a "
    "key that may, or run shadowq messages redrive."
)

log = logging.getLogger(__name__)


async def run_redrives(queues: QueueService) -> None:
    """Runs until cancelled. Each queue has at most one piece of work under way."""
    running: dict[str, asyncio.Task[None]] = {}
    async with asyncio.TaskGroup() as group:
        while True:
            running = {queue_id: task for queue_id, task in running.items() if not task.done()}
            _scan(queues, group, running)
            await asyncio.sleep(SCAN_SECONDS)


def _scan(queues: QueueService, group: asyncio.TaskGroup, running: dict[str, asyncio.Task[None]]) -> None:
    driver, directory = queues.driver, queues.driver.directory
    for queue_id in directory.redrives.keys() - running.keys():
        queue, task = directory.queues.get(queue_id), directory.redrives[queue_id].active()
        if queue is None and queue_id in directory.tombstones:
            running[queue_id] = group.create_task(_log_failure(queue_id, partial(queues.forget_redrives, queue_id)))
        elif queue is not None and task is not None:
            if driver.serves(queue.home):
                running[queue_id] = group.create_task(_log_failure(queue_id, _RedriveRun(queues, queue, task).run))
            else:
                driver.take_if_due(queue.home)


async def _log_failure(queue_id: str, work: Callable[[], Awaitable[None]]) -> None:
    try:
        await work()
    except RejectedError as error:
        log.info("the message move task of queue %s waits: %s", queue_id, error)
    except Exception:
        log.exception("the message move task of queue %s failed here", queue_id)


class _RedriveRun:
    """Runs one task while this manager owns its queue."""

    def __init__(self, queues: QueueService, queue: QueueMetadata, task: RedriveTask) -> None:
        self._queues = queues
        self._queue = queue
        self._task = task
        self._moved = task.moved
        self._written = task.moved
        self._written_s = 0.0
        self._after: dict[ShardKey, int] = {}
        """In each shard, the key of the message after which the next ``Redrive`` goes on."""
        self._left: dict[ShardKey, int] = {}
        """How many of each shard's messages it may still move: as many as were there at first, the oldest first.
        Otherwise a message that fails again at once would go round for ever."""
        self._outbox_max = OUTBOX_MAX
        self._empty_batches = 0
        """How often in a row the whole queue had nothing to move."""
        self._clock = asyncio.get_running_loop().time

    async def run(self) -> None:
        """Raises QueueUnavailableError. The queue's owner then starts the task again."""
        pause_s = PAUSE_SECONDS_MIN
        await self._recount()
        while (task := self._owned_task()) is not None:
            self._task = task
            try:
                ended, progressed = await self._step()
            except NoSuchQueueError:
                return
            if ended:
                return
            if self._moved != self._written and self._clock() - self._written_s >= RECORD_SECONDS:
                await self._write("", "")
            pause_s = PAUSE_SECONDS_MIN if progressed else min(2 * pause_s, PAUSE_SECONDS_MAX)
            await asyncio.sleep(max(pause_s, self._rate_pause_s() if progressed else 0.0))

    def _owned_task(self) -> RedriveTask | None:
        """Return the task as it is now. None if it has ended, or if another manager owns the queue."""
        tasks = self._queues.driver.directory.redrives.get(self._queue.queue_id)
        task = None if tasks is None else tasks.find(self._task.task)
        return task if task is not None and task.active and self._queues.driver.serves(self._queue.home) else None

    async def _step(self) -> tuple[bool, bool]:
        """(whether the task has ended, whether it has progressed)"""
        task = self._task
        if task.status == CANCELLING:
            await self._end(CANCELLED)
            return True, False
        if task.destination and not _exists(self._queues.driver.directory, task.destination):
            await self._end(FAILED, QUEUE_MISSING)
            return True, False
        summaries = await self._queues.summarize_all(self._queue)
        outbox = sum(summary.moving for summary in summaries.values())
        average_bytes = max((one.held_bytes // one.held for one in summaries.values() if one.held), default=0)
        self._outbox_max = max(1, min(OUTBOX_MAX, OUTBOX_BYTES_MAX // max(1, average_bytes)))
        if outbox > self._outbox_max:
            return False, False
        for shard, summary in summaries.items():
            self._left.setdefault(shard, summary.held)
        moved = await self._move([shard for shard, summary in summaries.items() if summary.held and self._left[shard]])
        if moved.remaining == DENIED:
            await self._end(FAILED, SOURCE_DENIED)
            return True, False
        if moved.count or outbox:
            self._empty_batches = 0
        if moved.count or moved.remaining or outbox:
            return False, moved.count > 0 or moved.through > 0
        return await self._end_if_empty(), False

    async def _move(self, shards: list[ShardKey]) -> Redriven:
        """One batch, from as many of the shards as it takes."""
        count = remaining = through = 0
        for shard in shards:
            task, wanted = self._task, min(self._batch() - count, self._left[shard])
            after = self._after.get(shard, 0)
            command = Redrive(task.task, wanted, task.destination, after, task.started_ms, task.permitted)
            _, _, moved = await self._queues.execute(self._queue, shard, command, INTERNAL)
            assert isinstance(moved, Redriven), "a Redrive is answered by Redriven"
            self._moved += moved.count
            if moved.remaining == DENIED:
                return moved
            self._left[shard] -= moved.count
            self._after[shard] = moved.through
            count, remaining, through = count + moved.count, remaining + moved.remaining, through or moved.through
            if count >= self._batch():
                break
        return Redriven(count, remaining, through)

    async def _end_if_empty(self) -> bool:
        """Ends the task when the queue was empty twice in a row.

        Once is not enough: between the summary and the command, a message may have been sent or have come back.
        """
        self._empty_batches += 1
        if self._empty_batches < 2:
            return False
        summaries = await self._queues.summarize_all(self._queue)
        waiting = (shard for shard, one in summaries.items() if one.ready or (one.paused and one.blocked))
        if any(map(self._left.get, waiting)) and not self._task.destination:
            await self._end(FAILED, SOURCE_UNKNOWN)
        else:
            await self._end(COMPLETED)
        return True

    def _batch(self) -> int:
        """How many messages to move at once: at most as many as the rate allows in a fifth of a second."""
        batch = min(BATCH_MAX, self._outbox_max)
        return min(batch, max(1, self._task.rate // 5)) if self._task.rate else batch

    def _rate_pause_s(self) -> float:
        return self._batch() / self._task.rate if self._task.rate else 0.0

    async def _recount(self) -> None:
        """An earlier run may not have saved its count, and the answer to a step may have been lost."""
        asked, total = Redrive(self._task.task, 0, permitted=self._task.permitted), 0
        for shard in self._queue.shard_keys:
            _, _, moved = await self._queues.execute(self._queue, shard, asked, INTERNAL)
            assert isinstance(moved, Redriven), "a Redrive is answered by Redriven"
            total += moved.count
        self._moved = max(self._moved, total)

    async def _end(self, status: str, failure: str = "") -> None:
        await self._recount()
        await self._write(status, failure)
        log.info("message move task %s of queue %s is %s", self._task.task, self._queue.name, status)

    async def _write(self, status: str, failure: str) -> None:
        """Save the redrive task's progress. ``status`` is its final status; "" leaves the status as it is."""
        moved = self._moved

        def change(task: RedriveTask) -> RedriveTask:
            task = msgspec.structs.replace(task, moved=max(task.moved, moved))
            return msgspec.structs.replace(task, status=status, failure=failure, permitted=None) if status else task

        await self._queues.change_redrive(self._queue, self._task.task, change)
        self._written, self._written_s = moved, self._clock()


def _exists(directory: Directory, queue_name: str) -> bool:
    return queue_name in directory.unreadable_queues() or directory.queue(queue_name) is not None
