"""``GET /admin/trace``: finds messages in the histories of queues and topics, and follows each through all of them.

Model: nodes search their own logs, newest first, and the shards take turns. For each find, the entries whose events
have the message's id make its story in one queue. The story goes on wherever it came from or went: trace_steps.py.
The stories of the tasks that depend on a find come after its own.
Invariant: the answer says so if it may lack a message or a part of its story.
"""

import asyncio
from collections import deque
from collections.abc import AsyncIterator
from dataclasses import dataclass, field

from aiohttp import web
from msgspec.structs import replace

from distribution_manager.admin.handlers import Handlers
from distribution_manager.admin.operation_log.log_api import (
    LOG_ERRORS,
    Lines,
    filter_in,
    lines,
    numbers_in,
)
from distribution_manager.admin.operation_log.log_reader import (
    CLOCKS_APART_MS_MAX,
    IncompleteError,
    LogError,
    LoggedEntry,
    LogReader,
    MistakeError,
    require_history,
)
from distribution_manager.admin.operation_log.selection import PLACE_BITS, Arrival, arrivals
from distribution_manager.admin.operation_log.trace_steps import Lead, Story
from distribution_manager.admin.operation_log.traced_calls import Parent
from distribution_manager.admin.route_dispatch import Call, handles
from distribution_manager.core.etcd.records import QueueMetadata, meta_key
from distribution_manager.core.manager import ManagerCore
from distribution_manager.core.queue_config.history_attributes import history_ms
from distribution_manager.core.queue_config.queue_attributes import decode_queue
from distribution_manager.service.queue_service import QueueService
from shadowq.admin import routes
from shadowq.admin.log import TraceLine, TraceQuery
from shadowq.net.peer_http import Asks
from shadowq.protocol.browsing import Filter
from shadowq.protocol.commands import Configure, ShardKey, encode
from shadowq.protocol.errors import RejectedError
from shadowq.protocol.history import NO_IDENTITY, Fate, Identity, Search, Searched, has_text, needle_for_key
from shadowq.protocol.ids import is_message_id, message_id, parts_of_id
from shadowq.protocol.task_options import STATUS_RETENTION
from shadowq.protocol.topics import is_topic
from shadowq.runtime.slices import REST_SECONDS, in_slices
from shadowq.telemetry.logs import time_text

MESSAGES_DEFAULT, MESSAGES_MAX = 10, 100
SEARCHES_MAX = 32
"""So many shards are searched at once. They begin REST_SECONDS apart, since each opens several connections."""
ENTRIES_PER_STORY_MAX = 2_000
DEPENDENTS_MAX = 20
"""A trace follows each find into so many of the tasks that depend on it, directly or not."""
QUEUES_NAMED_MAX = 5
RECORDS_TRIED_MAX = 5
"""So many changes before a publish are looked at for the topic's record."""


class TraceApi(Handlers):
    @handles(routes.TRACE, LOG_ERRORS)
    async def handle(self, call: Call[TraceQuery]) -> web.StreamResponse:
        query, text = call.query, call.query.get("text", "")
        (since_ms, limit), bodies = numbers_in(query, "since_ms", "limit"), query.get("bodies") == "1"
        identity = parts_of_id(named) if is_message_id(named := text.strip().lower()) else None
        wanted = Filter() if identity else replace(filter_in(query), body=text)
        if identity is None and wanted == Filter():
            raise MistakeError("give a message's id, an attribute, or text of its body")
        if identity is None and not bodies:
            raise MistakeError("a search for text or attributes needs bodies=1, and so the role read")
        known = self._core.directory.queues.values()
        queues = [self._known_queue(query["queue"])] if query.get("queue") else list(known)
        if query.get("queue"):
            require_history(queues[0])
        queues.sort(key=lambda one: not is_topic(one.name))
        async with lines(call.request) as out:
            trace = _Trace(self._queues, self._core, self._peers, out, bodies)
            asked = Search([encode(identity)] if identity else [], wanted, since_ms=since_ms)
            has_more = await trace.run(queues, asked, identity, min(limit or MESSAGES_DEFAULT, MESSAGES_MAX))
            late = sorted((one for one in trace.horizons.items() if one[1] > since_ms), key=lambda one: -one[1])
            notices = {
                "these keep no history": [one.name for one in queues if history_ms(one.attributes) == 0],
                "the history begins": [f"for {name} at {time_text(start_ms / 1000)}" for name, start_ms in late],
                "these cannot be read now": list(trace.unread),
            }
            for start, names in notices.items():
                others = f", and {len(names) - QUEUES_NAMED_MAX} more" * (len(names) > QUEUES_NAMED_MAX)
                if names:
                    await out.write(
                        {"type": "notice", "text": f"{start}: {', '.join(names[:QUEUES_NAMED_MAX])}{others}"}
                    )
            if query.get("partial") != "1":
                for name, reason in trace.unread.items():
                    raise IncompleteError(f"{name} was not searched: {reason}")
                if late and since_ms:
                    raise IncompleteError.before(*late[0])
            await out.write({"type": "end", "more": has_more, "horizon_ms": late[0][1] if late else 0})
        return out.response


