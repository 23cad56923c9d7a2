"""Chooses from a shard's log the messages that an undo or a replay puts back. It does no I/O.

Model: a first reading of the log notes what became of each message, in one byte for each key. A second reading meets
the messages' arrivals again, in their order, and takes those that are wanted.
Invariant: an undo takes a deletion only if no Undo in the log has brought it back.
"""

import enum
from bisect import bisect_right
from collections import defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from typing import NamedTuple

import msgspec
from msgspec.structs import astuple, replace

from distribution_manager.admin.operation_log.log_reader import LoggedEntry
from distribution_manager.service.causes import function_of
from shadowq.protocol import commands, moves, reruns
from shadowq.protocol.browsing import Filter
from shadowq.protocol.commands import Content, Heading, Operation, OutboxMessage, Published, ShardKey, Undo
from shadowq.protocol.history import BY_OPERATOR, PURGE_JOB, Fate, Identity, is_wanted
from shadowq.protocol.log_pages import Given, Repeated, Taken
from shadowq.protocol.moves import NO_CONSENT, Consent, Move
from shadowq.protocol.prerelease import sent_id
from shadowq.protocol.tasks import NO_OPTIONS, Phase

PLACE_BITS = 12
"""A message's number is its entry's seq, its operation's place and its own place. Each place has this many bits."""
KEYS_PER_PAGE = 4_096
REFERENCES_MAX = 1_000_000
"""A replay remembers so many ids and names of tasks."""


class Arrival(NamedTuple):
    """A message that came into the queue. ``key`` is 0 before version 6. ``carried`` is it as another queue sent it."""

    number: int
    key: int
    identity: Identity
    content: Content
    heading: Heading | None
    command: commands.Command
    carried: OutboxMessage | None = None

    @property
    def is_dead_letter(self) -> bool:
        """An undeliverable copy is one too, although every copy counts as ``redriven``."""
        return bool((carried := self.carried) and carried.source and (carried.copy or not carried.redriven))


class Counts(msgspec.Struct):
    """``messages`` are put back, or would be. The others are left out: shadowq/admin/log.py describes them."""

    messages: int = 0
    left_out: int = 0
    purges: int = 0
    waiting: int = 0
    cancelled: int = 0
    expired: int = 0
    blocked: int = 0
    followers: int = 0
    returned: int = 0
    missing: int = 0
    dependents: int = 0
    dependent_ids: list[str] = []
    operator_deletes: int = 0
    awaiting_redrive: int = 0


def arrivals(logged: LoggedEntry, counts: Counts | None = None) -> Iterator[Arrival]:
    """Yield the messages that this entry brought into the queue. ``counts`` gets those that it refused or knew."""
    keys = defaultdict[Identity, list[int]](list)
    for fate, key, identity, _ in reversed(logged.events):
        if fate is Fate.ARRIVED:
            keys[identity].append(key)
    for index, operation in enumerate(logged.entry.operations):
        number = (logged.entry.seq << 2 * PLACE_BITS) + (index << PLACE_BITS)
        for place, (is_new, identity, content, carried) in enumerate(_offered(logged, index)):
            if not (is_new if logged.happened is None else is_new is not False and keys[identity]):
                if counts is not None and type(operation.command) is not Undo:
                    counts.left_out += 1
                continue
            heading, plain = carried.heading if carried else None, content
            if isinstance(content, Published):
                heading, plain = content.heading, Content(*astuple(content)[: len(Content.__struct_fields__)])
            key = keys[identity].pop() if logged.happened else 0
            yield Arrival(number + place, key, identity, plain, heading, operation.command, carried)


