"""Decides what an undo brings back, and which promises that would break. It does no I/O.

Model: the first reading of the log notes what became of each message (selection.py), and how messages are related. The
*survey* reads it again and chooses, so that the undo can refuse before it changes anything. A third reading sends.
Invariant: of all arrivals of one send, only the last can come back, and only if no other one still waits.
"""

import enum
import math
from array import array
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Iterator, Sized
from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple

from msgspec.structs import replace

from distribution_manager.admin.operation_log.log_reader import LoggedEntry, MistakeError
from distribution_manager.admin.operation_log.selection import (
    Arrival,
    Counts,
    Courses,
    Marks,
    MessageState,
    Returned,
    again,
    arrivals,
    parents_first,
)
from shadowq.protocol import moves, reruns
from shadowq.protocol.commands import Accept, Content, OutboxMessage, Sent, Settings, ShardKey, Undo
from shadowq.protocol.envelopes import celery_attempt
from shadowq.protocol.history import NO_IDENTITY, Fate, Identity, contents_in
from shadowq.protocol.ids import message_id
from shadowq.protocol.log_pages import Given
from shadowq.protocol.moves import NO_CONSENT, Consent, Move, Property
from shadowq.protocol.tasks import ANY_SHARD_KEY_PREFIX, EXCLUSIVE_KEY_PREFIX, NO_OPTIONS, Action, TaskOptions
from shadowq.text.tables import counted

REMEMBERED_MAX = 2_000_000
"""An undo remembers so many of each kind: groups, names, unique keys, dependencies, and moved or retried tasks."""
DEPENDENTS_NAMED_MAX, EXAMPLES_MAX = 20, 3

InShard = tuple[ShardKey, int]
"""(shard, key of a message)"""


def _check_size(*collections: Sized) -> None:
    if max(map(len, collections)) > REMEMBERED_MAX:
        raise MistakeError(
            f"this undo would have to follow more than {REMEMBERED_MAX:,} groups, keys or related messages: "
            "undo a shorter range at a time, or narrow it with --group or --function"
        )


def _options(arrival: Arrival) -> TaskOptions:
    """A dead letter asks nothing of its queue."""
    return NO_OPTIONS if arrival.is_dead_letter else arrival.content.task or NO_OPTIONS


def _place(arrival: Arrival) -> int:
    command, carried = arrival.command, arrival.carried
    return command.place_of(carried.number) if carried and type(command) is Undo else arrival.key


def _id_before_move(arrival: Arrival) -> Identity | None:
    """Return None unless an operator has brought the message here. What a bridge brings has had no id."""
    command, carried = arrival.command, arrival.carried
    if type(command) is not Accept or carried is None or carried.message_id == NO_IDENTITY:
        return None
    is_moved = command.source.startswith("replay/") or (carried.redriven and not carried.copy)
    return carried.message_id if is_moved else None


def _aliases(logged: LoggedEntry) -> Iterator[tuple[str, str, str]]:
    """Yield the group and name of each send that stored nothing, and the id of the task that it duplicated."""
    stored = {identity for fate, _, identity, _ in logged.events if fate is Fate.ARRIVED}
    for index, outcome in logged.outcomes.items():
        if isinstance(outcome, Sent):
            contents = contents_in(logged.entry.operations[index].command)
            for content, sent in zip(contents, outcome.messages, strict=False):
                if content.task and content.task.name and isinstance(sent, tuple) and sent[1] not in stored:
                    yield content.group_id, content.task.name, message_id(*sent[1])


