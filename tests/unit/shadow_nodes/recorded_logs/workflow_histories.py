"""Histories in which dead letters come back, with long results and exclusive keys. Since version 5."""

from __future__ import annotations

import random
from typing import Any

from msgspec.structs import replace

from shadow_nodes.core.machine import Machine
from shadowq.protocol.commands import Content, Entry, Recur, Settings, Tick
from shadowq.protocol.tasks import EXCLUSIVE_KEY_PREFIX, TaskOptions
from tests.unit.shadow_nodes.core.machine.machine_driver import START_MS
from tests.unit.shadow_nodes.core.machine.task_histories import RedriveHistories

LONG_RESULT = "r" * 8_193
"""A release computes the digests with its own bounds, so a result that is kept apart has to be this long."""
LATE_SEQ = 58
LATE_MS = 7 * 86_400_000
"""The last entries come so much later, each, that the statuses of dead letters end."""


class WorkflowHistories(RedriveHistories):
    long_result = LONG_RESULT

    def __init__(self, fifo: bool, chance: random.Random, machine: Machine) -> None:
        super().__init__(fifo, chance, machine)
        self.run_through_ms = START_MS

    def settings(self, *arguments: Any) -> Settings:
        return replace(super().settings(*arguments), schedules=("s",))

    def entry(self, dt_ms: int, drawn: list[Any], answered_step: int) -> Entry:
        is_late = self.seq >= LATE_SEQ and self.share > 0.5
        return super().entry(LATE_MS if is_late else dt_ms // 10, drawn, answered_step)

    def command(self, drawn: Any) -> Any:
        if not isinstance(drawn, Tick):
            return super().command(drawn)
        after_ms, self.run_through_ms = self.run_through_ms, self.run_through_ms + 1_000
        options = TaskOptions(unique_key=f"{EXCLUSIVE_KEY_PREFIX}run")
        run = Content("run", group_id="g", deduplication_id=str(after_ms), task=options)
        return Recur("s", after_ms, self.run_through_ms, [run])
