"""How a queue's record changes in a restore. An attribute that names queues or regions needs a line here.

Invariant: a queue or topic with another name sends no dead letters and no copies to queues outside the restore.
Its schedules are paused, because the original may still run them. Its policy says of it what it said of the original.
"""

import re
from collections.abc import Iterable, Mapping

import msgspec
from msgspec.structs import replace

from distribution_manager.access.iam_wildcards import matcher
from distribution_manager.access.policy import json_object, listed
from distribution_manager.core.etcd.records import SUBSCRIPTION_PREFIX, QueueMetadata
from distribution_manager.core.queue_config.queue_attributes import (
    ALLOWED_EXPORTS,
    ALLOWED_REGIONS,
    PREFERRED_PRIMARY_REGION,
    SHADOW_FACTOR,
    TAGS,
    dead_letter_queue,
)
from distribution_manager.core.queue_config.regions import exports_to
from distribution_manager.core.queue_config.schedule_attributes import PAUSED_SCHEDULES, schedules_of
from distribution_manager.core.queue_config.shard_layout import ON_FULL
from distribution_manager.core.queue_config.task_attributes import COPY_TO, subscribers_of
from distribution_manager.core.queue_config.topic_attributes import subscriptions_of
from distribution_manager.service.consent import targets_in
from shadowq.protocol.task_options import KEEP_ORIGINALS
from shadowq.protocol.tasks import Subscriber
from shadowq.protocol.topics import TOPIC_PREFIX

PLACEMENT = (SHADOW_FACTOR, ALLOWED_REGIONS, PREFERRED_PRIMARY_REGION)
_POLICIES = ("Policy", "RedrivePolicy", "RedriveAllowPolicy")
_QUEUE_ARN = re.compile(r'("arn:[^:"]*:sqs:[^:"]*:[^:"]*:)([^:"]+)"')
_TOPIC_ARN = re.compile(r'("arn:[^:"]*:sns:[^:"]*:[^:"]*:)([^:"]+)"')


def renamed(queue: QueueMetadata, names: Mapping[str, str]) -> QueueMetadata:
    """Return the queue's record under its new name. ``names`` has the new name of each queue of the restore."""
    if names[queue.name] == queue.name:
        return queue
    changes = {policy: _with_new_arns(queue.attributes.get(policy, ""), names) for policy in _POLICIES}
    changes["Policy"] = _with_new_patterns(changes["Policy"], queue.name, names[queue.name])
    changes |= _subscriptions(queue, names)
    if exported := [
        names[one] for one in sorted(set(targets_in(queue.attributes))) if one in names and exports_to(queue, one)
    ]:
        changes[ALLOWED_EXPORTS] = ",".join([queue.attributes[ALLOWED_EXPORTS], *exported])
    changes[PAUSED_SCHEDULES] = ",".join(schedules_of(queue.attributes))
    if (target := dead_letter_queue(queue)) and target not in names:
        changes |= _without_dead_letter_queue(queue, names[queue.name])
    subscribers = subscribers_of(queue.attributes.get(COPY_TO, ""))
    changes |= copying_to(replace(one, queue=names[one.queue]) for one in subscribers if one.queue in names)
    closed_to = tuple(names.get(one, one) for one in queue.closed_to)
    return replace(changed(queue, changes), name=names[queue.name], closed_to=closed_to)


def copying_to(subscribers: Iterable[Subscriber]) -> dict[str, str]:
    """Return the changes that leave a queue with these subscribers. Without any, it keeps its messages."""
    kept = {one.queue: one.match for one in subscribers}
    text = msgspec.json.encode(kept).decode() if any(kept.values()) else ",".join(kept)
    return {COPY_TO: text} if kept else {COPY_TO: "", KEEP_ORIGINALS: ""}


def _with_new_patterns(policy: str, former: str, name: str) -> str:
    """Rewrite the resources, such as ``arn:aws:sqs:*:*:pay*``, that match only one of the two names."""
    former, name = former.removeprefix(TOPIC_PREFIX), name.removeprefix(TOPIC_PREFIX)

    def moved(pattern: object) -> object:
        head, colon, tail = str(pattern).rpartition(":")
        matches = matcher(tail)
        if tail == name or matches(former) == matches(name):
            return pattern
        return head + colon + ("*" * tail.startswith("*") + name if matches(former) else former)

    document, is_changed = json_object(policy) or {}, False
    for statement in listed(document.get("Statement")):
        for element in {"Resource", "NotResource"}.intersection(statement if isinstance(statement, dict) else ()):
            if (patterns := list(map(moved, listed(statement[element])))) != listed(statement[element]):
                statement[element], is_changed = patterns, True
    return msgspec.json.encode(document).decode() if is_changed else policy


def _with_new_arns(policy: str, names: Mapping[str, str]) -> str:
    """A queue and a topic may have the same name, and only one of them may be in the restore."""

    def topic_arn(arn: re.Match[str]) -> str:
        return f'{arn[1]}{names.get(TOPIC_PREFIX + arn[2], arn[2]).removeprefix(TOPIC_PREFIX)}"'

    return _TOPIC_ARN.sub(topic_arn, _QUEUE_ARN.sub(lambda arn: f'{arn[1]}{names.get(arn[2], arn[2])}"', policy))


def _subscriptions(topic: QueueMetadata, names: Mapping[str, str]) -> dict[str, str]:
    """All former ones go first, since one's new name may be another one's former name."""
    former = subscriptions_of(topic.attributes)
    changes = {SUBSCRIPTION_PREFIX + one.queue: "" for one in former}
    for one in former:
        if queue := names.get(one.queue):
            endpoint, fallback = f"{one.endpoint.rpartition(':')[0]}:{queue}", names.get(one.fallback, "")
            policy = _with_new_arns(one.redrive_policy, names) if fallback else ""
            changes |= replace(
                one, queue=queue, endpoint=endpoint, fallback=fallback, redrive_policy=policy
            ).as_attribute()
    return changes


def _without_dead_letter_queue(queue: QueueMetadata, name: str) -> dict[str, str]:
    """A queue whose failed tasks become dead letters keeps them itself. Without a policy it would drop them."""
    policy = ""
    if "dead-letter" in (queue.attributes.get("OnDeadline"), queue.attributes.get("OnFailedDependency")):
        policy = _QUEUE_ARN.sub(lambda arn: f'{arn[1]}{name}"', queue.attributes["RedrivePolicy"])
    return {"RedrivePolicy": policy, ON_FULL: ""}


def placed_anywhere(queue: QueueMetadata) -> QueueMetadata:
    return replace(changed(queue, dict.fromkeys(PLACEMENT, "")), shadow_factor_grows=True)


def changed(queue: QueueMetadata, changes: dict[str, str]) -> QueueMetadata:
    """An empty value removes an attribute. Tags that have set the former values go."""
    return replace(
        queue,
        attributes={key: text for key, text in (queue.attributes | changes).items() if text},
        tags={key: text for key, text in queue.tags.items() if TAGS.get(key) not in changes},
    )
