"""Takes the requests of relays (shadowq/protocol/relaying.py), from any front end.

Model: each row gets the checks of a send or publish of its own, with the relay's key. The rows before the first invalid
one go to their shards. Every fixed shard gets each batch, even without rows, so that all of them have its stamp.
Invariant: only a shard's answer says that a row is stored, or that it is not. An earlier attempt may have stored a row
that is invalid by now.
"""

import contextlib
from functools import partial
from itertools import pairwise, takewhile
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from distribution_manager.access.access_control import AccessDeniedError
from distribution_manager.core.etcd.records import QueueMetadata, meta_key
from distribution_manager.core.queue_config.queue_attributes import decode_queue, redrive_policy
from distribution_manager.core.queue_config.shard_layout import fixed_shards, shard_of_group
from distribution_manager.core.queue_config.topic_attributes import size_bytes_max
from distribution_manager.service.attribute_validation import check_attributes
from distribution_manager.service.dependencies import dependency_problems
from distribution_manager.service.errors import (
    AttributesDifferError,
    NoSuchQueueError,
    OperationRefusedError,
    QueueUnavailableError,
)
from distribution_manager.service.filter_policies import STEPS_MAX, Budget
from distribution_manager.service.publishing import CHOICES_MAX
from distribution_manager.service.queue_service import QueueService
from distribution_manager.service.results import RefusalReason
from distribution_manager.service.returned_rows import answer_inquiry, forgotten_ms, newest_row_ms
from distribution_manager.service.send_calls import charge
from distribution_manager.service.shard_calls import together
from distribution_manager.service.task_checks import Asker
from distribution_manager.trace_parents import from_w3c
from shadowq.protocol.answers import DECODING_ERRORS
from shadowq.protocol.commands import (
    DATABASE_PREFIX,
    AcceptRows,
    Content,
    OutboxMessage,
    Outdated,
    Reached,
    Recipient,
    Result,
    ShardKey,
    encode,
)
from shadowq.protocol.dead_letter_queues import following_attributes
from shadowq.protocol.errors import InvalidMessageError
from shadowq.protocol.ids import parts_of_id
from shadowq.protocol.limits import KIB
from shadowq.protocol.message_rules import content_bytes
from shadowq.protocol.relaying import (
    BATCH_BYTES_MAX,
    UNKNOWN_REQUEST,
    Batch,
    Greeting,
    Inquiry,
    Outcome,
    Report,
    Request,
    Row,
    content_of,
)
from shadowq.protocol.topics import TOPIC_PREFIX, is_topic
from shadowq.text.quoting import excerpt

CREATE_WITH_BYTES_MAX = 256 * KIB
COPIES_PER_BATCH_MAX = 10_000

_decode = msgspec.msgpack.Decoder(Request).decode
_decode_queues = msgspec.json.Decoder(list[tuple[str, dict[str, str]]]).decode


class Relayed(NamedTuple):
    """The answer to a relay, and what its request adds to the usage of a queue."""

    answer: bytes
    queue: str = ""
    sent: int = 0
    sent_bytes: int = 0


async def relay(queues: QueueService, data: bytes, asker: Asker) -> Relayed:
    """Raises the errors of ``QueueService.send`` and ``create_queue`` that concern the whole batch."""
    try:
        request: Request = _decode(data)
    except DECODING_ERRORS as error:
        raise InvalidMessageError(f"{UNKNOWN_REQUEST}: {excerpt(error)}") from None
    outcome = Outcome(cluster=queues.driver.core.upgrade.cluster_id)
    if isinstance(request, Report | Greeting):
        if queues.access.enforced and not asker[0].access_key_id:
            raise InvalidMessageError("A relay needs an access key.")
        if isinstance(request, Report):
            queues.relay_reports.add(request, asker[0])
        return Relayed(encode(outcome))
    if request.cluster not in (0, outcome.cluster):
        return Relayed(encode(outcome))
    if isinstance(request, Inquiry):
        queue = await _open(queues, request.destination, [], asker)
        return Relayed(encode(await answer_inquiry(queues, queue, request, asker[0], outcome)), queue.name)
    rows = [row for _, row in request.rows]
    if any(a >= b for a, b in pairwise([request.after, *(number for number, _ in request.rows)])):
        raise InvalidMessageError("The numbers of the rows do not rise.")
    if len(rows) > 1 and sum(len(row.body) + len(row.attributes) for row in rows) > BATCH_BYTES_MAX:
        raise InvalidMessageError(f"A batch of several rows has at most {BATCH_BYTES_MAX} bytes.")
    queue = await _open(queues, request.destination, rows, asker)
    for _ in range(CHOICES_MAX):
        found = await _Attempt(queues, queue, request, asker).store(outcome)
        if isinstance(found, Relayed):
            return found
        queues.access.check(asker[0], "Publish", queue.name, queue := found, asker[1])
    raise QueueUnavailableError("The topic's subscriptions keep changing; retry the request.")


