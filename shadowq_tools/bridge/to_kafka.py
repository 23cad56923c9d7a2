"""From a queue into a topic. docs/design/tasks.md has the argument.

Model: each shard offers one batch until it hears that the batch is delivered. One transaction writes the batch's
records and, as an offset of the shard's consumer group, the batch's fingerprint. The shards take turns.
Invariant: those offsets are read only after all earlier producers of the shard are fenced.
"""

import hashlib
import time
from collections.abc import Collection
from contextlib import closing, suppress
from dataclasses import dataclass, field
from typing import Any, Final

from confluent_kafka import KafkaError, KafkaException, Producer, TopicPartition

from shadowq.admin import routes
from shadowq.protocol.bridging import REQUEST_MESSAGES_MAX, Fetch
from shadowq.protocol.commands import OutboxMessage
from shadowq.protocol.ids import message_id
from shadowq_tools.bridge.kafka import TIMEOUT_S
from shadowq_tools.bridge.kafka_route import IDLE_S, Route
from shadowq_tools.bridge.records import to_record

ID_HEADER: Final = "sqs.message-id"


def fingerprint(batch: list[OutboxMessage]) -> int:
    """A number of 62 bits. The outbox's numbers alone would not do: a queue that was set back may use them again."""
    text = " ".join(f"{message.number}:{message_id(*message.message_id)}" for message in batch)
    return int.from_bytes(hashlib.sha256(text.encode()).digest()[:8]) >> 2


@dataclass
class _Shard:
    """``committed``: fingerprints of the last batches that topics have got."""

    producer: Producer
    group: Any
    committed: Collection[int]
    batch: list[OutboxMessage] = field(default_factory=list)


class Outbound(Route):
    direction = "out"

    def _session(self) -> None:
        """When the bridge stops, it finishes its batches, and asks for no other."""
        self._kafka.topic(self.topic)
        shards, looked_s = {0: self._fence(0)}, 0.0
        while any(shard.batch for shard in shards.values()) or not self._stop.wait(IDLE_S if looked_s else 0):
            if time.monotonic() - looked_s >= IDLE_S and not self._stop.is_set():
                looked_s = time.monotonic()
                self._find_batches(shards)
            for number, shard in shards.items():
                if shard.batch:
                    self._deliver(number, shard)

    def _fence(self, number: int) -> _Shard:
        name = f"shadowq-{self._queue_id}" + (f"-{number}" if number else "")
        with closing(self._kafka.consumer(name)) as consumer:
            group = consumer.consumer_group_metadata()
        producer = self._kafka.producer(name)
        producer.init_transactions(TIMEOUT_S)
        return _Shard(producer, group, self._kafka.offsets(name, self.topic))

    def _find_batches(self, shards: dict[int, _Shard]) -> None:
        """An idle route writes nothing into the queue's log."""
        ready = self._look_at_queue()["ready_shards"]
        if not ready:
            self._succeeded()
        shards.update({number: self._fence(number) for number in ready if number not in shards})
        for number, shard in shards.items():
            if number in ready and not shard.batch:
                shard.batch = self._fetch(number, 0)

    def _deliver(self, number: int, shard: _Shard) -> None:
        if (offset := fingerprint(shard.batch)) not in shard.committed:
            self._write(shard.producer, shard.group, shard.batch, offset)
            shard.committed = {offset}
            self._succeeded(len(shard.batch))
        shard.batch = self._fetch(number, shard.batch[-1].number)

    def _lag(self) -> int:
        return int(self._look_at_queue()["waiting"])

    def _fetch(self, shard: int, delivered: int) -> list[OutboxMessage]:
        wanted = 0 if self._stop.is_set() else REQUEST_MESSAGES_MAX
        return self._post(routes.BRIDGE_EXPORT, Fetch(delivered, wanted, shard)).messages

    def _write(self, producer: Producer, group: Any, batch: list[OutboxMessage], offset: int) -> None:
        refusals: list[KafkaError] = []

        def delivered(error: KafkaError | None, _: object) -> None:
            if error is not None and error.code() > 0:  # the others are librdkafka's own
                refusals.append(error)

        producer.begin_transaction()
        try:
            for message in batch:
                key, value, headers = to_record(message.content)
                identity = (ID_HEADER, message_id(*message.message_id))
                producer.produce(self.topic, value, key, headers=[*headers, identity], on_delivery=delivered)
            producer.send_offsets_to_transaction([TopicPartition(self.topic, 0, offset)], group, TIMEOUT_S)
            producer.commit_transaction(TIMEOUT_S)
        except KafkaException as error:
            with suppress(KafkaException):  # the next session would end it, too, but the topic's readers wait till then
                producer.abort_transaction(TIMEOUT_S)
            if refusals and error.args[0].code() == KafkaError._STATE:  # which says only "Erroneous state"
                raise KafkaException(refusals[0]) from error
            raise
