"""``/admin/bridge``: the manager's side of ``shadowq bridge``. shadowq/protocol/bridging.py has the requests.

Model: the manager keeps nothing. It checks messages as it checks those of SQS clients, and makes commands of them.
Invariant: no message is passed on that follows a refused one of its run.
"""

import asyncio
import hashlib
import logging
from itertools import pairwise
from typing import Final

from msgspec.structs import replace

from distribution_manager.access.principals import INTERNAL
from distribution_manager.admin.handlers import Handlers
from distribution_manager.admin.queues.sqs_bridge_api import (
    SENDER_ID,
    Transfers,
    first_missing_dependency,
    refuse_reply_to,
)
from distribution_manager.admin.route_dispatch import Call, Errors, RefusalError, handles
from distribution_manager.core.etcd.records import QueueMetadata, number_of
from distribution_manager.core.limits import MESSAGES_PER_ACCEPT_MAX
from distribution_manager.core.queue_config.queue_attributes import ALLOWED_REGIONS
from distribution_manager.core.queue_config.regions import why_leaves_regions
from distribution_manager.core.queue_config.shard_layout import fixed_shards, places_by_shard
from distribution_manager.service.errors import NoSuchQueueError, OperationRefusedError, OverloadedError
from distribution_manager.service.message_validation import errors_of
from distribution_manager.service.shard_calls import named_shard, together
from shadowq.admin import routes
from shadowq.admin.queues import BridgedQueue, BridgeQuery
from shadowq.protocol import transfers
from shadowq.protocol.bridging import REQUEST_MESSAGES_MAX, Incoming, Progress, Run
from shadowq.protocol.commands import Accept, Content, Export, Exported, OutboxMessage, Reached, ShardKey
from shadowq.protocol.damage import is_lost
from shadowq.protocol.errors import InvalidMessageError, ProtocolError
from shadowq.protocol.ids import message_id
from shadowq.protocol.message_rules import Attribute, check_attributes, pack_attributes
from shadowq.protocol.option_validation import check_dependencies, may_ask, with_options

_ERRORS: Final[Errors] = {
    ProtocolError: (400, "invalid bridge request: {}"),
    NoSuchQueueError: (404, "there is no queue {.args[0]!r}: create it first"),
    OperationRefusedError: (429, "{}"),
    OverloadedError: (429, "{}"),
}


log = logging.getLogger(__name__)


def without_lost(queue: str, batch: list[OutboxMessage], *, fifo: bool) -> list[OutboxMessage]:
    """The batch keeps its number. Raises RefusalError: in a FIFO queue, the operator decides."""
    lost = [message_id(*one.message_id) for one in batch if is_lost(one.content)]
    if not lost:
        return batch
    problem = f"queue {queue} has messages that are damaged on every replica: {', '.join(lost)}"
    if fifo:
        raise RefusalError(409, f"{problem}; to go on, use shadowq bridge --divert")
    log.error("%s; the bridge leaves them out", problem)
    kept = [one for one in batch if not is_lost(one.content)]
    return kept and [*kept[:-1], replace(kept[-1], number=batch[-1].number)]


