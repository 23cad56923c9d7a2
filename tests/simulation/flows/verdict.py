"""Follows each message through the committed logs of all queues: none is lost, doubled, misdirected or looping.

Model: a message *arrives* in a shard by a send or an Accept. It *departs* if another Accept names that shard's outbox.
So each arrival must have one end: a departure, a delete, or the deletion of the queue. Nothing here reads an outbox.
A queue that is deleted forgets what it has accepted. So a departure to it may be made once more, to another queue.
"""

from __future__ import annotations

import json
from collections import Counter, defaultdict
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from itertools import zip_longest
from typing import NamedTuple

from distribution_manager.core.queue_config.keeper_queues import is_keeper
from shadowq.protocol import commands
from shadowq.protocol.commands import (
    Act,
    Batch,
    Content,
    Items,
    OutboxMessage,
    Refusal,
    Refused,
    Result,
    Sent,
    ShardKey,
)
from shadowq.protocol.ids import message_id
from tests.simulation.checkers.common import acknowledged
from tests.simulation.flows.restorer import Origin
from tests.simulation.history import History, MessageId
from tests.simulation.tasks.evidence import Applied


@dataclass
class Life:
    """What etcd has said about a queue. ``policies``: by the record's version, its dead-letter queue or ""."""

    name: str
    created_us: int
    policies: dict[int, str] = field(default_factory=dict)
    deleted: bool = False


class Arrival(NamedTuple):
    """``asks``: its deadline and its reply-to count. ``version``: of the queue's settings then."""

    content: Content
    at_us: int
    seq: int
    version: int
    asks: bool
    subscribers: tuple[str, ...] = ()


class Departure(NamedTuple):
    message: OutboxMessage
    target: ShardKey


@dataclass
class Stay:
    """All that has happened under one message id in one shard. The sets have keys: a message may come back."""

    arrivals: list[Arrival] = field(default_factory=list)
    departures: list[Departure] = field(default_factory=list)
    passed_on: list[Departure] = field(default_factory=list)
    """Its copies and notices."""
    received: set[int] = field(default_factory=set)
    deleted: set[int] = field(default_factory=set)
    """A late delete succeeds, too, though the message has departed."""
    certainly_deleted: set[int] = field(default_factory=set)

    def __str__(self) -> str:
        return self.arrivals[0].content.body[:40].strip() if self.arrivals else "a message that never arrived"