def _offered(logged: LoggedEntry, index: int) -> Iterator[tuple[bool | None, Identity, Content, OutboxMessage | None]]:
    """Each begins with whether the outcome says that it was stored. None: only the events can tell."""
    entry, outcome = logged.entry, logged.outcomes.get(index)
    operation = entry.operations[index]
    command = operation.command

    def is_stored(place: int, identity: Identity) -> bool:
        sent = outcome.messages[place] if isinstance(outcome, commands.Sent) else None
        return outcome is None or (isinstance(sent, tuple) and sent[1] == identity)

    if isinstance(command, commands.Send | commands.Recur):
        for place, content in enumerate(command.messages):
            yield is_stored(place, identity := sent_id(entry, operation, place)), identity, content, None
    elif isinstance(command, commands.AcceptRows):
        for place, row in enumerate(command.messages):
            yield is_stored(place, row.message_id), row.message_id, row.content, row
    elif isinstance(command, commands.Accept):
        session, is_void = entry.sessions[operation.session].id, isinstance(outcome, Repeated | commands.Refused)
        for place, moved in enumerate(command.messages):
            is_skipped = isinstance(outcome, Taken) and place < outcome.skipped
            is_new = None if is_skipped and logged.happened else not (is_void or is_skipped)
            yield is_new, moved.id_at_target(session, operation.counter, place), moved.content, moved


def again(
    move: Move,
    arrival: Arrival,
    arrived_ms: int,
    now_ms: int,
    *,
    queue_delay_ms: int,
    after: tuple[str, ...] = (),
    without: Consent = NO_CONSENT,
    awaits_absent: bool = True,
) -> Content:
    """Return the content with which it comes back. It waits for the ids ``after``, and until it was due at first.

    ``awaits_absent``: it also waits for dependencies that are unknown, or dead letters.
    """
    content, options, carried = arrival.content, arrival.content.task or NO_OPTIONS, arrival.carried
    delay_ms = queue_delay_ms if content.delay_ms is None else content.delay_ms
    is_sent = carried is None or carried.copy or type(arrival.command) is commands.AcceptRows
    delay_ms = max(options.delay_ms, delay_ms) * is_sent  # A queue delays nothing that is moved or put back.
    due_ms = max(arrived_ms + delay_ms, options.delay_until_unix_ms)
    due_ms = due_ms if due_ms > max(now_ms, arrived_ms) else 0
    if content.task is not None or due_ms or after:
        options = moves.as_of(options, due_ms, after, now_ms if after and awaits_absent else 0)
        content = replace(content, task=moves.carry(move, options, without))
    if not moves.holds(move, moves.Property.DEADLINE, without):
        content = reruns.without_missed_deadline(content, now_ms)
    return reruns.marked(content, now_ms)


class MessageState(enum.IntEnum):
    """What a reading knows of a message."""

    UNKNOWN = 0
    WAITS = 1
    ENDED = 2
    CANCELLED = 3
    REMOVED = 4
    DEAD_LETTERED = 5
    DELETED = 6
    """This and PURGED mean that the undo's times and consumer match. Otherwise the message has ENDED, or is REMOVED."""
    PURGED = 7
    """A message that an operator has deleted counts as purged if the undo asks for those: it has not run either."""


