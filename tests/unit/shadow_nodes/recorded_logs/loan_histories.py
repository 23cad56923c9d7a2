"""Histories with bridges' loans, lost messages and late heartbeats. Since version 4."""

from __future__ import annotations

from typing import Any

from msgspec.structs import replace

from shadowq.protocol.commands import Act, Command, Delete, Export, Receive, Repair, Report, Send, Settings
from shadowq.protocol.tasks import BORROWER, BRIDGE_SENDER_ID, Course, WorkReport
from tests.unit.shadow_nodes.recorded_logs.retry_histories import RetryHistories


class LoanHistories(RetryHistories):
    def settings(self, *arguments: Any) -> Settings:
        """A full queue evicts messages, but not for a bridge."""
        return replace(super().settings(*arguments), evicts=True, dead_letter_queue="dlq", max_receive_count=3)

    def command(self, drawn: Any) -> Any:
        command = super().command(drawn)
        if self.chance.choice([True, False]):
            return command
        match command:
            case Send():
                return replace(command, messages=[replace(one, sender_id=BRIDGE_SENDER_ID) for one in command.messages])
            case Receive():
                return replace(command, consumer=BORROWER)
            case Delete():
                return replace(command, loans=tuple(command.handles))
        return command

    def further_command(self) -> Command:
        choice, handle = self.chance.choice, self.handles[-1]
        reports = [(*handle, WorkReport(choice(list(Course)), 0)), (*handle, WorkReport(Course.KEEP, 9_000))]
        repair = Repair(choice([Act.SKIP, Act.WITHHOLD]), [handle])
        return choice([Report(reports), repair, Export(choice([0, 1, 2]), 2), super().further_command()])
