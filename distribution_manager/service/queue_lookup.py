"""The part of the queue service that finds queues: in this manager's copy of etcd, or else in etcd itself."""

import time
from collections.abc import Iterator, Mapping
from typing import NoReturn

from distribution_manager.access.access_control import AccessControl
from distribution_manager.access.principals import Principal
from distribution_manager.coordination.interface import Coordination
from distribution_manager.core.etcd.records import QueueMetadata
from distribution_manager.core.metadata.followers import Followers
from distribution_manager.core.queue_config.queue_attributes import dead_letter_queue
from distribution_manager.core.queue_config.topic_attributes import subscriptions_of
from distribution_manager.driver import ManagerDriver
from distribution_manager.service.errors import InvalidQueueNameError, NoSuchQueueError, QueueUnavailableError
from distribution_manager.service.shard_calls import ShardCalls
from shadowq.protocol.text_validation import is_queue_name, is_topic_name
from shadowq.protocol.topics import TOPIC_PREFIX, is_topic

LOOK_UPS_PER_SECOND_MAX = 200
"""How often a name that this manager's copy of etcd lacks is looked up there. Beyond that, a current copy decides."""


class QueueFinder(ShardCalls):
    def __init__(self, driver: ManagerDriver, coordination: Coordination, access: AccessControl) -> None:
        super().__init__(driver, coordination)
        self.access = access
        self.followers = Followers(driver.directory)
        access.sources_of = self.followers.denying
        self._look_ups = 0
        self._look_up_second = 0

    def check_ready(self) -> None:
        """Check that this manager can serve requests. Call this before a request is authenticated.

        Raises QueueUnavailableError unless this manager knows which queues and access keys there are.
        """
        if not self._directory.synchronized:
            raise QueueUnavailableError("This manager has not read etcd yet; retry the request.")
        if self.driver.reach.refuses_all:
            raise QueueUnavailableError(self.driver.outdated_etcd)

    def open_known_queue(
        self, name: str, action: str, principal: Principal, conditions: Mapping[str, str]
    ) -> QueueMetadata | None:
        """Open the queue as ``open_queue`` does, without waiting. Return None if our etcd cache lacks the name."""
        queue = self._known_queue(name)
        if queue is not None:
            self.access.check(principal, action, name, queue, conditions)
        return queue

    async def open_queue(
        self, name: str, action: str, principal: Principal, conditions: Mapping[str, str]
    ) -> QueueMetadata:
        """The queue of that name, if the principal may do the action on it. See ``AccessControl.check``.

        Raises InvalidQueueNameError; AccessDeniedError, whether or not the queue exists; NoSuchQueueError.
        """
        queue = self._known_queue(name)
        if queue is None:
            if not is_queue_name(name):
                raise InvalidQueueNameError(name)
            queue = await self._look_up_queue(name)
        self.access.check(principal, action, name, queue, conditions)
        if queue is None:
            raise NoSuchQueueError(name)
        return queue

    def check_again(
        self, queue: QueueMetadata, action: str, principal: Principal, conditions: Mapping[str, str]
    ) -> None:
        """Check that the key and the queue's policy, as they are now, still allow a call that has waited.

        Raises AccessDeniedError, UnauthenticatedError.
        """
        latest = self._directory.queue(queue.name) or queue
        self.access.check(principal.latest(), action, queue.name, latest, conditions)

    def deciding_records(self, name: str) -> list[QueueMetadata]:
        """Return the queue and its sources, whose policies decide a call."""
        queue = self._directory.queue(name)
        return [] if queue is None else [queue, *self.followers.denying(queue)]

    async def find_queue(self, name: str) -> QueueMetadata | None:
        """The queue of that name, without a check of permissions: for queues that a request only refers to."""
        queue = self._known_queue(name)
        return await self._look_up_queue(name) if queue is None and is_queue_name(name) else queue

    def _known_queue(self, name: str) -> QueueMetadata | None:
        """No client can name a topic where a queue is expected."""
        return None if is_topic(name) else self._directory.queue(name)

    async def find_topic(self, name: str) -> QueueMetadata | None:
        """Return the topic, or None if there is none. ``name`` includes TOPIC_PREFIX."""
        if not (is_topic(name) and is_topic_name(name.removeprefix(TOPIC_PREFIX))):
            return None
        return self._directory.queue(name) or await self._look_up_queue(name)

    async def _look_up_queue(self, name: str) -> QueueMetadata | None:
        """Look up a name that this manager's etcd cache lacks: another manager may just have created the queue."""
        second = int(time.monotonic())
        if second != self._look_up_second:
            self._look_up_second, self._look_ups = second, 0
        self._look_ups += 1
        if self._look_ups > LOOK_UPS_PER_SECOND_MAX:
            if self._directory.age_ms:
                raise QueueUnavailableError("This manager does not know the queue, and cannot reach etcd.")
            return self._directory.queue(name)
        return await self.read_queue(name)

    def list_queues(self) -> list[QueueMetadata]:
        """Every queue, by name."""
        found = map(self._directory.queue, self.queue_names())
        return [queue for queue in found if queue is not None]

    def queue_names(self, first: str = "") -> Iterator[str]:
        """The names of the queues from ``first`` on, sorted. Includes queues of which etcd's records cannot be read.

        A deletion by this manager counts at once: it knows the tombstone before the watch removes the name.
        """
        ids, deleted = self._directory.queue_ids, self._directory.tombstones
        return (name for name in self._directory.queue_names(first) if ids.get(name) not in deleted)

    def dead_letter_sources(self, name: str, first: str = "") -> Iterator[QueueMetadata]:
        """The queues from ``first`` on whose dead-letter queue has this name, by name."""
        found = filter(None, map(self._directory.queue, self.queue_names(first)))
        return (queue for queue in found if dead_letter_queue(queue) == name)

    def dead_letter_subscribers(self, name: str) -> list[QueueMetadata]:
        """The queues whose subscriptions have the dead-letter queue of this name."""
        held = (one for topic in self.list_queues() for one in subscriptions_of(topic.attributes))
        return list(
            filter(None, map(self._directory.queue, sorted({one.queue for one in held if one.fallback == name})))
        )

    def regions(self) -> list[str]:
        """The regions that have nodes, by name. Empty while this manager knows of no node."""
        return sorted({node.region for node in self._directory.nodes.values()})

    async def successor(self, queue: QueueMetadata) -> QueueMetadata:
        """The queue that now has the name of a deleted queue. This manager's copy of etcd may still have the old one.

        Raises NoSuchQueueError if there is none.
        """
        successor = await self._look_up_queue(queue.name)
        if successor is None or successor.queue_id == queue.queue_id:
            raise NoSuchQueueError(queue.name)
        return successor

    async def refuse_for_deleted(self, queue: QueueMetadata) -> NoReturn:
        """Ends a change that has met a deleted queue. Raises NoSuchQueueError, or QueueUnavailableError.

        The call may be older than the queue that has the name now, and only its client knows if it is still wanted.
        A retry finds the new queue, because the look-up renews this manager's copy of etcd.
        """
        await self.successor(queue)
        raise QueueUnavailableError(f"{queue.name} was deleted and created again; retry the request.")
