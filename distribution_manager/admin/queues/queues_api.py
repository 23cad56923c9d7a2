"""``/admin/queues``: GET gives a page of queues, with where they are and what they hold.

GET takes ``search`` (a part of the name), ``page`` (from 0) and ``topics``, or ``queues=A,B``.
Invariant: looking wakes no queue. If no owner says what a queue holds, its replicas tell the depth; the rest is null.
"""

import asyncio

from distribution_manager.admin.handlers import AdminContext, Handlers
from distribution_manager.admin.monitoring.activity import NAMED_MAX, ActivityApi, named_queues
from distribution_manager.admin.monitoring.availability_counts import shown_verdict
from distribution_manager.admin.monitoring.consumers_api import ConsumersApi
from distribution_manager.admin.route_dispatch import Call, handles
from distribution_manager.core.etcd.records import QueueMetadata
from distribution_manager.core.queue_config.pause_attributes import pause_of
from distribution_manager.core.queue_config.queue_attributes import DEFAULTS, dead_letter_queue
from distribution_manager.core.queue_config.topic_attributes import count_subscriptions
from shadowq.admin import routes
from shadowq.admin.queues import QueuesPage, QueuesQuery, QueueSummary
from shadowq.admin.traffic import Contents
from shadowq.protocol.topics import TOPIC_PREFIX, is_topic


class QueuesApi(Handlers):
    def __init__(self, context: AdminContext, activity: ActivityApi, consumers: ConsumersApi) -> None:
        super().__init__(context)
        self._activity = activity
        self._consumers = consumers

    @handles(routes.QUEUES)
    async def _page(self, call: Call[QueuesQuery]) -> QueuesPage:
        query = call.query
        part, start = query.get("search", "").lower(), query.get("page", 0) * NAMED_MAX
        names, topics = self._core.directory.names, self._topic_places()
        if "queues" in query:
            names = named_queues(query["queues"])
        else:
            names = names[topics] if query.get("topics") else names[: topics.start] + names[topics.stop :]
        if part:
            names = [name for name in names if part in name.removeprefix(TOPIC_PREFIX).lower()]
        if not query.get("troubles") or query.get("topics"):
            return {"queues": await self._rows(self._existing(names[start : start + NAMED_MAX])), "matches": len(names)}
        troubles = await self._consumers.troubles([])
        first = dict.fromkeys(flow["name"] for flow in troubles["queues"] if not part and "queues" not in query)
        ordered = [*first, *(name for name in names[: start + NAMED_MAX] if name not in first)] if first else names
        rows = await self._rows_with_troubles(self._existing(ordered[start : start + NAMED_MAX]))
        return {"queues": rows, "matches": len(names), "troubles": troubles}

    async def _rows_with_troubles(self, queues: list[QueueMetadata]) -> list[QueueSummary]:
        targets = [one for one in self._existing(map(dead_letter_queue, queues)) if one not in queues]
        rows, flows = await asyncio.gather(self._rows(queues + targets), self._consumers.flows(queues))
        depths = {row["name"]: row["depth"] for row in rows}
        for row, flow in zip(rows, flows, strict=False):
            row["trouble"], row["per_second"] = flow["trouble"], flow["per_second"]
            if target := row["dead_letter_queue"]:
                row["shares_dead_letter_queue"] = self._consumers.is_shared(target)
            row["dead_letters"] = depths.get(target or "")
        return rows[: len(queues)]

    async def _rows(self, queues: list[QueueMetadata]) -> list[QueueSummary]:
        in_reach = [self._core.config.manager, *self._core.env.links.managers]
        held = await self._activity.held([queue.name for queue in queues], in_reach)
        for queue in queues:  # a sum of some shards would look like lost messages
            if queue.name in held and held[queue.name].pop("shards_counted", 1) != len(queue.live_shards):
                del held[queue.name]
        unowned = [shard for queue in queues if queue.name not in held for shard in queue.shard_keys]
        answers = await self._inspector.inspect(unowned) if unowned else {}
        stored = {one.shard for answer in answers.values() for one in answer.shards}
        replicas = (one for answer in answers.values() for one in answer.shards if not one.quarantined)
        depths = {one.shard: one.messages for one in sorted(replicas, key=lambda one: one.applied_seq)}
        for shard in unowned:  # a new queue has no replicas yet
            record = self._shard_record(shard)
            if record.epoch == 1 and shard not in stored and record.followers <= answers.keys():
                depths[shard] = 0
        return [self._row(queue, depths, held.get(queue.name)) for queue in queues]

    def _row(self, queue: QueueMetadata, depths: dict[str, int], held: Contents | None) -> QueueSummary:
        """The role look may see this. So it lacks most attributes: those of schedules have bodies."""
        record = self._shard_record(queue.shard(0))
        counts = [depths[shard] for shard in queue.shard_keys if shard in depths]
        row: QueueSummary = {
            "name": queue.name,
            "verdict": shown_verdict(self._core.judge().queue(queue)),
            "shards": queue.shards,
            "primary": record.primary,
            "shadows": record.shadows,
            "owner": record.owner.manager if record.owner else None,
            "depth": sum(counts) if len(counts) == queue.shards else None,
            "in_flight": None,
            "oldest_s": None,
            "dead_letter_queue": dead_letter_queue(queue) or None,
            "attributes": {name: queue.attributes.get(name, default) for name, default in DEFAULTS.items()},
            "pause": pause_of(queue.attributes, self._queues.unix_ms),
        }
        if is_topic(queue.name):
            row["attributes"], row["subscriptions"] = {}, count_subscriptions(queue.attributes)
            row["missing_subscribers"] = self._missing_subscribers(queue)
            row["denying_subscribers"] = self._denying_subscribers(queue)
        if held is not None:
            row["owner"], row["depth"] = held["owner"], held["depth"]
            row["in_flight"], row["oldest_s"] = held["in_flight"], held["oldest_s"]
        return row