class Relations:
    """What the first reading learns of how messages are related. An entry may be read more than once."""

    def __init__(self) -> None:
        self.references: set[int] = set()
        """The hashes of (group, id or name) that other tasks depend on."""
        self.undone_groups: set[str] = set()
        self.delivered = defaultdict[ShardKey, Marks](Marks)
        self.last_moves: dict[Identity, tuple[int, InShard]] = {}
        """For each send that a replay, copy, move or redrive has brought: when and as which message it last did."""
        self._first_ids: dict[Identity, Identity] = {}
        self._retries: dict[str, int] = {}

    def send_of(self, arrival: Arrival) -> Identity:
        return self._first_ids.get(arrival.identity, arrival.identity)

    def was_retried(self, content: Content) -> bool:
        """ShadowQ's own transport says so when it deletes the message, but Celery's transport for SQS does not."""
        attempt = celery_attempt(content) if self._retries else None
        return attempt is not None and attempt[1] < self._retries.get(attempt[0], 0)

    def read(self, shard: ShardKey, logged: LoggedEntry) -> None:
        for outcome in logged.outcomes.values():
            for key, _, _ in outcome.messages if isinstance(outcome, Given) else ():
                self.delivered[shard][key] = True
        commands = [one.command for one in logged.entry.operations]
        contents = [one for command in commands for one in contents_in(command)]
        for task_id, retries in filter(None, map(celery_attempt, contents)):
            if retries > self._retries.get(task_id, 0):
                self._retries[task_id] = retries
        tasks = [(one.group_id, one.task) for one in contents if one.task]
        self.references.update(hash((group, name)) for group, options in tasks for name in options.after)
        if any(options.name for _, options in tasks):
            self.references.update(hash((group, original)) for group, _, original in _aliases(logged))
        for arrival in arrivals(logged) if any(type(one) in (Accept, Undo) for one in commands) else ():
            if type(arrival.command) is Undo:
                self.undone_groups.add(arrival.content.group_id)
            elif former_id := _id_before_move(arrival):
                if (first_id := self._first_ids.get(former_id, former_id)) != arrival.identity:
                    self._first_ids[arrival.identity] = first_id
                move = logged.entry.unix_ms, (shard, arrival.key)
                self.last_moves[first_id] = max(move, self.last_moves.get(first_id, move))
        _check_size(self.references, self.undone_groups, self.last_moves, self._retries)


class _Standing(enum.Enum):
    """How a send stands once the undo has ended."""

    RETURNS = enum.auto()
    WAITS = enum.auto()
    MAY_RUN_NOW = enum.auto()
    """It was delivered, and its shard has messages in flight."""
    DEAD_LETTER = enum.auto()
    DONE = enum.auto()
    FAILED = enum.auto()


_IN_QUEUE = _Standing.WAITS, _Standing.MAY_RUN_NOW
_GONE = MessageState.CANCELLED, MessageState.REMOVED, MessageState.DEAD_LETTERED
_STANDINGS: dict[int, _Standing] = {
    MessageState.WAITS: _Standing.WAITS,
    MessageState.ENDED: _Standing.DONE,
    MessageState.DELETED: _Standing.DONE,
    MessageState.DEAD_LETTERED: _Standing.DEAD_LETTER,
}


@dataclass(slots=True)
class _Step:
    """A task that has dependencies, or is one. ``parents`` maps each one's id to the id or name that the task gave."""

    standing: _Standing
    where: InShard
    group: str
    place: int
    parents: dict[str, str]
    may_lack_parents: bool = False
    """It has come back before its dependencies did, and has not run since."""
    twins: tuple[InShard, ...] = ()
    """Copies share an id. If the id has arrived more than once, these are its messages in the queue."""
    was_handled: bool = False
    """A message with this id has been handled, and no later copy will repeat that."""
    has_done_twin: bool = False
    """A message with this id has been handled, and the operator does not doubt that."""


class Wait(NamedTuple):
    """A task has to wait for a dependency that will come back, which the shard knows by ``parent_key``."""

    task_id: str
    parent_id: str
    parent_key: int


