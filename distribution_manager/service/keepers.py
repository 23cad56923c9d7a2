"""Makes the keepers that this manager's outboxes wait for, and looks after all followers.

Model: see keeper_queues.py and protection.py in core/queue_config/. A delivery that misses its keeper asks again at
each retry.
Invariant: a keeper is deleted only if it is empty and its source is gone, so that nothing more can arrive.
"""

import asyncio
import logging
from collections.abc import Awaitable
from itertools import count, takewhile

from distribution_manager.access.principals import INTERNAL
from distribution_manager.core.etcd.records import QueueMetadata
from distribution_manager.core.placement.queue_preferences import preferences_of
from distribution_manager.core.queue_config import keeper_queues
from distribution_manager.core.queue_config.keeper_queues import KEEPER_PREFIX, is_keeper, keeper_name
from distribution_manager.core.queue_config.queue_attributes import SHADOW_FACTOR
from distribution_manager.service.queue_service import QueueService
from distribution_manager.service.retry_headers import NO_INVOCATION
from shadowq.protocol.errors import RejectedError

LOOK_SECONDS = 0.25
LOOKS_PER_SWEEP = 40

log = logging.getLogger(__name__)


async def run_keepers(queues: QueueService) -> None:
    """Runs until cancelled. A sweep may wait for a queue without a quorum, so it runs beside the rest."""
    wanted = queues.driver.core.env.wanted_keepers
    async with asyncio.TaskGroup() as group:
        sweep = None
        for look in count(1):
            await asyncio.sleep(LOOK_SECONDS)
            while wanted:
                name, source = wanted.popitem()
                await _attempt(name, create_keeper(queues, source))
            if not look % LOOKS_PER_SWEEP and queues.driver.core.env.speaks_for_all and (not sweep or sweep.done()):
                sweep = group.create_task(sweep_keepers(queues))


async def create_keeper(queues: QueueService, source: QueueMetadata) -> None:
    """The cluster may have fewer regions than its source wants. A sweep then raises its ShadowFactor."""
    name, regions = keeper_name(source), preferences_of(source).allowed_regions
    factor = min(source.shadow_factor, queues.driver.first_shadow_factor(regions))
    attributes = keeper_queues.keeper_attributes(source) | {SHADOW_FACTOR: str(factor)}
    await queues.create_checked(name, attributes, {}, None, NO_INVOCATION)
    log.warning("queue %s keeps the undeliverable messages of %s", name, source.name)


async def sweep_keepers(queues: QueueService) -> None:
    """Brings all followers up to date, and deletes the keepers that are no longer needed."""
    directory = queues.driver.directory
    keepers = takewhile(lambda name: name.startswith(KEEPER_PREFIX), queues.queue_names(KEEPER_PREFIX))
    for name in [*directory.sources, *filter(is_keeper, keepers)]:
        await _attempt(name, _look_after(queues, name))
        await asyncio.sleep(0)


async def _look_after(queues: QueueService, name: str) -> None:
    directory = queues.driver.directory
    if (queue := directory.queue(name)) is None:
        return
    if not is_keeper(name) or keeper_queues.source_of(queue, directory.queues) is not None:
        await queues.follow(queue)
    elif keeper_queues.source_id(name) in directory.tombstones:
        summaries = await queues.summarize_all(queue)
        if not any(one.held or one.outbox for one in summaries.values()):
            await queues.delete_queue(queue, INTERNAL)


async def _attempt(name: str, work: Awaitable[None]) -> None:
    try:
        await work
    except RejectedError as error:
        log.warning("queue %s cannot be created or changed yet: %s", name, error)
