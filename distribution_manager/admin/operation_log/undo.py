"""``POST /admin/undo``: puts the messages that were deleted or purged between two times back into their queue.

Model: selection.py chooses them, and the queue's own log says which are back already. So an undo has no id and no
state: the same request again does the rest.
Invariant: a shard takes an Undo only if its sender has seen all earlier ones. So each deletion is undone once.
"""

from dataclasses import dataclass, field
from functools import partial
from typing import cast

from aiohttp import web
from msgspec.structs import asdict

from distribution_manager.access.principals import INTERNAL, Principal
from distribution_manager.admin.handlers import Handlers, refuse_topic
from distribution_manager.admin.operation_log.batches import Batches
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
    LogReader,
    MistakeError,
    holding,
    require_history,
)
from distribution_manager.admin.operation_log.selection import Counts, Courses, Returned, Undoing, Wanted
from distribution_manager.admin.route_dispatch import Call, handles
from distribution_manager.core.etcd.records import QueueMetadata
from distribution_manager.service.queue_service import QueueService
from shadowq.admin import routes
from shadowq.admin.log import ReplayLine, UndoQuery
from shadowq.protocol.commands import OutboxMessage, Reached, ShardKey, Undo
from shadowq.protocol.history import Fate, needle_for_key
from shadowq.protocol.task_options import STATUS_RETENTION
from shadowq.telemetry.logs import time_text


class UndoApi(Handlers):
    @handles(routes.UNDO, LOG_ERRORS)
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
        wanted = Wanted(since_ms, until_ms, consumer, filter_in(query), function, again)
        readers = {shard: LogReader(self._core, self._peers, shard) for shard in queue.shard_keys}
        async with lines(call.request) as out, holding(*readers.values()):
            await out.write({"type": "replay", "since_ms": since_ms, "until_ms": until_ms})
            undo = _Undo(self._queues, queue, readers, out, accepts_gaps=query.get("partial") == "1", author=author())
            plans = {shard: await undo.plan(shard, wanted) for shard in readers}
            await undo.run(plans, rate, dry_run="dry_run" in query)
        return out.response


@dataclass
class _Plan:
    """The wanted deletions have their arrivals in the entries after ``after_seq``, up to ``end_seq``."""

    courses: Courses
    after_seq: int
    end_seq: int


