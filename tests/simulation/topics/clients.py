"""Clients that publish and consume, and operators who change subscriptions and delete subscribers."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from msgspec.structs import replace

from distribution_manager.core.etcd.records import SUBSCRIPTION_PREFIX, QueueMetadata
from distribution_manager.core.queue_config.topic_attributes import subscriptions_of
from shadowq.protocol.commands import Content, Send, encode
from tests.simulation.clients import Client
from tests.simulation.cluster.loop import MS
from tests.simulation.flows.clients import FlowDrainer
from tests.simulation.history import Op, SentMessage
from tests.simulation.shards.clients import ShardsClient
from tests.simulation.topics.backend import TopicsBackend
from tests.simulation.topics.queues import COPYING, STEADY, STUCK, TopicPlan, draw_filter, kind_of

if TYPE_CHECKING:
    from tests.simulation.world import World

PAUSE_US = 500 * MS


class TopicClient(ShardsClient):
    """Each publish has an invocation id or a deduplication id of its own, so no retry may store it again."""

    backend = TopicsBackend
    waits_ms = (0, 0, 500)
    groups = 3

    def __init__(self, world: World, name: str, topics: TopicPlan) -> None:
        super().__init__(world, name)
        self._topics = topics

    def _identifies(self) -> bool:
        return True

    def _send(self, name: str) -> None:
        super()._send(self._topics.topic)

    def _message(self, fifo: bool) -> SentMessage:
        message = super()._message(fifo)
        return replace(message, dedup=message.body if fifo else "", delay_ms=0)

    def _send_command(self, contents: list[Content]) -> Send:
        return Send([replace(one, attributes=encode([("kind", "String", kind_of(one.body))])) for one in contents])


class NeglectfulClient(Client):
    """It sends to COPYING, receives from it, and deletes nothing."""

    takes = (10,)
    batches = (1, 3)

    def _next(self) -> None:
        if self.world.working and self.random.random() < 0.4:
            self._send(COPYING)
        elif self.world.working:
            self.receive(COPYING, 300, 0, "")


class TopicDrainer(ShardsClient, FlowDrainer):
    backend = TopicsBackend


class Subscriber(Client):
    """An operator. ``acknowledged`` gets (when, the record in force) for each change of the subscriptions."""

    backend = TopicsBackend

    def __init__(
        self, world: World, name: str, topics: TopicPlan, acknowledged: list[tuple[int, QueueMetadata]]
    ) -> None:
        super().__init__(world, name)
        self.at_rest = False
        self._topics, self._acknowledged = topics, acknowledged
        self._acts = (self._subscribe, self._subscribe, self._unsubscribe, self._change_filter)
        if topics.drops:
            self._acts += (self._drop_or_create, self._drop_or_create)

    def _think(self) -> None:
        self.world.loop.later(self.random.uniform(0, 2 * PAUSE_US), self._next)

    def _next(self) -> None:
        self.at_rest = not self.world.working
        if self.world.working:
            self.random.choice(self._acts)(
                self.random.choice([one for one in self._topics.subscribers if one != STUCK])
            )

    def _edit(self, change: Callable[[dict[str, str]], dict[str, str]]) -> None:
        def edited(record: QueueMetadata) -> QueueMetadata:
            return replace(record, attributes=change(dict(record.attributes)))

        def ended(op: Op, record: Any) -> None:
            if op.status == "ok":
                self._acknowledged.append((self.world.loop.now_us, record))
            self._think()

        self.ask(
            self._op("configure"),
            lambda backend, op, answer: backend.edit(self._topics.topic, op, edited, answer),
            ended,
        )

    def _subscribe(self, queue: str) -> None:
        wanted = self._topics.subscription(self.random, queue, self.world.number())
        self._edit(lambda held: held if SUBSCRIPTION_PREFIX + queue in held else held | wanted.as_attribute())

    def _unsubscribe(self, queue: str) -> None:
        self._edit(lambda held: {name: text for name, text in held.items() if name != SUBSCRIPTION_PREFIX + queue})

    def _change_filter(self, queue: str) -> None:
        wanted = draw_filter(self.random)

        def change(held: dict[str, str]) -> dict[str, str]:
            found = next((one for one in subscriptions_of(held) if one.queue == queue), None)
            return held if found is None else held | replace(found, filter_policy=wanted).as_attribute()

        self._edit(change)

    def _drop_or_create(self, _queue: str) -> None:
        """The subscription stays, as in SNS."""
        name = self.random.choice((*2 * self._topics.falling_back, STEADY))
        if found := next((one for one in self.world.metadata().values() if one.name == name), None):
            self._drop(found)
        else:
            self.create(next(one for one in self.world.plan.queues if one["name"] == name), self._think)

    def _drop(self, queue: QueueMetadata) -> None:
        if self.world.is_deleted(queue.home):
            self._think()
            return
        self.ask(
            self._op("drop"),
            lambda backend, op, answer: backend.drop(queue.name, op, answer, queue.queue_id),
            lambda *_: self.world.loop.later(100 * MS, self._drop, queue),
        )
