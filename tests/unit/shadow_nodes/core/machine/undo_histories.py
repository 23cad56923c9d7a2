"""Histories in which operators undo deletes, with and without having seen the last undo, and erase. Since version 6."""

from __future__ import annotations

from shadowq.protocol.commands import EraseHistory, OutboxMessage, Send, Undo
from tests.unit.shadow_nodes.core.machine.task_histories import RedriveHistories


class UndoHistories(RedriveHistories):
    def command(self, drawn):
        command, chance = super().command(drawn), self.chance
        if not isinstance(command, Send) or chance.random() < 0.6:
            return command
        if chance.random() < 0.1:
            return EraseHistory()
        messages = [
            OutboxMessage(chance.randrange(1, 9), (77, chance.randrange(1 << 30), place), content, self.now, "")
            for place, content in enumerate(command.messages)
        ]
        return Undo("0000000000000007/0", messages, seen_seq=chance.choice((0, self.seq, self.seq)))
