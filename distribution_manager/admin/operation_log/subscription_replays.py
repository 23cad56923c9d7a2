"""Carries out SNS's ReplayPolicy: the manager that owns a topic puts earlier publishes into a subscriber's queue.

Model: a subscription whose replay is pending gets no live copies. The call that began it, or else the runner, then
notes the version of the topic's record, and lets live copies flow. The runner replays the publishes whose recipients
were chosen by that version or an older one. For a FIFO queue, the live copies wait in the topic's outbox until it has
finished. A subscription that is live already skips the first step.
Invariant: at the seam, each publish reaches the subscriber once, live or replayed. The queue remembers how far the
replay has got, so the topic's next owner can begin it anew.
"""

import asyncio
import logging
import math
from functools import partial

from distribution_manager.admin.operation_log.batches import Batches
from distribution_manager.admin.operation_log.log_reader import (
    IncompleteError,
    LogReader,
    default_period_ms,
    holding,
    horizon_ms,
)
from distribution_manager.admin.operation_log.replay import Copier
from distribution_manager.admin.operation_log.selection import arrivals
from distribution_manager.core.etcd.records import QueueMetadata
from distribution_manager.core.queue_config import history_attributes as policies
from distribution_manager.core.queue_config.topic_attributes import Subscription, subscriptions_of, with_replay_status
from distribution_manager.service.publishing import is_shut_out
from distribution_manager.service.queue_service import QueueService
from shadowq.net.peer_http import Asks
from shadowq.protocol.commands import AcceptRows, OutboxMessage, Publish
from shadowq.protocol.errors import InvalidMessageError, RejectedError
from shadowq.protocol.topics import is_topic
from shadowq.runtime.slices import one_by_one

SCAN_SECONDS, RETRY_SECONDS = 0.5, 3.0
SETTLED_AFTER_MS = 2_000
"""A replay with an end reads until so long after it, for publishes that were under way."""

log = logging.getLogger(__name__)


class _EndedError(Exception):
    """The replay was replaced or stopped, or another manager owns the topic."""


class _FailedError(Exception):
    """The replay cannot be complete."""


async def run_replays(queues: QueueService, peers: Asks) -> None:
    """Run until cancelled."""
    driver, running = queues.driver, dict[str, asyncio.Task[None]]()
    queues.horizon_ms = partial(horizon_ms, driver.core, peers)
    queues.history_guard.default_ms = partial(default_period_ms, driver.core, peers)
    known: dict[str, tuple[QueueMetadata, list[Subscription]]] = {}
    async with asyncio.TaskGroup() as group:
        while True:
            running, before, known = {key: task for key, task in running.items() if not task.done()}, known, {}
            topics = [one for one in driver.directory.queues.values() if is_topic(one.name)]
            async for topic in one_by_one(topics):
                if (found := before.get(topic.queue_id)) is None or found[0] is not topic:
                    found = topic, [one for one in subscriptions_of(topic.attributes) if one.is_replaying]
                known[topic.queue_id] = found
                for one in found[1]:
                    if not driver.serves(topic.home):
                        driver.take_if_due(topic.home)
                    elif (key := f"{one.id} {one.replay_id}") not in running:
                        running[key] = group.create_task(_Replay(queues, peers, topic, one).run())
            await asyncio.sleep(SCAN_SECONDS)


