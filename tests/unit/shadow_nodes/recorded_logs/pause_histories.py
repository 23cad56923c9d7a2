"""Histories in which a queue is paused for longer than it keeps messages. Since version 5."""

from __future__ import annotations

from typing import Any

from msgspec.structs import replace

from shadowq.protocol.commands import NO_END_MS, Entry, Pause, Settings
from tests.unit.shadow_nodes.core.machine.histories import RETENTION_MS
from tests.unit.shadow_nodes.core.machine.task_histories import RedriveHistories


class PauseHistories(RedriveHistories):
    def settings(self, *arguments: Any) -> Settings:
        pause = self.chance.choice([None, Pause(NO_END_MS), Pause(self.now + 2 * RETENTION_MS)])
        settings = super().settings(*arguments)
        self.rules = replace(settings.rules, keeps_expired=self.chance.choice([True, False]))
        return replace(settings, pause=pause, rules=self.rules)

    def entry(self, dt_ms: int, drawn: list[Any], answered_step: int) -> Entry:
        return super().entry(RETENTION_MS if self.chance.random() < 0.1 else dt_ms, drawn, answered_step)
