"""Browsing a queue's messages, and acting on those that match.

Model: long work is a series of *steps*. Each takes a cursor, works for about STEP_SECONDS, and returns the next cursor.
Managers remember nothing in between. So any manager can do the next step, and to pause is to ask for none.
The cursor goes through the shards one after the other. The first step of an act changes nothing: it runs the checks
of move_checks.py, and notes in the cursor where each shard ends. So no late step reaches a message that has come since.
Causes are worked out here, from the contents of all messages. Such a *scan* goes by small pages, and rests after each.
With a rate, an act sleeps after each page for as long as its messages may take. So the rate holds across managers.
Invariant: a step may be repeated. Each message is acted on once all the same: a copy by its key, which the target
remembers for the job; a release likewise; the other acts by their nature (machine/tasks/operator_repairs.py).
"""

import asyncio
import contextlib
import sys
import time
from collections import defaultdict
from collections.abc import AsyncIterator, Callable
from functools import partial
from http import HTTPStatus
from typing import Literal

import msgspec
from msgspec.structs import replace

from distribution_manager.access.principals import INTERNAL
from distribution_manager.core.etcd.records import QueueMetadata, number_of
from distribution_manager.core.limits import MESSAGES_PER_ACCEPT_MAX
from distribution_manager.driver import ManagerDriver
from distribution_manager.service.causes import cause_of
from distribution_manager.service.errors import OperationRefusedError, QueueUnavailableError
from distribution_manager.service.move_checks import MoveChecks, check_regions
from distribution_manager.service.queue_service import QueueService
from distribution_manager.service.results import RefusalReason
from distribution_manager.service.shard_calls import together
from shadowq.net.peer_http import PeerHttp
from shadowq.protocol import moves, reruns, versions
from shadowq.protocol.browsing import Browse, Browsed, Cursor, Filter, Found, decode_browsed
from shadowq.protocol.commands import Act, Items, OutboxMessage, Refusal, Repair, encode
from shadowq.protocol.damage import WITHHELD_MS, is_lost
from shadowq.protocol.history import PURGE_JOB
from shadowq.protocol.ids import message_id
from shadowq.protocol.limits import EXPIRE_PER_ENTRY_MAX, MIB
from shadowq.protocol.moves import NO_CONSENT, Consent, Move, Property
from shadowq.protocol.task_options import STATUS_RETENTION
from shadowq.protocol.tasks import NO_OPTIONS, Phase, failures_bytes

REFUSED_PAUSE_SECONDS = 0.1
"""A step waits this long for a queue that has refused it, so that its outbox can empty."""
STEP_SECONDS = 1.0
NODE_SECONDS_MAX = 3.0
"""A node that has not answered after this time is skipped."""
PAGE_BYTES_MAX = 4 * MIB
"""About."""
SCAN_STEP_SECONDS = STEP_SECONDS / 2
SCAN_PAGE_MESSAGES = 100
"""Node and manager each work on a page without a break. The node also bounds its bytes."""
SCAN_REST_SECONDS_MAX = 0.05
"""A scan rests as long as its last page took, up to this limit. Any longer time was network delay, not work."""
PACED_PAGES_PER_SECOND = 10
REPAIRED_PER_ENTRY_MAX = 200
"""Every replica works on these messages without a break: a few milliseconds."""

Verb = Literal["copy", "delete", "move", "redrive", "release"]
_ACTS = {"delete": Act.DELETE, "move": Act.MOVE, "redrive": Act.MOVE, "release": Act.RELEASE}
MOVES = {"copy": Move.COPY, "move": Move.MOVE, "redrive": Move.REDRIVE}


class Wanted(msgspec.Struct, frozen=True):
    """``filter``: what nodes check. ``cause``, ``by``: as in causes.py; "" for any cause."""

    filter: Filter
    cause: str = ""
    by: str = ""


class Job(msgspec.Struct, frozen=True):
    """``id``: random, and the same in all steps. ``target``: for copy and move. ``rate``: per second; 0: any.

    ``ends``: where the shards ended when the act was confirmed. ``most``: the act ends when this step has done so many.
    """

    id: str
    verb: Verb
    wanted: Wanted
    target: QueueMetadata | None = None
    dry_run: bool = False
    rate: int = 0
    ends: tuple[int, ...] = ()
    most: int = sys.maxsize
    without: Consent = NO_CONSENT


