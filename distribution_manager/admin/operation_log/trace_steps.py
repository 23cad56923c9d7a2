"""Says in plain words what log entries have done to one message, and where its story goes on. It does no I/O.

Invariant: without ``bodies``, no step has any part of a message, of a result or of a worker's error.
"""

from collections import Counter, deque
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from typing import NamedTuple

import msgspec

from distribution_manager.admin.operation_log.log_reader import LoggedEntry
from distribution_manager.admin.operation_log.selection import PLACE_BITS, Arrival, arrivals
from distribution_manager.admin.operation_log.traced_calls import call_of
from distribution_manager.core.etcd.records import QueueMetadata, queue_id_of
from distribution_manager.core.queue_config.topic_attributes import Subscription, subscriptions_of
from distribution_manager.service.filter_policies import Budget, Candidate, read_filter_policy
from shadowq.admin.log import Step, TraceLine
from shadowq.protocol import commands
from shadowq.protocol.commands import OUTBOX_NAME, OUTSIDE, Published, ShardKey
from shadowq.protocol.errors import RejectedError
from shadowq.protocol.history import Fate, Identity
from shadowq.protocol.ids import message_id
from shadowq.protocol.log_pages import Given
from shadowq.protocol.message_rules import unpack_attributes
from shadowq.protocol.tasks import Course
from shadowq.protocol.topics import id_of_copy, is_topic
from shadowq.telemetry.logs import time_text
from shadowq.text.quoting import abridged

BODY_CHARACTERS_MAX, TEXT_CHARACTERS_MAX = 2_000, 300
_PASSED_ON = {Fate.DEAD_LETTERED: "became a dead letter for", Fate.MOVED: "moved to", Fate.COPIED: "copied to"}
_SOURCES = {"replay": "replayed from a history", "copy": "copied here by an operator", "send": "sent by an operator"}


class Lead(NamedTuple):
    """The message may be in this queue, under one of these ids, or as the original of a number in a shard's outbox."""

    queue: str
    identities: tuple[Identity, ...]
    since_ms: int = 0
    copied: tuple[ShardKey, int] | None = None
    found_at: tuple[ShardKey, int] | None = None
    """A search has found it in this entry."""
    is_origin: bool = False


@dataclass
class _Moment:
    """The steps of one entry. The message ``arrives`` from another queue, or leaves for the ``targets``."""

    time_ms: int
    texts: list[str]
    arrives: bool
    targets: list[str]


@dataclass
class Story:
    bodies: bool
    content: commands.Content | None = None
    gaps: list[str] = field(default_factory=list)
    leads: list[Lead] = field(default_factory=list)
    origins: list[tuple[ShardKey, commands.OutboxMessage]] = field(default_factory=list)
    moments: dict[str, list[_Moment]] = field(default_factory=dict)
    refusers: set[str] = field(default_factory=set)
    dependents: dict[Identity, Lead] = field(default_factory=dict)
    _waits_in: list[str] = field(default_factory=list)

    def add_subscriptions(self, topic: QueueMetadata, arrival: Arrival, then: QueueMetadata | None) -> Iterator[None]:
        """Work in short steps. ``then`` is the topic's record at the time of the publish, if that is known."""
        command, recipients = arrival.command, arrival.carried.recipients if arrival.carried else ()
        if isinstance(command, commands.Publish):
            published: Published = command.messages[arrival.number % (1 << PLACE_BITS)]
            recipients = published.recipients
        self.refusers |= {one.queue for one in recipients if one.refusal}
        texts, took = self.moments[topic.name][-1].texts, {one.queue for one in recipients}
        texts += (
            f"{one.queue} did not get it: {one.refusal}" if one.refusal else f"{one.queue} took it"
            for one in recipients
        )
        others = [one for one in subscriptions_of(then.attributes if then else {}) if one.queue not in took]
        for one in others:
            texts.append(f"{one.queue} did not get it: {why_not(one, arrival.content, bodies=self.bodies)}")
            yield
        if then is None:
            self.gaps.append(f"the history lacks which other subscriptions {topic.name} had")
        elif not (recipients or others):
            texts.append("the topic had no subscription")

    def correct(self, topic: str, subscriber: str, text: str) -> None:
        """Replace "took it" with what became of the subscriber's copy. A publish only chooses its recipients."""
        for moment in self.moments.get(topic, ()):
            moment.texts = [f"{subscriber} {text}" if one == f"{subscriber} took it" else one for one in moment.texts]

    def add_missing(self, queue: str) -> None:
        if queue not in self.refusers:
            self.gaps.append(f"{queue} does not exist, or was deleted with its history")
            for topic in self.moments:
                self.correct(topic, queue, "was to get it, but does not exist now")

    def life_in(self, queue: QueueMetadata, identities: tuple[Identity, ...]) -> Life:
        return Life(self, queue, identities, self._waits_in)

    def take_leads(self, queues: Mapping[str, QueueMetadata]) -> list[Lead]:
        for shard, carried in self.origins:
            if (origin := queues.get(queue_id_of(shard))) is None:
                self.gaps.append("it came from a queue or topic that has been deleted")
            else:
                copied = (shard, carried.number) if carried.copy else None
                self.leads.insert(0, Lead(origin.name, (carried.message_id,), copied=copied, is_origin=True))
        leads, self.leads, self.origins = self.leads, [], []
        return leads

    def _steps(self) -> Iterator[Step]:
        """Each queue has its own clock. So an arrival waits for its departure, and otherwise the time decides."""
        left = {name: deque(sorted(own, key=lambda one: one.time_ms)) for name, own in self.moments.items()}
        under_way = Counter[str]()
        while fronts := [(name, own[0]) for name, own in left.items() if own]:
            name, first = min(fronts, key=lambda one: (one[1].arrives and not under_way[one[0]], one[1].time_ms))
            under_way.update(left[name].popleft().targets)
            under_way[name] = max(0, under_way[name] - first.arrives)
            time = time_text(first.time_ms / 1000)
            yield from (Step(time=time, time_ms=first.time_ms, queue=name, text=text) for text in first.texts)

    def line(self, found_id: str, queue: str) -> TraceLine:
        line: TraceLine = {"type": "message", "id": found_id, "queue": queue, "steps": list(self._steps())}
        line |= {"waits_in": list(dict.fromkeys(self._waits_in)), "gaps": list(dict.fromkeys(self.gaps))}
        if self.dependents:
            line["dependents"] = [message_id(*one) for one in self.dependents]
        if self.content is not None:
            line["body"] = abridged(self.content.body, BODY_CHARACTERS_MAX)
            if call := call_of(self.content):
                line["call"] = abridged(call, BODY_CHARACTERS_MAX)
        return line


