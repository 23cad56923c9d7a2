"""``POST /admin/promote?queue=NAME&to=REGION[&cause=balance]``: moves a queue's primary and owner to a region."""

import asyncio
from typing import Any

from distribution_manager.admin.handlers import Handlers
from distribution_manager.admin.route_dispatch import Call, RefusalError, handles
from distribution_manager.core import change_reasons
from distribution_manager.core.etcd.records import ShardRecord, shard_record_key
from distribution_manager.core.shard.owner import ShardOwner
from distribution_manager.service.shard_calls import named_shard
from shadowq.admin import routes
from shadowq.admin.placement import Promoted, PromoteQuery
from shadowq.protocol.answers import decode_json
from shadowq.protocol.commands import ShardKey
from shadowq.protocol.errors import ProtocolError

POLL_SECONDS = 0.02
OWNER_POLLS_MAX = 250
"""How often the manager checks whether the owner serves the shard yet."""
LINK_POLLS_MAX = 60
"""A node that has just started is dialled meanwhile."""
WAIT_SECONDS_MAX = 15.0
"""Longer than an owner tries to promote a replica, so that the answer has the outcome."""


class PromotionApi(Handlers):
    @handles(routes.PROMOTE)
    async def handle(self, call: Call[PromoteQuery]) -> Promoted:
        name, region = call.query["queue"], call.query["to"]
        queue = self._known_queue(name)
        began = asyncio.get_running_loop().time()
        number = call.query.get("shard", "")
        shards = [named_shard(queue, number)] if number else queue.live_shards
        for shard in shards:
            self._core.directory.check(shard_record_key(shard))
            reason = await self._promote(shard, region, call.query)
            if reason:
                raise RefusalError(409, reason)
        record = self._shard_record(shards[0])
        took_ms = round((asyncio.get_running_loop().time() - began) * 1000)
        owner = record.owner.manager if record.owner else None
        return {"queue": name, "primary": record.primary, "owner": owner, "epoch": record.epoch, "took_ms": took_ms}

    async def _promote(self, shard: ShardKey, region: str, query: PromoteQuery) -> str:
        """Returns why the promotion is impossible, or "" after it is done."""
        record = self._shard_record(shard)
        regions = {replica.node: self._core.directory.region_of(replica.node) for replica in record.replicas}
        node = next((name for name, home in regions.items() if home == region), None)
        if node is None:
            return f"no replica is in {region!r}; there are some in {', '.join(sorted(regions.values()))}"
        if not await self._is_reached(node):
            return f"{node} is unreachable"
        for _ in range(OWNER_POLLS_MAX):
            owner = self._core.ownership.owners.get(shard)
            if owner is None and record.owner is not None and record.owner.manager == self._core.config.manager:
                owner = self._take(shard)
            if owner is None:
                reason = await self._ask_owner(shard, record, query)
                break
            self._driver.enter()
            cause = change_reasons.BALANCE if query.get("cause") == change_reasons.BALANCE else change_reasons.BY_HAND
            reason = self._core.handoffs.promote(shard, node, cause)
            if owner.leader is not None:
                break
            await asyncio.sleep(POLL_SECONDS)
            record, _ = self._core.directory.shards.get(shard, (record, 0))
        return reason or await self._wait_for_arrival(shard, node, region)

    async def _is_reached(self, node: str) -> bool:
        """By any manager."""
        for _ in range(LINK_POLLS_MAX):
            if any(node in view.nodes for view in self._core.judge().views.values()):
                return True
            await asyncio.sleep(POLL_SECONDS)
        return False

    def _take(self, shard: ShardKey) -> ShardOwner | None:
        """Takes a new shard whose record names this manager. Only then can it be moved."""
        self._driver.enter()
        self._core.ownership.take(shard)
        return self._core.ownership.owners.get(shard)

    async def _ask_owner(self, shard: ShardKey, record: ShardRecord, query: PromoteQuery) -> str:
        owner = self._core.directory.managers.get(record.owner.manager if record.owner else "")
        if owner is None or "asked" in query or owner.manager == self._core.config.manager:
            return "the queue has no owner just now: use it once, then try again"
        request = routes.PROMOTE({**query, "asked": "1", "shard": shard.rpartition("/")[2]})
        try:
            _, body = await self._peers.call(owner.address, request, WAIT_SECONDS_MAX)
            return str(decode_json(body, dict[str, Any]).get("error", ""))
        except (OSError, ProtocolError) as error:
            return f"the owner, {owner.manager}, does not answer: {error}"

    async def _wait_for_arrival(self, shard: ShardKey, node: str, region: str) -> str:
        """Waits until the primary is in the region. Waits for the owner too, if the region has a manager."""
        directory = self._core.directory
        try:
            async with asyncio.timeout(WAIT_SECONDS_MAX):
                while True:
                    record = self._shard_record(shard)
                    in_region = {name for name, item in directory.managers.items() if item.region == region}
                    owner_followed = not in_region or (record.owner is not None and record.owner.manager in in_region)
                    if record.primary == node and owner_followed:
                        return ""
                    await asyncio.sleep(POLL_SECONDS)
        except TimeoutError:
            return (
                f"{node} did not become primary in time: it lags, the replica set is changing, or etcd does not "
                "answer; the queue is served as before. If it cannot catch up, reduce the load and try again"
            )
