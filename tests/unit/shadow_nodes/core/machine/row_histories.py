"""Histories in which relays send rows, repeat batches, wake late, and send rows that came back. Since version 6."""

from __future__ import annotations

import random
from typing import Any

from msgspec.structs import replace

from shadow_nodes.core.machine import Machine
from shadowq.protocol import versions
from shadowq.protocol.commands import DATABASE_PREFIX, AcceptRows, Content, Entry, OutboxMessage, Published, Send
from shadowq.protocol.ids import message_id, parts_of_id
from tests.unit.shadow_nodes.core.machine.task_histories import RedriveHistories

PAST_THE_CALL_LOG_MS = 360_000
NOW_MS = 10**12
"""The time on the database's clock at which each batch is sent."""
AGES_MS = (0, 5, 900, 200_000, 400_000, 3_600_000)


def row(number: int, content: Content, age_ms: int = 0) -> OutboxMessage:
    """A published content becomes a row for a topic."""
    identity = parts_of_id(f"{number:08x}-0000-8000-8000-0000000000ff")
    if not isinstance(content, Published):
        return OutboxMessage(0, identity, content, NOW_MS - age_ms, "")
    plain = Content(*(getattr(content, name) for name in Content.__struct_fields__))
    return OutboxMessage(
        0, identity, plain, NOW_MS - age_ms, "", recipients=content.recipients, heading=content.heading
    )


class Stream:
    """The batches of one source. It takes every batch to be stored, and each one's stamp is its place in the stream."""

    def __init__(self, name: str) -> None:
        self.batches = [AcceptRows(DATABASE_PREFIX + name, [], NOW_MS, after=0, stamps=((0, 0), (0, 1)))]
        self.position = 1

    def next_batch(self, rows: list[OutboxMessage], topic_version: int = 0) -> AcceptRows:
        after, stamp = self.position, len(self.batches)
        self.position += len(rows)
        numbered = [replace(one, number=number) for number, one in enumerate(rows, after + 1)]
        fields = {"after": after, "stamps": ((after, stamp), (0, stamp + 1)), "topic_version": topic_version}
        self.batches.append(replace(self.batches[0], messages=numbered, **fields))
        return self.batches[-1]


class RowHistories(RedriveHistories):
    def __init__(self, fifo: bool, chance: random.Random, machine: Machine) -> None:
        super().__init__(fifo, chance, machine)
        self.streams: list[Stream] = []
        self.rows: list[OutboxMessage] = []

    def settings(self, *arguments: Any) -> Any:
        """Half of the queues keep their messages for so long that a row can meet its earlier self."""
        settings = super().settings(*arguments)
        return replace(settings, retention_ms=self.chance.choice([settings.retention_ms, 5 * PAST_THE_CALL_LOG_MS]))

    def entry(self, dt_ms: int, drawn: list[Any], answered_step: int) -> Entry:
        is_late = not self.is_idle and self.chance.random() < 0.05
        return super().entry(PAST_THE_CALL_LOG_MS if is_late else dt_ms, drawn, answered_step)

    def command(self, drawn: Any) -> Any:
        command, chance = super().command(drawn), self.chance
        if not isinstance(command, Send) or chance.random() < 0.2:
            return command
        if not self.streams or chance.random() < 0.05:
            self.streams.append(Stream(str(len(self.streams))))
            return self.streams[-1].batches[0]
        stream = chance.choice(self.streams)
        if chance.random() < 0.15:
            return chance.choice(stream.batches[-3:])
        rows = [self.new_row(content) for content in command.messages]
        rows += chance.choices(self.rows, k=chance.choice([0, 1, 2]))
        if self.machine.version >= versions.DATED_ROWS:
            rows = [replace(one, sent_ms=NOW_MS - chance.choice(AGES_MS)) for one in rows]
        return stream.next_batch(rows)

    def new_row(self, content: Content) -> OutboxMessage:
        """As a manager does, it gives each row for a FIFO queue a deduplication id. Later tasks may wait for its id."""
        if self.fifo and not content.deduplication_id:
            content = replace(content, deduplication_id=f"row{len(self.rows)}")
        self.rows.append(row(len(self.rows), content))
        self.names.append((message_id(*self.rows[-1].message_id), content.group_id))
        return self.rows[-1]
