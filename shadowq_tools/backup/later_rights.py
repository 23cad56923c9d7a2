"""How a restored queue follows what was withdrawn after its backup. An attribute that gives a right needs a rule here.

Model: the cluster and the later backups have newer records of the queue's name. Each is of the same queue, perhaps
restored since, or of a namesake. Of each queue only the newest record counts, since a restriction may have been lifted.
Invariant: a restored queue lets nobody read or write whom one of those records, or its own, keeps out. A namesake's
lack of subscribers says nothing, since a client may have created it by accident.
"""

from collections.abc import Iterable, Iterator
from typing import Any

import msgspec
from msgspec.structs import replace

from distribution_manager.access.policy import SNS, SQS, listed, read_policy
from distribution_manager.access.policy_conditions import PolicyError
from distribution_manager.core.etcd.records import SUBSCRIPTION_PREFIX, QueueMetadata
from distribution_manager.core.placement.queue_preferences import preferences_of
from distribution_manager.core.queue_config.history_attributes import ARCHIVE, ARCHIVE_SINCE, HISTORY, archive_ms
from distribution_manager.core.queue_config.queue_attributes import (
    ALLOWED_EXPORTS,
    TAGS,
    asked_encryption,
    dead_letter_queue,
    region_names,
)
from distribution_manager.core.queue_config.regions import exports_to
from distribution_manager.core.queue_config.schedule_attributes import PAUSED_SCHEDULES, SCHEDULE_PREFIX
from distribution_manager.core.queue_config.shard_layout import ON_FULL
from distribution_manager.core.queue_config.task_attributes import COPY_TO, subscribers_of
from distribution_manager.core.queue_config.topic_attributes import subscriptions_of
from shadowq.protocol.limits import HISTORY_SECONDS_DEFAULT
from shadowq.protocol.topics import is_topic
from shadowq_tools.backup.new_records import PLACEMENT, changed, copying_to

_ENCRYPTION = ("SqsManagedSseEnabled", "KmsMasterKeyId", "KmsDataKeyReusePeriodSeconds")
_DEAD_LETTERS = ("RedrivePolicy", "OnDeadline", "OnFailedDependency", ON_FULL)
_REDRIVE_ALLOW = "RedriveAllowPolicy"
_EVERYTHING = ("*", "sqs:*", "sns:*")

Statement = dict[str, Any]


def without_messages(queue: QueueMetadata) -> QueueMetadata:
    """Return the record without the texts of its schedules, which hold messages. The rules here need only the names."""
    attributes = {name: "" if name.startswith(SCHEDULE_PREFIX) else text for name, text in queue.attributes.items()}
    return replace(queue, attributes=attributes)


def confined(queue: QueueMetadata, namesakes: Iterable[QueueMetadata]) -> QueueMetadata:
    """Return the record with the regions to which later records of its name have narrowed or moved it.

    A queue that only has the same name can narrow them, but cannot move the messages to its own regions.
    """
    for later, is_same in _newer(queue, namesakes):
        before, after = (preferences_of(one).allowed_regions for one in (queue, later))
        if after and (not before or after < before or (is_same and not after >= before)):
            queue = changed(queue, _taken(later, PLACEMENT))
            queue = replace(queue, shadow_factor=later.shadow_factor, shadow_factor_grows=later.shadow_factor_grows)
    return queue


def restricted(queue: QueueMetadata, namesakes: Iterable[QueueMetadata]) -> QueueMetadata:
    """Return the record without the rights that later records of its name lack."""
    for later, is_same in _newer(queue, namesakes):
        changes = _access(queue, later) | _storage(queue, later) | _subscribers(queue, later, is_same=is_same)
        if is_same:
            changes |= _sends(queue, later)
            queue = replace(queue, closed_to=tuple(dict.fromkeys((*queue.closed_to, *later.closed_to))))
        queue = changed(queue, {name: text for name, text in changes.items() if text != queue.attributes.get(name, "")})
        queue = replace(queue, sources=_sources(queue, later))
        if "aws:resourcetag/" in queue.attributes.get("Policy", "").lower():
            settings = {key: text for key, text in queue.tags.items() if key in TAGS}
            queue = replace(queue, tags=settings | {key: text for key, text in later.tags.items() if key not in TAGS})
    return queue


