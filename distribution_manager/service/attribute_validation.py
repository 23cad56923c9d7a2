"""Which attributes a queue can have, and with which values. These are SQS's rules, with ShadowQ's own attributes.

For a new attribute, begin with its meaning and its default, in core/queue_config/queue_attributes.py. Then add its
values here and, if nodes need it, a field to ``Settings`` in shadowq/protocol/commands.py.

Source: https://docs.aws.amazon.com/AWSSimpleQueueService/latest/APIReference/API_SetQueueAttributes.html
"""

from collections.abc import Callable, Collection, Mapping
from functools import partial
from typing import Any

import msgspec

from distribution_manager.access.policy import check_syntax, json_object
from distribution_manager.access.policy_conditions import PolicyError
from distribution_manager.config import NAME_PATTERN
from distribution_manager.core.etcd.records import QueueMetadata
from distribution_manager.core.queue_config.history_attributes import HISTORY
from distribution_manager.core.queue_config.pause_attributes import (
    PAUSE_ATTRIBUTES,
    PAUSE_SETTINGS,
    PAUSED_AT,
    PAUSED_BY,
)
from distribution_manager.core.queue_config.queue_attributes import (
    ALLOWED_EXPORTS,
    ALLOWED_REGIONS,
    FAILBACK,
    PREFERRED_PRIMARY_REGION,
    PROMOTION_ACK_LATENCY_MS,
    PROMOTION_CPU_PERCENT,
    PROMOTION_DISK_FREE_PERCENT,
    PROMOTION_MESSAGE_RATE,
    SHADOW_FACTOR,
    SHADOW_FACTOR_MAX,
    is_number,
    region_names,
)
from distribution_manager.core.queue_config.schedule_attributes import PAUSED_SCHEDULES, SCHEDULE_PREFIX
from distribution_manager.core.queue_config.shard_layout import (
    ACKNOWLEDGE,
    ON_FULL,
    SHARD_ATTRIBUTES,
    SHARD_NUMBERS,
    SIZES,
)
from distribution_manager.core.queue_config.task_attributes import is_task_attribute
from distribution_manager.service import pause_validation, task_attribute_validation
from distribution_manager.service.errors import (
    InvalidAttributeError,
    InvalidRedriveError,
    TooManyStatementsError,
    UnsupportedAttributeError,
)
from shadowq.protocol.dead_letter_queues import PROTECT_LIKE
from shadowq.protocol.limits import (
    DELAY_SECONDS_MAX,
    HISTORY_SECONDS_MAX,
    MESSAGE_BYTES_MAX,
    RETENTION_SECONDS_MAX,
    RETENTION_SECONDS_MIN,
    VISIBILITY_SECONDS_MAX,
    WAIT_SECONDS_MAX,
)
from shadowq.protocol.text_validation import find_invalid_character, is_queue_name, is_xml_text, utf8_length
from shadowq.text.quoting import excerpt

ATTRIBUTES_MAX = 1_000
"""In one call: more than any queue can have."""
NAME_CHARACTERS_MAX = 128
POLICY_BYTES_MAX = 8_192
"""Also of redrive policies, and of lists of regions or queues."""
ARN_CHARACTERS_MAX = 256
POLICY_STATEMENTS_MAX = 20
REDRIVE_SOURCES_MAX = 10
RECEIVES_MAX = 1_000
REGIONS_MAX = 20

