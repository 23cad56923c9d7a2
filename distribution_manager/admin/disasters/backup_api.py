"""``/admin/backup``: what ``shadowq backup`` reads. Operators reach only managers, so copies from nodes pass here.

Invariant: a mark names only nodes that have a vote, and whose history is the owner's.
With ``?survivors=1`` neither etcd nor a quorum is asked: a mark names the replica that has committed most.
"""

import asyncio
from collections import defaultdict
from collections.abc import AsyncIterator
from contextlib import nullcontext, suppress
from http import HTTPStatus

from aiohttp import web
from msgspec.structs import replace

from distribution_manager.admin.backup_messages import (
    BRIEF_BYTES_MAX,
    LOG_BEGINS_LATER,
    MARKS_MAX,
    SNAPSHOTS_MAX,
    Access,
    Catalog,
    Mark,
    decode,
)
from distribution_manager.admin.disasters.recovery_survey import survey
from distribution_manager.admin.handlers import AdminContext, Handlers
from distribution_manager.admin.route_dispatch import Call, RefusalError, handles
from distribution_manager.coordination.interface import CoordinationUnavailable
from distribution_manager.core.etcd.records import SHARD_PATTERN, QueueMetadata, ReplicaId, queue_id_of
from distribution_manager.core.manager_messages import Verdict
from distribution_manager.core.metadata.etcd_cache import Directory
from shadowq.admin import routes
from shadowq.admin.backup import CatalogQuery, CopyQuery, MarkQuery, MarksQuery
from shadowq.net.copy_stream import pack_log
from shadowq.protocol.commands import Summary, encode
from shadowq.protocol.errors import ProtocolError
from shadowq.protocol.recovery import origin
from shadowq.runtime.slices import one_by_one

NODE_SILENCE_SECONDS_MAX = 20.0
OWNER_SECONDS_MAX = 3.0
_NO_ETCD = 503, "etcd does not answer ({}): see shadowq doctor, or add --survivors"
_SAVED_PREFIXES = ("meta/", "keys/", "operators/", "restores/", "revoked/")
_Starts = tuple[int, int, int]


