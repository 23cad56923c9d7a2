"""Reads a shard's operation log from its replicas, for the admin API.

Model: nodes send pages of the committed log over HTTP. Each page comes from the nearest node that has it. A node may
still keep entries that others have dropped. A node that does not answer is skipped.
A recovery reads within ``holding``, so that the replicas keep its range: see shadow_nodes/core/history_holds.py.
Invariant: entries come in order, each once. One that is gone or erased is an error, unless gaps are accepted.
Only a majority of the replicas can tell what may be read, since a single one may have missed an erasure.
"""

import asyncio
import contextlib
import secrets
from collections import ChainMap
from collections.abc import AsyncIterator, Iterable, Mapping
from http import HTTPStatus

import msgspec
from msgspec.structs import replace

from distribution_manager.core.etcd.records import QueueMetadata
from distribution_manager.core.manager import ManagerCore
from distribution_manager.core.queue_config.history_attributes import history_ms
from distribution_manager.service.errors import QueueUnavailableError
from shadowq.net.peer_http import Asks
from shadowq.protocol.answers import decode_msgpack
from shadowq.protocol.browsing import Filter
from shadowq.protocol.commands import Caller, Delete, Entry, Items, Operation, ShardKey, decode_entry, encode
from shadowq.protocol.errors import ProtocolError
from shadowq.protocol.history import HOLD_MS_MAX, OF_ENTRY, Event, Fate, Happened, Search, Searched
from shadowq.protocol.limits import CALLERS_REPEATED_ENTRIES, HISTORY_SECONDS_DEFAULT
from shadowq.protocol.log_pages import LogPage, OperationOutcome, decode_page
from shadowq.protocol.node_messages import LOG_START
from shadowq.protocol.tasks import RETRIED, REVOKED
from shadowq.runtime.slices import one_by_one
from shadowq.telemetry.logs import time_text

PAGE_SECONDS_MAX = 5.0
"""A node that has not answered after this time is skipped."""
END_SEQ = 10**17
"""No log is as long, so a page after this seq has no entries."""
POLL_SECONDS = 0.25
"""How often replicas are asked for new entries."""
MISSING_SECONDS_MAX = 10.0
"""How long the reader waits for entries that a replica had, if no node sends them now."""
CLOCKS_APART_MS_MAX = 60_000
"""What follows an entry in another shard's log may be dated so much earlier."""
RENEWAL_SECONDS, BRIEF_HOLD_MS = 2.0, 30_000
"""A reader renews its hold this often, and so learns of an erasure. A brief hold lasts until ``holding`` begins."""
READER_BITS = 56


class LogError(QueueUnavailableError):
    """The log, or the rest of it, cannot be read. The message says why."""


class MistakeError(LogError):
    """A parameter is invalid."""


class IncompleteError(LogError):
    """A part of the history that was asked for is no longer kept."""

    @classmethod
    def before(cls, queue: str, horizon_ms: int) -> IncompleteError:
        return cls(f"the history of {queue} begins at {time_text(horizon_ms / 1000)}")


class LoggedEntry(msgspec.Struct, frozen=True):
    """An entry, its operations' outcomes by index, and its callers by number."""

    entry: Entry
    outcomes: dict[int, OperationOutcome]
    callers: dict[int, Caller]

    @property
    def happened(self) -> Happened | None:
        """It is None before version 6, and for an entry without outcomes."""
        return found if isinstance(found := self.outcomes.get(OF_ENTRY), Happened) else None

    @property
    def events(self) -> list[Event]:
        """A delete counts as a cancellation if its result says so."""
        events = happened.events if (happened := self.happened) else []
        cancelled = {
            key: result.partition(": ")[2]
            for one in self.entry.operations
            if isinstance(one.command, Delete)
            for (key, _), result in zip(one.command.handles, one.command.results, strict=False)
            if result in (REVOKED, RETRIED)
        }
        if not cancelled:
            return events
        return [
            (Fate.CANCELLED, *one[1:3], cancelled[one[1]]) if one[0] is Fate.DELETED and one[1] in cancelled else one
            for one in events
        ]

    def caller_of(self, operation: Operation) -> str:
        """Return KEY@ADDRESS, as far as these are known."""
        caller = self.callers.get(operation.caller)
        return f"{caller.key}@{caller.client}".strip("@") if caller else ""

    def deletes(self) -> dict[int, Operation]:
        """Return, by key, the first operation whose delete of it was not refused."""
        found: dict[int, Operation] = {}
        for index, operation in enumerate(self.entry.operations):
            if isinstance(operation.command, Delete) and isinstance(outcome := self.outcomes.get(index), Items | None):
                for place, (key, _) in enumerate(operation.command.handles):
                    if outcome is None or outcome.outcomes[place] is None:
                        found.setdefault(key, operation)
        return found