NUMBERS: dict[str, tuple[int, int]] = {
    "DelaySeconds": (0, DELAY_SECONDS_MAX),
    HISTORY: (0, HISTORY_SECONDS_MAX),
    "KmsDataKeyReusePeriodSeconds": (60, 86_400),
    "MaximumMessageSize": (1_024, MESSAGE_BYTES_MAX),
    "MessageRetentionPeriod": (RETENTION_SECONDS_MIN, RETENTION_SECONDS_MAX),
    PROMOTION_ACK_LATENCY_MS: (0, 60_000),
    PROMOTION_CPU_PERCENT: (0, 99),
    PROMOTION_DISK_FREE_PERCENT: (0, 99),
    PROMOTION_MESSAGE_RATE: (0, 1_000_000),
    "ReceiveMessageWaitTimeSeconds": (0, WAIT_SECONDS_MAX),
    SHADOW_FACTOR: (0, SHADOW_FACTOR_MAX),
    "VisibilityTimeout": (0, VISIBILITY_SECONDS_MAX),
    **SHARD_NUMBERS,
}
CHOICES: dict[str, tuple[str, ...]] = {
    ACKNOWLEDGE: ("majority", "first"),
    "ContentBasedDeduplication": ("true", "false"),
    "DeduplicationScope": ("queue", "messageGroup"),
    FAILBACK: ("true", "false"),
    "FifoQueue": ("true", "false"),
    "FifoThroughputLimit": ("perQueue", "perMessageGroupId"),
    ON_FULL: ("refuse", "dead-letter"),
    "SqsManagedSseEnabled": ("true", "false"),
}
PLACES = {ALLOWED_REGIONS: REGIONS_MAX, PREFERRED_PRIMARY_REGION: 1}
"""Attributes that name regions, and how many regions each may name."""
THRESHOLDS = frozenset(
    {PROMOTION_ACK_LATENCY_MS, PROMOTION_CPU_PERCENT, PROMOTION_DISK_FREE_PERCENT, PROMOTION_MESSAGE_RATE}
)
REMOVABLE = (
    frozenset({"KmsMasterKeyId", "Policy", "RedriveAllowPolicy", "RedrivePolicy", ALLOWED_EXPORTS, PROTECT_LIKE})
    | frozenset(PLACES)
    | THRESHOLDS
)
"""Attributes that an empty value removes."""
SETTABLE = frozenset(NUMBERS) | frozenset(CHOICES) | REMOVABLE | frozenset(PAUSE_SETTINGS)
IGNORED = frozenset({PAUSED_AT, PAUSED_BY})
"""A program that copies a queue's attributes must not fail just because the queue is paused."""
FIFO_ONLY = frozenset({"ContentBasedDeduplication", "DeduplicationScope", "FifoQueue", "FifoThroughputLimit"})
COUNTS = frozenset(
    {"ApproximateNumberOfMessages", "ApproximateNumberOfMessagesDelayed", "ApproximateNumberOfMessagesNotVisible"}
)
ALL = frozenset({"All", "ALL"})
"""These names select every attribute. SQS documents only the first."""
READABLE = (
    SETTABLE | COUNTS | ALL | PAUSE_ATTRIBUTES | {"CreatedTimestamp", "LastModifiedTimestamp", "QueueArn", "QueueId"}
)


def check_attributes(given: Mapping[str, str], *, fifo: bool) -> dict[str, str]:
    """Returns the attributes in the spelling in which they are stored. An empty value removes an attribute.

    Raises UnsupportedAttributeError, InvalidAttributeError, InvalidRedriveError, TooManyStatementsError.
    """
    _check_names(given)
    result: dict[str, str] = {}
    for name, value in ((name, value) for name, value in given.items() if name not in IGNORED):
        if is_task_attribute(name):
            result[name] = value and task_attribute_validation.check_value(name, value)
            continue
        if name not in SETTABLE:
            raise unknown_attribute(name)
        if name in FIFO_ONLY and not fifo:
            raise _not_fifo(name)
        text = value
        if not text and (name in THRESHOLDS or name in SHARD_ATTRIBUTES or name in (SHADOW_FACTOR, HISTORY)):
            pass  # the default applies again
        elif name in PAUSE_SETTINGS:
            text = pause_validation.check_value(name, text)
        elif name in NUMBERS:
            text = _number(name, text)
        elif name in CHOICES:
            text = _choice(name, text)
        elif name in PLACES:
            text = _places(name, text)
        elif text:
            text = _TEXT_CHECKS[name](text)
        result[name] = text
    if result.get("SqsManagedSseEnabled") == "true" and result.get("KmsMasterKeyId"):
        raise UnsupportedAttributeError(
            "You can use one type of server-side encryption (SSE) at one time. "
            "You can either enable KMS SSE or SQS SSE."
        )
    if result.get("FifoQueue") == "false":
        raise InvalidAttributeError("FifoQueue", "Modifying queue type is not supported.")
    return result


