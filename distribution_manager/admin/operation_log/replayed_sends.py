"""Chooses the messages of a replay.

Model: a first reading follows each send through its returns, by an undo or a redrive, to its last fate. A second
reading meets the sends again, in their order. A message that other queues have renamed is known by its content.
Invariants: a send is replayed once, and never its returns. A task is replayed only if each of its dependencies is done,
or is replayed too, and then it waits for that one at the target.
"""

from array import array
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field

from distribution_manager.admin.operation_log.log_reader import LoggedEntry, MistakeError
from distribution_manager.admin.operation_log.selection import (
    KEYS_PER_PAGE,
    REFERENCES_MAX,
    Arrival,
    Counts,
    Courses,
    Marks,
    MessageState,
    Wanted,
    arrivals,
    parents_first,
)
from distribution_manager.core.etcd.records import number_of
from shadowq.protocol import moves, reruns
from shadowq.protocol.commands import Accept, Content, OutboxMessage, Undo
from shadowq.protocol.history import BY_OPERATOR, Fate, Identity
from shadowq.protocol.ids import message_id
from shadowq.protocol.message_rules import pack_attributes, unpack_attributes
from shadowq.protocol.moves import Consent, Move, Property
from shadowq.protocol.tasks import FAILURE_ATTRIBUTE, NO_OPTIONS, Status, releases_dependents

REDRIVE_MS_MAX = 10_000
"""A redriven message counts as sent when it arrives. So if it fails again, its time is this near to when it left."""

Place = tuple[int, int]
"""(shard number, key)"""
Reference = tuple[str, str]
"""(id or name, group id)"""


