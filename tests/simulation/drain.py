"""After the faults, reads a queue to its end, as clients do. Reports each answer that is missing or late."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from shadowq.protocol.commands import Refusal, Refused
from tests.simulation.clients import Client
from tests.simulation.cluster.loop import MS, SECOND
from tests.simulation.history import Op

if TYPE_CHECKING:
    from tests.simulation.world import World

VISIBLE_MS = 20_000
ANSWER_US = 8 * SECOND
"""In a cluster without faults no answer takes longer than this."""


class Drainer(Client):
    takes = (10,)
    bundle_share = abandoned_share = 0.0
    patience_min_us = 3 * SECOND
    """The network's hiccups go on after the faults. Two of them can add up to a second."""

    def __init__(self, world: World, name: str, live_us: int) -> None:
        super().__init__(world, f"drain.{name}")
        self._queue_name = name
        self._live_us = live_us
        self._stopped = False
        self.sent_us = 0
        self.answered_us = 0
        """When the last successful operation began."""
        self.short_of_room = False
        """Its last send was refused for want of room. It sends again until there is room."""

    def stop(self) -> None:
        self._stopped = True

    def _next(self) -> None:
        if not self._stopped:
            if self.held:
                name, queue, _, _ = self.held[0]
                self.delete(name, queue, [(key, delivery) for _, _, key, delivery in self.held], self._deleted)
            else:
                self._probe()

    def _deleted(self) -> None:
        """A backlog that outlasts the cluster's recovery is read without pauses."""
        if self.world.loop.now_us < self._live_us:
            self._think()
        else:
            self.world.loop.later(1, self._next)

    def _probe(self) -> None:
        if (self.random.random() < 0.03 and self.world.loop.now_us < self._live_us) or self._tries_again():
            self.sent_us = self.world.loop.now_us
            self._send(self._queue_name)
        else:
            self.receive(self._queue_name, VISIBLE_MS, 0, "")

    def _tries_again(self) -> bool:
        return self.short_of_room and self.random.random() < 0.3

    def _think(self) -> None:
        empty = not self.held
        self.world.loop.later(self.random.uniform(100, 300) * MS if empty else 1, self._next)

    def _missing(self) -> None:
        """The client had given up a deletion of this queue, but it was carried out later."""
        self.create(next(item for item in self.world.plan.queues if item["name"] == self._queue_name), self._think)

    def ask(self, op: Op, work: Any, ended: Any, manager: Any = None) -> None:
        def checked(op: Op, value: Any) -> None:
            if op.invoked_us >= self._live_us:
                assert op.completed_us is not None
                late = op.completed_us - op.invoked_us > ANSWER_US
                if op.status == "unknown" or late:
                    took_ms = (op.completed_us - op.invoked_us) // MS
                    self.world.watch.violation("liveness", f"{op.kind} of {self.name}: {op.status} after {took_ms} ms")
            if op.status == "ok":
                self.answered_us = op.invoked_us
            if op.kind == "send":
                self.short_of_room = value == Refused(Refusal.NO_ROOM)
            if op.status == "refused" and op.kind == "receive":
                self._missing()
            else:
                ended(op, value)

        super().ask(op, work, checked, manager)
