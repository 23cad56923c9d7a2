"""Histories in which operators undo deletes, with and without having seen the last undo, and erase. Since version 6."""

from __future__ import annotations

from msgspec.structs import replace

from shadowq.protocol.commands import EraseHistory, OutboxMessage, Send, Undo
from shadowq.protocol.ids import message_id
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


class WholeUndoHistories(UndoHistories):
    """The undos also name old places, close groups, and let tasks wait again. Since version 7."""

    def coming_back(self, message):
        """A redriven task keeps its unique key and its deadline."""
        return replace(super().coming_back(message), content=message.content)

    def command(self, drawn):
        command, chance = super().command(drawn), self.chance
        if not isinstance(command, Undo):
            return command
        present, next_key = self.machine.browse(), self.machine.next_numbers[0]
        ids = [message_id(*one.message_id) for one in [*present, *command.messages]]
        return replace(
            command,
            places={one.number: max(1, next_key - chance.randrange(30)) for one in command.messages},
            awaited={one.content.group_id: chance.choice((0, 1, one.key)) for one in present[:3]},
            waits=[(chance.choice(ids), "on its way") for _ in ids[:2]],
        )
