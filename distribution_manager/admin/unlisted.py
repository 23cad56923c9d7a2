"""``/admin/unlisted``: queues that nodes hold but etcd lacks, as after a restore from a backup.

GET lists them. POST ``?id=ID`` puts one back, with ``&name=NAME`` under another name. An operator has to choose, since
queues that were deleted may be among them.
"""

from __future__ import annotations

from distribution_manager.admin.inspector import Inspector
from distribution_manager.admin.refusal import RefusalError
from distribution_manager.admin.server import Call, handles
from distribution_manager.core.cluster.records import queue_key
from distribution_manager.core.restored.logged_queues import FoundQueue, found_queues
from distribution_manager.driver import ManagerDriver
from distribution_manager.queues.texts import is_queue_name
from shadowq.admin import routes
from shadowq.admin.rollbacks import PutBack, PutBackQuery, UnlistedQueue, UnlistedQueues
from shadowq.admin.route import Empty
from shadowq.now import utc_text
from shadowq.protocol.commands import ShardKey


class UnlistedApi:
    def __init__(self, driver: ManagerDriver, inspector: Inspector) -> None:
        self._driver = driver
        self._core = driver.core
        self._inspector = inspector

    @handles(routes.UNLISTED)
    async def _list(self, _: Call[Empty]) -> UnlistedQueues:
        found = await self._find(self._core.unlisted.shards)
        return {"queues": [self._described(queue) for queue in found]}

    async def _find(self, shards: list[ShardKey]) -> list[FoundQueue]:
        return found_queues(await self._inspector.inspect(shards, queue=True)) if shards else []

    def _described(self, queue: FoundQueue) -> UnlistedQueue:
        shards = queue.shards.values()
        return {
            "name": queue.metadata.name,
            "id": queue.metadata.queue_id,
            "messages": sum(shard.messages for shard in shards),
            "last_entry": utc_text(max(shard.logged.newest_ms for shard in shards)),
            "holders": min(shard.holders for shard in shards),
            "replicas": min(len(shard.logged.replica_set.members) for shard in shards),
            "empty": max(shard.empty for shard in shards),
            "sealed": queue.sealed,
            "name_taken": queue.metadata.name in self._core.directory.queue_ids,
        }

    @handles(routes.PUT_BACK)
    async def _put_back(self, call: Call[PutBackQuery]) -> PutBack:
        queue_id = call.query["id"]
        if queue_id in self._core.directory.queues:
            raise RefusalError(409, f"etcd has queue {queue_id} already")
        found = await self._find([shard for shard in self._core.unlisted.shards if shard.startswith(f"{queue_id}/")])
        if not found:
            raise RefusalError(404, f"no reachable node holds a queue {queue_id!r} that etcd lacks")
        (queue,) = found
        if not queue.complete:
            raise RefusalError(409, "no reachable node holds some of its shards: bring the other nodes back first")
        name = call.query.get("name", queue.metadata.name)
        if name != queue.metadata.name:
            if not is_queue_name(name) or name.endswith(".fifo") != queue.metadata.fifo:
                kind = "FIFO queue, which ends with .fifo" if queue.metadata.fifo else "standard queue"
                raise RefusalError(400, f"{name!r} is not the name of a {kind}")
            queue = queue.renamed(name)
        return await self._write(queue)

    async def _write(self, queue: FoundQueue) -> PutBack:
        name = queue.metadata.name
        outcome = await self._driver.transact(queue.put_back())
        if outcome is None:
            raise RefusalError(503, f"etcd did not answer: see whether {name} is there, and retry the command if not")
        if not outcome.succeeded and queue_key(name) in outcome.found:
            raise RefusalError(409, f"there is another queue {name}: choose another name for this one, with --as")
        if not outcome.succeeded:
            keys = ", ".join(self._driver.key_prefix + key for key in sorted(outcome.found))
            raise RefusalError(409, f"etcd has {keys}")
        self._driver.enter()
        for shard in queue.metadata.shard_keys:
            self._core.ownership.take_if_due(shard)
        return {"name": name, "id": queue.metadata.queue_id}