class Book:
    """What one shard's log says."""

    def __init__(self, report: Callable[[str, str], None]) -> None:
        self.stays: dict[MessageId, Stay] = defaultdict(Stay)
        self.accepted: dict[tuple[str, int], OutboxMessage] = {}
        """By (source, number)."""
        self.settled: dict[str, int] = {}
        """The last number that each target is known to have. "": every target, as before version 5."""
        self.without_policy_seq = 0
        """The last entry in which a missed deadline dropped a task."""
        self.moved_to: set[str] = set()
        """The targets that an operator has named. "": each message's source."""
        self.moves_returned = False
        """Whether one of those was missing, or may be this queue. What comes back looks like a plain dead letter."""
        self._report = report
        self._settings = commands.Settings()
        self._seen: set[tuple[int, int]] = set()
        self._ids: dict[int, MessageId] = {}
        self._flights: dict[int, tuple[int, int]] = {}
        """By key: (delivery, until when)."""
        self._ended: set[int] = set()

    def enter(self, applied: Applied, found: Mapping[int, MessageId], twins: Mapping[ShardKey, ShardKey]) -> None:
        """``found``: the ids of keys that the operator has seen. ``twins``: the names that sources have got since."""
        self._applied, entry = applied, applied.entry
        for operation, result in zip(entry.operations, applied.results, strict=True):
            name = entry.sessions[operation.session].id, operation.counter
            if not self._settings.dead_letter_queue:
                self.without_policy_seq = entry.seq
            if name in self._seen or isinstance(result, Refused):
                continue
            self._seen.add(name)
            refusals = result.outcomes if isinstance(result, Items) else []
            match operation.command:
                case commands.Send(messages):
                    self._send(name, messages, result)
                case commands.Accept(source, messages):
                    shard = source.partition("@")[0]
                    self._accept(name, twins.get(shard, shard), messages)
                case commands.Receive() if isinstance(result, Batch):
                    self._receive(result)
                case commands.Delete(handles):
                    self._delete([key for (key, _), refusal in zip_longest(handles, refusals) if not refusal])
                case commands.Repair() as repair:
                    self._repair(repair, refusals, found)
                case other:
                    self._note(other)

    def _note(self, command: commands.Command) -> None:
        match command:
            case commands.Redrive():
                self.moved_to.add(command.target)
                self.moves_returned |= not command.target
            case commands.Settle():
                for target, through in (command.lanes or {"": command.through}).items():
                    self.settled[target] = max(self.settled.get(target, 0), through)
                self.moves_returned |= bool(command.instead) and command.missing in self.moved_to
            case commands.Configure(settings) if settings.version >= self._settings.version:
                self._settings = settings
            case commands.Restore():
                self._settings = commands.Settings(
                    dead_letter_queue=command.targets.get(self._settings.dead_letter_queue, "")
                )

    def _arrive(self, identity: MessageId, content: Content, asks: bool, subscribers: tuple[str, ...] = ()) -> None:
        at_us, seq = self._applied.at_us, self._applied.entry.seq
        self.stays[identity].arrivals.append(Arrival(content, at_us, seq, self._settings.version, asks, subscribers))

    def _send(self, name: tuple[int, int], contents: list[Content], result: Result | None) -> None:
        for index, content in enumerate(contents):
            outcome = result.messages[index] if isinstance(result, Sent) else (0, (*name, index))
            if not isinstance(outcome, Refusal) and outcome[1] == (*name, index):
                self._arrive(outcome[1], content, True, tuple(one.queue for one in self._settings.subscribers))

    def _accept(self, name: tuple[int, int], source: str, messages: list[OutboxMessage]) -> None:
        for index, message in enumerate(messages):
            if (source, message.number) not in self.accepted:
                self.accepted[source, message.number] = message
                self._arrive(
                    message.id_at_target(*name, index), message.content, message.redriven or not message.source
                )

    def _receive(self, batch: Batch) -> None:
        for one in batch.messages:
            stay = self.stays[one.message_id]
            stay.received.add(one.key)
            self._ids[one.key], self._flights[one.key] = one.message_id, (one.delivery, batch.until_ms)
            if not any(arrival.content.body == one.content.body for arrival in stay.arrivals):
                self._report("unexpected", f"{one.content.body[:40]} came, and has not arrived")
            if one.key in self._ended:
                self._report("resurrected", f"{stay} came after it was deleted or moved")

    def _is_in_flight(self, key: int) -> bool:
        return self._flights.get(key, (0, 0))[1] > self._applied.entry.now_ms

    def _delete(self, keys: list[int]) -> None:
        for key in keys:
            stay = self.stays[self._ids[key]]
            stay.deleted.add(key)
            if self._is_in_flight(key):
                stay.certainly_deleted.add(key)
                self._ended.add(key)

    def _repair(self, command: commands.Repair, refusals: list[Refusal | None], found: Mapping[int, MessageId]) -> None:
        if command.act is Act.MOVE:
            self.moved_to.add(command.target)
        for key, number in (handle for handle, refusal in zip(command.handles, refusals, strict=True) if not refusal):
            stay = self.stays[found[key]]
            if self._is_in_flight(key) and (command.act is not Act.RELEASE or number != self._flights[key][0]):
                self._report("repair", f"{command.act.value} has taken {stay} from its consumer")
            self._flights.pop(key, None)
            if command.act is not Act.RELEASE:
                self._ended.add(key)
            if command.act is Act.DELETE:
                stay.deleted.add(key)
                stay.certainly_deleted.add(key)