@dataclass
class _Undo:
    queues: QueueService
    queue: QueueMetadata
    readers: dict[ShardKey, LogReader]
    out: Lines[ReplayLine]
    accepts_gaps: bool
    author: Principal = INTERNAL
    counts: Counts = field(default_factory=Counts)
    returned: Returned = field(default_factory=Returned)
    horizon_ms: int = 0
    _is_unsure: bool = False

    async def _end_seq(self, shard: ShardKey) -> int:
        """All that was acknowledged is in the entries up to this one."""
        return (await self.queues.summarize(self.queue, shard)).seq

    async def plan(self, shard: ShardKey, wanted: Wanted) -> _Plan:
        """Read what became of the shard's messages. Raises IncompleteError unless gaps are accepted.

        The home shard must come first. In a standard queue it has all Undos, so its horizon counts for the others.
        """
        reader, end_seq = self.readers[shard], await self._end_seq(shard)
        extent = await reader.extent(since_ms=max(1, wanted.since_ms - CLOCKS_APART_MS_MAX))
        wanted = self._within(wanted, max(extent.horizon_ms, 0 if self.queue.fifo else self.horizon_ms))
        plan = await self._read(shard, wanted, extent.after_seq, end_seq)
        self._within(wanted, plan.courses.begun_ms)
        if (courses := plan.courses).missing or courses.held_ms is not None:
            seqs = [extent.after_seq]
            if courses.missing_key is not None:
                found = await reader.find([needle_for_key(Fate.ARRIVED, courses.missing_key)])
                seqs.append(found[-1] - 1 if found else extent.begins_seq)
            if times_ms := [one for one in (courses.missing_ms, courses.held_ms) if one is not None]:
                seqs.append((await reader.extent(since_ms=max(1, min(times_ms)))).after_seq)
            plan = await self._read(shard, wanted, max(min(seqs), extent.begins_seq), end_seq)
        if (missing := plan.courses.missing) and not self.accepts_gaps:
            start = time_text(extent.horizon_ms / 1000) if extent.horizon_ms else "the upgrade to version 6"
            lacked = "sends or consumers" if wanted.consumer else "sends"
            raise IncompleteError(
                f"the history begins at {start}, and lacks the {lacked} of deleted messages ({missing})"
            )
        self.counts.missing += missing
        self._within(wanted, reader.gap_until_ms)
        reader.held_after = plan.after_seq
        return plan

    def _within(self, wanted: Wanted, horizon_ms: int) -> Wanted:
        if horizon_ms <= wanted.since_ms:
            return wanted
        if not self.accepts_gaps:
            raise IncompleteError.before(self.queue.name, horizon_ms)
        self.horizon_ms = max(self.horizon_ms, horizon_ms)
        return wanted._replace(since_ms=horizon_ms)

    async def _read(self, shard: ShardKey, wanted: Wanted, after_seq: int, end_seq: int) -> _Plan:
        courses = Courses(wanted)
        self.returned.seen[shard] = end_seq
        async for logged in self.readers[shard].between(after_seq, end_seq, accepts_gaps=self.accepts_gaps):
            courses.read(logged)
            self.returned.read(shard, logged)
            await self.out.now_and_then(lambda: {"type": "progress", "messages": 0, "found": courses.found})
        return _Plan(courses, after_seq, end_seq)

    async def run(self, plans: dict[ShardKey, _Plan], rate: int, *, dry_run: bool) -> None:
        counts, found = self.counts, sum(plan.courses.found for plan in plans.values())
        keeps_statuses = STATUS_RETENTION in self.queue.attributes
        delay_ms = 1000 * int(self.queue.attributes.get("DelaySeconds", 0))
        waiting = sum(one.held for one in (await self.queues.summarize_all(self.queue)).values())
        for shard, plan in (one for one in plans.items() if one[1].courses.found):
            undoing = Undoing(plan.courses, self.returned.of(shard), counts, keeps_statuses, delay_ms)
            batches = Batches(partial(self._send, shard), rate)

            def progress(batches: Batches = batches) -> ReplayLine:
                return {"type": "progress", "messages": counts.messages - len(batches.waiting), "found": found}

            async for logged in self.readers[shard].between(
                plan.after_seq, plan.end_seq, accepts_gaps=self.accepts_gaps
            ):
                if logged.entry.seq > plan.courses.last_seq and not undoing.may_have_dependents:
                    break
                for message in undoing.read(logged, self.queues.unix_ms):
                    if not dry_run:
                        await batches.add(message)
                        await self.out.now_and_then(progress)
                await self.out.now_and_then(progress)
            await batches.flush()
        if self.queue.fifo and waiting and counts.messages:
            text = f"in each group, the messages come back behind those that are in the queue now ({waiting} in all)"
            await self.out.write({"type": "notice", "text": text})
        horizon_ms = max(self.horizon_ms, *(one.gap_until_ms for one in self.readers.values()))
        await self.out.write(cast("ReplayLine", {"type": "end", "horizon_ms": horizon_ms, **asdict(counts)}))

    async def _send(self, origin: ShardKey, messages: list[OutboxMessage]) -> None:
        """Only the home shard of a standard queue is certain to stay open."""
        target, returned = origin if self.queue.fifo else self.queue.home, self.returned
        if self._is_unsure:
            async for logged in self.readers[target].between(returned.seen[target], await self._end_seq(target)):
                returned.read(target, logged)
        self._is_unsure = True
        if left := [one for one in messages if not returned.of(origin)[one.number]]:
            command = Undo(origin, left, seen_seq=returned.seen[target])
            _, _, result = await self.queues.execute(self.queue, target, command, self.author)
            assert isinstance(result, Reached), "an Undo is answered by Reached"
            returned.seen[target] = result.position
        self._is_unsure = False
