"""The queue in which ShadowQ keeps a queue's or topic's undeliverable messages, if no dead-letter queue takes them.

Model: a source has one *keeper*, whose name has the source's id. It is an ordinary queue, made at the first need
(service/keepers.py). Until it exists, the messages wait in the source's outbox.
Invariants: it has just the protection of its source. No access key reads or deletes it, whatever its grants match.
"""

import json
import re
from collections.abc import Mapping

from distribution_manager.core.etcd.records import QueueMetadata
from distribution_manager.core.queue_config.protection import protection_of
from shadowq.protocol.limits import QUEUE_NAME_CHARACTERS_MAX, RETENTION_SECONDS_MAX
from shadowq.protocol.topics import TOPIC_PREFIX

KEEPER_PREFIX = "shadowq-undelivered-"
_NAME = re.compile(rf"{KEEPER_PREFIX}.*-[0-9a-f]{{16}}(\.fifo)?")
_ALLOWED = ("GetQueueAttributes", "GetQueueUrl")
_DENY = {"Effect": "Deny", "Principal": "*", "NotAction": [f"sqs:{one}" for one in _ALLOWED], "Resource": "*"}


def is_keeper(name: str) -> bool:
    return _NAME.fullmatch(name) is not None


def keeper_name(source: QueueMetadata) -> str:
    stem, fifo, _ = source.name.removeprefix(TOPIC_PREFIX).partition(".fifo")
    ending = f"-{source.queue_id}{fifo}"
    return (KEEPER_PREFIX + stem)[: QUEUE_NAME_CHARACTERS_MAX - len(ending)] + ending


def source_id(keeper: str) -> str:
    return keeper.removesuffix(".fifo").rpartition("-")[2]


def source_of(keeper: QueueMetadata, queues: Mapping[str, QueueMetadata]) -> QueueMetadata | None:
    """Return the queue that this one follows, if it is a keeper. A source that was restored has another id."""
    wanted = source_id(keeper.name)
    if (source := queues.get(wanted)) is not None:
        return source if keeper_name(source) == keeper.name else None
    return next((one for one in queues.values() if wanted in one.former_ids), None) if is_keeper(keeper.name) else None


def keeper_attributes(source: QueueMetadata) -> dict[str, str]:
    attributes = protection_of(source) | {
        "FifoQueue": "true" if source.fifo else "",
        "MessageRetentionPeriod": str(RETENTION_SECONDS_MAX),
        "Policy": json.dumps({"Version": "2012-10-17", "Statement": [_DENY]}),
    }
    return {name: text for name, text in attributes.items() if text}
