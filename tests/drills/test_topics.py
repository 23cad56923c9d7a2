"""Topics through a dark region, a rush of subscriptions and a stuck subscriber. Three regions are 40 ms apart.

Model: every message has a name, and consumers note each name that they receive. A visibility timeout outlasts a drill,
so a name that is received twice was copied twice. Each drill ends with a message for all queues. Copies travel in
order, so no other is under way once that one has arrived.
"""

from __future__ import annotations

import contextlib
import itertools
import json
import threading
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NamedTuple

import boto3
import pytest
from botocore.config import Config
from botocore.exceptions import ClientError

from shadowq.protocol.limits import CHECKPOINT_LOG_BYTES_MAX, KIB
from shadowq.protocol.topics import SUBSCRIPTIONS_MAX, TOPIC_PREFIX
from shadowq_tools import cli
from shadowq_tools.drills.workload import ANY_KEY
from shadowq_tools.local_cluster.cluster import LocalCluster
from shadowq_tools.local_cluster.distances import Distances
from tests import faults
from tests.proxies import running_proxy
from tests.waiting import wait_for

pytestmark = pytest.mark.timeout(600)

REGIONS = ("a", "b", "c")
RUSH = 100
WAIT_S = 120.0
PAUSE_S = 0.05
"""A publisher waits so long between its calls."""
BACKLOG_MAX = 200
"""Publishers wait while a consumer is so many messages behind. On a busy machine it would otherwise never catch up."""
CALLS_PER_PHASE = 5
"""Each publisher that can gets so many acknowledgements before, during and after a fault."""
LARGE_BYTES = 200 * KIB
PERSISTENT = {"retries": {"mode": "standard", "total_max_attempts": 20}, "read_timeout": 12}
ONCE = {"retries": {"total_max_attempts": 1}}


class Message(NamedTuple):
    group: str
    number: int

    @property
    def color(self) -> str:
        return ("red", "green", "blue")[self.number % 3]

    def request(self, *, fifo: bool = False, size_bytes: int = 0) -> dict[str, Any]:
        """Returns the parameters of a publish."""
        body = {**self._asdict(), "even": self.number % 2 == 0, "padding": "x" * size_bytes}
        attributes = {name: {"DataType": "String", "StringValue": getattr(self, name)} for name in ("group", "color")}
        order = {"MessageGroupId": self.group, "MessageDeduplicationId": f"{self.group}-{self.number}"} if fifo else {}
        return {"Message": json.dumps(body), "MessageAttributes": attributes, **order}


LAST = Message("last", 0)
"""It is red and even, so it passes both of these filters."""
RED = {"FilterPolicy": '{"color": ["red"]}'}
EVEN = {"FilterPolicy": '{"even": [true]}', "FilterPolicyScope": "MessageBody"}


@dataclass
class Queue:
    name: str
    url: str
    arn: str
    raw: bool = True
    filter: Mapping[str, str] = field(default_factory=dict)
    received: list[Message] = field(default_factory=list)

    def wants(self, message: Message) -> bool:
        return (self.filter != RED or message.color == "red") and (self.filter != EVEN or message.number % 2 == 0)

    def has(self, messages: Iterable[Message]) -> bool:
        return set(filter(self.wants, messages)) <= set(self.received)

    def subscribe(self, sns: Any, topic: str) -> None:
        attributes = {"RawMessageDelivery": str(self.raw).lower(), **self.filter}
        sns.subscribe(TopicArn=topic, Protocol="sqs", Endpoint=self.arn, Attributes=attributes)

    def take(self, sqs: Any) -> None:
        """Receives once, and deletes what has come."""
        if found := sqs.receive_message(QueueUrl=self.url, MaxNumberOfMessages=10, WaitTimeSeconds=1).get("Messages"):
            entries = [{"Id": str(place), "ReceiptHandle": one["ReceiptHandle"]} for place, one in enumerate(found)]
            assert not sqs.delete_message_batch(QueueUrl=self.url, Entries=entries).get("Failed")
            for one in found:
                body = json.loads(one["Body"] if self.raw else json.loads(one["Body"])["Message"])
                self.received.append(Message(body["group"], body["number"]))

    def take_until(self, sqs: Any, messages: Collection[Message]) -> None:
        wait_for(lambda: self.has(messages) or self.take(sqs), WAIT_S, f"{self.name} has its copies")

    def reconcile(self, sqs: Any, published: Collection[Message]) -> None:
        """Takes what is left. The queue must have had each matching message once, and no other."""
        self.take_until(sqs, published)
        self.take(sqs)
        assert Counter(self.received) == Counter(filter(self.wants, published)), self.name