async def _open(queues: QueueService, name: str, rows: list[Row], asker: Asker) -> QueueMetadata:
    if is_topic(name):
        topic = await queues.find_topic(name)
        queues.access.check(asker[0], "Publish", name, topic, asker[1])
        if topic is None:
            raise InvalidMessageError(f"There is no topic {excerpt(name.removeprefix(TOPIC_PREFIX))}.")
        return topic
    with contextlib.suppress(NoSuchQueueError):
        return await queues.open_queue(name, "SendMessage", *asker)
    declared = next((row.create_with for row in reversed(rows) if row.create_with), "[]")
    try:
        wanted = _decode_queues(declared[:CREATE_WITH_BYTES_MAX])
    except DECODING_ERRORS as error:
        raise InvalidMessageError(f"Queue {name} is missing, and create_with is invalid: {excerpt(error)}") from None
    fifo = {"FifoQueue": "true"} if name.endswith(".fifo") else {}
    given = check_attributes(fifo | dict(wanted).get(name, {}), fifo=bool(fifo))
    redrive = redrive_policy(given.get("RedrivePolicy", ""))
    if [one for one, _ in wanted] not in ([], [name], [redrive and redrive[0], name]):
        raise InvalidMessageError(f"create_with may name only queue {name}, after that of its RedrivePolicy.")
    for one, attributes in wanted:
        if await queues.find_queue(one) is None:
            queues.access.check(asker[0], "CreateQueue", one, None, asker[1])
            follows = following_attributes(one, name) if one != name and queues.keeps_copies else {}
            with contextlib.suppress(AttributesDifferError):
                await queues.create_queue(one, fifo | follows | attributes, {}, asker)
    return await queues.open_queue(name, "SendMessage", *asker)


