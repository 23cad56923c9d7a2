"""``POST /admin/replay``: reads from a queue's log which messages came into it, and puts them into another queue.

Model: messages go into the target as dead letters do (``Accept``). Their numbers come from their places in the source's
log, and the name of their outbox from the replay's id. So the target takes each message once, however often it is sent.
replayed_sends.py chooses the messages, and shadowq/protocol/moves.py says what they keep. The id also has the replay's
first entry, so that a resumed replay chooses as the whole one would. A topic's subscriber gets what its subscription
would have given it.
"""

import re
import secrets
from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from functools import partial
from typing import cast

from aiohttp import web
from msgspec.structs import asdict, replace

from distribution_manager.access.principals import INTERNAL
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
from distribution_manager.admin.operation_log.replayed_sends import Choice, Fates, Reference
from distribution_manager.admin.operation_log.selection import PLACE_BITS, Arrival, Counts, Wanted, again
from distribution_manager.admin.route_dispatch import Call, handles
from distribution_manager.core.etcd.records import QueueMetadata
from distribution_manager.core.queue_config.topic_attributes import Subscription, subscriptions_of
from distribution_manager.service.filter_policies import Budget, Candidate, read_filter_policy
from distribution_manager.service.move_checks import check_regions, check_statuses
from distribution_manager.service.queue_service import QueueService
from distribution_manager.service.shard_calls import named_shard
from shadowq.admin import routes
from shadowq.admin.log import ReplayLine, ReplayQuery
from shadowq.protocol import moves, reruns, versions
from shadowq.protocol.commands import Entry, OutboxMessage, Purge, Recipient
from shadowq.protocol.message_rules import unpack_attributes
from shadowq.protocol.moves import NO_CONSENT, Consent, Move
from shadowq.protocol.task_options import STATUS_RETENTION
from shadowq.protocol.tasks import Status
from shadowq.protocol.topics import copy_for, is_topic

REPLAY_ID = re.compile(r"([0-9a-f]{16})(?:-([0-9]{1,18}))?", re.ASCII)


class Copier:
    """Makes what a subscription gives its queue of a publish, marked as replayed."""

    def __init__(self, subscription: Subscription, is_fifo_topic: bool) -> None:
        one, self._is_fifo_topic = subscription, is_fifo_topic
        self._recipient = Recipient(one.queue, "" if one.raw else one.id)
        self._filter = read_filter_policy(one.filter_policy, one.scope) if one.filter_policy else None

    def copy(self, arrival: Arrival, published_ms: int, now_ms: int) -> OutboxMessage | None:
        """Return None if the filter does not match. Raises InvalidMessageError if it cannot decide."""
        content, heading = arrival.content, arrival.heading
        candidate = Candidate(content.body, unpack_attributes(content.attributes), Budget())
        if heading is None or (self._filter is not None and not self._filter.matches(candidate)):
            return None
        if self._is_fifo_topic:
            heading = replace(heading, sequence_number=arrival.key or arrival.number)
        content = reruns.marked(content, now_ms)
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
        if not (parts := REPLAY_ID.fullmatch(replay_id)):
            raise MistakeError(f"id: {replay_id!r} is not a replay id of 16 hexadecimal digits")
        without = moves.consent_in(query.get("without", ""), Move.REPLAY)
        check_regions(Move.REPLAY, source, target, without)
        require_history(source)
        shard, chosen = (
            named_shard(source, query.get("shard", "")),
            Wanted(filter=filter_in(query), function=query.get("function", "")),
        )
        reader = LogReader(self._core, self._peers, shard)
        reader.acknowledged_seq = (await self._queues.summarize(source, shard)).seq
        await reader.hold()
        wanted = await locate(reader, source.name, query)
        if "id" not in query and self._core.env.version >= versions.WHOLE_MOVES:
            replay_id += f"-{wanted.first}"
        began_seq = min(wanted.first, max(wanted.begins, int(parts[2] or wanted.first)))
        reader.held_after, number = began_seq - 1, int(query.get("shard") or 0)
        home = LogReader(self._core, self._peers, source.home) if number and not source.fifo else None
        async with lines(call.request) as out, holding(*filter(None, (reader, home))):
            await out.write({"type": "replay", "id": replay_id, "from": wanted.first, "to": wanted.last})
            name = f"replay/{parts[1]}" + f"/{number}" * bool(number)  # The numbers of two shards must not meet.
            batches = None if "dry_run" in query else Batches(partial(self._queues.accept, target, name), rate)
            replay = _Replay(self._queues, source, target, out, batches, chosen, without=without, began_seq=began_seq)
            replay.copier = Copier(subscribed[0], source.fifo) if subscribed else None
            replay.takes_waiting = query.get("waiting") == "1" or is_topic(source.name)
            replay.home, replay.accepts_gaps = home, query.get("partial") == "1"
            await replay.run(reader, wanted, number)
        return out.response


