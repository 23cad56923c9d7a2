"""``/admin/upgrade``: GET reports whether all processes run the new release. POST finishes the upgrade.

``refused``: a sentence about each process whose release cannot work at the cluster's version any more, or not yet.

Until an upgrade is finished, the former release can come back: see core/upgrade.py.
"""

from __future__ import annotations

import asyncio
import http

from distribution_manager.admin.handlers import Handlers
from distribution_manager.admin.route_dispatch import Call, RefusalError, Slowly, handles
from shadowq.admin import routes
from shadowq.admin.route import Empty
from shadowq.admin.status import UpgradeState
from shadowq.protocol.commands import ShardKey
from shadowq.protocol.versions import NEWEST

SHARDS_AT_ONCE = 100
"""How many shards one request raises: the caller repeats it until none is behind."""


class UpgradeApi(Handlers):
    @handles(routes.UPGRADE)
    async def _get(self, _: Call[Empty]) -> Slowly[UpgradeState]:
        return Slowly(self._state())

    @handles(routes.FINISH_UPGRADE)
    async def _finish(self, _: Call[Empty]) -> Slowly[UpgradeState]:
        """Raises the cluster's version, and then that of some shards. A shard without an owner gets one for that."""
        if self._core.env.version < NEWEST:
            obstacles = self._core.upgrade.obstacles()
            if obstacles:
                raise RefusalError(http.HTTPStatus.CONFLICT, "; ".join(obstacles))
            outcome = await self._driver.transact(self._core.upgrade.finish())
            if outcome is None or not outcome.succeeded:
                raise RefusalError(http.HTTPStatus.SERVICE_UNAVAILABLE, "etcd did not answer: try again")
        return Slowly(self._raise_some())

    async def _raise_some(self) -> UpgradeState:
        behind = await self._shards_behind()
        await asyncio.gather(*(self._driver.submit(shard, None) for shard in behind[:SHARDS_AT_ONCE]))
        return await self._state()

    async def _shards_behind(self) -> list[ShardKey]:
        """The shards that some replica still applies by the rules of an older version."""
        answers = await self._inspector.inspect(None)
        version, known = self._core.env.version, self._core.directory.shards
        replicas = (item for answer in answers.values() for item in answer.shards if item.committed_seq)
        return sorted({item.shard for item in replicas if item.version < version and item.shard in known})

    async def _state(self) -> UpgradeState:
        version = self._core.env.version
        nodes, managers = self._driver.links.nodes.wrong_releases, self._driver.links.managers.wrong_releases
        return {
            "version": version,
            "newest": NEWEST,
            "obstacles": self._core.upgrade.obstacles() if version < NEWEST else [],
            "shards_behind": len(await self._shards_behind()),
            "refused": [*nodes.values(), *managers.values()],
        }
