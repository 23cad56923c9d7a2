"""``/admin/history``: shows since when a queue's history is complete, sets its period, and erases it."""

from distribution_manager.admin.administrators import administrator
from distribution_manager.admin.handlers import Handlers
from distribution_manager.admin.operation_log.log_api import LOG_ERRORS, author
from distribution_manager.admin.operation_log.log_reader import horizon_ms
from distribution_manager.admin.route_dispatch import Call, RefusalError, handles
from distribution_manager.core.etcd.records import QueueMetadata
from distribution_manager.core.queue_config.history_attributes import HISTORY, history_ms
from distribution_manager.core.queue_config.keeper_queues import is_keeper
from distribution_manager.core.queue_config.queue_attributes import dead_letter_queue
from distribution_manager.service.consent import targets_in
from distribution_manager.service.errors import InvalidAttributeError
from distribution_manager.service.shard_calls import together
from shadowq.admin import routes
from shadowq.admin.log import QueueHistory, SetHistoryQuery
from shadowq.admin.queues import QueueQuery
from shadowq.protocol.commands import EraseHistory
from shadowq.protocol.task_options import STATUS_RETENTION
from shadowq.protocol.versions import ERASED_STATUSES


class HistoryApi(Handlers):
    @handles(routes.HISTORY, LOG_ERRORS)
    async def _show(self, call: Call[QueueQuery]) -> QueueHistory:
        return await self._history(self._known_queue(call.query["queue"]))

    @handles(routes.SET_HISTORY, {**LOG_ERRORS, InvalidAttributeError: (400, "{}")})
    async def _set(self, call: Call[SetHistoryQuery]) -> QueueHistory:
        queue = self._known_queue(call.query["queue"])
        after = await self._queues.change_queue(queue, administrator()[0], {HISTORY: call.query["seconds"]})
        if history_ms(after.attributes) == 0 != history_ms(queue.attributes):
            return await self._erased(await self._queues.read_again(queue))
        return await self._history(await self._queues.read_again(queue))

    @handles(routes.ERASE_HISTORY, LOG_ERRORS)
    async def _erase(self, call: Call[QueueQuery]) -> QueueHistory:
        return await self._erased(self._known_queue(call.query["queue"]))

    async def _erased(self, queue: QueueMetadata) -> QueueHistory:
        """Erase the followers that get its dead letters too. Others, such as Celery's results, have other uses."""
        followers = self._queues.followers.followers(queue)
        names = {dead_letter_queue(one) for one in (queue, *followers)}
        dead = [one for one in followers if one.name in names or is_keeper(one.name)]
        erased = [queue, *dead]
        keeps_statuses = STATUS_RETENTION in queue.attributes and self._core.env.version < ERASED_STATUSES
        await together(
            self._queues.execute(one, shard, EraseHistory(), author()) for one in erased for shard in one.shard_keys
        )
        if keeps_statuses:
            raise RefusalError(
                409,
                f"the log of {queue.name} is erased, but the statuses and results of its tasks are not: "
                f"run shadowq upgrade --finish, and then shadowq history {queue.name} --erase",
            )
        others = {name for one in erased for name in targets_in(one.attributes) if self._core.directory.queue(name)}
        others |= {one.name for one in followers if STATUS_RETENTION in one.attributes}
        history = await self._history(queue)
        history["also_erased"] = sorted(one.name for one in dead)
        history["not_erased"] = sorted(others - {one.name for one in erased})
        return history

    async def _history(self, queue: QueueMetadata) -> QueueHistory:
        period_ms, start_ms = history_ms(queue.attributes), await horizon_ms(self._core, self._peers, queue)
        seconds = None if period_ms is None else period_ms // 1000
        return {"queue": queue.name, "seconds": seconds, "horizon_ms": start_ms, "created_ms": queue.created_ms}