class Extent(msgspec.Struct, frozen=True):
    """The entries that can be read now: those after ``begins_seq``, up to ``end_seq``.

    ``after_seq``: the entry after which the part that was asked for begins. For the times, see LogPage.
    """

    begins_seq: int
    end_seq: int
    after_seq: int
    horizon_ms: int = 0
    default_ms: int = 1000 * HISTORY_SECONDS_DEFAULT


class LogReader:
    """Reads the log of one shard. It reaches ``acknowledged_seq`` at least, which the replicas may not know yet."""

    def __init__(self, core: ManagerCore, peers: Asks, shard: ShardKey, *, needs_majority: bool = True) -> None:
        self._core, self._peers, self._shard, self._needs_majority = core, peers, shard, needs_majority
        self._preferred = ""
        self._known: Extent | None = None
        self.acknowledged_seq = 0
        self.has_majority = True
        self.held_after = 0
        """A hold is for the entries after this one. Raise it once the start of the range is known."""
        self.gap_until_ms = 0
        """The horizon after the last gap that was accepted, or 0."""
        self._id = secrets.randbits(READER_BITS)
        self._lost = LogPage(LOG_START, 0, 0, [], [])
        """No entry up to its ``after_seq`` is yielded any more, even if another replica still has it."""

    async def hold(self, lease_ms: int = BRIEF_HOLD_MS) -> None:
        """Ask every replica to keep its log for so long. One that does not answer, or is of 0.6.0, may not."""
        held_after = max(0, self.held_after - CALLERS_REPEATED_ENTRIES)
        asked = {"after": END_SEQ, "since_ms": 0, "hold": self._id, "held_after": held_after, "lease_ms": lease_ms}
        query = {name: str(number) for name, number in asked.items()}

        async def hold_at(node: str) -> None:
            page = _page(await self._ask(node, "GET", "operations", query=query))
            if page is not None and page.erased_seq > self._lost.after_seq:
                self._lost = replace(page, after_seq=page.erased_seq)

        await asyncio.gather(*map(hold_at, self._nodes()))

    @property
    def horizon_ms(self) -> int:
        """As of the last ``extent``."""
        return self._known.horizon_ms if self._known else 0

    async def extent(self, after_seq: int = 0, since_ms: int = 0) -> Extent:
        """The entries that at least one replica has. Empty if the queue has no entry yet.

        Raises LogError if too few replicas answer.
        """
        nodes = self._nodes()
        answers = await asyncio.gather(*(self._answer(node, after_seq, since_ms) for node in nodes))
        by_node = {node: page for node, answer in zip(nodes, answers, strict=True) if (page := _page(answer))}
        absent = sum(answer is not None and answer[0] == HTTPStatus.NOT_FOUND for answer in answers)
        self.has_majority = 2 * (len(by_node) + absent) > len(nodes)
        if not (by_node or (nodes and absent == len(nodes))):
            raise LogError("no node sends its log: see shadowq status")
        if self._needs_majority and not self.has_majority:
            raise LogError("most of its replicas do not answer, and the others may be outdated: see shadowq status")
        pages = list(by_node.values()) or [LogPage(LOG_START, 0, 0, [], [])]
        newest = max(pages, key=lambda page: page.committed_seq)
        pages = [one for one in pages if one.erased_seq == newest.erased_seq]
        widest = min(pages, key=lambda page: page.begins.seq)
        # A replica that lags looks for a time only up to its own end.
        found_seq = max(one.after_seq for one in pages if one is widest or one.after_seq > one.begins.seq)
        end_seq = max(newest.committed_seq, self.acknowledged_seq)
        self._known = Extent(
            widest.begins.seq, end_seq, found_seq, widest.horizon_ms, max(one.default_ms for one in pages)
        )
        self._preferred = next((node for node, page in by_node.items() if page is widest), "")
        return self._known

    async def between(self, after_seq: int, end_seq: int, *, accepts_gaps: bool = False) -> AsyncIterator[LoggedEntry]:
        async for logged in self.entries(after_seq, end_seq, accepts_gaps=accepts_gaps):
            if logged is not None:
                yield logged

    async def each(self, seqs: Iterable[int]) -> AsyncIterator[LoggedEntry]:
        """Yield those of these entries that may be read, in the order of the log."""
        for seq in sorted(seqs):
            if seq > (self._known or await self.extent(END_SEQ)).begins_seq:
                async for logged in self.between(seq - 1, seq):
                    yield logged

    async def search(self, asked: Search) -> Searched:
        """Take one step of a search, at the replica with the most history if that can."""
        known = self._known or await self.extent(END_SEQ)
        if (up_to_seq := asked.up_to_seq or max(known.end_seq, self.acknowledged_seq)) <= known.begins_seq:
            return Searched([], 0, known.horizon_ms)
        for node in self._nodes():
            answer = await self._ask(node, "POST", "search", body=encode(replace(asked, up_to_seq=up_to_seq)))
            if answer is not None and answer[0] == HTTPStatus.OK:
                self._preferred = node
                return decode_msgpack(answer[1], Searched)
        raise LogError("no node searches its log: see shadowq status")

    async def find(
        self, needles: list[bytes], since_ms: int = 0, count_max: int = 1 << 30, up_to_seq: int = 0
    ) -> list[int]:
        """Return the seqs of the entries whose outcomes have a needle, newest first."""
        found, seqs = Searched([], up_to_seq, 0), list[int]()
        while len(seqs) < count_max:
            found = await self.search(Search(needles, Filter(), found.up_to_seq, max(0, since_ms)))
            seqs += found.seqs
            if not found.up_to_seq:
                break
        return seqs[:count_max]

    async def entries(
        self, after_seq: int, end_seq: int | None, *, accepts_gaps: bool = False
    ) -> AsyncIterator[LoggedEntry | None]:
        """The entries after ``after_seq``, up to ``end_seq``.

        ``end_seq`` None: goes on for ever, and yields None whenever there is no new entry yet.
        Raises LogError if entries are missing, or if the queue is gone.
        """
        seq = max(0, after_seq - CALLERS_REPEATED_ENTRIES)
        callers: ChainMap[tuple[int, int], Caller] = ChainMap()
        waited_s = 0.0
        while end_seq is None or max(seq, after_seq) < end_seq:
            page = await self._next_page(seq)
            if page is None:
                if end_seq is None:
                    yield None
                elif waited_s >= MISSING_SECONDS_MAX:
                    raise LogError(f"entries {seq + 1} to {end_seq} are on nodes that do not answer now")
                waited_s += POLL_SECONDS
                await asyncio.sleep(POLL_SECONDS)
                continue
            waited_s = 0.0
            if page.after_seq > max(seq, after_seq):
                self._lost = max(self._lost, replace(page, entries=[], outcomes=[]), key=lambda one: one.after_seq)
                after_seq = self._skip_lost(max(seq, after_seq), accepts_gaps)
            outcomes, seq = dict(page.outcomes), page.after_seq
            async for data in one_by_one(page.entries, rest_s=0):
                entry = decode_entry(data)
                seq = entry.seq
                if seq % CALLERS_REPEATED_ENTRIES == 0:  # older callers are explained again before they are used
                    callers = ChainMap({}, callers.maps[0])
                callers |= {(entry.epoch, caller.number): caller for caller in entry.callers}
                if seq <= after_seq or (end_seq is not None and seq > end_seq):
                    continue
                if seq > self._lost.after_seq:
                    yield _logged(entry, outcomes, callers)
                else:
                    after_seq = self._skip_lost(seq - 1, accepts_gaps)

    def _skip_lost(self, after_seq: int, accepts_gaps: bool) -> int:
        """Return the seq after which the reading goes on."""
        if not accepts_gaps:
            raise IncompleteError(f"entries {after_seq + 1} to {self._lost.after_seq} are no longer kept")
        self.gap_until_ms = max(self.gap_until_ms, self._lost.horizon_ms)
        return self._lost.after_seq

    async def _next_page(self, seq: int) -> LogPage | None:
        """The page after ``seq``. If no node keeps it any more, the earliest page that a node has."""
        if self._core.directory.metadata(self._shard) is None:
            raise LogError("the queue has been deleted, or etcd's record of it cannot be read: see shadowq status")
        late: LogPage | None = None
        for node in self._nodes():
            page = _page(await self._answer(node, seq, 0))
            if page is None or (not page.entries and page.after_seq <= seq):
                continue
            if page.after_seq <= seq:
                self._preferred = node
                return page
            if late is None or page.after_seq < late.after_seq:
                late = page
        return late

    def _nodes(self) -> list[str]:
        """The nodes that have a replica: first the node of the last page, then the nearest."""
        known = self._core.directory.shards.get(self._shard)
        nodes = [] if known is None else [replica.node for replica in known[0].replicas]
        return sorted(nodes, key=lambda node: (node != self._preferred, self._core.env.links.distance_ms(node)))

    async def _answer(self, node: str, after_seq: int, since_ms: int) -> tuple[int, bytes] | None:
        return await self._ask(node, "GET", "operations", query={"after": str(after_seq), "since_ms": str(since_ms)})

    async def _ask(
        self, node: str, method: str, route: str, body: bytes = b"", query: Mapping[str, str] | None = None
    ) -> tuple[int, bytes] | None:
        """(HTTP status, body); None if the node does not answer."""
        address = self._core.env.address(node)
        if address is None:
            return None
        path = f"/replica/{self._shard}/{route}"
        try:
            return await self._peers.ask(address, method, path, PAGE_SECONDS_MAX, body=body, query=query)
        except OSError:
            return None


