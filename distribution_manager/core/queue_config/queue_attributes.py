"""The meaning of a queue's attributes, which SQS gives as strings, and their defaults.

A new attribute begins here. Its possible values are in service/attribute_validation.py. If nodes need it, it is also a
field of ``Settings`` in shadowq/protocol/commands.py. Those for tasks and copies are in task_attributes.py, those for
shards in shard_layout.py, and those of a pause in pause_attributes.py.

Model: ``QueueMetadata.attributes`` holds the attributes that were set, as validated strings. All others have defaults.
Invariant: these functions never fail on metadata that the queue service has validated or ``decode_queue`` has read.
"""

from collections.abc import Mapping
from typing import Any

import msgspec

from distribution_manager.core.etcd.records import (
    SUBSCRIPTION_PREFIX,
    QueueMetadata,
    decode_record,
    meta_key,
    unreadable,
)
from distribution_manager.core.queue_config.history_attributes import (
    ARCHIVE,
    ARCHIVE_SINCE,
    HISTORY,
    HISTORY_TAG,
    archive_start_ms,
    history_ms,
)
from distribution_manager.core.queue_config.pause_attributes import (
    PAUSE_SETTINGS,
    PAUSE_TIMES,
    PAUSED_AT,
    PAUSED_BY,
    is_time,
    pause_for_log,
)
from distribution_manager.core.queue_config.schedule_attributes import running_schedules, schedules_of
from distribution_manager.core.queue_config.shard_layout import (
    SHARD_BYTES,
    SHARD_NUMBERS,
    SHARD_SIZE,
    SHARD_TAGS,
    evicts,
    is_asynchronous,
    most_shards,
    record_for_log,
    shard_defaults,
    shard_of_group,
)
from distribution_manager.core.queue_config.task_attributes import (
    TASK_NUMBERS,
    TASK_TAGS,
    is_task_attribute,
    tags_of,
    with_task_settings,
)
from distribution_manager.core.queue_config.topic_attributes import decode_subscription, subscriptions_of
from shadowq.protocol.answers import DECODING_ERRORS
from shadowq.protocol.commands import Configure, Settings, ShardKey
from shadowq.protocol.dead_letter_queues import regions_in
from shadowq.protocol.limits import MESSAGE_BYTES_MAX, RETENTION_SECONDS_DEFAULT, VISIBILITY_SECONDS_DEFAULT

SHADOW_FACTOR = "ShadowFactor"
"""ShadowQ's own attribute: the number of shadows."""
SHADOW_FACTOR_TAG = "shadowq:shadow-factor"
"""The same as a tag, for tools that know only SQS's attributes."""
SHADOW_FACTOR_DEFAULT = 2
"""For a queue whose creator names none. With fewer regions it is lower: see placement/default_shadow_factor.py."""
SHADOW_FACTOR_MAX = 6

ALLOWED_REGIONS = "AllowedRegions"
"""ShadowQ's own, like all that follow: the regions that may hold replicas, separated by commas."""
ALLOWED_EXPORTS, ALLOWED_EXPORTS_TAG = "AllowedExports", "shadowq:allowed-exports"
"""The queues that may store this one's messages outside those regions. A name that ends with * is a prefix."""
PREFERRED_PRIMARY_REGION = "PreferredPrimaryRegion"
"""The region that should hold the primary as long as one of its nodes can."""
FAILBACK = "Failback"
"""Whether the primary returns to the preferred region by itself after a failure there is over."""
PROMOTION_MESSAGE_RATE = "PromotionMessageRate"
"""The queue may get another primary when this many messages are sent per second.

Here and in the next three, 0 means never, and without the attribute the managers' default applies."""
PROMOTION_ACK_LATENCY_MS = "PromotionAckLatencyMs"
"""The same for the 99th percentile of the time until a send is acknowledged."""
PROMOTION_CPU_PERCENT = "PromotionCpuPercent"
"""The same for the processor load of the primary's node."""
PROMOTION_DISK_FREE_PERCENT = "PromotionDiskFreePercent"
"""The same for the disk of the primary's node: the queue may move when less than this is free."""
PLACEMENT_TAGS: Mapping[str, str] = {
    SHADOW_FACTOR_TAG: SHADOW_FACTOR,
    "shadowq:allowed-regions": ALLOWED_REGIONS,
    ALLOWED_EXPORTS_TAG: ALLOWED_EXPORTS,
    "shadowq:preferred-primary-region": PREFERRED_PRIMARY_REGION,
    "shadowq:failback": FAILBACK,
    "shadowq:promotion-message-rate": PROMOTION_MESSAGE_RATE,
    "shadowq:promotion-ack-latency-ms": PROMOTION_ACK_LATENCY_MS,
    "shadowq:promotion-cpu-percent": PROMOTION_CPU_PERCENT,
    "shadowq:promotion-disk-free-percent": PROMOTION_DISK_FREE_PERCENT,
}
TAGS: Mapping[str, str] = {**PLACEMENT_TAGS, **TASK_TAGS, **SHARD_TAGS, **tags_of(PAUSE_SETTINGS), HISTORY_TAG: HISTORY}
"""The attribute that each of ShadowQ's tags sets."""

