"""The dead-letter queue that ShadowQ makes for a task queue: its name and its attributes.

It starts with the task queue's regions, history and encryption. Managers then keep it protected like that queue.
"""

import json
from collections.abc import Mapping
from hashlib import sha256

from shadowq.protocol.limits import QUEUE_NAME_CHARACTERS_MAX, RETENTION_SECONDS_MAX

ENCRYPTED = "SqsManagedSseEnabled"
PROTECT_LIKE = "ProtectLike"
"""This attribute names further queues whose protection a queue follows."""
INHERITED = ("AllowedRegions", "ShadowFactor", "HistorySeconds", ENCRYPTED, "KmsMasterKeyId")
"""The allowed regions may be too few for the default number of shadows, so that number goes with them."""
ANY_REGION = "any region"
DIGEST_CHARACTERS = 8
RECEIVES_MAX = 1_000
"""The highest ``maxReceiveCount``. Workers that count attempts themselves give it to their queues."""


def dead_letter_queue_name(queue: str) -> str:
    """Returns NAME-dead, or NAME-dead.fifo. A name that would be too long is cut, and a digest keeps it unique."""
    stem, fifo, _ = queue.partition(".fifo")
    ending = f"-dead{fifo}"
    if len(stem + ending) > QUEUE_NAME_CHARACTERS_MAX:
        ending = f"-{sha256(queue.encode()).hexdigest()[:DIGEST_CHARACTERS]}{ending}"
    return stem[: QUEUE_NAME_CHARACTERS_MAX - len(ending)] + ending


def dead_letter_queue_attributes(source: Mapping[str, str]) -> dict[str, str]:
    """Returns the attributes of a new dead-letter queue for a queue with the attributes ``source``."""
    inherited = {name: source[name] for name in INHERITED[:2] if name in source and source.get("AllowedRegions")}
    if history_s := source.get("HistorySeconds"):
        inherited["HistorySeconds"] = history_s
    if source.get(ENCRYPTED) == "true" or source.get("KmsMasterKeyId"):
        inherited[ENCRYPTED] = "true"
    return {"MessageRetentionPeriod": str(RETENTION_SECONDS_MAX), **inherited}


def following_attributes(dead: str, source: str) -> dict[str, str]:
    """Returns what makes a new dead-letter queue follow its source. With ShadowQ's own name it needs nothing."""
    return {} if dead == dead_letter_queue_name(source) else {PROTECT_LIKE: source}


def is_protected(attributes: Mapping[str, str]) -> bool:
    """Returns whether failed and expired messages become dead letters, unless the queue asks to drop them.

    A plain message expires as in SQS, unless its queue has OnDeadline, or keeps statuses and so makes it a task.
    """
    return "RedrivePolicy" in attributes and ("OnDeadline" in attributes or "StatusRetentionSeconds" in attributes)


def regions_in(text: str) -> set[str]:
    """Splits a list at commas and spaces. AWS allows no commas in tags."""
    return set(text.replace(",", " ").split())


def regions_beyond(allowed: str, other: str) -> set[str]:
    """Returns the regions that ``other`` has and ``allowed`` lacks. Both are AllowedRegions, so "" has all."""
    return (regions_in(other) or {ANY_REGION}) - regions_in(allowed) if allowed else set()


def redrive_in(text: str) -> tuple[str, int]:
    """Returns the dead-letter queue and the attempts of a RedrivePolicy, or ("", 0) for an empty text."""
    policy = json.loads(text or "{}")
    return policy.get("deadLetterTargetArn", "").rpartition(":")[2], int(policy.get("maxReceiveCount", 0))
