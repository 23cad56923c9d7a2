"""``POST /admin/undo``: puts the messages that were deleted or purged between two times back into their queue.

Model: undo_plan.py chooses them, and the queue's own log says which are back already. So an undo has no id and no
state: the same request again does the rest. Consumers may go on meanwhile, so the undo first closes the groups whose
order it has to keep, and then checks once more that nothing has overtaken its messages.
Invariant: a shard takes an Undo only if its sender has seen all earlier ones. So each deletion is undone once.
"""

from collections import defaultdict
from collections.abc import AsyncIterator, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from itertools import batched
from typing import cast

from aiohttp import web
from msgspec.structs import asdict, replace

from distribution_manager.access.principals import INTERNAL, Principal
from distribution_manager.admin.handlers import Handlers, refuse_topic
from distribution_manager.admin.operation_log.batches import Batches, until_answered
from distribution_manager.admin.operation_log.log_api import (
    LOG_ERRORS,
    Lines,
    author,
    filter_in,
    lines,
    numbers_in,
)
from distribution_manager.admin.operation_log.log_reader import (
    CLOCKS_APART_MS_MAX,
    IncompleteError,
    LoggedEntry,
    LogReader,
    MistakeError,
    holding,
    require_history,
)
from distribution_manager.admin.operation_log.selection import Courses, MessageState, Returned, Wanted
from distribution_manager.admin.operation_log.undo_plan import Relations, Survey, Wait
from distribution_manager.admin.route_dispatch import Call, handles
from distribution_manager.core.etcd.records import QueueMetadata
from distribution_manager.core.limits import MESSAGES_PER_ACCEPT_MAX
from distribution_manager.core.queue_config.queue_attributes import settings_of
from distribution_manager.service.errors import OperationRefusedError
from distribution_manager.service.queue_service import QueueService
from distribution_manager.service.results import RefusalReason
from shadowq.admin import routes
from shadowq.admin.log import NOTHING_PUT_BACK, ReplayLine, UndoQuery
from shadowq.protocol import moves, versions
from shadowq.protocol.commands import OutboxMessage, Reached, ShardKey, Undo
from shadowq.protocol.errors import RejectedError
from shadowq.protocol.history import UNDO_HOLD_MS, Fate, needle_for_key
from shadowq.protocol.log_pages import Given
from shadowq.protocol.moves import NO_CONSENT, Consent, Move
from shadowq.telemetry.logs import time_text

RENEW_MS, LAPSED_MS = UNDO_HOLD_MS // 4, 3 * UNDO_HOLD_MS // 4
"""A shard with closed groups gets an Undo every RENEW_MS. After LAPSED_MS without one, it may be about to open them."""
BEFORE_ALL = 1
"""A group that is closed behind this place delivers nothing."""


class UndoApi(Handlers):
    @handles(routes.UNDO, {**LOG_ERRORS, moves.ConsentError: (400, "{}")})
    async def handle(self, call: Call[UndoQuery]) -> web.StreamResponse:
        query = call.query
        refuse_topic(query["queue"])
        queue, numbers = self._known_queue(query["queue"]), numbers_in(query, "since_ms", "until_ms", "rate")
        require_history(queue)
        since_ms, until_ms, rate = numbers
        until_ms = min(until_ms or self._queues.unix_ms, self._queues.unix_ms)
        if since_ms > until_ms:
            raise MistakeError("the range begins in the future, or after its end")
        consumer, function, again = query.get("consumer", ""), query.get("function", ""), query.get("again") == "1"
        operator_deletes = query.get("operator_deletes") == "1"
        wanted = Wanted(since_ms, until_ms, consumer, filter_in(query), function, again, operator_deletes)
        without = moves.consent_in(query.get("without", ""), Move.UNDO)
        readers = {shard: LogReader(self._core, self._peers, shard) for shard in queue.shard_keys}
        async with lines(call.request) as out, holding(*readers.values()):
            await out.write({"type": "replay", "since_ms": since_ms, "until_ms": until_ms})
            undo = _Undo(self._queues, queue, readers, out, accepts_gaps=query.get("partial") == "1", author=author())
            undo.without, undo.is_whole = without, self._core.env.version >= versions.WHOLE_MOVES
            await undo.run(wanted, rate, dry_run="dry_run" in query)
        return out.response