def _newer(queue: QueueMetadata, namesakes: Iterable[QueueMetadata]) -> Iterator[tuple[QueueMetadata, bool]]:
    """Yield the records that count, the oldest first, and whether each is of the same queue."""

    def recency(one: QueueMetadata) -> tuple[int, int]:
        return one.created_ms, one.version

    def ids(one: QueueMetadata) -> set[str]:
        return {one.queue_id, *one.former_ids, one.restored_from.rpartition("/")[2]} - {""}

    newest = {one.queue_id: one for one in sorted(namesakes, key=recency) if recency(one) > recency(queue)}
    return ((one, bool(ids(queue) & ids(one))) for one in newest.values())


def _taken(later: QueueMetadata, names: Iterable[str]) -> dict[str, str]:
    return {name: later.attributes.get(name, "") for name in names}


def _storage(queue: QueueMetadata, later: QueueMetadata) -> dict[str, str]:
    """The later settings count, unless the queue had asked for a shorter history, or for encryption itself."""
    old, new = queue.attributes, later.attributes
    names = list(_ENCRYPTION) if asked_encryption(new) and not asked_encryption(old) else []
    if HISTORY not in old or int(old[HISTORY]) > int(new.get(HISTORY, HISTORY_SECONDS_DEFAULT)):
        names.append(HISTORY)
    if not 0 < archive_ms(old) <= archive_ms(new):
        names += [ARCHIVE, ARCHIVE_SINCE]
    sides = (queue, later), (later, queue)
    exports = {
        name
        for one, other in sides
        for name in region_names(one.attributes.get(ALLOWED_EXPORTS, ""))
        if exports_to(other, name)
    }
    is_unchanged = exports >= set(region_names(old.get(ALLOWED_EXPORTS, "")))
    return _taken(later, names) | ({} if is_unchanged else {ALLOWED_EXPORTS: ",".join(sorted(exports))})


def _subscribers(queue: QueueMetadata, later: QueueMetadata, *, is_same: bool) -> dict[str, str]:
    """The subscribers that both records have stay, with their later filters."""
    changes: dict[str, str] = {}
    subscriptions = {one.queue: one for one in subscriptions_of(later.attributes)}
    for old in subscriptions_of(queue.attributes) if is_same or subscriptions else ():
        if (new := subscriptions.get(old.queue)) is None:
            changes[SUBSCRIPTION_PREFIX + old.queue] = ""
        elif new != old:
            kept = ("id", "raw", "replay_policy", "replay_id", "replay_status", "replay_version")
            changes |= replace(new, **{field: getattr(old, field) for field in kept}).as_attribute()
    before, after = (subscribers_of(one.attributes.get(COPY_TO, "")) for one in (queue, later))
    common = [one for one in after if any(one.queue == former.queue for former in before)]
    return changes | (copying_to(common) if common != list(before) and (is_same or after) else {})


def _sends(queue: QueueMetadata, later: QueueMetadata) -> dict[str, str]:
    """Dead letters go where they went last. A schedule that was deleted comes back paused."""
    is_redirected = dead_letter_queue(queue) not in {"", dead_letter_queue(later)}
    changes = _taken(later, _DEAD_LETTERS if is_redirected else ())
    if deleted := [one for one in queue.attributes.keys() - later.attributes.keys() if one.startswith(SCHEDULE_PREFIX)]:
        paused = {*queue.attributes.get(PAUSED_SCHEDULES, "").split(",")} - {""}
        changes[PAUSED_SCHEDULES] = ",".join(sorted(paused.union(one.removeprefix(SCHEDULE_PREFIX) for one in deleted)))
    return changes