def _check_names(names: Collection[str]) -> None:
    if len(names) > ATTRIBUTES_MAX:
        raise InvalidAttributeError("", f"A call sets at most {ATTRIBUTES_MAX} attributes, not {len(names)}.")
    if any(len(name) > NAME_CHARACTERS_MAX for name in names):
        raise UnsupportedAttributeError(f"The name of an attribute has at most {NAME_CHARACTERS_MAX} characters.")


def check_throughput(attributes: Mapping[str, str | None]) -> None:
    """Raise InvalidAttributeError if the FIFO throughput settings conflict. Pass all that the queue will have."""
    if (
        attributes.get("FifoThroughputLimit") == "perMessageGroupId"
        and attributes.get("DeduplicationScope") != "messageGroup"
    ):
        raise InvalidAttributeError(
            "",
            "The perMessageGroupId value is allowed only when the value for DeduplicationScope is messageGroup.",
        )


def implied_by(changes: Mapping[str, str], before: Mapping[str, str]) -> dict[str, str | None]:
    """What else a change does to the attributes; None removes one. ``before``: the queue's attributes.

    Empty values remove attributes, and one kind of encryption removes the other. A queue that loses its key has none:
    SQS does not go back to its default. A schedule that is deleted is no longer paused.
    """
    implied: dict[str, str | None] = {name: None for name, value in changes.items() if not value}
    paused = region_names(before.get(PAUSED_SCHEDULES, ""))
    left = [name for name in paused if SCHEDULE_PREFIX + name not in implied]
    if len(left) < len(paused) and PAUSED_SCHEDULES not in changes:
        implied[PAUSED_SCHEDULES] = ",".join(left) or None
    key = changes.get("KmsMasterKeyId")
    if key:
        implied["SqsManagedSseEnabled"] = None
    elif changes.get("SqsManagedSseEnabled") == "true":
        implied |= {"KmsMasterKeyId": None, "KmsDataKeyReusePeriodSeconds": None}
    elif key == "":
        implied["KmsDataKeyReusePeriodSeconds"] = None
        if "KmsMasterKeyId" in before:
            implied["SqsManagedSseEnabled"] = "false"
    return implied


def unknown_attribute(name: str) -> UnsupportedAttributeError:
    return UnsupportedAttributeError(f"Unknown Attribute {excerpt(name)}.")


def _not_fifo(name: str) -> UnsupportedAttributeError:
    if name in ("DeduplicationScope", "FifoThroughputLimit"):
        return UnsupportedAttributeError(f"You can specify the {name} only when FifoQueue is set to true.")
    return unknown_attribute(name)


def _number(name: str, text: str) -> str:
    low, high = NUMBERS[name]
    if not (is_number(name, text) and low <= int(text) <= high):
        why = " A shard must fit the largest batch." if name in SIZES else ""
        raise InvalidAttributeError(name, f"Must be an integer from {low} to {high}.{why}")
    return str(int(text))


def _choice(name: str, text: str) -> str:
    lowered = text.lower() if CHOICES[name] == ("true", "false") else text
    if lowered not in CHOICES[name]:
        raise InvalidAttributeError(name, f"Must be one of {', '.join(CHOICES[name])}.")
    return lowered


def _places(name: str, text: str) -> str:
    """Sorts the names, so that equal lists have equal texts."""
    if utf8_length(text) > POLICY_BYTES_MAX:
        raise InvalidAttributeError(name, f"It is longer than {POLICY_BYTES_MAX} bytes.")
    names = region_names(text)
    for region in names:
        if not NAME_PATTERN.fullmatch(region):
            raise InvalidAttributeError(name, f"{excerpt(region)} is not a region's name.")
    if len(names) > PLACES[name]:
        raise InvalidAttributeError(name, f"It names {len(names)} regions, and the maximum is {PLACES[name]}.")
    return ",".join(names)


# Each of the checks below returns the text that is stored. SQS gives policies back as compact JSON.


def _json_object(name: str, text: str, reason: str) -> dict[str, Any]:
    if utf8_length(text) > POLICY_BYTES_MAX:
        raise InvalidAttributeError(name, f"The policy is longer than {POLICY_BYTES_MAX} bytes.")
    if (value := json_object(text)) is None or not is_xml_text(_compact(value)):
        raise InvalidAttributeError(name, reason)
    return value