class Drill:
    """It makes clients, queues and topics. What runs ``meanwhile`` ends with the drill, and its errors fail it."""

    def __init__(self, cluster: LocalCluster, stack: contextlib.ExitStack) -> None:
        self.cluster, self.stack = cluster, stack
        self._session = boto3.session.Session(*ANY_KEY, region_name="us-east-1")
        self.sqs = {region: self.client("sqs", url) for region, url in cluster.endpoints.items()}
        self.sns = {region: self.client("sns", url) for region, url in cluster.endpoints.items()}
        self._running: list[Future[None]] = []

    def client(self, service: str, endpoint: str, settings: Mapping[str, Any] = PERSISTENT) -> Any:
        config = Config(proxies={}, max_pool_connections=RUSH, **settings)
        made = self._session.client(service, endpoint_url=endpoint, config=config)
        return self.stack.enter_context(contextlib.closing(made))

    def queue(self, name: str, home: str, **attributes: str) -> Queue:
        attributes = {"PreferredPrimaryRegion": home, "VisibilityTimeout": "3600", **attributes}
        fifo = {"FifoQueue": "true"} if name.endswith(".fifo") else {}
        url = self.sqs[home].create_queue(QueueName=name, Attributes=attributes | fifo)["QueueUrl"]
        found = self.sqs[home].get_queue_attributes(QueueUrl=url, AttributeNames=["QueueArn"])
        return Queue(name, url, found["Attributes"]["QueueArn"])

    def topic(self, name: str) -> str:
        """Creates it in region a, and returns its ARN."""
        fifo = {"FifoTopic": "true"} if name.endswith(".fifo") else {}
        tags = [{"Key": "shadowq:preferred-primary-region", "Value": "a"}]
        return self.sns["a"].create_topic(Name=name, Attributes=fifo, Tags=tags)["TopicArn"]

    @contextlib.contextmanager
    def meanwhile(self, steps: Collection[Callable[[], object]], pause_s: float = 0.0) -> Iterator[None]:
        """Repeats each step in a thread of its own."""
        done = threading.Event()

        def repeat(step: Callable[[], object]) -> None:
            while not done.wait(pause_s):
                step()

        with ThreadPoolExecutor(len(steps)) as pool:
            self._running += [pool.submit(repeat, step) for step in steps]
            try:
                yield
            finally:
                done.set()
        self._raise_errors()

    def wait_for(self, holds: Callable[[], object], what: str) -> None:
        wait_for(lambda: self._raise_errors() or holds(), WAIT_S, what)

    def _raise_errors(self) -> None:
        for future in filter(Future.done, self._running):
            future.result()


