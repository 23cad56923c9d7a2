"""One example's queues and topic, in the service and in the model, and the comparison of the two after each step."""

import json
import math
from dataclasses import dataclass

from tests.simulation.moves.model import UNIT_S, Model, Queue
from tests.simulation.moves.service import ACCOUNT, REGION

SETTLE_S = 0.005
"""A step has ended when no queue has changed for this long."""
TIMERS_S = 3
"""A task that arrives after its deadline fails within this time."""


@dataclass(frozen=True)
class Setup:
    """The fields with two values are for the queues ``orders`` and ``other``.

    ``dead_letters``: "" for no such queue, "own" for one that the user creates, or "automatic".
    """

    fifo: bool = False
    dead_letters: tuple[str, str] = ("", "")
    statuses: tuple[bool, bool] = (True, True)
    delays: tuple[bool, bool] = (False, False)
    confined: tuple[bool, bool] = (False, False)
    denies: bool = False
    short_history: bool = False
    topic: bool = False
    small_limits: bool = False


def arn(name, service="sqs"):
    return f"arn:aws:{service}:{REGION}:{ACCOUNT}:{name}"


def policy(*, denies):
    deny = {"Effect": "Deny", "Principal": {"AWS": f"arn:aws:iam::{ACCOUNT}:user/intern"}, "Action": "sqs:*"}
    return json.dumps({"Version": "2012-10-17", "Statement": [deny | {"Resource": "*"}]}) if denies else ""


class World(Model):
    """``queues`` goes by the names that steps use, which lack ".fifo". ``began_s`` has each step's time, by number."""

    def __init__(self, service, setup):
        super().__init__(service.now)
        self.service, self.setup = service, setup
        self.began_s: dict[int, float] = {}
        self.published = []
        self.streams = {}
        self._listings = {}
        self._suffix = ".fifo" * setup.fifo
        self.topic = f"news{self._suffix}"
        service.sqs("CreateQueue", QueueName="replies", Attributes={"AllowedRegions": REGION})
        self.working = [self._create(name, place) for place, name in enumerate(("orders", "other"))]
        if setup.topic:
            self._create_topic()

    def _create(self, name, place):
        setup, kind = self.setup, self.setup.dead_letters[place]
        queue = self.queues[name] = Queue(name + self._suffix, setup.fifo, receives_max=2)
        queue.keeps_statuses, queue.delay_s = setup.statuses[place], setup.delays[place] * UNIT_S // 2
        queue.regions = frozenset([REGION] * setup.confined[place])
        queue.denies = setup.denies and not place
        queue.history_s = 3 * UNIT_S // 2 if setup.short_history and not place else math.inf
        attributes = {
            "VisibilityTimeout": UNIT_S // 2,
            "StatusRetentionSeconds": queue.keeps_statuses and 14 * 86_400,
            "DelaySeconds": queue.delay_s,
            "AllowedRegions": ",".join(queue.regions),
            "Policy": policy(denies=queue.denies),
            "HistorySeconds": queue.history_s < math.inf and queue.history_s,
            "StrictPriority": not setup.fifo and "true",
        }
        new = {"attributes": {name: str(value) for name, value in attributes.items() if value}}
        if kind:
            dead = f"{name}-dead" if kind == "automatic" else f"{name}-failed"
            queue.dead = self.queues[f"{name}-dead"] = Queue(dead + self._suffix, setup.fifo, regions=queue.regions)
            new |= {"dead_letter_queue": queue.dead.name, "receives_max": queue.receives_max}
        if kind == "own":
            own = {"AllowedRegions": REGION} if queue.regions else {}
            self.service.admin("POST", "queues", {"attributes": own}, name=queue.dead.name)
        elif kind:
            queue.dead.follows, queue.dead.history_s = queue, queue.history_s
        self.service.admin("POST", "queues", new, name=queue.name)
        return queue

    def _create_topic(self):
        fifo = {"Attributes.entry.1.key": "FifoTopic", "Attributes.entry.1.value": "true"} if self.setup.fifo else {}
        self.service.sns("CreateTopic", Name=self.topic, **fifo)
        raw = {"Attributes.entry.1.key": "RawMessageDelivery", "Attributes.entry.1.value": "true"}
        for queue in self.working:
            self.service.sns(
                "Subscribe", TopicArn=arn(self.topic, "sns"), Protocol="sqs", Endpoint=arn(queue.name), **raw
            )

    def sqs(self, action, queue, **parameters):
        return self.service.sqs(action, QueueUrl=f"http://localhost/{ACCOUNT}/{queue.name}", **parameters)

    def find(self, queue, body):
        """The first such message in the queue, or None."""
        return next((one for one in self.live(queue) if one.send.body == body), None)

    def time_of(self, step):
        """When the first step with this number or a higher one began."""
        return next((time_s for number, time_s in self.began_s.items() if number >= step), self.now())

    def listing(self, name):
        version = self.service.version(name), self.now() // (UNIT_S // 4)
        if (known := self._listings.get(name)) is None or known[0] != version:
            known = self._listings[name] = version, self.service.listing(name)
        return known[1]

    def look(self, doing):
        """Compare the queues with the model. Return the messages that have arrived."""
        arrived = self.observe(self.settle(), doing)
        if any(not one.end and self.is_late(one) for one in arrived):
            self.service.wait(TIMERS_S)
            self.observe(self.settle(), doing)
        return arrived

    def settle(self):
        """Wait until the queues are at rest, and return their listings."""
        queues, listings, former = list(self.queues.values()), {}, None
        while (versions := [self.service.version(one.name) for one in queues]) != former:
            former = versions
            self.service.wait(SETTLE_S)
            listings = {one: self.listing(one.name) for one in queues}
        return listings

    def restart(self, *, checkpoint):
        self.service.restart(checkpoint=checkpoint)
        self._listings.clear()