def _compact(policy: Any) -> str:
    return msgspec.json.encode(policy).decode()


def _queue_names(name: str, text: str) -> str:
    if utf8_length(text) > POLICY_BYTES_MAX:
        raise InvalidAttributeError(name, f"It is longer than {POLICY_BYTES_MAX} bytes.")
    for one in region_names(text):
        is_prefix = name == ALLOWED_EXPORTS and one.endswith("*")
        if not is_queue_name(one[:-1] or "any" if is_prefix else one):
            raise InvalidAttributeError(name, f"{excerpt(one)} is not a queue's name.")
    return ",".join(region_names(text))


def _check_key_id(text: str) -> str:
    if len(text) > 2_048 or find_invalid_character(text):
        raise InvalidAttributeError("KmsMasterKeyId")
    return text


def _check_redrive_policy(text: str) -> str:
    policy = _json_object("RedrivePolicy", text, "Redrive policy is not a valid JSON map.")
    for name in ("maxReceiveCount", "deadLetterTargetArn"):
        if name not in policy:
            raise InvalidRedriveError(
                "RedrivePolicy", text, f"Redrive policy does not contain mandatory attribute: {name}."
            )
    if len(policy) > 2:
        raise InvalidRedriveError(
            "RedrivePolicy", text, "Only following attributes are supported: [deadLetterTargetArn, maxReceiveCount]."
        )
    count = policy["maxReceiveCount"]
    is_integer = isinstance(count, int | str) and not isinstance(count, bool) and str(count).isascii()
    if not (is_integer and str(count).isdigit() and len(str(count)) <= 9 and 1 <= int(count) <= RECEIVES_MAX):
        given = excerpt(count if isinstance(count, str) else _compact(count))
        raise InvalidRedriveError(
            "RedrivePolicy",
            text,
            f"Invalid value for maxReceiveCount: {given}, valid values are from 1 to {RECEIVES_MAX} both inclusive.",
        )
    _check_arn_lengths("RedrivePolicy", [policy["deadLetterTargetArn"]])
    if not is_queue_arn(policy["deadLetterTargetArn"]):
        raise InvalidRedriveError("RedrivePolicy", text, "Invalid value for deadLetterTargetArn.")
    return _compact({"deadLetterTargetArn": policy["deadLetterTargetArn"], "maxReceiveCount": int(count)})


def _check_redrive_allow_policy(text: str) -> str:
    unsupported = "Amazon SQS can't create the redrive allow policy, as it's in an unsupported format."
    policy = _json_object("RedriveAllowPolicy", text, unsupported)
    sources, permission = policy.get("sourceQueueArns"), policy.get("redrivePermission")
    if permission not in ("allowAll", "denyAll", "byQueue") or policy.keys() - {"redrivePermission", "sourceQueueArns"}:
        raise InvalidAttributeError("RedriveAllowPolicy", unsupported)
    prefix = "Amazon SQS can't create the redrive allow policy. "
    if permission != "byQueue":
        if sources:
            reason = "To specify one or more source queue ARNs, you must set redrivePermission to byQueue."
            raise InvalidRedriveError("RedriveAllowPolicy", text, prefix + reason)
        return _compact(policy)
    if not isinstance(sources, list) or not sources:
        reason = (
            "When you specify the byQueue permission type, you must also specify one or more sourceQueueArns values."
        )
        raise InvalidRedriveError("RedriveAllowPolicy", text, prefix + reason)
    if len(sources) > REDRIVE_SOURCES_MAX:
        reason = f"The maximum number of source queue ARNs you can specify is {REDRIVE_SOURCES_MAX}."
        raise InvalidRedriveError("RedriveAllowPolicy", text, prefix + reason)
    _check_arn_lengths("RedriveAllowPolicy", sources)
    if not all(is_queue_arn(source) for source in sources):
        raise InvalidAttributeError("RedriveAllowPolicy", unsupported)
    return _compact(policy)