@dataclass
class Publisher:
    """It makes one call at a time, for a message group of its own. Every other call is a batch."""

    group: str
    sns: Any
    topic: str
    acknowledged: list[Message] = field(default_factory=list)
    retries: list[int] = field(default_factory=list)
    """How often the SDK has repeated each call."""

    def publish(self) -> None:
        fifo, first = self.topic.endswith(".fifo"), len(self.acknowledged)
        messages = [Message(self.group, first + place) for place in range(3 if len(self.retries) % 2 else 1)]
        if len(messages) == 1:
            answer = self.sns.publish(TopicArn=self.topic, **messages[0].request(fifo=fifo))
        else:
            entries = [{"Id": str(one.number), **one.request(fifo=fifo)} for one in messages]
            answer = self.sns.publish_batch(TopicArn=self.topic, PublishBatchRequestEntries=entries)
            assert not answer.get("Failed")
        self.acknowledged += messages
        self.retries.append(answer["ResponseMetadata"]["RetryAttempts"])


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    folder = tmp_path_factory.mktemp("topics")
    with LocalCluster(folder, regions=REGIONS, port=0, distances=Distances(40), etcd_members=3) as running:
        wait_for(running.is_upgraded, WAIT_S)
        yield running


@pytest.fixture
def drill(cluster: LocalCluster, tmp_path: Path) -> Iterator[Drill]:
    """It asks for ``tmp_path``, so that the log of a proxy is still there when the drill ends."""
    faults.start_everything(cluster)
    with contextlib.ExitStack() as stack:
        yield Drill(cluster, stack)


def at_once[T](work: Callable[..., T], items: Collection[Any], *others: Iterable[Any]) -> list[T]:
    with ThreadPoolExecutor(len(items)) as pool:
        return list(pool.map(work, items, *others))


@contextlib.contextmanager
def darkness(cluster: LocalCluster, region: str) -> Iterator[None]:
    cluster.set_dark(region, True)
    try:
        yield
    finally:
        cluster.set_dark(region, False)


def wait_for_flow(drill: Drill, publishers: Collection[Publisher], queues: Collection[Queue]) -> None:
    """Waits for new acknowledgements, and then until the queues have all that these publishers have published."""
    goals = [(one, len(one.retries) + CALLS_PER_PHASE) for one in publishers]
    drill.wait_for(lambda: all(len(one.retries) >= goal for one, goal in goals), "publishes are acknowledged")
    published = [message for one in publishers for message in one.acknowledged]
    drill.wait_for(lambda: all(queue.has(published) for queue in queues), "the copies arrive")


def ten_subscribers(drill: Drill, topic: str, name: str) -> list[Queue]:
    """Their primaries are in all regions. Half of them get envelopes, and two have filters."""
    names = [f"{number}-{name}" for number in range(10)]
    queues = at_once(drill.queue, names, itertools.cycle(REGIONS))
    for queue in queues[::2]:
        queue.raw = False
    queues[0].filter, queues[1].filter = RED, EVEN
    at_once(lambda queue: queue.subscribe(drill.sns["a"], topic), queues)
    assert {faults.primary_of(drill.cluster, name) for name in names[:3]} == {f"node-{one}" for one in REGIONS}
    return queues