class Travels:
    def __init__(
        self,
        lives: Mapping[ShardKey, Life],
        origins: Mapping[ShardKey, Origin],
        found: Mapping[tuple[ShardKey, int], MessageId],
        log_of: Callable[[ShardKey], list[Applied]],
    ) -> None:
        self.happened = Counter[str]()
        self._lives, self._origins = lives, origins
        self._findings: dict[str, str] = {}
        """The first of each check."""
        self._books: dict[ShardKey, Book] = {}
        inherited: dict[ShardKey, dict[str, int]] = {}
        for shard in lives:
            book = self._books[shard] = Book(self._findings_of(shard))
            origin = origins.get(shard, Origin(shard, 0, {}))
            ids = {key: identity for (where, key), identity in found.items() if where == origin.shard}
            for applied in log_of(origin.shard)[: origin.end_seq]:
                book.enter(applied, ids, origin.twins)
            inherited[shard] = dict(book.settled)
            for applied in log_of(shard):
                if applied.entry.seq > origin.end_seq:
                    book.enter(applied, ids, {})
        self._enter_departures(inherited)
        self._deleted_names = {life.name for life in lives.values() if life.deleted}
        accepted = (one for book in self._books.values() for one in book.accepted.values())
        self._missed_subscribers = {one.source for one in accepted if one.copy and one.reason}
        """Their copies became dead letters, which a redrive sends to them."""

    def _findings_of(self, shard: ShardKey) -> Callable[[str, str], None]:
        def report(check: str, text: str) -> None:
            self._findings.setdefault(check, f"{self._lives[shard].name} ({shard}): {text}")

        return report

    def _enter_departures(self, inherited: Mapping[ShardKey, Mapping[str, int]]) -> None:
        """``inherited``: what each restored shard's origin had settled."""
        for target, book in self._books.items():
            for (source, number), message in book.accepted.items():
                kind = "copies and notices" if message.copy else "redriven messages" if message.redriven else ""
                self.happened[kind or "dead letters"] += 1
                if source not in self._books or (target in self._origins and source not in self._origins):
                    continue  # an operator's copy, or the past of a restored queue
                self._depart(source, Departure(message, target))
                for shard, origin in self._origins.items():
                    settled = max(inherited[shard].get(lane, 0) for lane in ("", message.target))
                    if origin.shard == source and number <= settled and target not in origin.twins:
                        self._depart(shard, Departure(message, target))
        self.happened["restored queues"] = len(self._origins)
        self.happened["deleted queues"] = sum(life.deleted for life in self._lives.values())

    def _depart(self, source: ShardKey, departure: Departure) -> None:
        message, stays = departure.message, self._books[source].stays
        identity = message.message_id
        if message.copy and message.content.body.startswith("{"):  # only its body tells which task a notice is about
            about = json.loads(message.content.body)["messageId"]
            identity = next((one for one in stays if message_id(*one) == about), identity)
        (stays[identity].passed_on if message.copy else stays[identity].departures).append(departure)

    # --- the verdict -----------------------------------------------------------------------------------------------

    def judge(self, history: History) -> list[tuple[str, str]]:
        for shard, book in self._books.items():
            ended = history.drained and not self._lives[shard].deleted
            for stay in book.stays.values():
                self._check_ends(shard, stay, ended)
                if stay.arrivals and not self._lives[shard].deleted:
                    self._check_ways(shard, stay)
                    self._check_passed_on(shard, stay, ended)
        for op, identity, body in acknowledged(history) if history.drained else ():
            shard = f"{op.queue}/0"
            if not self._lives[shard].deleted and not self._books[shard].stays[identity].arrivals:
                self._findings_of(shard)("lost", f"{body[:40]} was acknowledged, and is not in the log")
        return list(self._findings.items())

    def _lasting(self, departures: list[Departure]) -> list[Departure]:
        return [one for one in departures if not self._lives[one.target].deleted]

    def _check_ends(self, shard: ShardKey, stay: Stay, ended: bool) -> None:
        report, count = self._findings_of(shard), len(stay.arrivals)
        if max(len(stay.received), len(self._lasting(stay.departures)) + len(stay.certainly_deleted)) > count:
            ways = [self._lives[one.target].name for one in stay.departures]
            report("duplicates", f"{stay} arrived {count} times, had {len(stay.received)} keys, and went to {ways}")
        dropped = sum(_may_expire(one) and one.seq <= self._books[shard].without_policy_seq for one in stay.arrivals)
        if ended and len(stay.departures) + len(stay.deleted) + dropped < count:
            report("lost", f"{stay} is gone, but was neither deleted nor passed to another queue")

    def _check_ways(self, shard: ShardKey, stay: Stay) -> None:
        """Each dead letter has a cause of its own, and goes where a policy or an operator has sent it."""
        report, life = self._findings_of(shard), self._lives[shard]
        departures = stay.departures
        if self._books[shard].moves_returned:
            departures = [one for one in departures if one.target != shard or one.message.source]
            departures = [one for one in departures if one.target != shard or not _is_overdue(one.message)]
        dead = [one for one in self._lasting(departures) if not one.message.redriven]
        if len(dead) > len(stay.received) + sum(map(_may_expire, stay.arrivals)):
            report("loop", f"{stay} became a dead letter {len(dead)} times, and was received as {len(stay.received)}")
        for one in departures if shard not in self._origins else ():
            if one.message.redriven:
                named = self._books[shard].moved_to
                named = named | {self._first_queue(), *self._missed_subscribers} if "" in named else named
            else:
                named = {name for version, name in life.policies.items() if version >= stay.arrivals[0].version}
            name = self._lives[one.target].name
            may_return = any(other.deleted and other.name in named for other in self._lives.values())
            if name not in named and not (one.target == shard and may_return):
                report("targets", f"{stay} went to {name}, though only {sorted(named)} were named")

    def _first_queue(self) -> str:
        """Only the queue that clients send to has a policy."""
        return next(life.name for life in self._lives.values() if any(life.policies.values()))

    def _check_passed_on(self, shard: ShardKey, stay: Stay, ended: bool) -> None:
        """A queue gets one copy or notice if it has existed all the time. No queue gets more."""
        report, origin = self._findings_of(shard), self._origins.get(shard)
        first, got = stay.arrivals[0], Counter(one.target for one in stay.passed_on)
        if origin is not None and first.seq > origin.end_seq:
            origin = None  # it came after the restore
        asked = Counter(one.content.task.reply_to for one in stay.arrivals if one.asks and one.content.task)
        for target, life in self._lives.items():
            twin = target if origin is None else origin.twins.get(target, "")
            copies = life.name in first.subscribers
            most = 1 if copies else asked[life.name]
            is_owed = ended and not life.deleted and life.created_us < first.at_us and (copies or origin is None)
            if is_keeper(life.name):  # It gets the notices for queues that were missing.
                most, is_owed = sum(count for name, count in asked.items() if name in self._deleted_names), False
            if twin and not min(most, is_owed) <= got[twin] <= most:
                report("copies" if copies else "notices", f"{life.name} got {got[twin]} for {stay}, not {most}")


def _is_overdue(message: commands.OutboxMessage) -> bool:
    """Such a dead letter returns from a redrive whose target would drop it, and keeps its source."""
    options = message.content.task
    return options is not None and 0 < options.expires_unix_ms <= options.unmet_unix_ms


def _may_expire(arrival: Arrival) -> bool:
    return arrival.asks and arrival.content.task is not None and arrival.content.task.expires_unix_ms > 0
