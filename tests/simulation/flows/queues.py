"""What a seed decides for the profiles ``repairs``, ``targets`` and ``payloads``: the queues, and the operator's acts.

Model: clients send to one queue. The others are its targets. All but that for notices are of its kind.
"""

from __future__ import annotations

import json
from random import Random
from typing import Any

import msgspec

from tests.simulation.tasks.queues import NOTICES

HOARDS_US = 3_000_000
ACTS = {
    "repairs": ("redrive", "redrive", "move", "move", "copy", "remove", "release", "restore"),
    "targets": ("drop", "drop", "replace", "recreate", "recreate", "redrive", "redrive", "move", "copy"),
    "payloads": ("redrive", "redrive", "move", "move", "copy", "restore"),
}


class FlowPlan(msgspec.Struct, frozen=True):
    """``task_share``: of the messages. ``hoards_us``: for this long clients only send, and the operator waits."""

    queue: str
    dead_letter_queues: tuple[str, ...]
    acts: tuple[str, ...]
    task_share: float
    large: bool
    hoards_us: int


def policy(target: str, receives: int) -> str:
    arn = f"arn:aws:sqs:us-east-1:000000000000:{target}"
    return json.dumps({"deadLetterTargetArn": arn, "maxReceiveCount": receives})


def draw_flows(random: Random, profile: str) -> FlowPlan:
    ending, large = random.choice(("", ".fifo")), profile == "payloads"
    queue, targets = "f0.fifo" if ending else "s0", (f"d1{ending}", f"d2{ending}")
    return FlowPlan(queue, targets, ACTS[profile], random.choice((0, 0.5, 1)), large, HOARDS_US if large else 0)


def draw_flow_queues(random: Random, flows: FlowPlan, factor: int) -> list[dict[str, Any]]:
    """In the order in which they can be created."""
    names = [*([NOTICES] if flows.task_share else []), *flows.dead_letter_queues]
    attributes = {"RedrivePolicy": policy(flows.dead_letter_queues[0], random.choice((1, 1, 2)))}
    if random.random() < 0.5:
        attributes["OnDeadline"] = "dead-letter"
    if random.random() < 0.6:
        names.append(f"c{flows.queue}")
        attributes["CopyTo"] = names[-1]
    queues: list[dict[str, Any]] = [
        {"name": name, "factor": factor, "attributes": {"FifoQueue": "true"} if name.endswith(".fifo") else {}}
        for name in (*names, flows.queue)
    ]
    queues[-1]["attributes"] |= attributes
    return queues