@pytest.mark.long
@pytest.mark.parametrize("name", ["thrice", "thrice.fifo"])
def test_the_region_of_the_owner_goes_dark(drill: Drill, tmp_path: Path, name: str) -> None:
    """Consumers and three publishers use the proxy. Each region has another publisher, with only its SDK's retries."""
    cluster, topic, fifo = drill.cluster, drill.topic(name), name.endswith(".fifo")
    queues = ten_subscribers(drill, topic, name)
    proxy = drill.stack.enter_context(running_proxy(tmp_path, "--endpoints", ",".join(cluster.endpoints.values())))
    sqs, sns = drill.client("sqs", proxy.url), drill.client("sns", proxy.url)
    publishers = [Publisher(f"proxy-{number}", sns, topic) for number in range(3)]
    publishers += [Publisher(region, drill.sns[region], topic) for region in REGIONS]

    def owner() -> str:
        return faults.region_of(cluster, faults.owner_of(cluster, TOPIC_PREFIX + name))

    def publish(publisher: Publisher) -> None:
        received = min(len(queue.received) for queue in queues if not queue.filter)
        if sum(len(one.acknowledged) for one in publishers) - received < BACKLOG_MAX:
            publisher.publish()

    with (
        drill.meanwhile([lambda queue=queue: queue.take(sqs) for queue in queues]),
        drill.meanwhile([lambda one=one: publish(one) for one in publishers], PAUSE_S),
    ):
        wait_for_flow(drill, publishers, queues)
        for _ in range(3):
            with darkness(cluster, dark := owner()):
                wait_for_flow(drill, [one for one in publishers if one.group != dark], queues)
            wait_for_flow(drill, publishers, queues)
            drill.wait_for(lambda dark=dark: owner() != dark, "the topic has another owner")

    sns.publish(TopicArn=topic, **LAST.request(fifo=fifo))
    published = [*(message for one in publishers for message in one.acknowledged), LAST]
    print(f"{len(published)} messages; the SDKs' retries: { {one.group: sum(one.retries) for one in publishers} }")
    at_once(lambda queue: queue.reconcile(sqs, published), queues)
    if fifo:
        for queue, one in itertools.product(queues, publishers):
            in_group = [message for message in queue.received if message.group == one.group]
            assert in_group == list(filter(queue.wants, one.acknowledged)), queue.name
    assert not faults.differing(faults.settled_digests(cluster, len(REGIONS)), len(REGIONS))


@pytest.mark.long
def test_the_last_hundred_subscriptions_are_made_at_once_in_three_regions(drill: Drill) -> None:
    """No call is retried. Each filter lets in only the publish that follows its own subscription, and the last one."""
    topic = drill.topic("rush")
    sns = [drill.client("sns", url, ONCE) for url in drill.cluster.endpoints.values()]
    names = [f"rush-{number}" for number in range(RUSH + 1)]
    *queues, surplus = at_once(drill.queue, names, itertools.cycle(REGIONS))
    start = threading.Barrier(len(queues))
    idle = [f"{surplus.arn}-{number}" for number in range(SUBSCRIPTIONS_MAX - RUSH)]

    def subscribe_idle(arns: list[str]) -> None:
        for arn in arns:
            options = {"FilterPolicy": json.dumps({"group": [arn]})}
            sns[0].subscribe(TopicArn=topic, Protocol="sqs", Endpoint=arn, Attributes=options)

    at_once(subscribe_idle, [idle[place::RUSH] for place in range(RUSH)])

    def subscribe_and_publish(queue: Queue, place: int) -> None:
        queue.filter = {"FilterPolicy": json.dumps({"group": [queue.name, LAST.group]})}
        start.wait(WAIT_S)
        queue.subscribe(sns[place % 3], topic)
        sns[(place + 1) % 3].publish(TopicArn=topic, **Message(queue.name, 0).request())

    at_once(subscribe_and_publish, queues, itertools.count())
    for client in sns:
        with pytest.raises(ClientError, match="SubscriptionLimitExceeded"):
            surplus.subscribe(client, topic)
        listed = client.get_paginator("list_subscriptions_by_topic").paginate(TopicArn=topic)
        assert sorted(listed.search("Subscriptions[].Endpoint")) == sorted(idle + [queue.arn for queue in queues])

    sns[0].publish(TopicArn=topic, **LAST.request())
    at_once(lambda queue: queue.reconcile(drill.sqs["a"], [Message(queue.name, 0), LAST]), queues)
    surplus.reconcile(drill.sqs["a"], [])


def checkpoints(cluster: LocalCluster, name: str) -> list[int]:
    """Returns how much of the topic's log is in the checkpoints of regions a and b."""
    (shard,) = faults.queue_status(cluster, TOPIC_PREFIX + name)["shards"]
    rows = (row for region in "ab" for row in cluster.client(f"node-{region}").get("/inspect")["shards"])
    return [row["checkpoint_seq"] for row in rows if row["shard"] == shard["shard"]]


