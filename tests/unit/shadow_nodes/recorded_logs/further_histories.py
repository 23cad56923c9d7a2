"""Histories with what the others lack: sizes, schedules, bridges, restores, and bodies of hundreds of KiB."""

from __future__ import annotations

import random
from typing import Any

from msgspec.structs import replace

from shadowq.protocol.commands import Content, Export, Offer, Receive, Recur, Redrive, Restore, Send, Settings, Tick
from shadowq.protocol.limits import KIB
from tests.unit.shadow_nodes.core.machine.machine_driver import START_MS
from tests.unit.shadow_nodes.core.machine.task_histories import TaskHistories

LARGE_BYTES = 256 * KIB


class FurtherHistories(TaskHistories):
    def __init__(self, fifo: bool, chance: random.Random) -> None:
        super().__init__(fifo, chance)
        self.run_through_ms = START_MS

    def settings(self, *arguments: Any) -> Settings:
        choice = self.chance.choice
        size = {"messages_max": choice([0, 6]), "bytes_max": choice([0, 0, 8]), "evicts": choice([True, False])}
        return replace(super().settings(*arguments), schedules=("s",), **size)

    def command(self, drawn: Any) -> Any:
        command, choice = super().command(drawn), self.chance.choice
        if type(command) is Send and choice([True, False]):
            return Offer(command.messages, may_evict=choice([True, False]))
        if not isinstance(command, Redrive | Tick) or choice([True, False]):
            return command
        after_ms, self.run_through_ms = self.run_through_ms, self.run_through_ms + 1_000
        run = Recur("s", after_ms, self.run_through_ms, [Content("run", group_id="g", deduplication_id=str(after_ms))])
        restore = Restore("00/0", "cut", choice([{}, {"dlq": "dlq-2"}]), choice(["", "new"]))
        other = choice([run, run, Export(0, 2), Export(0, 0, ("here", "dlq")), restore])
        self.run_through_ms = self.run_through_ms if other is run else after_ms
        return other


def large_steps(count: int) -> list[Any]:
    """``count`` large messages. Receives make dead letters of half of them, and a redrive moves the others."""
    contents = [Content("x" * LARGE_BYTES, group_id=str(one), deduplication_id=str(one)) for one in range(count)]
    receives = [Receive(10, 500) for _ in range(count // 20)]
    first = [(0, [("configure", 1, 0, 3_600_000, False, False)]), (0, [Send(contents[: count // 2])]), (0, receives)]
    then = [(1_000, [Receive(10, 500)]), (0, [Send(contents[count // 2 :])]), (0, [Redrive("task", count, "other")])]
    return [(dt_ms, [(0, 0, command) for command in commands], 0, "") for dt_ms, commands in first + then]