class _Replay:
    def __init__(self, queues: QueueService, peers: Asks, topic: QueueMetadata, subscription: Subscription) -> None:
        self._queues, self._topic, self._subscription = queues, topic, subscription
        self._reader = LogReader(queues.driver.core, peers, topic.home)

    async def run(self) -> None:
        names = self._topic.name, self._subscription.queue
        try:
            await self._set_status(policies.PENDING, policies.IN_PROGRESS)
            try:
                async with holding(self._reader):
                    await self._replay()
            except (_FailedError, IncompleteError, InvalidMessageError) as error:
                log.error("the replay of %s into %s has failed: %s", *names, error)
                await self._set_status(policies.IN_PROGRESS, policies.FAILED)
            else:
                await self._set_status(policies.IN_PROGRESS, policies.COMPLETED)
        except _EndedError:
            pass
        except RejectedError as error:
            log.info("the replay of %s into %s waits: %s", *names, error)
            await asyncio.sleep(RETRY_SECONDS)
        except Exception:
            log.exception("the replay of %s into %s failed here", *names)
            await asyncio.sleep(RETRY_SECONDS)

    def _own(self, topic: QueueMetadata) -> Subscription:
        own = self._subscription.id, self._subscription.replay_id
        for one in subscriptions_of(topic.attributes):
            if (one.id, one.replay_id) == own:
                return one
        raise _EndedError

    async def _set_status(self, before: str, after: str) -> None:
        """The log has the record before it changes, and afterwards: see ``edit_record``."""

        def edit(topic: QueueMetadata) -> QueueMetadata:
            edited = with_replay_status(topic, self._subscription, before, after)
            self._topic, self._subscription = topic, self._own(edited)
            return edited

        if before == policies.PENDING:
            await self._queues.edit_record(self._topic, lambda topic: topic)
        await self._queues.edit_record(self._topic, edit)

    async def _replay(self) -> None:
        queues, topic, one = self._queues, self._topic, self._subscription
        start_ms, end_ms = policies.replay_range_ms(one.replay_policy)
        allowed_ms = policies.archive_start_ms(topic.attributes, topic.created_ms, queues.unix_ms)
        extent = await self._reader.extent(since_ms=max(start_ms, allowed_ms))
        seq, copier, batches = extent.after_seq, Copier(one, topic.fifo), Batches(self._send)
        while one.replay_status == policies.IN_PROGRESS:
            self._reader.held_after = seq
            is_last = end_ms is None or queues.unix_ms > end_ms + SETTLED_AFTER_MS
            end_seq = (await queues.summarize(topic, topic.home)).seq
            async for logged in self._reader.between(seq, end_seq):
                is_in_range = max(start_ms, allowed_ms) <= logged.entry.unix_ms <= (end_ms or math.inf)
                for arrival in arrivals(logged) if is_in_range else ():
                    command = arrival.command
                    version = command.version if isinstance(command, Publish) else 0
                    version = command.topic_version if isinstance(command, AcceptRows) else version
                    was_not_live = version <= one.replay_version or end_ms is not None
                    if was_not_live and (copy := copier.copy(arrival, logged.entry.unix_ms, queues.unix_ms)):
                        await batches.add(copy)
            await batches.flush()
            if is_last:
                break
            seq = max(seq, end_seq)
            await asyncio.sleep(SCAN_SECONDS)
            await self._target()
        if extent.horizon_ms > max(start_ms, allowed_ms + SETTLED_AFTER_MS):
            raise IncompleteError.before(topic.name, extent.horizon_ms)

    async def _target(self) -> QueueMetadata:
        """The subscriber needs the same rights as for live copies, and the topic its archive."""
        queues, name = self._queues, self._subscription.queue
        topic = queues.driver.directory.queues.get(self._topic.queue_id)
        if topic is None or not queues.driver.serves(topic.home):
            raise _EndedError
        topic = max(topic, self._topic, key=lambda one: one.version)
        one, target = self._own(topic), await queues.find_queue(name)
        if target is None or topic.name in target.closed_to or is_shut_out(queues, topic.name, name, one.consent):
            raise _FailedError("the queue does not exist, or does not allow the topic")
        if policies.ARCHIVE not in topic.attributes:
            raise _FailedError("the topic has no ArchivePolicy any more")
        return target

    async def _send(self, messages: list[OutboxMessage]) -> None:
        await self._queues.accept(await self._target(), f"replay/{self._subscription.replay_id}", messages)