class Marks:
    """One byte for each key."""

    def __init__(self) -> None:
        self._pages = defaultdict[int, bytearray](lambda: bytearray(KEYS_PER_PAGE))

    def __getitem__(self, key: int) -> int:
        page = self._pages.get(key // KEYS_PER_PAGE)
        return page[key % KEYS_PER_PAGE] if page else 0

    def __setitem__(self, key: int, mark: int) -> None:
        self._pages[key // KEYS_PER_PAGE][key % KEYS_PER_PAGE] = mark


class Wanted(NamedTuple):
    """Which deletions an undo takes. ``again`` includes those of messages that an undo has brought."""

    since_ms: int = 0
    until_ms: int = 0
    consumer: str = ""
    filter: Filter = Filter()
    function: str = ""
    again: bool = False
    operator_deletes: bool = False

    def takes(self, content: Content) -> bool:
        return is_wanted(content, self.filter) and (not self.function or self.function == function_of(content))

    def names(self, *consumers: str) -> bool:
        """A consumer is written as KEY@ADDRESS/WORKER, and whole parts name it too. A worker may have @ and /."""
        parts = f"/{self.consumer}/".replace("@", "/")
        return any(parts in f"/{one}/".replace("@", "/") for one in consumers)


@dataclass
class Courses:
    """The first reading. ``missing`` counts the deletions in the range for which it lacks the arrival or the caller.

    An earlier start may find them: at the arrival of ``missing_key``, or for a purge at ``missing_ms``. All that the
    queue held at the first wanted deletion has arrived since ``held_ms``. ``begun_ms`` is the time of an upgrade in the
    range, before which the log has no events.
    """

    wanted: Wanted = field(default_factory=Wanted)
    missing: int = 0
    missing_key: int | None = None
    missing_ms: int | None = None
    held_ms: int | None = None
    begun_ms: int = 0
    found: int = 0
    operator_deletes: Marks = field(default_factory=Marks)
    """An operator has deleted these messages in the range, and the undo does not ask for them."""
    has_operator_deletes: bool = False
    _marks: Marks = field(default_factory=Marks)
    _purges: list[tuple[int, MessageState]] = field(default_factory=list)
    _waiting: int = 0
    _deliveries: Marks = field(default_factory=Marks)
    """This has the last delivery of each message to the wanted consumer."""

    def of(self, key: int) -> int:
        course, later = self._marks[key], bisect_right(self._purges, (key, MessageState.PURGED))
        return self._purges[later][1] if course == MessageState.WAITS and later < len(self._purges) else course

    def is_chosen(self, arrival: Arrival) -> bool:
        """Return whether the undo asks for this message."""
        return self.of(arrival.key) >= MessageState.DELETED and self.wanted.takes(arrival.content)

    def read(self, logged: LoggedEntry) -> None:
        wanted, time_ms = self.wanted, logged.entry.unix_ms
        in_range = wanted.since_ms <= time_ms <= wanted.until_ms
        deletes = logged.deletes() if wanted.consumer else {}
        if wanted.consumer:
            self._note_holders(logged)
        purged = _purged_by_operator(logged)
        for fate, key, _, detail in logged.events:
            if fate is Fate.ARRIVED:
                self._marks[key], self._waiting = MessageState.WAITS, self._waiting + 1
            elif fate is Fate.DELETED:
                is_meant = in_range and self._may_be_by_consumer(logged, key, detail, deletes.get(key))
                if detail == BY_OPERATOR:
                    self._note_operator_delete(key, is_meant=is_meant, is_purge=key in purged)
                else:
                    self._end(key, MessageState.DELETED if is_meant else MessageState.ENDED)
            elif fate is Fate.CANCELLED:
                self._end(key, MessageState.CANCELLED)
            elif fate is Fate.REMOVED:
                self._end(
                    key, MessageState.DEAD_LETTERED if detail == Phase.DEAD_LETTERED.text else MessageState.REMOVED
                )
            elif fate is Fate.PURGED and logged.happened:
                self._purge(key, int(detail), logged.happened.oldest_ms, is_wanted=in_range and not wanted.consumer)
            elif fate is Fate.BEGUN and time_ms >= wanted.since_ms:
                self.begun_ms = time_ms
        if self.held_ms is None and (self.found or self.has_operator_deletes) and logged.happened:
            self.held_ms = logged.happened.oldest_ms

    def _note_operator_delete(self, key: int, *, is_meant: bool, is_purge: bool) -> None:
        is_taken = is_meant and (is_purge or self.wanted.operator_deletes)
        self.has_operator_deletes |= is_meant
        self.operator_deletes[key] = is_meant and not is_taken
        spared = MessageState.REMOVED if is_purge else MessageState.CANCELLED
        self._end(key, MessageState.PURGED if is_taken else spared)

    def _end(self, key: int, course: MessageState) -> None:
        if (before := self._marks[key]) > MessageState.WAITS:  # A task that is cancelled while it runs leaves later.
            return
        self._marks[key], self._waiting = course, self._waiting - (before == MessageState.WAITS)
        self.found += course >= MessageState.DELETED
        if course >= MessageState.DELETED and before == MessageState.UNKNOWN:
            self.missing, self.missing_key = self.missing + 1, min(key, self.missing_key or key)

    def _purge(self, below_key: int, count: int, oldest_ms: int, *, is_wanted: bool) -> None:
        if not self._purges or self._purges[-1][0] < below_key:
            self._purges.append((below_key, MessageState.PURGED if is_wanted else MessageState.REMOVED))
        self.found += count * is_wanted
        if is_wanted and count > self._waiting:
            self.missing += count - self._waiting
            self.missing_ms = oldest_ms if self.missing_ms is None else self.missing_ms
        self._waiting = 0

    def _note_holders(self, logged: LoggedEntry) -> None:
        """A worker's name may only be in the receive that gave it the handle."""
        for index, operation in enumerate(logged.entry.operations):
            command, outcome = operation.command, logged.outcomes.get(index)
            if isinstance(command, commands.Receive) and isinstance(outcome, Given):
                for key, delivery, _ in outcome.messages if self.wanted.names(command.consumer) else ():
                    self._deliveries[key] = _mark_of(delivery)

    def _may_be_by_consumer(self, logged: LoggedEntry, key: int, holder: str, delete: Operation | None) -> bool:
        """If the reading lacks the message's arrival, it may lack its receive too."""
        if not self.wanted.consumer or self._marks[key] == MessageState.UNKNOWN:
            return True
        if delete is None or not isinstance(delete.command, commands.Delete):
            return self.wanted.names(holder)
        has_its_handle = self._deliveries[key] == _mark_of(dict(delete.command.handles)[key])
        is_named = has_its_handle or self.wanted.names(logged.caller_of(delete))
        if not is_named and delete.caller and delete.caller not in logged.callers:
            self.missing += 1
        return is_named


def _purged_by_operator(logged: LoggedEntry) -> set[int]:
    repairs = (one.command for one in logged.entry.operations if isinstance(one.command, commands.Repair))
    return {key for repair in repairs if repair.job.startswith(PURGE_JOB) for key, _ in repair.handles}


def _mark_of(delivery: int) -> int:
    return delivery % 255 + 1


class Returned:
    """What the Undos in a queue's logs have brought back. ``seen`` is how far each of those logs was read."""

    def __init__(self) -> None:
        self._keys = defaultdict[str, Marks](Marks)
        self.seen: dict[ShardKey, int] = {}

    def of(self, shard: ShardKey) -> Marks:
        """Only the shard's number counts: a restored queue has the log of one with another id."""
        return self._keys[shard.partition("/")[2]]

    def read(self, shard: ShardKey, logged: LoggedEntry) -> None:
        self.seen[shard] = max(logged.entry.seq, self.seen.get(shard, 0))
        for index, operation in enumerate(logged.entry.operations):
            command, outcome = operation.command, logged.outcomes.get(index)
            if isinstance(command, Undo) and isinstance(outcome, commands.Reached):
                for message in command.messages:
                    self.of(command.source)[message.number] = True


def parents_first(found: list[Arrival]) -> Iterable[Arrival]:
    """In a standard queue, a task may name a later one of the batch that sent it. All others keep their order."""
    named = {
        (one.number >> PLACE_BITS, one.content.group_id, one.content.task.name): one
        for one in found
        if one.content.task and one.carried is None
    }
    ordered: dict[int, Arrival] = {}

    def add(one: Arrival) -> None:
        for name in (one.content.task or NO_OPTIONS).after:
            if parent := named.pop((one.number >> PLACE_BITS, one.content.group_id, name), None):
                add(parent)
        ordered.setdefault(one.number, one)

    for one in found:
        add(one)
    return ordered.values()