class Fates:
    """The first reading. ``awaited`` has the ids and names that tasks depend on."""

    def __init__(self) -> None:
        self.awaited: set[Reference] = set()
        self._courses = defaultdict[int, Courses](Courses)
        self._followed = defaultdict[int, Marks](Marks)
        """These messages have arrived within the range, or are their returns."""
        self._done = defaultdict[int, Marks](Marks)
        self._returns = defaultdict[int, Marks](Marks)
        self._away: dict[Identity, Place] = {}
        self._twins: dict[Place, Place] = {}
        """Copies share an id. For a message that is away, this has the copy that left before it."""
        self._next: dict[Place, Place] = {}
        self._hashes = defaultdict[Place, array[int]](lambda: array("q", [0]) * KEYS_PER_PAGE)
        """This has the hash of each arrival's content, by its shard and its page of keys."""
        self._left: dict[int, list[tuple[int, Identity]]] = {}
        """By that hash, this has when messages have left, and their ids."""
        self._guesses: dict[Identity, Place] = {}
        """These messages were taken to be back, because one with their content has come."""

    def read(self, shard: int, logged: LoggedEntry, *, is_in_range: bool) -> None:
        """Raises MistakeError if the range needs too much memory."""
        self._courses[shard].read(logged)
        for one in arrivals(logged):
            if former := self._take_former(one):
                self._next[former], self._returns[shard][one.key] = (shard, one.key), True
            if former or is_in_range:
                self._followed[shard][one.key] = True
                self._hashes[shard, one.key // KEYS_PER_PAGE][one.key % KEYS_PER_PAGE] = _hash_of(one.content)
                self.awaited.update((name, one.content.group_id) for name in (one.content.task or NO_OPTIONS).after)
        events = logged.events
        may_return = {identity for fate, _, identity, _ in events if fate in (Fate.DEAD_LETTERED, Fate.MOVED)}
        for fate, key, identity, detail in events:
            if fate is Fate.REMOVED and identity in may_return and self._followed[shard][key]:
                if identity in self._away:
                    self._twins[shard, key] = self._away[identity]
                self._away[identity] = shard, key
                its_hash = self._hashes[shard, key // KEYS_PER_PAGE][key % KEYS_PER_PAGE]
                self._left.setdefault(its_hash, []).append((logged.entry.unix_ms, identity))
            elif fate is Fate.DELETED and detail != BY_OPERATOR:
                self._done[shard][key] = True
        if (
            len(self.awaited) + max(len(self._away) + len(self._guesses), len(self._left)) + len(self._twins)
            > REFERENCES_MAX
        ):
            raise MistakeError(f"the range has over {REFERENCES_MAX:,} dependencies and moves: replay a shorter one")

    def _take_former(self, arrival: Arrival) -> Place | None:
        """Return the followed message of which this one is the return, if there is one."""
        command, carried = arrival.command, arrival.carried
        if carried is None or carried.copy:
            return None
        if type(command) is Undo:
            shard = number_of(command.source)
            return (shard, carried.number) if self._followed[shard][carried.number] else None
        if type(command) is not Accept:
            return None
        if carried.message_id not in self._away and (former := self._guesses.pop(carried.message_id, None)):
            shard, key = self._next[former]
            self._returns[shard][key] = False  # That one was only equal.
            return former
        if not (former_id := self._former_id(carried)):
            return None
        if (former := self._away.pop(former_id)) in self._twins:
            self._away[former_id] = self._twins.pop(former)
        return former

    def _former_id(self, carried: OutboxMessage) -> Identity | None:
        """Return the id under which this message has left the queue, if it has."""
        if carried.message_id in self._away:
            return carried.message_id
        equal = self._left.get(_hash_of(carried.content), []) if self._left else []
        while (at := _candidate(equal, carried)) is not None:
            if (identity := equal.pop(at)[1]) in self._away:
                self._guesses[identity] = self._away[identity]
                return identity
        return None

    def is_return(self, shard: int, arrival: Arrival) -> bool:
        return type(arrival.command) is Undo or bool(self._returns[shard][arrival.key])

    def of(self, shard: int, key: int) -> tuple[int, bool]:
        """Return a send's last MessageState, and whether a consumer has finished it then."""
        while (shard, key) in self._next:
            shard, key = self._next[shard, key]
        return self._courses[shard].of(key), bool(self._done[shard][key])


def _candidate(equal: list[tuple[int, Identity]], carried: OutboxMessage) -> int | None:
    """Return the index of the equal message that has most likely come back as this one."""
    if carried.redriven:
        return len(equal) - 1 if equal else None
    at = bisect_left(equal, (carried.sent_ms - REDRIVE_MS_MAX,))
    return at if carried.source and at < len(equal) and equal[at][0] <= carried.sent_ms + REDRIVE_MS_MAX else None


def _hash_of(content: Content) -> int:
    """Each dead letter tells of its own failure."""
    attributes = content.attributes
    if FAILURE_ATTRIBUTE.encode() in attributes:
        others = [one for one in unpack_attributes(attributes) if one[0] != FAILURE_ATTRIBUTE]
        attributes = pack_attributes(others) if others else b""
    return hash((content.body, attributes, content.group_id, content.sender_id, content.trace_header))


@dataclass
class Choice:
    """The second reading of one shard. ``describe`` asks the source for tasks that were sent before the range."""

    fates: Fates
    shard: int
    wanted: Wanted
    takes_waiting: bool
    without: Consent
    describe: Callable[[list[Reference]], Awaitable[list[Status | None]]]
    _replayed: dict[Reference, str] = field(default_factory=dict)
    """This has the id of each awaited task that is replayed."""
    _is_done: dict[Reference, bool] = field(default_factory=dict)
    _followers: reruns.Followers = field(default_factory=reruns.Followers)

    async def read(self, logged: LoggedEntry, now_ms: int, counts: Counts) -> list[tuple[Arrival, tuple[str, ...]]]:
        """Return the entry's chosen sends, each with the ids that it has to wait for. ``counts`` gets the others."""
        chosen = []
        sends = [one for one in arrivals(logged, counts) if not self.fates.is_return(self.shard, one)]
        for arrival in parents_first(sends):
            content, (course, is_done) = arrival.content, self.fates.of(self.shard, arrival.key)
            options, is_chosen = content.task or NO_OPTIONS, False
            references = [(name, content.group_id) for name in options.after]
            is_done &= not arrival.is_dead_letter  # A dead letter's deletion does not mean that it has run.
            if not self.wanted.takes(content):
                pass
            elif course == MessageState.CANCELLED:
                counts.cancelled += 1
            elif course == MessageState.WAITS and not self.takes_waiting:
                counts.waiting += 1
            elif moves.is_too_late(Move.REPLAY, content, now_ms, self.without):
                self._followers.is_sent_again(content, is_late=True)
                counts.expired += 1
            elif references and not await self._can_run(references, has_run=is_done):
                counts.blocked += 1
            elif self._followers.is_sent_again(content):
                counts.followers += 1
            else:
                is_chosen = True
                after = tuple(dict.fromkeys(self._replayed[one] for one in references if one in self._replayed))
                chosen.append((arrival, after))
            if self.fates.awaited:
                self._note(arrival, is_chosen=is_chosen, is_done=is_done)
        return sorted(chosen, key=lambda one: one[0].number)

    def _note(self, arrival: Arrival, *, is_chosen: bool, is_done: bool) -> None:
        """A name refers to the newest task that has it."""
        own_id, group_id = message_id(*arrival.identity), arrival.content.group_id
        for one in self.fates.awaited & {(own_id, group_id), ((arrival.content.task or NO_OPTIONS).name, group_id)}:
            self._is_done[one] = is_done
            self._replayed.pop(one, None)
            if is_chosen:
                self._replayed[one] = own_id

    async def _can_run(self, references: list[Reference], *, has_run: bool) -> bool:
        if has_run or not moves.holds(Move.REPLAY, Property.DEPENDENCIES, self.without):
            return True
        if unknown := [one for one in references if one not in self._is_done]:
            for one, status in zip(unknown, await self.describe(unknown), strict=True):
                self._is_done[one] = status is not None and releases_dependents(status)
        return all(one in self._replayed or self._is_done[one] for one in references)
