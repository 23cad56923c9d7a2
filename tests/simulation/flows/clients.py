"""Clients whose messages often end in other queues, and one that empties a queue which may be deleted meanwhile."""

from __future__ import annotations

from typing import TYPE_CHECKING

from msgspec.structs import replace

from shadowq.protocol.commands import Content, Send, Submit, encode
from shadowq.protocol.task_options import options_of
from tests.simulation.clients import Client
from tests.simulation.cluster.loop import MS, SECOND
from tests.simulation.cluster.process import EPOCH_MS
from tests.simulation.drain import Drainer
from tests.simulation.flows.payloads import BODY_BYTES, LIMIT_BYTES
from tests.simulation.flows.queues import FlowPlan
from tests.simulation.history import SentMessage
from tests.simulation.tasks.queues import NOTICES

if TYPE_CHECKING:
    from tests.simulation.world import World

HOARD_MESSAGES = 1.25 * LIMIT_BYTES / BODY_BYTES
"""More than a node's memory can hold."""


class FlowClient(Client):
    takes = (1, 3, 10)
    waits_ms = (0,)
    groups = 8

    def __init__(self, world: World, name: str, flows: FlowPlan) -> None:
        super().__init__(world, name)
        self._flows = flows
        self._hoards_until_us = world.loop.now_us + flows.hoards_us
        if flows.large:
            self.batches = (1,)  # a call has no more than the largest body

    def _next(self) -> None:
        if self._hoards():
            self._send(self._flows.queue)
        else:
            super()._next()

    def _hoards(self) -> bool:
        return self._flows.large and self.world.working and self._bodies * self.world.plan.clients < HOARD_MESSAGES

    def _think(self) -> None:
        waits_us = self._hoards_until_us - self.world.loop.now_us
        if self._hoards() or waits_us > 0:
            self.world.loop.later(20 * MS if self._hoards() else waits_us, self._next)
        else:
            super()._think()

    def _send(self, name: str) -> None:
        super()._send(self._flows.queue)

    def _message(self, fifo: bool) -> SentMessage:
        message = super()._message(fifo)
        return replace(message, body=message.body.ljust(BODY_BYTES)) if self._flows.large else message

    def _send_command(self, contents: list[Content]) -> Send:
        if self.random.random() >= self._flows.task_share:
            return Send(contents)
        return Submit([self._as_task(content) for content in contents])

    def _as_task(self, content: Content) -> Content:
        """The deadlines of a hoard end together."""
        attributes = [("shadowq.reply-to", "String", NOTICES)]
        if self.random.random() < 0.6:
            deadline_us = max(self.world.loop.now_us + SECOND, self._hoards_until_us)
            attributes.append(("shadowq.expires-at", "String", str((EPOCH_MS + deadline_us // MS) / 1_000)))
        return replace(content, attributes=encode(attributes), task=options_of(attributes))


class FlowDrainer(Drainer):
    def _missing(self) -> None:
        self._think()