@dataclass
class Life:
    """One message in one shard. ``keys`` are those under which it is there now."""

    story: Story
    queue: QueueMetadata
    identities: tuple[Identity, ...]
    waits_in: list[str]
    keys: set[int] = field(default_factory=set)
    first: tuple[Arrival, int] | None = None
    """This has its first arrival in a queue, and the time."""
    _has_begun: bool = False

    def read(self, logged: LoggedEntry) -> list[Arrival]:
        """Add the steps of one entry. Return the message's publishes in it."""
        own = [one for one in arrivals(logged) if one.identity in self.identities]
        self.first = self.first or next(((one, logged.entry.unix_ms) for one in own if one.heading is None), None)
        origins, leads = len(self.story.origins), len(self.story.leads)
        texts = [self._arrived(logged, one) for one in own]
        self.keys |= {one.key for one in own if one.heading is None}
        later = [*self._received(logged), *self._events(logged)]
        if logged.happened is None:
            self.keys.clear()
            self.story.gaps.append("what happened before the upgrade to cluster version 6 is not all recorded")
        elif later and not (own or self._has_begun):
            self.story.gaps.append(f"the history of {self.queue.name} lacks how it came there")
        self._has_begun |= bool(own or later)
        targets = [one.queue for one in self.story.leads[leads:] if one.queue != self.queue.name]
        moment = _Moment(logged.entry.unix_ms, texts + later, len(self.story.origins) > origins, targets)
        self.story.moments.setdefault(self.queue.name, []).append(moment)
        return [one for one in own if one.heading is not None]

    def end(self) -> None:
        self.waits_in += [self.queue.name] * bool(self.keys)

    def _arrived(self, logged: LoggedEntry, arrival: Arrival) -> str:
        story, command, carried = self.story, arrival.command, arrival.carried
        if story.bodies and (story.content is None or arrival.heading is not None):
            story.content = arrival.content
        named = f" as {message_id(*arrival.identity)}"
        if isinstance(command, commands.Undo):
            return "put back by an undo"
        if carried is None or not isinstance(command, commands.Accept) or isinstance(command, commands.AcceptRows):
            operation = logged.entry.operations[(arrival.number >> PLACE_BITS) % (1 << PLACE_BITS)]
            by = "a schedule" if isinstance(command, commands.Recur) else _who(logged.caller_of(operation))
            outbox = " from a database's outbox" if carried else ""
            return f"{'published' if arrival.heading else 'sent'}{outbox} by {by}{named}"
        if not OUTBOX_NAME.fullmatch(command.source):
            return _SOURCES.get(command.source.partition("/")[0], "imported by a bridge") + named
        story.origins.append((command.source.partition("@")[0], carried))
        if arrival.is_dead_letter:
            return f"arrived as a dead letter of {carried.source}"
        return ("arrived" if carried.copy else "moved here") + named

    def _received(self, logged: LoggedEntry) -> Iterator[str]:
        for index, operation in enumerate(logged.entry.operations):
            command, outcome = operation.command, logged.outcomes.get(index)
            for key, delivery, identity in outcome.messages if isinstance(outcome, Given) else ():
                if identity in self.identities and isinstance(command, commands.Receive):
                    self.keys.add(key)
                    yield f"delivery {delivery} to {_who(command.consumer or logged.caller_of(operation))}"

    def _events(self, logged: LoggedEntry) -> Iterator[str]:
        own = [event for event in logged.events if event[2] in self.identities]
        is_passed_on = any(event[0] in _PASSED_ON for event in own)
        for fate, key, identity, detail in own:
            if fate in (Fate.DELETED, Fate.CANCELLED, Fate.REMOVED):
                self.keys.discard(key)
            if fate is Fate.RENAMED:
                found = [one[2] for one in logged.events if one[:2] == (Fate.ARRIVED, key)]
                self.story.leads.append(Lead(self.queue.name, tuple(found), logged.entry.unix_ms))
            elif fate is Fate.DEDUPLICATED:
                yield "came from a database's outbox, and was a duplicate"
            elif fate is Fate.REPORTED:
                yield self._reported(logged, key)
            elif fate is Fate.DELETED:
                yield f"deleted by {_who(self._deleter(logged, key, detail))}"
            elif fate is Fate.CANCELLED or (fate is Fate.REMOVED and not is_passed_on):
                yield detail or ("cancelled" if fate is Fate.CANCELLED else "expired")
            elif fate in _PASSED_ON:
                yield from self._passed_on(logged, fate, key, identity, detail.split())
        purged = {key for key in self.keys for fate, below, *_ in logged.events if fate is Fate.PURGED and key < below}
        if purged:
            self.keys -= purged
            purges = (one for one in logged.entry.operations if isinstance(one.command, commands.Purge))
            yield f"purged by {_who(next(map(logged.caller_of, purges), ''))}"

    def _passed_on(
        self, logged: LoggedEntry, fate: Fate, number: int, identity: Identity, targets: list[str]
    ) -> Iterator[str]:
        if targets == [OUTSIDE]:
            yield "exported by a bridge"
            return
        for target in targets:
            self.story.leads.append(
                Lead(target, (identity, id_of_copy(identity, number, target)), logged.entry.unix_ms)
            )
        settles = [one.command for one in logged.entry.operations if isinstance(one.command, commands.Settle)]
        if settles and not self._is_new(logged):
            for missing in (one.missing for one in settles if one.missing):
                self.story.refusers.add(missing)
                self.story.correct(self.queue.name, missing, "did not get it: it did not exist, or was closed to it")
            yield f"could not be delivered, and goes to {', '.join(targets)}"
        elif not is_topic(self.queue.name):
            yield f"{_PASSED_ON[fate]} {', '.join(targets)}"

    def _is_new(self, logged: LoggedEntry) -> bool:
        own = (event[0] for event in logged.events if event[2] in self.identities)
        return any(fate in (Fate.ARRIVED, Fate.REMOVED) for fate in own)

    def _deleter(self, logged: LoggedEntry, key: int, holder: str) -> str:
        """The holder's name begins like that of its caller, and may add a worker."""
        caller = logged.caller_of(delete) if (delete := logged.deletes().get(key)) else ""
        return holder if holder.startswith(caller) else caller

    def _reported(self, logged: LoggedEntry, key: int) -> str:
        batches = (one.command.reports for one in logged.entry.operations if isinstance(one.command, commands.Report))
        _, delivery, report = next(
            one for batch in batches for one in batch if one[0] == key and one[2].course is not Course.KEEP
        )
        if report.unstarted:
            return f"delivery {delivery} was given back without an attempt"
        error = report.error or (report.text if report.course is Course.FAIL else "")
        why = f": {abridged(error, TEXT_CHARACTERS_MAX)}" if error and self.story.bodies else ""
        return f"delivery {delivery} failed{' for good' if report.course is Course.FAIL else ''}{why}"


def _who(caller: str) -> str:
    return caller or "an unnamed client"


def why_not(one: Subscription, content: commands.Content, *, bodies: bool) -> str:
    if not one.is_live:
        return "its ReplayPolicy held back new messages"
    for name, rule in msgspec.json.decode(one.filter_policy or "{}").items():
        part = msgspec.json.encode({name: rule}).decode()
        with suppress(RejectedError):
            candidate = Candidate(content.body, unpack_attributes(content.attributes), Budget())
            if not read_filter_policy(part, one.scope).matches(candidate):
                return (
                    f"its filter asks for {abridged(part, TEXT_CHARACTERS_MAX)}"
                    if bodies
                    else "its filter did not match"
                )
    return "its queue's policy did not allow the topic, or its filter could not decide"