class BridgeApi(Handlers):
    async def _queue(self, query: BridgeQuery) -> QueueMetadata:
        queue = await self._only_queue(query["queue"])
        if query.get("id", queue.queue_id) != queue.queue_id:
            raise RefusalError(409, f"queue {queue.name} was recreated")
        return queue

    @handles(routes.BRIDGE_SEND, _ERRORS)
    async def _send(self, call: Call[BridgeQuery]) -> list[transfers.Outcome]:
        return await Transfers(self._queues).send(await self._queue(call.query), call.body)

    @handles(routes.BRIDGE_RECEIVE, _ERRORS)
    async def _receive(self, call: Call[BridgeQuery]) -> list[transfers.Message]:
        queue = await self._queue(call.query)
        return await Transfers(self._queues, call.request.remote).receive(queue, call.body)

    @handles(routes.BRIDGE_RECEIPTS, _ERRORS)
    async def _use_receipts(self, call: Call[BridgeQuery]) -> list[str]:
        queue = await self._queue(call.query)
        return await Transfers(self._queues, call.request.remote).use_receipts(queue, call.body)

    @handles(routes.BRIDGE_QUEUE, _ERRORS)
    async def _describe(self, call: Call[BridgeQuery]) -> BridgedQueue:
        queue = await self._queue(call.query)
        found = await self._queues.summarize_all(queue)
        return {
            "id": queue.queue_id,
            "held": sum(one.held for one in found.values()),
            "waiting": sum(one.held - one.in_flight - one.delayed + one.exported for one in found.values()),
            "ready": sum(one.ready + one.exported for one in found.values()),
            "ready_shards": [number_of(shard) for shard, one in found.items() if one.ready or one.exported],
            "allowed_regions": queue.attributes.get(ALLOWED_REGIONS, ""),
        }

    @handles(routes.BRIDGE_EXPORT, _ERRORS)
    async def _export(self, call: Call[BridgeQuery]) -> Exported:
        queue = await self._queue(call.query)
        fetch = routes.BRIDGE_EXPORT.decode_body(call.body)
        command, shard = Export(fetch.delivered, fetch.max_messages), named_shard(queue, str(fetch.shard))
        while True:
            _, _, result = await self._queues.execute(queue, shard, command, INTERNAL)
            assert isinstance(result, Exported), "an Export is answered by Exported"
            if (kept := without_lost(queue.name, result.messages, fifo=queue.fifo)) or not result.messages:
                bridge = Transfers(self._queues, call.request.remote).consumer(queue, "Kafka bridge")
                bridge.count(received=len(kept), deleted=len(kept))
                return Exported(kept)
            command = Export(result.messages[-1].number, fetch.max_messages)

    @handles(routes.BRIDGE_DIVERT, _ERRORS)
    async def _divert(self, call: Call[BridgeQuery]) -> list[str]:
        queue = await self._queue(call.query)
        name = routes.BRIDGE_DIVERT.decode_body(call.body)
        target = await self._only_queue(name)
        if target.name == queue.name or target.fifo != queue.fifo:
            kind = "FIFO" if queue.fifo else "standard"
            raise RefusalError(400, f"the messages leave {queue.name} as dead letters: name another {kind} queue")
        if reason := why_leaves_regions(queue, target):
            raise RefusalError(409, reason)
        command, ids = Export(0, 0, (queue.name, target.name)), list[str]()
        shards, _ = await self._queues.live_shards(queue)
        for shard in shards:
            _, _, result = await self._queues.execute(queue, shard, command, INTERNAL)
            assert isinstance(result, Exported), "an Export is answered by Exported"
            ids += (message_id(*message.message_id) for message in result.messages)
        return ids

    @handles(routes.BRIDGE_IMPORT, _ERRORS)
    async def _import(self, call: Call[BridgeQuery]) -> list[Progress]:
        queue = await self._queue(call.query)
        runs = routes.BRIDGE_IMPORT.decode_body(call.body)
        if sum(len(run.messages) or 1 for run in runs) > REQUEST_MESSAGES_MAX:
            raise ProtocolError(f"it has more than {REQUEST_MESSAGES_MAX} messages")
        for run in runs:
            if any(a >= b for a, b in pairwise([run.after, *(message.number for message in run.messages)])):
                raise ProtocolError(f"the sequence numbers of {run.source} do not increase")
        return await asyncio.gather(*(self._import_run(queue, run) for run in runs))

    async def _import_run(self, queue: QueueMetadata, run: Run) -> Progress:
        """The run's commands go out at once, to save round trips. If one overtakes another, the queue refuses it."""
        valid: list[OutboxMessage] = []
        refused, reason = 0, ""
        for message in run.messages:
            try:
                content = _content(queue, run.source, message, self._core.env.now.clock_ms)
            except InvalidMessageError as error:
                refused, reason = message.number, str(error)
                break
            # like a redriven message, it gets its id and its time from the queue
            valid.append(OutboxMessage(message.number, (0, 0, 0), content, 0, "", redriven=True))
        if missing := await first_missing_dependency(self._queues, queue, [one.content for one in valid]):
            place, reason = missing
            refused, valid = valid[place].number, valid[:place]
        stamps = [(run.after, run.after_stamp), *((message.number, message.stamp) for message in run.messages)]
        commands = []
        for start in range(0, len(valid) or 1, MESSAGES_PER_ACCEPT_MAX):
            part = valid[start : start + MESSAGES_PER_ACCEPT_MAX]
            known = tuple((number, stamp) for number, stamp in stamps[start : start + len(part) + 1] if stamp)
            commands.append(Accept(run.source, part, after=stamps[start][0], stamps=known))
        results = await asyncio.gather(*(self._accept(queue, command) for command in commands))
        position, taken = max(one.position for one in results), sum(one.taken for one in results)
        return Progress(position, taken, refused, reason, any(one.diverged for one in results))

    async def _accept(self, queue: QueueMetadata, command: Accept) -> Reached:
        """Every fixed shard keeps the source's position. The queue has got as far as the last of them."""
        messages = command.messages
        places = places_by_shard(queue, (message.content.group_id for message in messages))
        parts = {shard: [messages[place] for place in places.get(shard, ())] for shard in fixed_shards(queue)}
        through = messages[-1].number if messages else 0
        results = await together(
            self._accept_at(queue, shard, replace(command, messages=part, through=through))
            for shard, part in parts.items()
        )
        last = min(results, key=lambda one: (not one.diverged, one.position))
        return replace(last, taken=sum(one.taken for one in results))

    async def _accept_at(self, queue: QueueMetadata, shard: ShardKey, command: Accept) -> Reached:
        _, _, result = await self._queues.execute(queue, shard, command, INTERNAL)
        assert isinstance(result, Reached), "an Accept with ``after`` is answered by Reached"
        return result


def _content(queue: QueueMetadata, source: str, message: Incoming, unix_ms: int) -> Content:
    """Raises InvalidMessageError."""
    if not message.body or (queue.fifo and not message.group_id):
        raise InvalidMessageError("A message needs a body, and in a FIFO queue a group.")
    attributes: list[Attribute] = [
        (name, "String" if isinstance(value, str) else "Binary", value)
        for name, value in sorted((message.texts | message.binaries).items())
    ]
    check_attributes(attributes)
    # consumers of a FIFO queue expect one, though the number is what keeps repeats out
    unique = hashlib.sha256(f"{source}/{message.number}".encode()).hexdigest() if queue.fifo else ""
    content = Content(message.body, pack_attributes(attributes), message.group_id, unique, SENDER_ID)
    errors = errors_of(queue, [content])
    if may_ask([content]):
        content = with_options(content, queue.attributes, unix_ms, fifo=queue.fifo)
        check_dependencies([content], errors, fifo=queue.fifo)
    if errors[0] is not None:
        raise errors[0]
    refuse_reply_to(content)
    return content