class _Attempt:
    """One attempt to store a batch, by one record of its queue."""

    def __init__(self, queues: QueueService, queue: QueueMetadata, batch: Batch, asker: Asker) -> None:
        self._queues, self._queue, self._batch, self._asker = queues, queue, batch, asker
        self._rows = dict(batch.rows) if batch.after else {}
        self._valid: dict[int, OutboxMessage] = {}
        self._errors: dict[int, str] = {}
        self._shut_out: dict[int, list[Recipient]] = {}
        self._filter_steps = self._copies = 0
        self._now_ms = batch.now_ms or queues.unix_ms

    async def store(self, outcome: Outcome) -> Relayed | QueueMetadata:
        """Return the topic's newer record if the recipients have to be chosen again."""
        queues, queue, batch, principal = self._queues, self._queue, self._batch, self._asker[0]
        await self._check_rows()
        numbers = takewhile(lambda one: one in self._valid and one not in self._errors, self._rows)
        offered = [self._valid[number] for number in numbers]
        charge(principal, [one.content for one in offered])
        parts: dict[ShardKey, list[OutboxMessage]] = {shard: [] for shard in fixed_shards(queue)}
        for one in offered:
            parts[shard_of_group(queue, one.content.group_id)].append(one)
        source, stamps = f"{DATABASE_PREFIX}{batch.source:x}", ((batch.after, batch.after_stamp), (0, batch.stamp))
        replaces = f"{DATABASE_PREFIX}{batch.replaces:x}" if batch.replaces else ""
        command = AcceptRows(
            source, [], self._now_ms, after=batch.after, stamps=stamps, topic_version=queue.version, replaces=replaces
        )

        async def offer(shard: ShardKey, part: list[OutboxMessage]) -> Result | None:
            """A shard without room still takes the stamp, so that the batch can close for the others."""
            try:
                return (await queues.execute(queue, shard, replace(command, messages=part), principal))[2]
            except OperationRefusedError:
                if len(parts) == 1:
                    raise
                return (await queues.execute(queue, shard, command, principal))[2]

        results = await together(offer(*one) for one in parts.items())
        reached: dict[ShardKey, Reached] = {}
        for shard, result in zip(parts, results, strict=True):
            if isinstance(result, Outdated):
                return decode_queue(meta_key(queue.queue_id), result.record)
            assert isinstance(result, Reached), "an AcceptRows is answered by Reached"
            reached[shard] = result
        if not batch.after and outcome.cluster:
            outcome.forgotten_ms = forgotten_ms(queues, queue, self._now_ms)
            outcome.newest_ms = await newest_row_ms(queues, queue, principal)
        return self._judge(reached, {one.number for one in offered}, outcome)

    def _judge(self, reached: dict[ShardKey, Reached], offered: set[int], outcome: Outcome) -> Relayed:
        queue, diverged = self._queue, [one.position for one in reached.values() if one.diverged]
        outcome.diverged, outcome.lacks = bool(diverged), max(self._batch.after - min(diverged, default=2**62), 0)
        sent = sent_bytes = 0
        for number, row in self._rows.items():
            shard = reached[shard_of_group(queue, row.group_id)]
            if number <= shard.position and not shard.diverged:
                outcome.stored.append(row.id)
                if shard.taken and number in self._valid:
                    sent, sent_bytes = sent + 1, sent_bytes + content_bytes(self._valid[number].content)
                    self._queues.publisher.note_refused(queue, self._shut_out.get(number, []))
            elif number in self._errors:
                outcome.refused[row.id] = self._errors[number]
            elif number in offered and not diverged and len(reached) > 1:  # The other shards' groups must not wait.
                outcome.refused[row.id] = RefusalReason.FULL.value
            elif number in offered and not diverged:
                outcome.waits_for = RefusalReason.FULL.value
        return Relayed(encode(outcome), queue.name, sent, sent_bytes)

    async def _check_rows(self) -> None:
        earlier: set[tuple[str, str]] = set()
        waiting: dict[int, Content] = {}
        for number, row in self._rows.items():
            if self._filter_steps >= STEPS_MAX or self._copies >= COPIES_PER_BATCH_MAX:
                break  # The other rows go into a later batch.
            try:
                message = self._valid[number] = await self._message(number, row)
            except (InvalidMessageError, AccessDeniedError, QueueUnavailableError) as error:
                self._errors[number] = str(error)
                continue
            if task := message.content.task:
                if others := tuple(name for name in task.after if (name, row.group_id) not in earlier):
                    waiting[number] = replace(message.content, task=replace(task, name="", after=others))
                earlier.add((task.name, row.group_id))
            earlier.add((row.id, row.group_id))
        describe = partial(self._queues.describe_many, self._queue, principal=self._asker[0], brief=True)
        self._errors |= await dependency_problems(self._queue, describe, waiting, is_retry=False)

    async def _message(self, number: int, row: Row) -> OutboxMessage:
        queue, parent, sent_ms = self._queue, from_w3c(row.traceparent), max(self._now_ms - round(1000 * row.age_s), 0)
        content = content_of(replace(row, destination=queue.name))
        content = replace(content, sender_id=self._asker[0].sender_id, trace_header=parent.x_ray if parent else "")
        if queue.fifo and not content.deduplication_id:  # Equal bodies may be hours apart, and yet arrive together.
            content = replace(content, deduplication_id=row.id)
        if not is_topic(queue.name):
            content = await self._queues.check_message(queue, content, self._asker)
            self._queues.check_kept(queue, [content])
            return OutboxMessage(number, parts_of_id(row.id), content, sent_ms, "")
        if content_bytes(content) > size_bytes_max(queue.attributes):
            raise InvalidMessageError(f"The topic takes messages of up to {size_bytes_max(queue.attributes)} bytes.")
        budget = Budget()
        try:
            addressed, refused = await self._queues.publisher.address(queue, (content, row.subject), budget)
        finally:
            self._filter_steps += budget.steps
        heading, recipients, self._shut_out[number] = addressed.heading, addressed.recipients, refused
        self._copies += len(recipients)
        return OutboxMessage(number, parts_of_id(row.id), content, sent_ms, "", recipients=recipients, heading=heading)
