"""``/admin/drain?name=NODE|REGION``: POST starts a drain, or ends it with ``undo=1``. GET reports its progress.

``/admin/evacuate`` does the same for an evacuation.
"""

from __future__ import annotations

import asyncio
import time
from typing import cast

from msgspec.structs import asdict

from distribution_manager.admin.handlers import Handlers, transact
from distribution_manager.admin.route_dispatch import Call, RefusalError, Slowly, handles
from distribution_manager.core.etcd.records import Drain, encode_record
from distribution_manager.core.etcd.transactions import Put, Remove, Transaction
from distribution_manager.core.moves.drain_progress import drain_key, drain_progress
from shadowq.admin import routes
from shadowq.admin.placement import DrainQuery, DrainState


class DrainApi(Handlers):
    @handles(routes.DRAIN_PROGRESS)
    @handles(routes.EVACUATION_PROGRESS)
    async def _get_progress(self, call: Call[DrainQuery]) -> Slowly[DrainState]:
        name = call.query["name"]
        return Slowly(self._state(name, self._key(name)))

    @handles(routes.DRAIN)
    @handles(routes.EVACUATE)
    async def _start_or_end(self, call: Call[DrainQuery]) -> DrainState | Slowly[DrainState]:
        name = call.query["name"]
        key = self._key(name)
        undo = call.query.get("undo") == "1"
        # A drain keeps its place among the others, and a new one comes last, whatever the clocks say.
        begun = {other: drain.since_ms for other, drain in self._core.directory.drains.items()}
        since_ms = begun.get(key, max(time.time_ns() // 1_000_000, 1 + max(begun.values(), default=0)))
        drain = Drain(since_ms=since_ms, evacuate=call.request.path == routes.EVACUATE.path)
        mark = Put(key, encode_record(drain))
        await transact(self._driver, Transaction([], [Remove(key) if undo else mark], [key]))
        if undo:
            return {"name": name, "marked": False}
        return Slowly(self._state(name, key))

    def _key(self, name: str) -> str:
        key = drain_key(self._core.directory, name)
        if key is None:
            raise RefusalError(404, f"{name!r} is neither a node nor a region: see shadowq status")
        return key

    async def _state(self, name: str, key: str) -> DrainState:
        answers = await self._inspector.inspect(None)
        replicas = {node: {item.shard: item.quarantined for item in answer.shards} for node, answer in answers.items()}
        directory, sites = self._core.directory.copy(), self._core.topology.sites()
        # it takes seconds with 100,000 queues, and heartbeats must go on
        found = await asyncio.to_thread(drain_progress, directory, name, key, replicas, sites)
        fields = cast("DrainState", asdict(found))
        return {**fields, "drained": found.drained, "safe": found.safe, "evacuated": found.evacuated}
