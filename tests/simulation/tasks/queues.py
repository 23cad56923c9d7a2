"""What a seed decides for the profile ``tasks``: the queues, what they ask for, and how small the bounds are.

Model: clients work with one queue. The others take its dead letters, copies and notices. Each feature is left out of
many seeds, so that no feature always hides another.
"""

from __future__ import annotations

import json
from random import Random
from typing import Any

import msgspec

from shadowq.protocol.tasks import EXCLUSIVE_KEY_PREFIX

NOTICES = "notices"
"""This queue also takes the copies that match a filter."""
SCHEDULE = "Schedule.beat"
SCHEDULE_EVERY_MS = 2_000
BACKOFF_MS_MAX = 3_000
LIMITS = {"MaxInFlight": (3, 12), "MaxInFlightPerGroup": (1, 3), "MaxRate": (4, 12), "MaxRatePerGroup": (1, 4)}
TASK_SIZES = {"MaxMessagesPerShard": ("10", "30"), "MaxBytesPerShard": ("800", "2500")}
FIFO_FEATURES = ("deadline", "after", "reply", "progress", "reports")
STANDARD_FEATURES = (*FIFO_FEATURES, "priority", "delay", "unique", "tenants")
WORKFLOW_FEATURES = ("after", "progress", "reports", "redrives", "snoozes", "exclusive")
SNOOZE_MS_MAX = 5_000
"""More than most retention periods of these runs."""


class TaskPlan(msgspec.Struct, frozen=True):
    """``features``: what messages ask for. ``phase_us``: clients ask for nothing for this long, then for everything for
    this long, and so on. That changes the queue's mode under a backlog. 0: they always ask."""

    queue: str
    features: tuple[str, ...]
    phase_us: int
    barred: tuple[str, ...] = ()
    """Attributes that the queue cannot have."""


def draw_tasks(random: Random) -> TaskPlan:
    name, features = ("f0.fifo", FIFO_FEATURES) if random.random() < 0.3 else ("s0", STANDARD_FEATURES)
    chosen = tuple(feature for feature in features if random.random() < 0.8)
    return TaskPlan(name, chosen, random.choice((0, 0, 2_000_000, 5_000_000)))


def draw_workflow_tasks(random: Random) -> TaskPlan:
    tasks = draw_tasks(random)
    # most tasks that have a tenant would depend on one of another, which is missing
    features = {feature for feature in tasks.features if feature != "tenants" or random.random() < 0.3}
    features |= {feature for feature in WORKFLOW_FEATURES if random.random() < 0.85}
    return TaskPlan(tasks.queue, tuple(sorted(features)), 0)


def for_shards(tasks: TaskPlan) -> TaskPlan:
    """Without what needs one shard: see docs/shards.md."""
    barred = ("MaxInFlight", "MaxRate", "StrictPriority")
    if tasks.queue.endswith(".fifo"):
        return msgspec.structs.replace(tasks, barred=barred)
    features = tuple(feature for feature in tasks.features if feature != "after")
    return msgspec.structs.replace(tasks, features=features, barred=(*barred, "StatusRetentionSeconds"))