@dataclass(eq=False)
class _Replay:
    """``batches`` is None in a dry run. ``home`` reads the home shard, if undos or redrives put messages there.

    ``began_seq`` is the first entry of the replay that this one resumes.
    """

    queues: QueueService
    source: QueueMetadata
    target: QueueMetadata
    out: Lines[ReplayLine]
    batches: Batches | None
    chosen: Wanted
    copier: Copier | None = None
    takes_waiting: bool = False
    home: LogReader | None = None
    accepts_gaps: bool = False
    without: Consent = NO_CONSENT
    began_seq: int = 0
    counts: Counts = field(default_factory=Counts)
    _fates: Fates = field(default_factory=Fates)
    _read_seq: int = 0

    async def run(self, reader: LogReader, wanted: Range, shard_number: int = 0) -> None:
        self._read_seq, self.began_seq, first_ms = wanted.first - 1, self.began_seq or wanted.first, 0
        until_ms = int(min(wanted.until_ms, self.queues.unix_ms))
        self.out.next_seq = lambda: self._next_seq
        if not is_topic(self.source.name):
            first_ms = await self._read_fates(reader, shard_number, self.began_seq - 1, wanted.end_seq, wanted)
            if self.home is not None and first_ms:
                await self._read_home(self.home, first_ms, reader.horizon_ms)
        if self._fates.awaited and STATUS_RETENTION not in self.target.attributes:
            async for _, messages in self._chosen(reader, wanted, shard_number, Counts()):
                if any(one.content.task and one.content.task.after for one in messages):
                    check_statuses(Move.REPLAY, self.target, self.without)
        async for entry, messages in self._chosen(reader, wanted, shard_number, self.counts):
            for message in messages:
                self.counts.messages += 1
                if self.batches is not None:
                    await self.batches.add(message)
                    await self.out.now_and_then(self._progress)
            self._read_seq, first_ms = entry.seq, first_ms or entry.unix_ms
            until_ms = entry.unix_ms if entry.seq == wanted.last < wanted.end_seq else until_ms
        if self.batches is not None:
            await self.batches.flush()
        if self.counts.purges:
            text = f"{self.counts.purges} purges are in the range: the messages that they removed are replayed too"
            await self.out.write({"type": "notice", "text": text})
        horizon_ms = max(wanted.gap_until_ms, reader.gap_until_ms, (self.home or reader).gap_until_ms)
        end = {"type": "end", "next": self._next_seq, "horizon_ms": horizon_ms, **asdict(self.counts)}
        times = {"since_ms": max(wanted.since_ms, wanted.gap_until_ms) or first_ms or until_ms, "until_ms": until_ms}
        await self.out.write(cast("ReplayLine", end | times))

    async def _chosen(
        self, reader: LogReader, wanted: Range, shard_number: int, counts: Counts
    ) -> AsyncIterator[tuple[Entry, list[OutboxMessage]]]:
        """Yield each entry of the range with the messages that it gives to the target."""
        choice = Choice(self._fates, shard_number, self.chosen, self.takes_waiting, self.without, self._describe)
        async for logged in reader.between(self.began_seq - 1, wanted.last, accepts_gaps=self.accepts_gaps):
            entry, now_ms = logged.entry, self.queues.unix_ms
            if entry.unix_ms > wanted.until_ms:
                break
            is_new, found = entry.seq >= wanted.first, []
            if entry.unix_ms >= wanted.since_ms:
                found = await choice.read(logged, now_ms, counts if is_new else Counts())
            if is_new:
                counts.purges += sum(isinstance(one.command, Purge) for one in entry.operations)
                messages = (self._message(arrival, after, entry.unix_ms, now_ms) for arrival, after in found)
                yield entry, list(filter(None, messages))
            await self.out.now_and_then(self._progress)

    async def _describe(self, references: list[Reference]) -> list[Status | None]:
        if STATUS_RETENTION not in self.source.attributes:
            return [None] * len(references)
        return await self.queues.describe_many(self.source, references, INTERNAL, brief=True)

    async def _read_fates(
        self, reader: LogReader, shard_number: int, after_seq: int, end_seq: int, wanted: Range | None = None
    ) -> int:
        """Note what became of a shard's messages. Return the time of the first entry, or 0 if there is none."""
        first_ms = 0
        async for logged in reader.between(after_seq, end_seq, accepts_gaps=self.accepts_gaps):
            first_ms = first_ms or logged.entry.unix_ms
            is_in_range = wanted and logged.entry.seq <= wanted.last and logged.entry.unix_ms <= wanted.until_ms
            self._fates.read(shard_number, logged, is_in_range=bool(is_in_range))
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
        await self._read_fates(home, 0, extent.after_seq, extent.end_seq)

    def _message(self, arrival: Arrival, after: tuple[str, ...], arrived_ms: int, now_ms: int) -> OutboxMessage | None:
        if self.copier is not None:
            return self.copier.copy(arrival, arrived_ms, now_ms)
        delay_ms = 1000 * int(self.source.attributes.get("DelaySeconds", 0))
        content = again(
            Move.REPLAY, arrival, arrived_ms, now_ms, queue_delay_ms=delay_ms, after=after, without=self.without
        )
        return OutboxMessage(arrival.number, arrival.identity, content, now_ms, "")

    @property
    def _next_seq(self) -> int:
        """Everything before this entry is in the target."""
        waiting = self.batches.waiting if self.batches else []
        return waiting[0].number >> 2 * PLACE_BITS if waiting else self._read_seq + 1

    def _progress(self) -> ReplayLine:
        return {"type": "progress", "seq": self._read_seq, "next": self._next_seq, "messages": self.counts.messages}