async def _by_time(logs: Mapping[ShardKey, AsyncIterator[LoggedEntry]]) -> AsyncIterator[tuple[ShardKey, LoggedEntry]]:
    heads, lacking = dict[ShardKey, LoggedEntry](), list(logs)
    while True:
        for shard in lacking:
            with suppress(StopAsyncIteration):
                heads[shard] = await anext(logs[shard])
        if not heads:
            return
        lacking = [min(heads, key=lambda one: heads[one].entry.unix_ms)]
        yield lacking[0], heads.pop(lacking[0])


@dataclass
class _Range:
    """The wanted deletions, and all that is related to them, have their arrivals after ``after_seq``."""

    courses: Courses
    after_seq: int
    end_seq: int


@dataclass
class _Undo:
    """``is_whole``: see Survey. ``put_back`` counts the messages that this undo is known to have stored."""

    queues: QueueService
    queue: QueueMetadata
    readers: dict[ShardKey, LogReader]
    out: Lines[ReplayLine]
    accepts_gaps: bool
    author: Principal = INTERNAL
    without: Consent = NO_CONSENT
    is_whole: bool = True
    put_back: int = 0

    def __post_init__(self) -> None:
        self._ranges: dict[ShardKey, _Range] = {}
        self._relations, self._returned = Relations(), Returned()
        self._flying: set[ShardKey] = set()
        self._horizon_ms = self._missing = self._found = self._offered = 0
        self._unanswered: list[Undo] = []
        self._closed = defaultdict[ShardKey, set[str]](set)
        self._renewed_ms: dict[ShardKey, int] = {}

    async def run(self, wanted: Wanted, rate: int, *, dry_run: bool) -> None:
        """Raises ConsentError before any message has changed, and IncompleteError unless gaps are accepted."""
        for shard in self.readers:
            await self._find_range(shard, wanted)
        survey = await self._survey()
        if not (dry_run or self._refusals(survey)) and await self._close_groups(survey):
            survey = await self._survey()
        counts, refusals = survey.counts, self._refusals(survey)
        if not dry_run:
            if not refusals:
                await self._bring_back(survey, rate)
            for shard, groups in self._closed.items():
                await self._set_closed(shard, dict.fromkeys(groups, 0))
            if refusals:
                raise moves.ConsentError(NOTHING_PUT_BACK + "; ".join(refusals))
            self._missing += counts.messages - self._offered
            counts.returned, counts.messages = counts.returned + self._offered - self.put_back, self.put_back
        horizon_ms = max(self._horizon_ms, *(one.gap_until_ms for one in self.readers.values()))
        end = {"type": "end", "horizon_ms": horizon_ms, "refusals": refusals, **asdict(counts)}
        await self.out.write(cast("ReplayLine", end | {"missing": self._missing}))

    def _refusals(self, survey: Survey) -> list[str]:
        refusals = []
        for promise, reason in survey.broken.items():
            try:
                moves.refuse(Move.UNDO, promise, self.without, reason)
            except moves.ConsentError as error:
                refusals.append(str(error))
        return refusals

    # --- reading

    async def _end_seq(self, shard: ShardKey) -> int:
        """All that was acknowledged is in the entries up to this one."""
        summary = await self.queues.summarize(self.queue, shard)
        self._flying = self._flying | {shard} if summary.in_flight else self._flying - {shard}
        return summary.seq

    async def _entries(self, shard: ShardKey, after_seq: int, end_seq: int) -> AsyncIterator[LoggedEntry]:
        async for logged in self.readers[shard].between(after_seq, end_seq, accepts_gaps=self.accepts_gaps):
            yield logged
            await self._keep_up()

    async def _keep_up(self) -> None:
        """Tell the operator and the shards that the undo goes on."""
        await self.out.now_and_then(lambda: {"type": "progress", "messages": self.put_back, "found": self._found})
        for shard, groups in self._closed.items():
            if groups and self.queues.unix_ms - self._renewed_ms[shard] >= RENEW_MS:
                await until_answered(partial(self._execute, shard))

    async def _find_range(self, shard: ShardKey, wanted: Wanted) -> None:
        """Read what became of the shard's messages, from as early on as that takes.

        The home shard must come first. In a standard queue it has all Undos, so its horizon counts for the others.
        """
        reader, end_seq = self.readers[shard], await self._end_seq(shard)
        extent = await reader.extent(since_ms=max(1, wanted.since_ms - CLOCKS_APART_MS_MAX))
        wanted = self._within(wanted, max(extent.horizon_ms, 0 if self.queue.fifo else self._horizon_ms))
        after_seq, read_after = extent.after_seq, end_seq + 1
        while after_seq < read_after:
            found = self._ranges[shard] = _Range(courses := Courses(wanted), after_seq, after_seq)
            await self._read_on(shard, end_seq)
            self._within(wanted, courses.begun_ms)
            after_seq, read_after = max(await self._needed_after(shard, found), extent.begins_seq), after_seq
        if (missing := courses.missing) and not self.accepts_gaps:
            start = time_text(extent.horizon_ms / 1000) if extent.horizon_ms else "the upgrade to version 6"
            lacked = "sends or consumers" if wanted.consumer else "sends"
            raise IncompleteError(
                f"the history begins at {start}, and lacks the {lacked} of deleted messages ({missing})"
            )
        self._within(wanted, reader.gap_until_ms)
        reader.held_after = found.after_seq
        self._missing, self._found = self._missing + missing, self._found + courses.found

    async def _needed_after(self, shard: ShardKey, read: _Range) -> int:
        """Return where to start reading. A message that came twice, or left out of turn, is related to earlier ones."""
        reader, courses, seqs = self.readers[shard], read.courses, [read.after_seq]
        if courses.missing_key is not None:
            found = await reader.find([needle_for_key(Fate.ARRIVED, courses.missing_key)])
            seqs.append(found[-1] - 1 if found else 0)
        moved = (key for _, (there, key) in self._relations.last_moves.values() if there == shard)
        came_again = courses.wanted.again or any(courses.of(key) >= MessageState.DELETED for key in moved)
        held_ms = courses.held_ms if came_again or courses.has_operator_deletes else None
        if times_ms := [one for one in (courses.missing_ms, held_ms) if one is not None]:
            seqs.append((await reader.extent(since_ms=max(1, min(times_ms)))).after_seq)
        return min(seqs)

    def _within(self, wanted: Wanted, horizon_ms: int) -> Wanted:
        if horizon_ms <= wanted.since_ms:
            return wanted
        if not self.accepts_gaps:
            raise IncompleteError.before(self.queue.name, horizon_ms)
        self._horizon_ms = max(self._horizon_ms, horizon_ms)
        return wanted._replace(since_ms=horizon_ms)

    async def _read_on(self, shard: ShardKey, end_seq: int) -> bool:
        """Extend the first reading. Return whether anything was delivered in the new part."""
        read, has_delivered = self._ranges[shard], False
        self._returned.seen.setdefault(shard, end_seq)
        async for logged in self._entries(shard, read.end_seq, end_seq):
            read.courses.read(logged)
            self._relations.read(shard, logged)
            self._returned.read(shard, logged)
            has_delivered |= any(isinstance(one, Given) and one.messages for one in logged.outcomes.values())
        read.end_seq = end_seq
        return has_delivered

    async def _survey(self) -> Survey:
        courses = {shard: one.courses for shard, one in self._ranges.items()}
        settings, now_ms = settings_of(self.queue), self.queues.unix_ms
        survey = Survey(
            settings, courses, self._relations, self._returned, now_ms, self._flying, self.without, self.is_whole
        )
        if any(one.found or one.has_operator_deletes for one in courses.values()):
            logs = {shard: self._entries(shard, one.after_seq, one.end_seq) for shard, one in self._ranges.items()}
            async for shard, logged in _by_time(logs):
                survey.read(shard, logged)
        survey.conclude()
        self._found = survey.counts.messages
        return survey

    # --- changing

    async def _close_groups(self, survey: Survey) -> bool:
        """Return whether a message may have overtaken the undo since the survey."""
        has_delivered = False
        for shard in self.readers if self.is_whole else ():
            if places := dict.fromkeys(survey.waits[shard], BEFORE_ALL) | survey.next_places(shard):
                await self._set_closed(shard, places)
                has_delivered |= await self._read_on(shard, await self._end_seq(shard))
        return has_delivered

    async def _set_closed(self, shard: ShardKey, places: Mapping[str, int]) -> None:
        for some in batched(places.items(), MESSAGES_PER_ACCEPT_MAX, strict=False):
            await until_answered(partial(self._execute, shard, awaited=dict(some)))
            await self._keep_up()

    async def _bring_back(self, survey: Survey, rate: int) -> None:
        for shard, by_group in survey.waits.items() if self.is_whole else ():
            waits = (wait for some in by_group.values() for wait in some)
            for some in batched(waits, MESSAGES_PER_ACCEPT_MAX, strict=False):
                await until_answered(partial(self._execute, shard, waits=some))
                await self._keep_up()
            await self._set_closed(shard, {} if self.queue.fifo else dict.fromkeys(by_group, 0))
        for shard, (first_seq, last_seq) in survey.seqs.items():
            places: dict[int, int] = {}
            batches = Batches(partial(self._send, survey, shard, places), rate)
            async for logged in self._entries(shard, first_seq - 1, last_seq):
                for message, place in survey.messages(shard, logged, self.queues.unix_ms):
                    await batches.add(message)
                    places |= {message.number: place} if self.queue.fifo and place != message.number else {}
                    await self._keep_up()
            await batches.flush()

    async def _send(
        self, survey: Survey, origin: ShardKey, places: dict[int, int], messages: list[OutboxMessage]
    ) -> None:
        """``places`` has the old places of this batch's messages: see Undo."""
        awaited = {
            one.content.group_id: survey.fill(origin, one.content.group_id, places.get(one.number, one.number))
            for one in (messages if self.queue.fifo else ())
        }
        await self._execute(origin, messages, places=dict(places), awaited=awaited, waits=survey.waits_in(messages))
        self._offered += len(messages)
        places.clear()

    async def _execute(
        self,
        origin: ShardKey,
        messages: Iterable[OutboxMessage] = (),
        *,
        places: dict[int, int] | None = None,
        awaited: dict[str, int] | None = None,
        waits: Iterable[Wait] = (),
    ) -> None:
        """Leave out what is back already. Only the home shard of a standard queue is certain to stay open."""
        target, is_back = origin if self.queue.fifo else self.queue.home, self._returned.of(origin)
        while True:
            if self._unanswered:
                await self._catch_up(target)
            began_ms = self.queues.unix_ms
            if self._closed[target] and began_ms - self._renewed_ms[target] > LAPSED_MS:
                raise RejectedError("the undo was held up for so long that other messages may have overtaken it")
            command = Undo(
                origin, [one for one in messages if not is_back[one.number]], seen_seq=self._returned.seen[target]
            )
            if self.is_whole:
                pending = [(one.task_id, one.parent_id) for one in waits if not is_back[one.parent_key]]
                command = replace(command, places=places or {}, awaited=awaited or {}, waits=pending)
            self._unanswered.append(command)
            try:
                _, _, result = await self.queues.execute(self.queue, target, command, self.author)
                break
            except OperationRefusedError as error:
                if error.reason is not RefusalReason.ADOPTING:
                    raise
                self._unanswered.pop()
        assert isinstance(result, Reached), "an Undo is answered by Reached"
        self._returned.seen[target], self._renewed_ms[target] = result.position, began_ms
        self._unanswered.clear()
        self.put_back += len(command.messages)
        for message in command.messages:
            is_back[message.number] = True
        for group, place in command.awaited.items():
            (self._closed[target].add if place else self._closed[target].discard)(group)

    async def _catch_up(self, shard: ShardKey) -> None:
        """Learn what other operators have brought back, and what became of the commands without an answer."""
        async for logged in self.readers[shard].between(self._returned.seen[shard], await self._end_seq(shard)):
            self._returned.read(shard, logged)
            for index, operation in enumerate(logged.entry.operations):
                if isinstance(outcome := logged.outcomes.get(index), Reached) and operation.command in self._unanswered:
                    self.put_back += outcome.taken
