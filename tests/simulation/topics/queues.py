"""What a seed decides for the profile ``topics``: the topic, its subscribers, and which of them gets stuck.

Model: each subscriber always has the same form of subscription, so a copy shows for which one it was made. Two of them
fall back on a third, which has then taken higher numbers. The queue COPYING copies to two subscribers, and has dead
letters. The subscriber STUCK may have only two replicas: the loss of one node stops it, and no other queue.
"""

from __future__ import annotations

import json
from random import Random
from typing import Any

import msgspec

from distribution_manager.core.queue_config.topic_attributes import Subscription
from shadowq.protocol.topics import TOPIC_PREFIX
from tests.simulation.flows.queues import policy

COPYING, DEAD_LETTERS, STUCK, STEADY = "copying", "dead", "stuck", "steady"
KINDS = "012"
"""The values of the attribute ``kind``, by which filters choose."""
HIGH_THROUGHPUT = {"DeduplicationScope": "messageGroup", "FifoThroughputLimit": "perMessageGroupId"}


class TopicPlan(msgspec.Struct, frozen=True):
    """``ending``: of the names of the topic and of most subscribers. ``drops``: the operator deletes subscribers.

    ``stuck_regions``: the first loses its node. ``is_calm``: STUCK is in these, and nothing else goes wrong.
    """

    ending: str
    sharded: bool
    drops: bool
    stuck_regions: tuple[str, ...]
    is_calm: bool

    @property
    def topic(self) -> str:
        return f"{TOPIC_PREFIX}news{self.ending}"

    @property
    def spare(self) -> str:
        return f"spare{self.ending}"

    @property
    def falling_back(self) -> tuple[str, str]:
        """The first gets raw copies."""
        return f"raw{self.ending}", f"wrapped{self.ending}"

    @property
    def subscribers(self) -> tuple[str, ...]:
        return *self.falling_back, self.spare, STEADY, STUCK

    def subscription(self, random: Random, queue: str, number: int) -> Subscription:
        raw, fallback = queue in (self.falling_back[0], STUCK), self.spare if queue in self.falling_back else ""
        return Subscription(f"{queue}/{number}", queue, "", raw, draw_filter(random), fallback=fallback)


def draw_filter(random: Random) -> str:
    return json.dumps({"kind": random.sample(KINDS, random.choice((1, 2)))}) if random.random() < 0.5 else ""


def kind_of(body: str) -> str:
    return KINDS[sum(body.encode()) % len(KINDS)]


def matches(subscription: Subscription, body: str) -> bool:
    return not subscription.filter_policy or kind_of(body) in json.loads(subscription.filter_policy)["kind"]


def draw_topics(random: Random, regions: list[str], *, is_calm: bool) -> TopicPlan:
    stuck_regions = random.sample(regions, 2) if is_calm or random.random() < 0.3 else ()
    drops = not is_calm and random.random() < 0.7
    return TopicPlan(random.choice(("", ".fifo")), random.random() < 0.3, drops, tuple(stuck_regions), is_calm)


def draw_topic_queues(random: Random, topics: TopicPlan) -> list[dict[str, Any]]:
    """In the order in which they can be created."""
    queues = {
        name: {"name": name, "factor": 2, "attributes": {"FifoQueue": "true"} if name.endswith(".fifo") else {}}
        for name in (*topics.subscribers, DEAD_LETTERS, COPYING, topics.topic)
    }
    queues[COPYING]["attributes"] = {"RedrivePolicy": policy(DEAD_LETTERS, 1), "CopyTo": f"{STUCK} {STEADY}"}
    if topics.sharded:
        queues[topics.spare]["attributes"] |= {"Shards": "2"} | (HIGH_THROUGHPUT if topics.ending else {})
    if topics.stuck_regions:
        queues[STUCK]["factor"] = 1
    if topics.is_calm:  # other runs may change shadow factors, and lose nodes for good
        queues[STUCK]["attributes"]["AllowedRegions"] = " ".join(topics.stuck_regions)
    for name in topics.subscribers:
        if name == STUCK or random.random() < 0.7:
            queues[topics.topic]["attributes"] |= topics.subscription(random, name, 0).as_attribute()
    return list(queues.values())