DEFAULTS: Mapping[str, str] = {
    "DelaySeconds": "0",
    FAILBACK: "false",
    "MaximumMessageSize": str(MESSAGE_BYTES_MAX),
    "MessageRetentionPeriod": str(RETENTION_SECONDS_DEFAULT),
    "ReceiveMessageWaitTimeSeconds": "0",
    "VisibilityTimeout": str(VISIBILITY_SECONDS_DEFAULT),
}
DEFAULTS_FIFO: Mapping[str, str] = {
    **DEFAULTS,
    "FifoQueue": "true",
    "ContentBasedDeduplication": "false",
    "DeduplicationScope": "queue",
    "FifoThroughputLimit": "perQueue",
}

_NUMBERS = frozenset(
    {
        HISTORY,
        "DelaySeconds",
        "MessageRetentionPeriod",
        "VisibilityTimeout",
        PROMOTION_MESSAGE_RATE,
        PROMOTION_ACK_LATENCY_MS,
        PROMOTION_CPU_PERCENT,
        PROMOTION_DISK_FREE_PERCENT,
        *TASK_NUMBERS,
        *SHARD_NUMBERS,
    }
)
"""Attributes that this module turns into numbers."""
_DIGITS_MAX = 9
_POLICIES = frozenset({"RedrivePolicy", "RedriveAllowPolicy"})


def decode_queue(key: str, value: bytes) -> QueueMetadata:
    """Raises UnreadableValueError, also for invalid attributes: somebody may have edited the record by hand."""
    metadata = decode_record(QueueMetadata, key, value)
    if key != meta_key(metadata.queue_id):
        raise unreadable(key, "QueueMetadata of that queue", f"it belongs to queue {metadata.queue_id}")
    if metadata.shards != (len(metadata.layout) or 1) or metadata.home not in metadata.shards_in("open"):
        raise unreadable(key, "QueueMetadata", f"its layout must have {metadata.shards} shards, the first one open")
    for name, text in metadata.attributes.items():
        if name in _NUMBERS and not is_number(name, text):
            raise unreadable(key, "QueueMetadata", f"{name} is not a number of at most {_digits_max(name)} digits")
        if name in _POLICIES and not _is_policy(name, text):
            raise unreadable(key, "QueueMetadata", f"{name} is not a valid policy")
        is_structured = is_task_attribute(name) or name.startswith((SUBSCRIPTION_PREFIX, ARCHIVE, ARCHIVE_SINCE))
        if (name in PAUSE_TIMES and not is_time(text)) or (is_structured and not _can_be_read(name, text)):
            raise unreadable(key, "QueueMetadata", f"{name} has an invalid value")
    return metadata


def is_number(name: str, text: str) -> bool:
    """Whether the text is a number, and not too long for this attribute."""
    return text.isascii() and text.isdigit() and len(text) <= _digits_max(name)


def _digits_max(name: str) -> int:
    return len(str(SHARD_NUMBERS[name][1])) if name == SHARD_BYTES else _DIGITS_MAX


def _can_be_read(name: str, text: str) -> bool:
    try:
        if name.startswith(SUBSCRIPTION_PREFIX):
            _ = decode_subscription(text).is_live
            return True
        archive_start_ms({name: text}, 0, 0)
        with_task_settings(Settings(), {name: text})
        for schedule in schedules_of({name: text}).values():
            schedule.message(name, 0, fifo=False)
    except (ValueError, *DECODING_ERRORS):
        return False
    return True


def _is_policy(name: str, text: str) -> bool:
    try:
        if name == "RedriveAllowPolicy":
            redrive_allows(text, "")
            return True
        redrive = redrive_policy(text)
    except (ValueError, TypeError, *DECODING_ERRORS):
        return False
    return redrive is None or is_number(name, str(redrive[1]))


def effective(metadata: QueueMetadata) -> dict[str, str]:
    """The queue's attributes with their defaults, but without those that count messages or follow from its name."""
    attributes = {**(DEFAULTS_FIFO if metadata.fifo else DEFAULTS), **metadata.attributes}
    attributes[SHADOW_FACTOR] = str(metadata.shadow_factor)
    if FAILBACK not in metadata.attributes and most_shards(metadata) > 1:
        del attributes[FAILBACK]  # its shards have different defaults: placement/queue_preferences.py
    if "KmsMasterKeyId" in attributes:
        attributes.setdefault("KmsDataKeyReusePeriodSeconds", "300")
        attributes["SqsManagedSseEnabled"] = "false"
    else:
        attributes.setdefault("SqsManagedSseEnabled", "true")
    return attributes


def asked_encryption(attributes: Mapping[str, str | None]) -> str:
    """Returns the name of the attribute that asks for encryption, or ""."""
    if attributes.get("SqsManagedSseEnabled") == "true":
        return "SqsManagedSseEnabled"
    return "KmsMasterKeyId" if attributes.get("KmsMasterKeyId") else ""


