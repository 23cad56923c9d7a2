"""Histories with clients' retries, layouts of shards, and the commands of owners. Since version 3."""

from __future__ import annotations

import random
from typing import Any

from msgspec.structs import replace

from shadow_nodes.core.machine import Machine
from shadow_nodes.core.machine.log_versions import CALLS_RUN_ONCE
from shadowq.protocol import commands
from shadowq.protocol.commands import FINGERPRINT_BYTES, Configure, Entry, Receive, Send, Settle, Submit, TaskOffer
from tests.unit.shadow_nodes.recorded_logs.further_histories import FurtherHistories

CALLS = 6
ENTRIES = 3
SEALED_FROM_SEQ = 55


class RetryHistories(FurtherHistories):
    """``machine``: applies the entries. A Forget has an effect only with the times that it has."""

    def __init__(self, fifo: bool, chance: random.Random, machine: Machine) -> None:
        super().__init__(fifo, chance)
        self.machine = machine

    def entry(self, dt_ms: int, drawn: list[Any], answered_step: int) -> Entry:
        """The second session keeps all its results, so they are in the digests."""
        return super().entry(dt_ms, [*drawn, (1, 0, self.further_command())], answered_step)

    def calls(self, kind: bytes, count: int = 1) -> bytes:
        """Few enough that they meet each other, and new ones as the history goes on."""
        numbers = self.chance.sample(range(self.seq // 4, self.seq // 4 + CALLS), count)
        return b"".join(bytes([number]).ljust(FINGERPRINT_BYTES, kind) for number in numbers)

    def attempt(self) -> int:
        return self.chance.choice([1, 1, 1, 2, 3, 1_001])

    def command(self, drawn: Any) -> Any:
        command, choice = super().command(drawn), self.chance.choice
        if type(command) is Submit and choice([True, False]):
            command = TaskOffer(command.messages, may_evict=choice([True, False]))
        if self.machine.version >= CALLS_RUN_ONCE and choice([True, False]):
            return self.looked_up(command)
        match command:
            case Send():
                count = 1 if isinstance(command, Submit) else choice([1, len(command.messages)])
                return replace(command, calls=self.calls(b"s", count), attempt=self.attempt())
            case Receive():
                count = choice([1, command.max_messages])
                return replace(command, calls=self.calls(b"r", count), attempt=self.attempt())
            case Configure():
                states = ("open", choice(["open", "idle"]), choice(["closed", "idle"]))
                record = commands.QueueRecord(self.version, b"record", self.version, self.version % 4 == 0, states)
                return replace(command, queue=record)
            case Settle() if choice([True, False]):
                return replace(command, missing="dlq", instead="another")
        return command

    def looked_up(self, command: Any) -> Any:
        match command:
            case Send():
                skipped = tuple(range(ENTRIES - len(command.messages)))
                return replace(command, calls=self.calls(b"u"), attempt=commands.UNNUMBERED, skipped=skipped)
            case Receive():
                return replace(command, calls=self.calls(b"r"), attempt=commands.UNNUMBERED)
            case commands.ChangeVisibility() | commands.Cancel() | commands.Purge():
                return replace(command, call=self.calls(b"c"))
        return command

    def further_command(self) -> commands.Command:
        choice = self.chance.choice
        replicas = commands.ReplicaSet(self.seq // 9 + choice([0, 1]), [("a", "1")], ["b"], choice([True, False]))
        recalls = [
            commands.Recall(self.calls(b"s"), choice([0, 0, 2, 5]), choice([1, 2])),
            commands.Recall(self.calls(b"r"), self.attempt()),
        ]
        others = [
            commands.ListBars(),
            commands.Bars([(self.calls(b"s"), self.attempt())], [(self.calls(b"r"), self.attempt())]),
            commands.Forget([(name, used_ms - choice([0, 1])) for name, used_ms in self.machine.sources.items()]),
            commands.Open("owner", replica_set=replicas),
            commands.Note("cause", "a", "b", [], [], replicas.version, replicas),
            commands.Watch() if self.seq < SEALED_FROM_SEQ else commands.Seal(),
        ]
        return choice(choice([recalls, others]))