def _check_policy(text: str) -> str:
    """A policy is accepted only if ``access/`` can evaluate all of it."""
    policy = _json_object("Policy", text, "The policy is not a valid JSON map.")
    statements = statements_of(policy)
    if len(statements) > POLICY_STATEMENTS_MAX:
        raise TooManyStatementsError(
            f"{len(statements)} statements were found in the submitted policy, max allowed is {POLICY_STATEMENTS_MAX}",
        )
    try:
        check_syntax(text)
    except PolicyError as error:
        raise InvalidAttributeError("Policy", str(error)) from None
    return _compact(policy)


def statements_of(policy: dict[str, Any]) -> list[Any]:
    """A policy's statements. A single one may stand without a list. Raises InvalidAttributeError if there is none."""
    statements = policy.get("Statement")
    if isinstance(statements, dict):
        return [statements]
    if not isinstance(statements, list) or not statements:
        raise InvalidAttributeError("Policy")
    return statements


def _check_arn_lengths(name: str, arns: list[Any]) -> None:
    if any(isinstance(arn, str) and len(arn) > ARN_CHARACTERS_MAX for arn in arns):
        raise InvalidAttributeError(name, f"An ARN has at most {ARN_CHARACTERS_MAX} characters.")


def is_queue_arn(value: object) -> bool:
    parts = value.split(":") if isinstance(value, str) and len(value) <= ARN_CHARACTERS_MAX else []
    return len(parts) == 6 and parts[0] == "arn" and parts[1].startswith("aws") and parts[2] == "sqs" and bool(parts[5])


_TEXT_CHECKS: dict[str, Callable[[str], str]] = {
    ALLOWED_EXPORTS: partial(_queue_names, ALLOWED_EXPORTS),
    PROTECT_LIKE: partial(_queue_names, PROTECT_LIKE),
    "KmsMasterKeyId": _check_key_id,
    "Policy": _check_policy,
    "RedriveAllowPolicy": _check_redrive_allow_policy,
    "RedrivePolicy": _check_redrive_policy,
}
assert _TEXT_CHECKS.keys() | PLACES.keys() | THRESHOLDS == REMOVABLE


def check_placement(attributes: Mapping[str, str | None], shadow_factor: int, known: Collection[str]) -> None:
    """Checks that the cluster can place the queue as its attributes ask. Raises InvalidAttributeError.

    ``attributes``: all that the queue will have. ``known``: the regions that have nodes; empty if not known yet.
    A region without nodes is an error: the nodes must join before a queue can name their region.
    """
    allowed = region_names(attributes.get(ALLOWED_REGIONS) or "")
    preferred = attributes.get(PREFERRED_PRIMARY_REGION) or ""
    for name, regions in ((ALLOWED_REGIONS, allowed), (PREFERRED_PRIMARY_REGION, [preferred])):
        missing = [region for region in regions if region and known and region not in known]
        if missing:
            there = ", ".join(sorted(known))
            raise InvalidAttributeError(name, f"No node is in {', '.join(missing)}; there are nodes in {there}.")
    if allowed and preferred and preferred not in allowed:
        raise InvalidAttributeError(
            PREFERRED_PRIMARY_REGION,
            f"{preferred} is not among {ALLOWED_REGIONS}: {', '.join(allowed)}.",
        )
    if allowed and len(allowed) < 1 + shadow_factor:
        raise InvalidAttributeError(
            ALLOWED_REGIONS,
            f"{SHADOW_FACTOR} {shadow_factor} needs {1 + shadow_factor} regions, and {len(allowed)} are named. "
            f"Name more, or set {SHADOW_FACTOR} to {len(allowed) - 1}.",
        )


def check_changed_placement(queue: QueueMetadata, changes: Mapping[str, str | None], known: Collection[str]) -> None:
    """Check that an existing queue can still be placed after ``changes``. Raises InvalidAttributeError.

    More shadows than there are regions are an error. A new queue waits for its regions, and its creator notices. An
    existing queue would go on without the shadows, and nobody would notice.
    """
    factor = changes.get(SHADOW_FACTOR)
    count = 1 + (int(factor) if factor else queue.shadow_factor)
    check_placement({**queue.attributes, **changes}, count - 1, known)
    if factor and known and count > max(len(known), 1 + queue.shadow_factor):
        there = ", ".join(sorted(known))
        raise InvalidAttributeError(
            SHADOW_FACTOR, f"{factor} shadows need nodes in {count} regions; there are {len(known)}: {there}."
        )