@dataclass
class Survey:
    """The second reading, of all shards in the order of time. ``conclude`` ends it.

    ``is_whole``: the shards put FIFO messages back in place, and let dependents wait again.
    ``flying``: the shards that have messages in flight.
    """

    settings: Settings
    courses: dict[ShardKey, Courses]
    relations: Relations
    returned: Returned
    now_ms: int
    flying: set[ShardKey] = field(default_factory=set)
    without: Consent = NO_CONSENT
    is_whole: bool = True

    def __post_init__(self) -> None:
        self.counts = Counts()
        self.seqs: dict[ShardKey, tuple[int, int]] = {}
        """The first and the last entry that has a message to send."""
        self.waits = defaultdict[ShardKey, dict[str, list[Wait]]](dict)
        """By shard and group, this has what the tasks that are in the queue have to wait for again."""
        self.broken: dict[Property, str] = {}
        """This has the reason for each property that cannot hold."""
        self._places = defaultdict[ShardKey, dict[str, array[int]]](dict)
        """By FIFO group, the places that the undo has yet to fill. They are negated, so that the next one is last."""
        self._lacking = {shard for shard, one in self.courses.items() if one.missing}
        self._taken = defaultdict[ShardKey, Marks](Marks)
        self._followers = reruns.Followers()
        self._waiting_sends: set[Identity] = set()
        self._steps: dict[str, _Step] = {}
        self._names: dict[int, tuple[str, InShard | None]] = {}
        """The id of the newest task with each name, and which message that is if it comes back."""
        self._nameless: set[InShard] = set()
        self._unique_keys: dict[int, int] = {}
        """By the hash of group and unique key, this has the place of the first task that comes back with it."""
        self._lost_keys: dict[int, str] = {}
        """By the same hash, this has the id of a waiting task that has taken the key since."""
        self._last_places = defaultdict[_Standing, dict[str, int]](dict)

    def read(self, shard: ShardKey, logged: LoggedEntry) -> None:
        for group, name, original in _aliases(logged) if self.relations.references else ():
            self._note_name(group, name, original, None)
        for arrival in parents_first(list(arrivals(logged))):
            standing = self._choose(shard, arrival, logged.entry.unix_ms)
            if standing is _Standing.RETURNS:
                self.counts.messages += 1
                self._taken[shard][arrival.key] = True
                self.seqs[shard] = self.seqs.get(shard, (logged.entry.seq,))[0], logged.entry.seq
            if self.settings.fifo and standing is not None:
                self._note_place(shard, arrival, standing)
            if self.relations.references or arrival.content.task:
                self._note_task((shard, arrival.key), arrival, standing)
                self._note_unique_key(arrival, standing, logged.entry.unix_ms)
        _check_size(self._steps, self._names, self._unique_keys, self._places[shard])

    def _choose(self, shard: ShardKey, arrival: Arrival, arrived_ms: int) -> _Standing | None:
        """Return None if another arrival tells how the send stands."""
        courses, counts, key = self.courses[shard], self.counts, arrival.key
        course, wanted, send = courses.of(key), courses.wanted, self.relations.send_of(arrival)
        last_move = self.relations.last_moves.get(send)
        is_chosen = courses.is_chosen(arrival)
        counts.operator_deletes += courses.operator_deletes[key] and wanted.takes(arrival.content)
        is_late = is_chosen and not (arrival.is_dead_letter or self.returned.of(shard)[key])
        is_late = is_late and moves.is_too_late(Move.UNDO, arrival.content, self.now_ms, self.without)
        is_sent_again = is_chosen and self._followers.is_sent_again(arrival.content, is_late=is_late)
        if course == MessageState.WAITS:
            self._waiting_sends.update([send] if last_move else ())
            if shard in self.flying and self.relations.delivered[shard][key]:
                return _Standing.MAY_RUN_NOW
        elif (
            self.returned.of(shard)[key]
            or send in self._waiting_sends
            or self.relations.was_retried(arrival.content)
            or (last_move and last_move > (arrived_ms, (shard, key)))
        ):
            counts.returned += is_chosen
            has_left = last_move and self.courses[last_move[1][0]].of(last_move[1][1]) in _GONE
            return _Standing.FAILED if has_left and self._was_handled((shard, key)) else None
        if not is_chosen or (type(arrival.command) is Undo and not wanted.again):
            counts.returned += is_chosen
            return _STANDINGS.get(course, _Standing.FAILED)
        if is_sent_again:
            counts.followers += 1
        elif is_late:
            counts.expired += 1
        else:
            return _Standing.RETURNS
        return _Standing.FAILED

    def _note_place(self, shard: ShardKey, arrival: Arrival, standing: _Standing) -> None:
        group, place, places = arrival.content.group_id, _place(arrival), self._places[shard]
        if standing is _Standing.RETURNS:
            places.setdefault(group, array("q")).append(-place)
        elif group in places or group in self.relations.undone_groups:
            self._note_staying((shard, arrival.key), group, place, standing)

    def _note_staying(self, where: InShard, group: str, place: int, standing: _Standing) -> None:
        """A message that the undo leaves out has been handled all the same, if a consumer has deleted it."""
        is_handled = standing is _Standing.FAILED and self._was_handled(where)
        last = self._last_places[_Standing.DONE if is_handled else standing]
        last[group] = max(place, last.get(group, 0))

    def _was_handled(self, where: InShard) -> bool:
        """Return whether a consumer has deleted the message, and no undo has brought it back."""
        shard, key = where
        return _STANDINGS.get(self.courses[shard].of(key)) is _Standing.DONE and not self.returned.of(shard)[key]

    def _note_task(self, where: InShard, arrival: Arrival, standing: _Standing | None) -> None:
        options, group, task_id = _options(arrival), arrival.content.group_id, message_id(*arrival.identity)
        is_parent = any(hash((group, one)) in self.relations.references for one in (task_id, options.name))
        step = self._steps.get(task_id)
        if step is None and (is_parent or options.after):
            step = self._steps[task_id] = _Step(_Standing.FAILED, where, group, 0, {})
        if step is not None:
            step.parents |= {self._names.get(hash((group, one)), (one,))[0]: one for one in options.after}
            courses, was_handled = self.courses[where[0]], self._was_handled(where)
            step.was_handled |= was_handled and standing is not None
            step.has_done_twin |= was_handled and not courses.is_chosen(arrival)
            if standing is not None:
                if step.standing in _IN_QUEUE and step.where not in step.twins:
                    step.twins += (step.where,)
                if standing in _IN_QUEUE and step.place:
                    step.twins += (where,)
                if step.standing is _Standing.MAY_RUN_NOW and standing is not _Standing.RETURNS:
                    standing = step.standing  # A later copy does not call back the one that a consumer has.
                step.standing, step.where, step.place = standing, where, _place(arrival)
                step.may_lack_parents = bool(options.unmet_unix_ms) and courses.of(arrival.key) != MessageState.DELETED
        returns = standing is _Standing.RETURNS
        is_known = hash((group, options.name)) in self._names
        if options.name and not is_known and (is_parent or returns):
            self._names[hash((group, options.name))] = task_id, where if returns else None
        elif options.name and is_known and (returns or type(arrival.command) is not Undo):
            self._note_name(group, options.name, task_id, where if returns else None)

    def _note_name(self, group: str, name: str, task_id: str, returning: InShard | None) -> None:
        """A name refers to the newest send, so an earlier one comes back without it."""
        former_id, former = self._names.get(hash((group, name)), (task_id, None))
        if former is not None and former_id != task_id:
            self._nameless.add(former)
        self._names[hash((group, name))] = task_id, returning

    def _note_unique_key(self, arrival: Arrival, standing: _Standing | None, arrived_ms: int) -> None:
        """Undone tasks with one key are no duplicates: the queue lets each wait for the one before."""
        unique_key, unique_ms = _options(arrival).unique_key, self.settings.rules.unique_ms
        if not unique_key or unique_key.startswith(ANY_SHARD_KEY_PREFIX):
            return
        scoped = hash((arrival.content.group_id, unique_key))
        is_held = not unique_ms or unique_key.startswith(EXCLUSIVE_KEY_PREFIX) or arrived_ms + unique_ms > self.now_ms
        if standing is _Standing.RETURNS:
            self._unique_keys.setdefault(scoped, _place(arrival))
        elif standing in _IN_QUEUE and is_held and _place(arrival) > self._unique_keys.get(scoped, math.inf):
            self._lost_keys[scoped] = message_id(*arrival.identity)

    # --- conclusions

    def conclude(self) -> None:
        blocked = self._leave_out_blocked()
        for places in self._places.values():
            for group, negated in list(places.items()):
                places[group] = array("q", sorted(one for one in negated if (group, -one) not in blocked))
                if not places[group]:
                    del places[group]
        self._judge_order()
        self._judge_dependents()
        if holders := list(self._lost_keys.values()):
            self.broken[Property.UNIQUE_KEY] = (
                f"waiting tasks ({_examples(holders)}) have taken {counted(len(holders), 'unique key')}"
                " of the tasks to put back, so the same work may be done twice"
            )

    def _standing_of(self, parent_id: str, step: _Step) -> _Standing:
        """A dependency that came before all that was read is done, unless the task may still have waited for it.

        It may also have been purged with the task, if the history lacks the sends of purged messages.
        A task cannot wait for one that a move has put behind it in their FIFO group.
        """
        if (parent := self._steps.get(parent_id)) is None:
            (shard, key), courses = step.where, self.courses[step.where[0]]
            if shard in self._lacking and courses.of(key) == MessageState.PURGED:
                return _Standing.DONE if self.relations.delivered[shard][key] else _Standing.FAILED
            return _Standing.DEAD_LETTER if step.may_lack_parents else _Standing.DONE
        if self.settings.fifo and parent.place > step.place and parent.standing is not _Standing.DONE:
            return _Standing.DONE if parent.has_done_twin else _Standing.FAILED
        return parent.standing

    def _failed_parents(self, step: _Step) -> set[str]:
        """A task can wait for a dead letter's redrive, unless it would hold up its FIFO group."""
        runs = self.settings.rules.on_failed_dependency is Action.RUN or Property.DEPENDENCIES in self.without
        failures = {_Standing.FAILED, _Standing.DEAD_LETTER} if runs or self.settings.fifo else {_Standing.FAILED}
        return {one for one in step.parents if self._standing_of(one, step) in failures}

    def _leave_out_blocked(self) -> set[tuple[str, int]]:
        """Return the group and place of each task that could not run, because a dependency has failed."""
        blocked, count = set[tuple[str, int]](), -1
        runs = self.settings.rules.on_failed_dependency is Action.RUN
        while count < len(blocked) and not runs and moves.holds(Move.UNDO, Property.DEPENDENCIES, self.without):
            count = len(blocked)
            for step in self._steps.values():
                if step.standing is _Standing.RETURNS and self._failed_parents(step):
                    step.standing, self._taken[step.where[0]][step.where[1]] = _Standing.FAILED, False
                    blocked.add((step.group, step.place))
                    self._note_staying(step.where, step.group, step.place, step.standing)
        self.counts.blocked, self.counts.messages = len(blocked), self.counts.messages - len(blocked)
        return blocked

    def _judge_order(self) -> None:
        first = {group: place for shard in self._places for group, place in self.next_places(shard).items()}
        for standing, reason in self._reasons("a later message"):
            last = self._last_places[standing]
            if groups := [group for group, place in first.items() if last.get(group, 0) > place]:
                text = reason.format(f"in {counted(len(groups), 'group')} ({_examples(groups)})")
                self.broken.setdefault(Property.ORDER, text)

    def _judge_dependents(self) -> None:
        dependents = defaultdict[_Standing, list[str]](list)
        for task_id, step in self._steps.items():
            for shard, key in step.twins:
                if waits := [one._replace(task_id=str(key)) for one in self._waits_of(task_id)]:
                    self.waits[shard].setdefault(step.group, []).extend(waits)
            if step.standing is _Standing.RETURNS:
                parents = self._unmet_parents(step)
                self.counts.awaiting_redrive += any(
                    self._standing_of(one, step) is _Standing.DEAD_LETTER for one in parents
                )
            elif waits := self._waits_of(task_id):
                is_done = step.was_handled and step.standing not in _IN_QUEUE
                dependents[_Standing.DONE if is_done else step.standing].append(task_id)
                if not is_done:  # A dead letter or a moved task may return.
                    self.waits[step.where[0]].setdefault(step.group, []).extend(waits)
        self.counts.dependents = len(dependents[_Standing.DONE])
        self.counts.dependent_ids = dependents[_Standing.DONE][:DEPENDENTS_NAMED_MAX]
        for standing, reason in self._reasons("a task that depends on them"):
            if ids := dependents[standing]:
                self.broken.setdefault(Property.DEPENDENCIES, reason.format(f"({len(ids)} in all: {_examples(ids)})"))

    def _reasons(self, what: str) -> Iterator[tuple[_Standing, str]]:
        """Yield each standing that a message must not have if it follows one that returns, with the refusal's text."""
        yield _Standing.DONE, f"the messages would run too late, since {what} has been handled {{}}"
        yield _Standing.MAY_RUN_NOW, f"{what} may be in flight {{}}: pause the queue, and wait until none is"
        if not self.is_whole:
            yield _Standing.WAITS, f"{what} waits {{}}, and would run first until you run shadowq upgrade --finish"

    def _unmet_parents(self, step: _Step) -> list[str]:
        failed = self._failed_parents(step)
        return [one for one in step.parents if one not in failed and self._standing_of(one, step) is not _Standing.DONE]

    def _waits_of(self, task_id: str) -> list[Wait]:
        step = self._steps.get(task_id)
        returning = [one for one in step.parents if self._standing_of(one, step) is _Standing.RETURNS] if step else []
        return [Wait(task_id, one, self._steps[one].where[1]) for one in returning]

    # --- the third reading

    def next_places(self, shard: ShardKey) -> dict[str, int]:
        """Return the first place that each FIFO group still lacks."""
        return {group: -places[-1] for group, places in self._places[shard].items()}

    def fill(self, shard: ShardKey, group: str, place: int) -> int:
        """Note that a FIFO group gets the message of this place. Return the next one that it lacks, or 0."""
        places = self._places[shard][group]
        if (at := bisect_left(places, -place)) < len(places) and places[at] == -place:
            del places[at]
        return -places[-1] if places else 0

    def messages(self, shard: ShardKey, logged: LoggedEntry, now_ms: int) -> Iterator[tuple[OutboxMessage, int]]:
        """Yield the messages of this entry that come back, each with its place."""
        for arrival in parents_first(list(arrivals(logged))):
            if self._taken[shard][arrival.key]:
                message = partial(OutboxMessage, arrival.key, arrival.identity, sent_ms=now_ms, target="")
                if arrival.carried and arrival.is_dead_letter:
                    yield message(arrival.content, source=arrival.carried.source), _place(arrival)
                else:
                    yield message(self._content(shard, arrival, logged.entry.unix_ms, now_ms)), _place(arrival)

    def waits_in(self, messages: list[OutboxMessage]) -> list[Wait]:
        """Return what these have to wait for besides each other. A dependency may be later in the log."""
        numbers = {one.number for one in messages}
        tasks = [one for one in messages if not one.source] if self._steps else []
        waits = ((one.number, wait) for one in tasks for wait in self._waits_of(message_id(*one.message_id)))
        return [one for key, one in waits if one.parent_key not in numbers or self._follows(one.parent_id, key)]

    def _follows(self, parent_id: str, key: int) -> bool:
        """Whether a FIFO task arrives ahead of this dependency. It would fail if its options named that one."""
        parent = self._steps.get(parent_id) if self.settings.fifo and self.is_whole else None
        return parent is not None and parent.standing is _Standing.RETURNS and parent.where[1] > key

    def _content(self, shard: ShardKey, arrival: Arrival, arrived_ms: int, now_ms: int) -> Content:
        """Consent costs a task only what cannot hold for it."""
        options, step = _options(arrival), self._steps.get(message_id(*arrival.identity)) if self._steps else None
        awaits_absent = self.settings.rules.status_ms > 0 or (self.is_whole and options.unmet_unix_ms > 0)
        # A queue without statuses knows the tasks of one batch only by their names.
        unmet = [one for one in self._unmet_parents(step) if not self._follows(one, arrival.key)] if step else []
        after = tuple(one if awaits_absent else step.parents[one] for one in unmet) if step else ()
        lost = {
            Property.DEADLINE: moves.is_too_late(Move.UNDO, arrival.content, now_ms),
            Property.UNIQUE_KEY: hash((arrival.content.group_id, options.unique_key)) in self._lost_keys,
        }
        redo = partial(again, Move.UNDO, arrival, arrived_ms, now_ms, queue_delay_ms=self.settings.delay_ms)
        content = redo(after=after, without=frozenset(filter(lost.get, self.without)), awaits_absent=awaits_absent)
        if content.task and (shard, arrival.key) in self._nameless:
            return replace(content, task=replace(content.task, name=""))
        return content


def _examples(texts: list[str]) -> str:
    return ", ".join(texts[:EXAMPLES_MAX]) + ", ..." * (len(texts) > EXAMPLES_MAX)
