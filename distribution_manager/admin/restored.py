"""``/admin/restored``: queues that wait because most of their disks were set back to an older state.

GET lists them, with what they may lack. POST accepts that (core/restored/set_back_shards.py). If a node is out of reach
that may have it, ``?without=NODE,...`` has to name this node: it will not return.
"""

from __future__ import annotations

from distribution_manager.admin.server import Call, handles
from distribution_manager.admin.verdicts import Verdicts
from distribution_manager.core.restored.set_back_shards import SetBackShard, set_back_shards
from distribution_manager.driver import ManagerDriver
from shadowq.admin import routes
from shadowq.admin.rollbacks import RolledBack, RolledBackShard, WithoutQuery
from shadowq.admin.route import Empty
from shadowq.now import utc_text
from shadowq.protocol.commands import ShardKey


class RestoredApi:
    def __init__(self, driver: ManagerDriver, verdicts: Verdicts) -> None:
        self._verdicts = verdicts
        self._driver = driver
        self._core = driver.core

    @handles(routes.ROLLED_BACK)
    async def _list(self, _: Call[Empty]) -> RolledBack:
        verdicts = (await self._verdicts.tally()).rows()
        queues = [self._described(item) for item in set_back_shards(self._core.env)]
        away = sorted(self._core.directory.nodes.keys() - self._core.env.links.nodes.keys())
        return {"queues": queues, "verdicts": verdicts, "unreachable": away}

    @handles(routes.ACCEPT_ROLLBACK)
    async def _accept(self, call: Call[WithoutQuery]) -> RolledBack:
        """``accepted`` is False for a queue that needs a node which is away. It is also False if the queue's record has
        changed meanwhile, or if etcd did not answer.
        """
        given_up = set(call.query.get("without", "").split(","))
        queues = []
        for item in set_back_shards(self._core.env):
            outcome = await self._driver.transact(item.accept()) if given_up.issuperset(item.away) else None
            queues.append(self._described(item) | {"accepted": outcome is not None and outcome.succeeded})
        return {"queues": queues}

    def waiting_queues(self) -> list[str]:
        """The names of the queues that wait for an operator's decision."""
        return list(dict.fromkeys(self._name(item.shard) for item in set_back_shards(self._core.env)))

    def _described(self, item: SetBackShard) -> RolledBackShard:
        return {
            "queue": self._name(item.shard),
            "shard": item.shard,
            "lacks_from": utc_text(item.newest_ms),
            "lacks_until": utc_text(item.until_ms),
            "away": list(item.away),
        }

    def _name(self, shard: ShardKey) -> str:
        queue = self._core.directory.metadata(shard)
        return shard if queue is None else queue.name