@dataclass
class _Trace:
    queues: QueueService
    core: ManagerCore
    peers: Asks
    out: Lines[TraceLine]
    bodies: bool
    horizons: dict[str, int] = field(default_factory=dict)
    unread: dict[str, RejectedError] = field(default_factory=dict)
    _seen: set[tuple[str, Identity]] = field(default_factory=set)
    _readers: dict[ShardKey, LogReader] = field(default_factory=dict)

    def _reader(self, shard: ShardKey) -> LogReader:
        return self._readers.get(shard) or self._readers.setdefault(shard, LogReader(self.core, self.peers, shard))

    async def run(self, queues: list[QueueMetadata], asked: Search, identity: Identity | None, limit: int) -> bool:
        """Write a line for each message. Return whether there are more than ``limit``."""
        told = 0
        async for queue, shard, seq in self._finds(queues, asked):
            async for logged in self._reader(shard).each([seq]):
                # A message that was sent here has no earlier steps, but one that came from elsewhere may have.
                matches = [one for one in arrivals(logged) if has_text(one.content, asked.filter)]
                starts = {one.identity: 0 if one.carried else logged.entry.unix_ms for one in reversed(matches)}
                for found, since_ms in ({identity: 0} if identity else starts).items():
                    if (queue.name, found) in self._seen:
                        continue
                    if told == limit:
                        return True
                    told += await self._tell(Lead(queue.name, (found,), since_ms, found_at=(shard, seq)))
        return False

    async def _finds(
        self, queues: list[QueueMetadata], asked: Search
    ) -> AsyncIterator[tuple[QueueMetadata, ShardKey, int]]:
        kept = [one for one in queues if history_ms(one.attributes) != 0]
        waiting = deque((queue, shard, asked) for queue in kept for shard in queue.shard_keys)
        while waiting:
            turn = [waiting.popleft() for _ in range(min(SEARCHES_MAX, len(waiting)))]
            answers = await asyncio.gather(*(self._search(*one, place) for place, one in enumerate(turn)))
            for (queue, shard, one), found in zip(turn, answers, strict=True):
                self.horizons[queue.name] = max(found.horizon_ms, self.horizons.get(queue.name, 0))
                if found.up_to_seq:
                    waiting.append((queue, shard, replace(one, up_to_seq=found.up_to_seq)))
                for seq in found.seqs:
                    yield queue, shard, seq
            await self.out.now_and_then(lambda: None)

    async def _search(self, queue: QueueMetadata, shard: ShardKey, asked: Search, place: int) -> Searched:
        await asyncio.sleep(place * REST_SECONDS)
        try:
            return await self._reader(shard).search(asked)
        except LogError as error:
            self.unread[queue.name] = error
            return Searched([], 0, 0)

    async def _tell(self, found: Lead) -> bool:
        """Return False if the story has ended before the period of its queue's history, and so is not told."""
        waiting, room, is_told = deque([found]), DEPENDENTS_MAX, False
        while waiting:
            first = waiting.popleft()
            if (first.queue, first.identities[0]) in self._seen or (story := await self._story(first)) is None:
                continue
            untold = [lead for one, lead in story.dependents.items() if (lead.queue, one) not in self._seen]
            if len(untold) > room:
                story.gaps.append("not all tasks that depend on it are traced")
            waiting += untold[:room]
            room, is_told = max(0, room - len(untold)), True
            await self.out.write(story.line(message_id(*first.identities[0]), first.queue))
        return is_told

    async def _story(self, first: Lead) -> Story | None:
        story, leads, is_current = Story(self.bodies), deque([first]), False
        while leads:
            lead = leads.popleft()
            if (queue := self.core.directory.queue(lead.queue)) is None:
                story.add_missing(lead.queue)
                continue
            try:
                is_current |= await self._follow(story, queue, lead)
            except RejectedError as error:
                self.unread[queue.name] = error
                story.gaps.append(f"{queue.name} cannot be read now")
            leads += story.take_leads(self.core.directory.queues)
            await self.out.now_and_then(lambda: None)
        return story if is_current else None

    async def _follow(self, story: Story, queue: QueueMetadata, lead: Lead) -> bool:
        """Add what happened in one queue. Return whether the message is still there, or was within the period."""
        named = await self._identities(lead)
        lead = lead._replace(identities=tuple(one for one in named if (queue.name, one) not in self._seen))
        self._seen.update((queue.name, one) for one in named)
        found = [await self._read(story, queue, shard, lead) for shard in queue.shard_keys if lead.identities]
        if queue.name not in story.moments and queue.name not in story.refusers and (found or not named):
            on_its_way = "" if lead.is_origin else "it has not arrived there yet, or "
            story.gaps.append(f"{queue.name}: {on_its_way}its history lacks the message")
        return any(found)

    async def _identities(self, lead: Lead) -> list[Identity]:
        """A copy's id does not tell that of its original, but its number in the outbox does."""
        if lead.copied is None:
            return list(lead.identities)
        shard, number = lead.copied
        seqs = await self._reader(shard).find([needle_for_key(Fate.COPIED, number)])
        events = [event async for logged in self._reader(shard).each(seqs) for event in logged.events]
        return [identity for fate, key, identity, _ in events if (fate, key) == (Fate.COPIED, number)]

    async def _read(self, story: Story, queue: QueueMetadata, shard: ShardKey, lead: Lead) -> bool:
        """As ``_follow``, for one shard. Only a purge ends a message without naming its id."""
        reader, needles = self._reader(shard), [encode(one) for one in lead.identities]
        reader.acknowledged_seq = (await self.queues.summarize(queue, shard)).seq
        since_ms = lead.since_ms and lead.since_ms - CLOCKS_APART_MS_MAX
        seqs = await reader.find(needles, since_ms, ENTRIES_PER_STORY_MAX)
        if len(seqs) >= ENTRIES_PER_STORY_MAX:
            story.gaps.append(f"only its last {len(seqs)} steps in {queue.name} are shown")
        if not (own := {*seqs, *(seq for at, seq in [lead.found_at or ("", 0)] if at == shard)}):
            return False
        purges = [] if is_topic(queue.name) else await reader.find([encode(NO_IDENTITY)], since_ms)
        life, last_ms = story.life_in(queue, lead.identities), 0
        for seq in sorted(own.union(purges)):
            async for logged in reader.each([seq] if life.keys or seq in own else ()):
                last_ms = logged.entry.unix_ms
                for arrival in life.read(logged):
                    then = await self._record_before(reader, queue, logged)
                    async for _ in in_slices(story.add_subscriptions(queue, arrival, then), rest_s=0, step=1):
                        pass
        life.end()
        if life.first is not None:
            await self._find_dependents(story, queue, shard, *life.first)
        return bool(life.keys) or last_ms >= reader.horizon_ms

    async def _find_dependents(
        self, story: Story, queue: QueueMetadata, home: ShardKey, arrival: Arrival, arrived_ms: int
    ) -> None:
        """A task's dependents are in its own shard, but Celery's may be in any."""
        parent = Parent(arrival, keeps_statuses=STATUS_RETENTION in queue.attributes, bodies=self.bodies)
        for shard in queue.shard_keys if parent.references else ():
            reader, seqs = self._reader(shard), set[int]()
            for text in parent.references:
                asked = Search([], Filter(body=text), since_ms=max(0, arrived_ms - CLOCKS_APART_MS_MAX))
                while (found := await reader.search(asked)).up_to_seq:
                    seqs.update(found.seqs)
                    asked = replace(asked, up_to_seq=found.up_to_seq)
                    await self.out.now_and_then(lambda: None)
                seqs.update(found.seqs)
            later = sorted(seq for seq in seqs if shard != home or seq >= arrival.number >> 2 * PLACE_BITS)
            if len(later) > ENTRIES_PER_STORY_MAX:
                story.gaps.append("later tasks may depend on it")
            async for logged in reader.each(later[:ENTRIES_PER_STORY_MAX]):
                for one in parent.dependents_among(list(arrivals(logged))):
                    if len(story.dependents) == DEPENDENTS_MAX:
                        story.gaps.append("more tasks depend on it")
                        return
                    story.dependents[one.identity] = Lead(queue.name, (one.identity,), arrived_ms)

    async def _record_before(
        self, reader: LogReader, topic: QueueMetadata, logged: LoggedEntry
    ) -> QueueMetadata | None:
        """Return the topic's record as it was at this entry, or None if that is no longer known."""
        if topic.modified_ms < logged.entry.unix_ms - CLOCKS_APART_MS_MAX:
            return topic
        seqs = await reader.find([encode(NO_IDENTITY)], count_max=RECORDS_TRIED_MAX, up_to_seq=logged.entry.seq)
        commands = [one.command async for earlier in reader.each(seqs) for one in earlier.entry.operations]
        records = [one.queue for one in commands if isinstance(one, Configure) and one.queue.value]
        if newest := max(records, key=lambda one: one.version, default=None):
            return decode_queue(meta_key(topic.queue_id), newest.value)
        return topic if topic.modified_ms <= logged.entry.unix_ms else None
