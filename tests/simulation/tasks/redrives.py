"""An operator who brings dead letters back: all of them, the first few, or single ones in any order."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from msgspec.structs import replace

from distribution_manager.service.redrive_runner import BATCH_MAX
from shadowq.protocol.commands import Act, Command, Received, Redrive, Repair
from shadowq.protocol.ids import message_id
from tests.simulation.clients import Client
from tests.simulation.cluster.loop import MS, SECOND
from tests.simulation.cluster.process import EPOCH_MS
from tests.simulation.flows.operator import browse
from tests.simulation.history import Op
from tests.simulation.tasks.queues import TaskPlan

if TYPE_CHECKING:
    from tests.simulation.world import World

STEP_US_MAX = 400 * MS
"""Between the steps of a redrive, the tasks of earlier steps can fail again."""
STEPS_MAX = 6
BROWSED_MAX = 100


def _parents(child: Received, found: list[Received]) -> list[Received]:
    after = child.content.task.after if child.content.task else ()
    named = (one for one in found if one.content.task and one.content.task.name in after)
    return [*named, *(one for one in found if message_id(*one.message_id) in after)]


class Redriver(Client):
    def __init__(self, world: World, tasks: TaskPlan) -> None:
        super().__init__(world, "redriver")
        self._target = tasks.queue
        self._source = f"d{tasks.queue}"
        self._pause_us = self.random.choice((0.3, 0.6, 1.5)) * SECOND

    def _think(self) -> None:
        self.world.loop.later(self.random.uniform(0, self._pause_us), self._next)

    def _next(self) -> None:
        if not self.world.working:
            return
        if self.random.random() < 0.6:
            self._move()
            return
        began_ms = EPOCH_MS + int(self.world.loop.now_us) // MS
        batch, target = self.random.choice((1, 3, BATCH_MAX)), self.random.choice(("", self._target))
        self._step(Redrive(f"task{self.world.number()}", batch, target, 0, began_ms), self.random.randint(1, STEPS_MAX))

    def _step(self, command: Redrive, steps: int) -> None:
        def ended(op: Op, value: Any) -> None:
            if op.status == "ok" and value[2].remaining and steps > 1 and self.world.working:
                following = replace(command, after=value[2].through)
                self.world.loop.later(self.random.uniform(0, STEP_US_MAX), self._step, following, steps - 1)
            else:
                self._think()

        self._call(command, ended)

    def _move(self) -> None:
        (queue,) = (one for one in self.world.metadata().values() if one.name == self._source)
        found = browse(self.world, queue, lambda: BROWSED_MAX, contents=True)
        children = [one for one in found if one.content.task and one.content.task.after]
        families = [(child, parents) for child in children if (parents := _parents(child, found))]
        if (
            families and self.random.random() < 0.7
        ):  # the child comes first, and its parents in the same step or the next
            child, parents = self.random.choice(families)
            steps = self.random.choice(([[child, *parents]], [[child], parents], [[child], parents[:1]]))
        else:
            steps = [self.random.sample(found, min(len(found), self.random.choice((1, 2, 8))))]
        self._move_in_steps(steps)

    def _move_in_steps(self, steps: list[list[Received]]) -> None:
        if not steps:
            self._think()
            return
        command = Repair(Act.MOVE, [(one.key, one.delivery) for one in steps[0]], self._target)
        self._call(command, lambda *_: self._move_in_steps(steps[1:]))

    def _call(self, command: Command, ended: Callable[[Op, Any], None]) -> None:
        self.ask(
            self._op("repair"), lambda backend, op, answer: backend.execute(self._source, op, command, 0, answer), ended
        )