class Step(msgspec.Struct):
    """What one step has seen and done. ``cursor`` None: the end. ``held``: all messages of the queue.

    Of the matches, ``done`` were acted on. ``in_flight``: a consumer has them, or an earlier match of their FIFO group.
    ``gone``: they had just left the queue. ``without_source``: they are no dead letters, or their queue does not exist.
    ``expired``: their deadline has passed. ``waiting``: why it got no further.
    """

    cursor: Cursor | None
    held: int
    examined: int = 0
    done: int = 0
    in_flight: int = 0
    gone: int = 0
    without_source: int = 0
    expired: int = 0
    waiting: str = ""


class MessageBrowser:
    """The methods raise what those of QueueService do."""

    def __init__(self, driver: ManagerDriver, queues: QueueService, peers: PeerHttp) -> None:
        self._driver = driver
        self._queues = queues
        self._peers = peers

    async def page(
        self, queue: QueueMetadata, wanted: Wanted, cursor: Cursor, messages_max: int, *, contents: bool
    ) -> tuple[list[Found], Step]:
        """The next matches. They include whatever was acknowledged before the first page was asked for."""
        seqs, step = await self._begin(queue, cursor)
        found: list[Found] = []
        until_s, size_bytes = time.monotonic() + STEP_SECONDS, 0
        while step.cursor and len(found) < messages_max and size_bytes < PAGE_BYTES_MAX and time.monotonic() < until_s:
            asked = Browse(seqs[step.cursor.shard], step.cursor, wanted.filter, messages_max - len(found), contents)
            page = await self._matches(queue, asked, wanted)
            found += page.found
            size_bytes += sum(len(one.message.content.body) + len(one.message.content.attributes) for one in page.found)
            size_bytes += sum(failures_bytes(one.failures) for one in page.found)
            step.cursor, step.examined = _next(step.cursor, page, seqs), step.examined + page.examined
        return found, step

    async def scan(
        self, queue: QueueMetadata, cursor: Cursor, take: Callable[[list[Found]], bool], *, contents: bool
    ) -> Step:
        """Gives ``take`` the next messages, page by page. The step ends early if that returns False."""
        seqs, step = await self._begin(queue, cursor)
        until_s, has_room = time.monotonic() + SCAN_STEP_SECONDS, True
        while step.cursor and has_room and (began_s := time.monotonic()) < until_s:
            asked = Browse(seqs[step.cursor.shard], step.cursor, Filter(), SCAN_PAGE_MESSAGES, contents)
            page = await self._ask(queue, asked)
            has_room = take(page.found)
            step.cursor, step.examined = _next(step.cursor, page, seqs), step.examined + page.examined
            await _rest(began_s)
        return step

    async def act(self, queue: QueueMetadata, job: Job, cursor: Cursor) -> Step:
        """Raises ConsentError too."""
        seqs, step = await self._begin(queue, cursor)
        if move := MOVES.get(job.verb):
            for target in [job.target] if job.target else await self._queues.recreated_sources(queue):
                check_regions(move, queue, target, job.without)
        if move and cursor == Cursor():
            is_partial = job.wanted != Wanted(Filter(group_id=job.wanted.filter.group_id))
            scan = partial(self._all, queue, job)
            describe = partial(self._queues.describe_many, principal=INTERNAL, brief=True)
            checks = MoveChecks(move, queue, job.target, job.without, scan, describe, is_partial)
            summaries = list((await self._queues.summarize_all(queue)).values())
            await checks.run(summaries, self._driver.core.env.version, self._queues.unix_ms)
        if not cursor.ends and (job.ends or not job.dry_run):
            return replace(step, cursor=Cursor(ends=job.ends or await self._ends(queue, seqs)))
        until_s = time.monotonic() + STEP_SECONDS
        # What goes to another queue keeps the pace of its delivery. So no checkpoint has to write a long outbox.
        messages_max = REPAIRED_PER_ENTRY_MAX if job.verb in {"delete", "release"} else MESSAGES_PER_ACCEPT_MAX
        messages_max = EXPIRE_PER_ENTRY_MAX if job.dry_run else messages_max
        if rate := 0 if job.dry_run else job.rate:
            messages_max = min(messages_max, max(1, rate // PACED_PAGES_PER_SECOND))
        while step.cursor and (began_s := time.monotonic()) < until_s and not 0 < rate * STEP_SECONDS <= step.done:
            if step.done >= job.most:
                return replace(step, cursor=None)
            number, done_before = step.cursor.shard, step.done
            try:
                if not (step.cursor.end_key or job.dry_run):  # after this, pages are exact and keys rise
                    await self._queues.execute(queue, queue.shard(number), Repair(Act.DELETE, []), INTERNAL)
                    seqs[number] = (await self._queues.summarize(queue, queue.shard(number))).seq
                if cursor.ends:
                    step.cursor = replace(step.cursor, end_key=cursor.ends[number])
                length = min(messages_max, job.most - step.done)
                asked = Browse(seqs[number], step.cursor, job.wanted.filter, length, move is not None)
                page = await self._matches(queue, asked, job.wanted)
                await self._act_on(queue, job, page.found, step)
            except OperationRefusedError as refused:
                step.waiting = refused.reason.value
                await asyncio.sleep(0 if refused.reason is RefusalReason.ADOPTING else REFUSED_PAUSE_SECONDS)
            else:
                step.cursor, step.waiting = _next(step.cursor, page, seqs), ""
                step.examined += page.examined
            if rate and step.cursor:
                await asyncio.sleep(began_s + (step.done - done_before) / rate - time.monotonic())
        return step

    async def _all(self, queue: QueueMetadata, job: Job, other: Filter | None, contents: bool) -> AsyncIterator[Found]:
        """Yield the act's matches, or those of another filter, among the messages that the act can reach."""
        seqs, step = await self._begin(queue, Cursor(ends=job.ends))
        wanted, cursor = job.wanted if other is None else Wanted(other), step.cursor
        while cursor:
            cursor = replace(cursor, end_key=job.ends[cursor.shard]) if job.ends else cursor
            asked = Browse(seqs[cursor.shard], cursor, wanted.filter, EXPIRE_PER_ENTRY_MAX, contents)
            page = await self._matches(queue, asked, wanted)
            for one in page.found:
                yield one
            cursor = _next(cursor, page, seqs)

    async def _matches(self, queue: QueueMetadata, asked: Browse, wanted: Wanted) -> Browsed:
        """Only a node can say where a page ends. So a page with too many matches is asked for again, shorter."""
        if not wanted.cause:
            return await self._ask(queue, asked)
        length = SCAN_PAGE_MESSAGES
        while True:
            began_s = time.monotonic()
            page = await self._ask(queue, replace(asked, messages_max=length, contents=True))
            places = [place for place, one in enumerate(page.found) if cause_of(one, wanted.by).id == wanted.cause]
            await _rest(began_s)
            if len(places) <= asked.messages_max:
                return replace(page, found=[page.found[place] for place in places])
            length = places[asked.messages_max]

    async def ends(self, queue: QueueMetadata) -> tuple[int, ...]:
        """By shard number: the key that its next message gets, or 0 if it is empty."""
        return await self._ends(queue, (await self._begin(queue, Cursor()))[0])

    async def _ends(self, queue: QueueMetadata, seqs: dict[int, int]) -> tuple[int, ...]:
        pages = await together(
            self._ask(queue, Browse(seq, Cursor(shard=number), Filter(), 0, False)) for number, seq in seqs.items()
        )
        ends = {number: page.cursor.end_key for number, page in zip(seqs, pages, strict=True) if page.cursor}
        return tuple(ends.get(number, 0) for number in range(max(seqs) + 1))

    async def _act_on(self, queue: QueueMetadata, job: Job, found: list[Found], step: Step) -> None:
        by_target: dict[str, list[Found]] = defaultdict(list)
        move, now_ms = MOVES.get(job.verb), self._queues.unix_ms
        for one in found:
            is_late = move is not None and moves.is_too_late(move, one.message.content, now_ms, job.without)
            if is_late and (move is Move.COPY or not _has_consumer(one)):  # The target might drop it.
                step.expired += 1
            else:
                target = one.message.source if move is Move.REDRIVE else job.target.name if job.target else ""
                by_target[target].append(one)
        for target, part in by_target.items():
            if job.verb == "redrive" and await self._queues.find_queue(target) is None:
                step.without_source += len(part)
                continue
            outcomes = await self._outcomes(queue, job, target, part)
            step.done += outcomes.count(None)
            step.gone += outcomes.count(Refusal.UNKNOWN_MESSAGE)
            step.in_flight += outcomes.count(Refusal.NOT_WAITING) + outcomes.count(Refusal.HANDLE_EXPIRED)

    async def _outcomes(self, queue: QueueMetadata, job: Job, target: str, found: list[Found]) -> list[Refusal | None]:
        if job.dry_run:
            takes = job.verb not in {"copy", "release"}
            return _passed_over(found, ordered=queue.fifo) if takes else [None] * len(found)
        messages, shard = [one.message for one in found], queue.shard(found[0].shard)
        if job.verb == "copy":
            assert job.target is not None
            copies = [self._copy_of(one, job.target, job.without) for one in found if not is_lost(one.message.content)]
            if copies:
                await self._queues.accept(job.target, f"copy/{shard}/{job.id}", copies)
            return [Refusal.UNKNOWN_MESSAGE if is_lost(one.content) else None for one in messages]
        handles = [(one.key, one.delivery) for one in messages]
        is_named = job.verb == "release" or queue.fifo or job.id.startswith(PURGE_JOB)
        command = Repair(_ACTS[job.verb], handles, target, job.id if is_named else "")
        if self._driver.core.env.version >= versions.WHOLE_MOVES:
            command = replace(command, without=tuple(sorted(one.value for one in job.without)))
        _, _, result = await self._queues.execute(queue, shard, command, INTERNAL)
        assert isinstance(result, Items), "a Repair is answered by Items"
        return result.outcomes

    def _copy_of(self, found: Found, target: QueueMetadata, without: Consent) -> OutboxMessage:
        """A queue with statuses gets the original's id, by which the copies of its dependents know it."""
        message, now_ms = found.message, self._queues.unix_ms
        content, options = message.content, message.content.task or NO_OPTIONS
        due_ms = 0 if found.phase is Phase.IN_FLIGHT else found.until_unix_ms
        after = options.after if options.unmet_unix_ms and message.source else found.waits_for
        if message.source:
            due_ms = options.delay_until_unix_ms
        elif found.phase is Phase.BLOCKED and options.after and self._driver.core.env.version < versions.WHOLE_MOVES:
            after = after or (message_id(*message.message_id),)  # A node of release 0.6 does not tell them.
        if not moves.holds(Move.COPY, Property.DEADLINE, without):
            content = reruns.without_missed_deadline(content, now_ms)
        if content.task is not None or due_ms:
            options = moves.as_of(options, due_ms, after, now_ms if after else 0)
            content = replace(content, task=moves.carry(Move.COPY, options, without))
        copy = OutboxMessage(
            found.place or message.key, message.message_id, reruns.marked(content, now_ms), 0, target.name
        )
        return replace(copy, redriven=True, resumes=STATUS_RETENTION in target.attributes)

    async def _begin(self, queue: QueueMetadata, cursor: Cursor) -> tuple[dict[int, int], Step]:
        """Return the sequence number of each shard's newest entry, by shard number, and the first step."""
        summaries = await self._queues.summarize_all(queue)
        seqs = {number_of(shard): summary.seq for shard, summary in summaries.items()}
        first = cursor if cursor.shard in _shards_to_visit(cursor, seqs) else _next_shard(cursor, seqs)
        return seqs, Step(first, sum(summary.held for summary in summaries.values()))

    async def _ask(self, queue: QueueMetadata, asked: Browse) -> Browsed:
        """The nearest replica that is up to date answers."""
        shard = queue.shard(asked.cursor.shard)
        path, question = f"/replica/{shard}/browse", encode(asked)
        for address in self._driver.replica_addresses(shard):
            with contextlib.suppress(OSError):
                status, answer = await self._peers.ask(address, "POST", path, NODE_SECONDS_MAX, body=question)
                if status == HTTPStatus.OK:
                    page = decode_browsed(answer)
                    return replace(page, found=[replace(one, shard=asked.cursor.shard) for one in page.found])
        raise QueueUnavailableError(f"no replica of queue {queue.name} is reachable and up to date: see shadowq status")


async def _rest(began_s: float) -> None:
    await asyncio.sleep(min(time.monotonic() - began_s, SCAN_REST_SECONDS_MAX))


def _next(cursor: Cursor, page: Browsed, shards: dict[int, int]) -> Cursor | None:
    return replace(page.cursor, shard=cursor.shard, ends=cursor.ends) if page.cursor else _next_shard(cursor, shards)


def _next_shard(cursor: Cursor, shards: dict[int, int]) -> Cursor | None:
    later = [number for number in _shards_to_visit(cursor, shards) if number > cursor.shard]
    return Cursor(shard=later[0], ends=cursor.ends) if later else None


def _shards_to_visit(cursor: Cursor, shards: dict[int, int]) -> list[int]:
    if not cursor.ends:
        return list(shards)
    return [number for number, end_key in enumerate(cursor.ends) if end_key and number in shards]


def _passed_over(found: list[Found], *, ordered: bool) -> list[Refusal | None]:
    """What a dry run expects for one page."""
    groups, outcomes = set[str](), list[Refusal | None]()
    for one in found:
        if ordered and _has_consumer(one):
            groups.add(one.message.content.group_id)
        outcomes.append(Refusal.NOT_WAITING if _has_consumer(one) or one.message.content.group_id in groups else None)
    return outcomes


def _has_consumer(found: Found) -> bool:
    return found.phase is Phase.IN_FLIGHT and found.until_unix_ms - found.message.sent_ms < WITHHELD_MS // 2