@contextlib.asynccontextmanager
async def holding(*readers: LogReader) -> AsyncIterator[None]:
    """Hold the readers' logs during the block. After an error they stay for HOLD_MS_MAX, for another try."""

    async def hold(lease_ms: int) -> None:
        await asyncio.gather(*(reader.hold(lease_ms) for reader in readers))

    async def renew() -> None:
        while True:
            await asyncio.sleep(RENEWAL_SECONDS)
            await hold(HOLD_MS_MAX)

    await hold(HOLD_MS_MAX)
    renewing = asyncio.create_task(renew())
    try:
        yield
    finally:
        renewing.cancel()
    await hold(0)


def require_history(queue: QueueMetadata) -> None:
    if history_ms(queue.attributes) == 0:
        raise MistakeError(f"{queue.name} keeps no history, since its HistorySeconds is 0")


async def search_step(core: ManagerCore, peers: Asks, shard: ShardKey, asked: Search) -> Searched:
    """Raises LogError."""
    return await LogReader(core, peers, shard).search(asked)


async def horizon_ms(core: ManagerCore, peers: Asks, queue: QueueMetadata) -> int:
    """Return the time since which the history of all its shards is complete, or 0 if it is whole. Raises LogError."""
    extents = await asyncio.gather(*(LogReader(core, peers, shard).extent(END_SEQ) for shard in queue.shard_keys))
    return max(extent.horizon_ms for extent in extents)


async def default_period_ms(core: ManagerCore, peers: Asks, queue: QueueMetadata) -> int:
    """Return for how long its nodes keep a history that has no period of its own. Raises LogError."""
    return (await LogReader(core, peers, queue.home, needs_majority=False).extent(END_SEQ)).default_ms


def _page(answer: tuple[int, bytes] | None) -> LogPage | None:
    if answer is None or answer[0] != HTTPStatus.OK:
        return None
    try:
        return decode_page(answer[1])
    except ProtocolError:
        return None


def _logged(
    entry: Entry, outcomes: dict[int, list[tuple[int, OperationOutcome]]], callers: Mapping[tuple[int, int], Caller]
) -> LoggedEntry:
    numbers = {operation.caller for operation in entry.operations}
    mine = {number: callers[entry.epoch, number] for number in numbers if (entry.epoch, number) in callers}
    return LoggedEntry(entry, dict(outcomes.get(entry.seq, ())), mine)
