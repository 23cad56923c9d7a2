"""Histories with publishes, whose lanes are settled one by one. Since version 5."""

from __future__ import annotations

import random
from typing import Any

from msgspec.structs import astuple, replace

from shadow_nodes.core.machine import Machine
from shadowq.protocol.commands import Heading, Publish, Published, Receive, Recipient, Restore, Send, Settle
from tests.unit.shadow_nodes.core.machine.histories import Histories
from tests.unit.shadow_nodes.core.machine.row_histories import Stream, row

RECIPIENTS = Recipient("a"), Recipient("b", "id"), Recipient("c", "other", fallback="a")


class TopicHistories(Histories):
    def __init__(self, fifo: bool, chance: random.Random, machine: Machine) -> None:
        super().__init__(fifo)
        self._chance, self._machine = chance, machine

    def command(self, drawn: Any) -> Any:
        command, choice = super().command(drawn), self._chance.choice
        if type(command) is Send:
            heading = Heading("arn:aws:sns:r:0:t", choice(["", "subject"]))
            chosen = tuple(one for one in RECIPIENTS if choice([True, True, False]))
            messages = [Published(*astuple(one), recipients=chosen, heading=heading) for one in command.messages]
            return Publish(messages, self.version - choice([0, 0, 0, 3]))
        if not isinstance(command, Receive | Settle) or not (found := list(self._machine.read_lanes({}, 9)[1])):
            return command
        last = choice(found)
        settle = Settle(0, missing=choice(["", "", last.target]), lanes={last.target: last.number})
        return choice([*[settle] * 9, Restore("00/0", "cut", {"a": "a", "c": "b"}, "topic:new")])


class TopicRowHistories(TopicHistories):
    """A relay makes the publishes. Since version 6."""

    stream: Stream | None = None

    def command(self, drawn: Any) -> Any:
        if not isinstance(command := super().command(drawn), Publish):
            return command
        if self.stream is None:
            self.stream = Stream("topic")
            return self.stream.batches[0]
        if self._chance.random() < 0.2:
            return replace(self.stream.batches[-1], topic_version=self.version - 3)
        contents = [replace(one, deduplication_id=one.deduplication_id or "row") for one in command.messages]
        return self.stream.next_batch([row(self._chance.randrange(60), one) for one in contents], self.version)