def draw_rules(random: Random, tasks: TaskPlan) -> dict[str, str | None]:
    """The attributes that clients change during a run."""
    rules = {name: str(random.choice(values)) if random.random() < 0.25 else None for name, values in LIMITS.items()}
    backoffs = ((None, None), (None, None), ("1", None), ("1", str(BACKOFF_MS_MAX // 1_000)))
    rules["BackoffSeconds"], rules["BackoffMaxSeconds"] = random.choice(backoffs)
    if tasks.phase_us and "after" in tasks.features:
        rules["StatusRetentionSeconds"] = "4"
    return {name: value for name, value in rules.items() if name not in tasks.barred}


def draw_queues(random: Random, tasks: TaskPlan, factor: int) -> list[dict[str, Any]]:
    """In the order in which they can be created."""
    fifo = tasks.queue.endswith(".fifo")
    names = [NOTICES]
    attributes: dict[str, str | None] = {} if tasks.phase_us else draw_rules(random, tasks)
    attributes["OnDeadline"] = random.choice((None, None, "drop"))
    attributes["OnFailedDependency"] = random.choice((None, None, "drop", "run"))
    if not tasks.phase_us and "after" in tasks.features:
        attributes["StatusRetentionSeconds"] = random.choice(("4", "3600"))
    if not fifo:
        attributes |= {"StrictPriority": "true"} if random.random() < 0.25 else {"PriorityAdvantageSeconds": "1"}
        attributes["FairQueue"] = random.choice((None, None, "false"))
        attributes["UniqueSeconds"] = random.choice((None, "2"))
        attributes["MessageRetentionPeriod"] = random.choice((None, None, None, "6"))
    if random.random() < 0.4:
        names.append(f"d{tasks.queue}")
        attributes["RedrivePolicy"] = _policy(names[-1], random.randint(2, 4))
    if random.random() < 0.4:
        names.append(f"c{tasks.queue}")
        attributes["CopyTo"] = json.dumps({names[-1]: {}, NOTICES: {"event": ["paid", "refund.*"]}})
    if random.random() < 0.5 and not attributes.get("MessageRetentionPeriod"):  # so all late runs must be made up
        attributes[SCHEDULE] = json.dumps({"cron": f"*/{SCHEDULE_EVERY_MS // 1_000} * * * * *", "body": "beat"})
    queues: list[dict[str, Any]] = [
        {"name": name, "factor": factor, "attributes": {"FifoQueue": "true"} if name.endswith(".fifo") else {}}
        for name in (*names, tasks.queue)
    ]
    queues[-1]["attributes"] |= {
        name: value for name, value in attributes.items() if value and name not in tasks.barred
    }
    return queues


def _policy(target: str, receives: int) -> str:
    arn = f"arn:aws:sqs:us-east-1:000000000000:{target}"
    return json.dumps({"deadLetterTargetArn": arn, "maxReceiveCount": receives})


def draw_workflow_queues(random: Random, tasks: TaskPlan, factor: int) -> list[dict[str, Any]]:
    """Most tasks fail or expire some time, and have a dead-letter queue to come back from."""
    queues = draw_queues(random, tasks, factor)
    attributes, fifo = queues[-1]["attributes"], tasks.queue.endswith(".fifo")
    if "redrives" in tasks.features and "RedrivePolicy" not in attributes:
        queues.insert(
            0, {"name": f"d{tasks.queue}", "factor": factor, "attributes": {"FifoQueue": "true"} if fifo else {}}
        )
        attributes["RedrivePolicy"] = _policy(f"d{tasks.queue}", random.randint(1, 3))
    if random.random() < 0.4:
        attributes.pop("OnFailedDependency", None)
    attributes["StatusRetentionSeconds"] = random.choice(("1", "4", "4", "3600"))
    if random.random() < 0.15:
        del attributes["StatusRetentionSeconds"]
    # only its retention period ends a redriven task whose dependency never comes
    may_wait = not fifo and {"after", "redrives"} <= {*tasks.features}
    if may_wait or random.random() < 0.3:
        attributes["MessageRetentionPeriod"] = random.choice(("3", "4", "6", "12"))
    if "MessageRetentionPeriod" in attributes:
        attributes.pop(SCHEDULE, None)
    elif "exclusive" in tasks.features:
        run = {"body": "beat", "attributes": {"shadowq.unique-key": f"{EXCLUSIVE_KEY_PREFIX}beat"}}
        attributes[SCHEDULE] = json.dumps({"cron": f"*/{SCHEDULE_EVERY_MS // 1_000} * * * * *", **run})
    return queues


def draw_workflow_bounds(random: Random) -> dict[str, int]:
    """Results have three to five characters."""
    return {"inline_result": random.choice((0, 4, 8_192)), "recheck_ms": 1_000, "long_retry_ms": BACKOFF_MS_MAX - 1}


def draw_bounds(random: Random) -> dict[str, int]:
    """With tiny budgets work is late. The checkers can then say less about which message must come."""
    bounds = {
        "page_items": random.choice((3, 4, 8)),
        "pages_cached": random.choice((0, 4, 512)),
        "checkpoint_rows": random.choice((40, 200, 400)),
        "window_messages": random.choice((4, 20, 1_000)),
        "refill_messages": random.choice((1, 3)),
        "page_messages": random.choice((2, 5)),
        "expire_per_entry": 1_000,
    }
    if random.random() < 0.4:
        bounds |= {"task_work": 1, "task_work_per_batch": 0, "expire_per_entry": 2, "outbox_full": 3}
    return bounds


def draw_weights(random: Random, tasks: TaskPlan) -> dict[str, int]:
    return {
        "send": random.randint(3, 7),
        "receive": random.randint(8, 12),
        "delete": random.randint(4, 9),
        "change": 7 if "reports" in tasks.features else 4,
        "describe": 2,
        "cancel": 1,
        "purge": random.choice((0, 0, 0, 1)),
        "configure": 1 if tasks.phase_us else random.choice((0, 1)),
        "recreate": 0,
    }