def differing_attribute(
    metadata: QueueMetadata, attributes: Mapping[str, str], shadow_factor: int | None = None
) -> str | None:
    """The name of the first attribute in CreateQueue's ``attributes`` that the queue has with another value, or None.

    RedrivePolicy, RedriveAllowPolicy and Policy are compared by their meaning, so that spacing does not matter.
    SqsManagedSseEnabled=false never differs, because every queue reports it while a node has no key.
    """
    held = shard_defaults(metadata) | effective(metadata)
    if shadow_factor is not None and shadow_factor != metadata.shadow_factor:
        return SHADOW_FACTOR
    for name, value in attributes.items():
        if name in (PAUSED_BY, PAUSED_AT) or (name, value) == ("SqsManagedSseEnabled", "false"):
            continue
        if held.get(name, "") != value and not _same_policy(name, held.get(name, ""), value):
            return name
    return None


def settings_of(metadata: QueueMetadata, shard: ShardKey = "") -> Settings:
    """The settings of a shard's state machine; by default, of the home shard's. Each schedule runs in one shard."""
    attributes = effective(metadata)
    redrive = redrive_policy(attributes.get("RedrivePolicy", ""))
    settings = Settings(
        version=metadata.version,
        fifo=metadata.fifo,
        visibility_timeout_ms=int(attributes["VisibilityTimeout"]) * 1000,
        delay_ms=int(attributes["DelaySeconds"]) * 1000,
        retention_ms=int(attributes["MessageRetentionPeriod"]) * 1000,
        max_receive_count=redrive[1] if redrive else 0,
        dead_letter_queue=redrive[0] if redrive else "",
        content_based_deduplication=attributes.get("ContentBasedDeduplication") == "true",
        deduplication_scope_group=attributes.get("DeduplicationScope") == "messageGroup",
        messages_max=int(attributes.get(SHARD_SIZE, 0)),
        bytes_max=int(attributes.get(SHARD_BYTES, 0)),
        evicts=evicts(metadata),
        acknowledges_first=is_asynchronous(metadata),
        pause=pause_for_log(metadata.attributes),
        history_ms=history_ms(attributes),
        held_targets=tuple(one.queue for one in subscriptions_of(attributes) if one.holds_live_copies),
    )
    settings = with_task_settings(settings, metadata.attributes)
    if not settings.schedules:
        return settings
    here = tuple(
        schedule_id
        for schedule_id, (name, schedule) in running_schedules(metadata.attributes).items()
        if shard_of_group(metadata, schedule.message(name, 0, fifo=metadata.fifo).group_id) == (shard or metadata.home)
    )
    return msgspec.structs.replace(settings, schedules=here)


def configure_commands(metadata: QueueMetadata) -> dict[ShardKey, Configure]:
    """Returns the command that puts a change in force, for each shard that may hold messages.

    It has the queue's record, so that older settings cannot undo it: see "Pauses" in docs/design/replication.md.
    """
    return {
        shard: Configure(settings_of(metadata, shard), record_for_log(metadata, shard))
        for shard in metadata.live_shards
    }


def region_names(text: str) -> list[str]:
    return sorted(regions_in(text))


def redrive_policy(text: str) -> tuple[str, int] | None:
    """Returns (dead-letter queue's name, maxReceiveCount) of a RedrivePolicy attribute; None if it names no queue.

    ``maxReceiveCount`` may be a number or a string, as in SQS.
    """
    policy = _json_object(text)
    target, count = policy.get("deadLetterTargetArn"), policy.get("maxReceiveCount")
    if not isinstance(target, str) or count is None:
        return None
    return name_in_arn(target), int(count)


def dead_letter_queue(queue: QueueMetadata) -> str:
    """Returns the name of the queue's dead-letter queue, or "" if it has none."""
    text = queue.attributes.get("RedrivePolicy")
    return ((text and redrive_policy(text)) or ("", 0))[0]


def redrive_allows(text: str, source: str) -> bool:
    """Whether a dead-letter queue's RedriveAllowPolicy lets the queue named ``source`` use it."""
    policy = _json_object(text)
    permission = policy.get("redrivePermission", "allowAll")
    if permission == "byQueue":
        return any(name_in_arn(str(arn)) == source for arn in policy.get("sourceQueueArns", []))
    return bool(permission == "allowAll")


def name_in_arn(arn: str) -> str:
    """The queue's name. An ARN's region and account are ignored: every region serves the same queues."""
    return arn.rpartition(":")[2]


def _json_object(text: str) -> dict[str, Any]:
    if not text:
        return {}
    value = msgspec.json.decode(text)
    return value if isinstance(value, dict) else {}


def _same_policy(name: str, left: str, right: str) -> bool:
    """Also says whether the attribute is a policy."""
    if name == "RedrivePolicy":
        return redrive_policy(left) == redrive_policy(right) is not None
    try:
        return name.endswith("Policy") and bool(msgspec.json.decode(left) == msgspec.json.decode(right))
    except DECODING_ERRORS:
        return False