class BackupApi(Handlers):
    def __init__(self, context: AdminContext) -> None:
        super().__init__(context)
        self._brief_snapshots = defaultdict[str, asyncio.Semaphore](lambda: asyncio.Semaphore(SNAPSHOTS_MAX))
        """By node. The command itself limits the other snapshots, since they may take hours."""

    @handles(routes.BACKUP_CATALOG, {CoordinationUnavailable: _NO_ETCD})
    async def _catalog(self, call: Call[CatalogQuery]) -> bytes:
        """Read the catalog from etcd itself: this manager's cache may lack a queue that has acknowledged messages."""
        self._driver.enter()
        if "survivors" in call.query:
            return encode(await self._catalog_of_survivors())
        unix_ms, found = self._core.env.clock.unix_ms(), Directory()
        async for item in one_by_one((await self._etcd.list_prefix("")).items):
            if item.key.startswith(_SAVED_PREFIXES):
                found.learn(item)
        access = Access(list(found.access_keys.values()), found.operators, sorted(found.revoked))
        return encode(self._catalog_of(unix_ms, found.queues, access, found))

    def _catalog_of(self, unix_ms: int, queues: dict[str, QueueMetadata], access: Access, known: Directory) -> Catalog:
        by_name = sorted(queues.values(), key=lambda queue: queue.name)
        unreadable = [item.reason for item in known.unreadable.values()]
        stores = sorted(origin(link.welcome.incarnation) for link in self._core.env.links.nodes.values())
        return Catalog(unix_ms, self._core.env.version, by_name, access, sorted(known.reservations), unreadable, stores)

    async def _catalog_of_survivors(self) -> Catalog:
        """What this manager knows, and what a recovery would add to it."""
        core, unix_ms = self._core, self._core.env.clock.unix_ms()
        planned = (await survey(core, self._inspector, etcd_serves=False)).queues
        known, former = core.directory, core.recoveries.former
        queues = known.queues | {plan.queue.queue_id: plan.queue for plan in planned}
        keys, operators = former.access_keys | known.access_keys, former.operators | known.operators
        access = Access(list(keys.values()), operators, sorted(former.revoked | known.revoked))
        return self._catalog_of(unix_ms, queues, access, known)

    @handles(routes.BACKUP_MARK)
    async def _mark(self, call: Call[MarkQuery]) -> bytes:
        shard = call.query["shard"]
        return encode(await (self._mark_of_survivors if "survivors" in call.query else self._mark_of_owner)(shard))

    @handles(routes.BACKUP_MARKS)
    async def _marks(self, call: Call[MarksQuery]) -> bytes:
        """By shard. One that fails or takes long is left out: a request for it alone tells why."""
        shards, directory = set(call.query["shards"].split(",")), self._core.directory
        if len(shards) > MARKS_MAX:
            raise RefusalError(400, f"name at most {MARKS_MAX} shards")
        known = (shard for shard in shards if shard in directory.shards and not directory.is_deleted(shard))
        if asked := {shard: self._driver.submit(shard, None) for shard in known}:
            await asyncio.wait(asked.values(), timeout=OWNER_SECONDS_MAX)
        answers = {shard: future.result() for shard, future in asked.items() if not future.cancel()}
        summaries = {
            shard: one.summary for shard, one in answers.items() if one.summary and one.verdict is Verdict.DONE
        }
        return encode(await self._marks_at(summaries))

    async def _mark_of_survivors(self, shard: str) -> Mark:
        answers = await self._inspector.inspect([shard])
        if not answers or self._core.env.links.nodes.keys() - answers.keys():
            raise RefusalError(503, "a surviving node does not answer")
        logs = [(item.applied_seq, [node], item.messages) for node, one in answers.items() for item in one.shards]
        mark = Mark(self._core.env.clock.unix_ms(), *max(logs, default=(0, [], 0)))
        return (await self._with_history({shard: mark})).get(shard, mark)

    async def _mark_of_owner(self, shard: str) -> Mark:
        env = self._core.env
        if env.directory.is_deleted(shard):
            return Mark(env.clock.unix_ms(), deleted=True)
        if shard not in env.directory.shards:
            raise RefusalError(503, f"this manager has no readable record of queue {queue_id_of(shard)}")
        answer = await self._driver.submit(shard, None)
        verdict, summary = answer.verdict, answer.summary
        if verdict is Verdict.GONE:
            if env.directory.is_deleted(shard) or env.directory.metadata(shard) is None:
                return Mark(env.clock.unix_ms(), deleted=True)
            return await self._mark_of_sealed(shard)
        if summary is None:
            raise RefusalError(409, "no quorum of its replicas answers")
        if not (marks := await self._marks_at({shard: summary})):
            raise RefusalError(503, "no reachable replica is up to date, or its history is still being erased")
        return marks[shard]

    async def _marks_at(self, summaries: dict[str, Summary]) -> dict[str, Mark]:
        """Those of the shards that have a reachable replica which is up to date."""
        env, marks = self._core.env, dict[str, Mark]()
        answers = await self._inspector.inspect(list(summaries))
        for node in sorted(answers, key=env.links.distance_ms):
            replica = ReplicaId(node=node, incarnation=answers[node].incarnation)
            for item in answers[node].shards:
                shard, summary = item.shard, summaries[item.shard]
                is_voter = replica in self._shard_record(shard).replicas
                if is_voter and item.applied_seq >= summary.seq and not item.quarantined:
                    mark = marks.get(shard) or Mark(env.clock.unix_ms(), summary.seq, [], summary.held + summary.outbox)
                    last = item.last if item.last.seq == summary.seq else mark.last
                    marks[shard] = replace(mark, nodes=[*mark.nodes, node], last=last)
        return await self._with_history(marks)

    async def _with_history(self, marks: dict[str, Mark]) -> dict[str, Mark]:
        """Add where each history begins on the replica that keeps most. Leave out a shard if no replica tells that."""
        starts = defaultdict[str, list[_Starts]](list)

        async def ask(node: str) -> None:
            address, shards = self._core.env.address(node) or "", [one for one in marks if node in marks[one].nodes]
            with suppress(OSError, ProtocolError):
                path, query = "/replica/history-starts", {"shards": ",".join(shards)}
                status, body = await self._peers.ask(address, "GET", path, OWNER_SECONDS_MAX, query=query)
                is_former = status == HTTPStatus.NOT_FOUND  # A node of the last release lacks the route.
                found = dict.fromkeys(shards, (0, 0, 0)) if is_former else decode(body, dict[str, _Starts])
                for shard, seqs in found.items():
                    starts[shard].append(seqs)

        await asyncio.gather(*map(ask, {node for mark in marks.values() for node in mark.nodes}))
        return {
            shard: replace(mark, ended_seq=min(mark.seq, seqs[0]), aging_seq=min(mark.seq, seqs[1]), erased_seq=seqs[2])
            for shard, mark in marks.items()
            if (seqs := min(starts[shard], default=None))
        }

    async def _mark_of_sealed(self, shard: str) -> Mark:
        """Its deletion may wait long for copies to be delivered. A replica that has applied the Seal has them all."""
        record = self._shard_record(shard)
        logs = [
            (item.applied_seq, [node], item.messages)
            for node, answer in (await self._inspector.inspect([shard], queue=True)).items()
            if ReplicaId(node=node, incarnation=answer.incarnation) in record.replicas
            for item in answer.shards
            if item.queue and item.queue.sealed and not item.quarantined
        ]
        if not logs:
            raise RefusalError(503, "it is being deleted, and no reachable replica is up to date")
        mark = Mark(self._core.env.clock.unix_ms(), *max(logs))
        return (await self._with_history({shard: mark})).get(shard, mark)

    @handles(routes.BACKUP_COPY)
    async def _copy(self, call: Call[CopyQuery]) -> bytes | web.StreamResponse:
        """A node's snapshot; with ``after``, a part of its log. A stream that breaks lacks its end (copy_stream.py)."""
        shard, node, after = call.query["shard"], call.query["node"], call.query.get("after", "")
        record = self._core.env.directory.nodes.get(node) or self._core.recoveries.former.nodes.get(node)
        if record is None or not SHARD_PATTERN.fullmatch(shard):
            raise RefusalError(404, f"there is no shard {shard!r} on node {node!r}")
        path, response = f"/replica/{shard}/{'log' if after else 'snapshot'}", web.StreamResponse()
        is_brief = "brief" in call.query
        if is_brief and not self._core.env.links.linked(node):  # it has failed since the mark, which may be old
            raise RefusalError(409, f"node {node} is unreachable")
        try:
            async with (
                self._brief_snapshots[node] if is_brief and not after else nullcontext(),
                self._peers.stream(record.address, path, {"after": after}, NODE_SILENCE_SECONDS_MAX) as answer,
            ):
                if answer.status == HTTPStatus.NO_CONTENT:
                    return pack_log([])
                if answer.status == HTTPStatus.GONE:
                    raise RefusalError(410, LOG_BEGINS_LATER)
                if answer.status != HTTPStatus.OK:
                    raise RefusalError(409, f"node {node}: {(await answer.text()).strip()}")
                if is_brief:
                    return await answer.content.readexactly(BRIEF_BYTES_MAX)
                await _pass_on(answer.content.iter_any(), call.request, response)
        except asyncio.IncompleteReadError as whole:
            return whole.partial
        except OSError as error:
            if not response.prepared:
                raise RefusalError(503, f"node {node} does not answer: {error}") from error
        return response


async def _pass_on(parts: AsyncIterator[bytes], request: web.Request, response: web.StreamResponse) -> None:
    """Reads no faster than the client does. A client that hangs up is no fault of the node."""
    await response.prepare(request)
    async for part in parts:
        try:
            await response.write(part)
        except ConnectionError:
            return
