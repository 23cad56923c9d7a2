"""``POST /admin/replay``: reads from a queue's log which messages came into it, and puts them into another queue.

Model: messages go into the target as dead letters do (``Accept``). Their numbers come from their places in the source's
log, and the name of their outbox from the replay's id. So the target takes each message once, however often it is sent.
A message keeps its id, content, priority and due time. Its time of sending is new, and the target's deduplication does
not hold it back. A topic's subscriber gets what its subscription would have given it.
"""

import re
import secrets
from collections import defaultdict
from dataclasses import dataclass, field
from functools import partial
from typing import cast

from aiohttp import web
from msgspec.structs import asdict, replace

from distribution_manager.admin.handlers import Handlers, refuse_topic
from distribution_manager.admin.operation_log.batches import Batches
from distribution_manager.admin.operation_log.log_api import (
    LOG_ERRORS,
    Lines,
    Range,
    filter_in,
    lines,
    locate,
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
from distribution_manager.admin.operation_log.selection import (
    PLACE_BITS,
    Arrival,
    Counts,
    Courses,
    MessageState,
    Wanted,
    again,
    arrivals,
)
from distribution_manager.admin.route_dispatch import Call, handles
from distribution_manager.core.etcd.records import QueueMetadata, number_of
from distribution_manager.core.queue_config.topic_attributes import Subscription, subscriptions_of
from distribution_manager.service.filter_policies import Budget, Candidate, read_filter_policy
from distribution_manager.service.queue_service import QueueService
from distribution_manager.service.shard_calls import named_shard
from shadowq.admin import routes
from shadowq.admin.log import ReplayLine, ReplayQuery
from shadowq.protocol.commands import OutboxMessage, Purge, Recipient, Undo
from shadowq.protocol.message_rules import unpack_attributes
from shadowq.protocol.moves import Move
from shadowq.protocol.topics import copy_for, is_topic

REPLAY_ID = re.compile(r"[0-9a-f]{16}", re.ASCII)


class Copier:
    """Makes what a subscription gives its queue of a publish, marked as replayed."""

    def __init__(self, subscription: Subscription, is_fifo_topic: bool) -> None:
        one, self._is_fifo_topic = subscription, is_fifo_topic
        self._recipient = Recipient(one.queue, "" if one.raw else one.id)
        self._filter = read_filter_policy(one.filter_policy, one.scope) if one.filter_policy else None

    def copy(self, arrival: Arrival, published_ms: int) -> OutboxMessage | None:
        """Return None if the filter does not match. Raises InvalidMessageError if it cannot decide."""
        content, heading = arrival.content, arrival.heading
        candidate = Candidate(content.body, unpack_attributes(content.attributes), Budget())
        if heading is None or (self._filter is not None and not self._filter.matches(candidate)):
            return None
        if self._is_fifo_topic:
            heading = replace(heading, sequence_number=arrival.key or arrival.number)
        message = OutboxMessage(arrival.number, arrival.identity, content, published_ms, "", redriven=True, copy=True)
        addressed = replace(message, recipients=(self._recipient,), heading=heading)
        return copy_for(self._recipient.queue, addressed, 0, is_replay=True)


class ReplayApi(Handlers):
    @handles(routes.REPLAY, LOG_ERRORS)
    async def handle(self, call: Call[ReplayQuery]) -> web.StreamResponse:
        query = call.query
        refuse_topic(query["into"])
        source, target = (self._core.directory.queue(name) for name in (query["source"], query["into"]))
        (rate,), replay_id = numbers_in(query, "rate"), query.get("id", "") or secrets.token_hex(8)
        if source is None:
            raise MistakeError(f"there is no queue {query['source']!r}")
        if target is None:
            raise MistakeError(f"there is no queue {query['into']!r}: create it first")
        if source is target:
            raise MistakeError("a queue cannot be replayed into itself: name another one, or use shadowq undo")
        subscribed = [one for one in subscriptions_of(source.attributes) if one.queue == target.name]
        if source.fifo != target.fifo and not subscribed:
            raise MistakeError("both queues must be FIFO queues, or neither")
        if not REPLAY_ID.fullmatch(replay_id):
            raise MistakeError(f"id: {replay_id!r} is not a replay id of 16 hexadecimal digits")
        require_history(source)
        shard, chosen = (
            named_shard(source, query.get("shard", "")),
            Wanted(filter=filter_in(query), function=query.get("function", "")),
        )
        reader = LogReader(self._core, self._peers, shard)
        reader.acknowledged_seq = (await self._queues.summarize(source, shard)).seq
        await reader.hold()
        wanted = await locate(reader, source.name, query)
        reader.held_after, number = wanted.first - 1, int(query.get("shard") or 0)
        home = LogReader(self._core, self._peers, source.home) if number and not source.fifo else None
        async with lines(call.request) as out, holding(*filter(None, (reader, home))):
            await out.write({"type": "replay", "id": replay_id, "from": wanted.first, "to": wanted.last})
            replay_id += f"/{number}" if number else ""  # The numbers of two shards must not meet at the target.
            batches = Batches(partial(self._queues.accept, target, f"replay/{replay_id}"), rate)
            replay = _Replay(self._queues, source, out, None if "dry_run" in query else batches, chosen)
            replay.copier = Copier(subscribed[0], source.fifo) if subscribed else None
            replay.takes_waiting = query.get("waiting") == "1" or is_topic(source.name)
            replay.home, replay.accepts_gaps = home, query.get("partial") == "1"
            await replay.run(reader, wanted, number)
        return out.response


@dataclass(eq=False)
class _Replay:
    """``batches`` is None in a dry run. ``home`` reads the home shard, if undos put this shard's messages there."""

    queues: QueueService
    source: QueueMetadata
    out: Lines[ReplayLine]
    batches: Batches | None
    chosen: Wanted
    copier: Copier | None = None
    takes_waiting: bool = False
    home: LogReader | None = None
    accepts_gaps: bool = False
    counts: Counts = field(default_factory=Counts)
    _courses: defaultdict[int, Courses] = field(default_factory=lambda: defaultdict(Courses))
    _read_seq: int = 0
    _next_places: dict[tuple[int, int], tuple[int, int]] = field(default_factory=dict)
    """By its shard's number and its key, those under which an undo has brought a message back."""

    async def run(self, reader: LogReader, wanted: Range, shard_number: int = 0) -> None:
        self._read_seq, self.out.next_seq = wanted.first - 1, lambda: self._next_seq
        if not is_topic(self.source.name):
            first_ms = await self._read_courses(reader, shard_number, wanted.first - 1, wanted.end_seq)
            if self.home is not None and first_ms:
                await self._read_home(self.home, first_ms, reader.horizon_ms)
        async for logged in reader.between(wanted.first - 1, wanted.last, accepts_gaps=self.accepts_gaps):
            if logged.entry.unix_ms > wanted.until_ms:
                break
            self.counts.purges += sum(isinstance(one.command, Purge) for one in logged.entry.operations)
            for arrival in arrivals(logged, self.counts) if logged.entry.unix_ms >= wanted.since_ms else ():
                if message := self._message(arrival, shard_number, logged.entry.unix_ms):
                    self.counts.messages += 1
                    if self.batches is not None:
                        await self.batches.add(message)
                        await self.out.now_and_then(self._progress)
            self._read_seq = logged.entry.seq
            await self.out.now_and_then(self._progress)
        if self.batches is not None:
            await self.batches.flush()
        if self.counts.purges:
            text = f"{self.counts.purges} purges are in the range: the messages that they removed are replayed too"
            await self.out.write({"type": "notice", "text": text})
        horizon_ms = max(wanted.gap_until_ms, reader.gap_until_ms, (self.home or reader).gap_until_ms)
        end = {"type": "end", "next": self._next_seq, "horizon_ms": horizon_ms, **asdict(self.counts)}
        await self.out.write(cast("ReplayLine", end))

    async def _read_courses(self, reader: LogReader, shard_number: int, after_seq: int, end_seq: int) -> int:
        """Note what became of a shard's messages. Return the time of the first entry, or 0 if there is none."""
        first_ms = 0
        async for logged in reader.between(after_seq, end_seq, accepts_gaps=self.accepts_gaps):
            first_ms = first_ms or logged.entry.unix_ms
            self._courses[shard_number].read(logged)
            for one in arrivals(logged) if any(type(one.command) is Undo for one in logged.entry.operations) else ():
                if type(one.command) is Undo and one.carried:
                    self._next_places[number_of(one.command.source), one.carried.number] = shard_number, one.key
            await self.out.now_and_then(self._progress)
        return first_ms

    async def _read_home(self, home: LogReader, since_ms: int, own_horizon_ms: int) -> None:
        """Histories of the same period begin only as far apart as the nodes' clocks are. That is no gap."""
        home.acknowledged_seq = (await self.queues.summarize(self.source, self.source.home)).seq
        extent = await home.extent(since_ms=max(1, since_ms - CLOCKS_APART_MS_MAX))
        if extent.horizon_ms > max(since_ms, own_horizon_ms + CLOCKS_APART_MS_MAX):
            gap = IncompleteError.before(f"undos in {self.source.name}", extent.horizon_ms)
            if not self.accepts_gaps:
                raise gap
            await self.out.write({"type": "notice", "text": str(gap)})
        home.held_after = extent.after_seq
        await self._read_courses(home, 0, extent.after_seq, extent.end_seq)

    def _message(self, arrival: Arrival, shard_number: int, arrived_ms: int) -> OutboxMessage | None:
        key = arrival.key
        while (shard_number, key) in self._next_places:
            shard_number, key = self._next_places[shard_number, key]
        course, now_ms = self._courses[shard_number].of(key), self.queues.unix_ms
        if type(arrival.command) is Undo or not self.chosen.takes(arrival.content):
            return None
        if course == MessageState.CANCELLED:
            self.counts.cancelled += 1
        elif course == MessageState.WAITS and not self.takes_waiting:
            self.counts.waiting += 1
        elif self.copier is not None:
            return self.copier.copy(arrival, arrived_ms)
        else:
            delay_ms = 1000 * int(self.source.attributes.get("DelaySeconds", 0))
            content = again(Move.REPLAY, arrival, arrived_ms, now_ms, queue_delay_ms=delay_ms)
            return OutboxMessage(arrival.number, arrival.identity, content, now_ms, "")
        return None

    @property
    def _next_seq(self) -> int:
        """Everything before this entry is in the target."""
        waiting = self.batches.waiting if self.batches else []
        return waiting[0].number >> 2 * PLACE_BITS if waiting else self._read_seq + 1

    def _progress(self) -> ReplayLine:
        return {"type": "progress", "seq": self._read_seq, "next": self._next_seq, "messages": self.counts.messages}