# --- policies ------------------------------------------------------------------------------------------------------


def _access(queue: QueueMetadata, later: QueueMetadata) -> dict[str, str]:
    old, new = queue.attributes, later.attributes
    return {
        "Policy": _common_policy(old.get("Policy", ""), new.get("Policy", ""), is_topic(queue.name)),
        _REDRIVE_ALLOW: _common_redrive_sources(old.get(_REDRIVE_ALLOW, ""), new.get(_REDRIVE_ALLOW, "")),
    }


def _sources(queue: QueueMetadata, later: QueueMetadata) -> tuple[QueueMetadata, ...]:
    """Each source that either record inherits from binds the queue with all its Denies: see protection.py."""
    copies = {one.queue_id: one for one in queue.sources}
    for new in later.sources:
        copies[new.queue_id] = changed(new, _access(copies.get(new.queue_id, new), new))
    return tuple(copies[one] for one in sorted(copies))


def _common_redrive_sources(former: str, later: str) -> str:
    old, new = ({"redrivePermission": "allowAll"} | msgspec.json.decode(text or "{}") for text in (former, later))
    if old == new or new["redrivePermission"] == "allowAll":
        return former
    if old["redrivePermission"] == "allowAll":
        return later
    arns = [one for one in old.get("sourceQueueArns") or () if one in (new.get("sourceQueueArns") or ())]
    common = {"redrivePermission": "byQueue", "sourceQueueArns": arns} if arns else {"redrivePermission": "denyAll"}
    return msgspec.json.encode(common).decode()


def _common_policy(former: str, later: str, of_topic: bool) -> str:
    """Return a policy that denies what either one denies, and allows only what both allow."""
    for text in filter(None, (former, later)):
        try:
            read_policy(text, SNS if of_topic else SQS)
        except PolicyError:
            return text  # A policy that cannot be read denies everything.
    documents = [msgspec.json.decode(text or '{"Statement":[]}') for text in (former, later)]
    old, new = (listed(one["Statement"]) for one in documents)
    common = [_within(one, new) for one in old] + [_within(one, old) for one in new]
    statements = list({_meaning(one): one for one in common if one}.values())
    if set(map(_meaning, statements)) == set(map(_meaning, old)):
        return former
    document = documents[0] | documents[1] | {"Statement": statements}
    if "${" in former + later:  # Only the older version of the language has such text, and takes it literally.
        document.pop("Version", None)
    return msgspec.json.encode(document).decode() if statements else ""


def _meaning(element: Any) -> frozenset[object]:
    """It is equal for statements that differ only in their Sids, or in the spelling of lists."""
    if isinstance(element, dict):
        return frozenset((name, _meaning(value)) for name, value in element.items() if name != "Sid")
    return frozenset(map(str, listed(element)))


def _within(statement: Statement, others: list[Statement]) -> Statement | None:
    """Return a Deny as it is. Narrow an Allow to what the first of the others allows that has a part of it."""
    if statement["Effect"] == "Deny" or _meaning(statement) in map(_meaning, others):
        return statement
    for other in others:
        names = (statement.keys() | other.keys()) - {"Sid"}
        common = {name: _common(name, statement.get(name), other.get(name)) for name in sorted(names)}
        if all(common.values()):
            return statement | common
    return None


def _common(element: str, one: Any, other: Any) -> Any:
    """Return the value of a statement's element that matches only what both do. Patterns are compared as texts."""
    if one == other:
        return one
    if element == "Condition":
        return None if one and other else one or other
    if element not in {"Principal", "Action", "Resource"} or not (one and other):
        return None
    if isinstance(one, dict) and isinstance(other, dict):
        return {kind: both for kind in one if (both := _common(element, one[kind], other.get(kind)))}
    for wide, narrow in (one, other), (other, one):
        if any(item in _EVERYTHING for item in listed(wide)):
            return narrow
    return [item for item in listed(one) if item in listed(other)]
