"""``POST /admin/pause``, ``/admin/unpause`` and ``/admin/max-rate`` set the attributes that hold messages back."""

from typing import Any

from distribution_manager.access.principals import Principal
from distribution_manager.admin.administrators import invocation_of
from distribution_manager.admin.handlers import Handlers
from distribution_manager.admin.operator_auth import CALLER
from distribution_manager.admin.route_dispatch import Call, Errors, RefusalError, handles
from distribution_manager.core.metadata.queue_transactions import ShardConflictError
from distribution_manager.core.queue_config.pause_attributes import PAUSE_REASON, PAUSED, PAUSED_UNTIL, pause_of
from distribution_manager.core.queue_config.task_attributes import max_rate_of
from distribution_manager.service.errors import InvalidAttributeError, NoSuchQueueError, QueueUnavailableError
from shadowq.admin import routes
from shadowq.admin.queues import MaxRateQuery, PauseQuery, QueuePause, UnpauseQuery

_ERRORS: Errors = {
    NoSuchQueueError: (404, "there is no queue {.args[0]!r}"),
    InvalidAttributeError: (400, "{}"),
    ShardConflictError: (400, "{} Nothing has changed: repeat this without a rate limit."),
    QueueUnavailableError: (503, "the change may or may not be in force, so repeat it: {}"),
}


class PauseApi(Handlers):
    @handles(routes.PAUSE, _ERRORS)
    async def _pause(self, call: Call[PauseQuery]) -> QueuePause:
        query = call.query
        if "until" in query and "seconds" in query:
            raise RefusalError(400, "give either until or seconds")
        until = str(self._queues.unix_ms // 1000 + 1 + query["seconds"]) if "seconds" in query else query.get("until")
        return await self._set(call, {PAUSED: "true", PAUSE_REASON: query.get("reason", ""), PAUSED_UNTIL: until or ""})

    @handles(routes.UNPAUSE, _ERRORS)
    async def _unpause(self, call: Call[UnpauseQuery]) -> QueuePause:
        rate = call.query.get("max_rate")
        return await self._set(call, {PAUSED: "false"} | ({} if rate is None else {"MaxRate": str(rate or "")}))

    @handles(routes.SET_MAX_RATE, _ERRORS)
    async def _set_max_rate(self, call: Call[MaxRateQuery]) -> QueuePause:
        return await self._set(call, {"MaxRate": str(call.query["max_rate"] or "")})

    async def _set(self, call: Call[Any], attributes: dict[str, str]) -> QueuePause:
        queue = await self._only_queue(call.query["queue"])
        author = Principal("", str(CALLER.get()))  # the operation log shows it in place of an access key
        after = await self._queues.change_queue(queue, author, attributes, invocation=invocation_of(call))
        return {
            "queue": after.name,
            "pause": pause_of(after.attributes, self._queues.unix_ms),
            "max_rate": max_rate_of(after.attributes),
            "former_pause": pause_of(queue.attributes, self._queues.unix_ms),
            "former_max_rate": max_rate_of(queue.attributes),
        }