def stuck_outboxes(cluster: LocalCluster, capsys: pytest.CaptureFixture[str]) -> dict[str, str]:
    """Returns what ``shadowq doctor`` says about each."""
    capsys.readouterr()
    cli.main(["doctor", "--json", "--data", str(cluster.data_dir)])
    findings = json.loads(capsys.readouterr().out)["findings"]
    print(*findings, sep="\n")  # pytest shows them if the test fails.
    return {one["where"]: one["problem"] for one in findings if one["kind"] == "outbox"}


@pytest.mark.long
def test_a_stuck_subscriber_delays_no_other_and_loses_nothing(drill: Drill, capsys: pytest.CaptureFixture[str]) -> None:
    """The stuck queue has its only replica in region c. It wants every other message, so the rest is settled."""
    cluster, sqs, topic = drill.cluster, drill.sqs["a"], drill.topic("news")
    stuck, healthy = drill.queue("lonely", "c", ShadowFactor="0"), drill.queue("healthy", "b")
    stuck.filter, stuck.raw = EVEN, False
    for queue in stuck, healthy:
        queue.subscribe(drill.sns["a"], topic)
    cluster.kill("node-c")

    published: list[Message] = []
    for group in "first", "second":  # The second checkpoint follows one that was loaded, and that has gaps.
        before = checkpoints(cluster, "news")
        messages = [Message(group, number) for number in range(CHECKPOINT_LOG_BYTES_MAX // LARGE_BYTES + 10)]
        for message in messages:
            drill.sns["a"].publish(TopicArn=topic, **message.request(size_bytes=LARGE_BYTES))
        healthy.take_until(sqs, messages)
        published += messages
        drill.wait_for(lambda before=before: min(checkpoints(cluster, "news")) > max(before), "a checkpoint")
        names = [f"{kind}-{region}" for kind in ("node", "manager") for region in "ab"]
        cluster.kill(*names, "manager-c")  # No owner remembers what it has delivered.
        for name in *names, "manager-c":
            cluster.launch(name)
        cluster.wait_ready(names)

    drill.sns["a"].publish(TopicArn=topic, **LAST.request())
    published.append(LAST)
    healthy.reconcile(sqs, published)
    problem = stuck_outboxes(cluster, capsys)[TOPIC_PREFIX + "news"]
    assert f"on their way to lonely ({sum(map(stuck.wants, published))})." in problem

    faults.start_everything(cluster)
    stuck.reconcile(sqs, published)
    healthy.reconcile(sqs, published)
    drill.wait_for(lambda: not stuck_outboxes(cluster, capsys), "doctor finds no stuck copies")
    sqs.delete_queue(QueueUrl=stuck.url)


@pytest.mark.slow
def test_a_stuck_copy_delays_no_dead_letter(drill: Drill, capsys: pytest.CaptureFixture[str]) -> None:
    cluster, sqs = drill.cluster, drill.sqs["a"]
    stuck, healthy = drill.queue("absent", "c", ShadowFactor="0"), drill.queue("present", "b")
    dead = drill.queue("dead", "b")
    policy = json.dumps({"deadLetterTargetArn": dead.arn, "maxReceiveCount": 1})
    source = drill.queue("source", "a", CopyTo="absent,present", RedrivePolicy=policy, VisibilityTimeout="0")
    cluster.kill("node-c")

    sent = [*(Message("sent", number) for number in range(10)), LAST]
    for message in sent:
        sqs.send_message(QueueUrl=source.url, MessageBody=message.request()["Message"])
    with drill.meanwhile([lambda: sqs.receive_message(QueueUrl=source.url, MaxNumberOfMessages=10)], PAUSE_S):
        dead.reconcile(sqs, sent)
    healthy.reconcile(sqs, sent)
    assert f"on their way to absent ({len(sent)})." in stuck_outboxes(cluster, capsys)["source"]

    faults.start_everything(cluster)
    for queue in stuck, healthy, dead:
        queue.reconcile(sqs, sent)
    sqs.delete_queue(QueueUrl=stuck.url)
