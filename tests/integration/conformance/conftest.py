"""A cluster of real processes and a ``shadowq dev`` for this folder, and boto3 clients in both protocols.

Model: tests create queues through the manager of the first region, which becomes their owner. All other calls go to the
manager of the second region, which forwards them. ``bench`` creates queues and returns the second manager's URLs.
Each test with ``bench`` also runs against ``shadowq dev``. It may ask ``is_dev`` only for a difference that docs/dev.md
lists.
"""

from __future__ import annotations

import contextlib
import itertools
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import boto3
import botocore.session
import pytest
from botocore.config import Config
from botocore.exceptions import ClientError

from shadowq_dev.testing import ShadowQ
from shadowq_tools.local_cluster.cluster import LocalCluster
from shadowq_tools.local_cluster.commands import Commands
from shadowq_tools.local_cluster.state import ClusterState, Member
from tests import faults
from tests.unit.distribution_manager.frontends.sqs.query_model import write_query_model

OWNER_REGION, CLIENT_REGION = "us-east-1", "eu-west-1"
PROTOCOLS = ("json", "query")
EVENTUALLY_S = 60.0
POLL_S = 0.1


class StrictCommands(Commands):
    """Managers that refuse the name of a deleted queue for 60 seconds, as SQS does. This is off by default."""

    def manager(self, state: ClusterState, member: Member, data_dir: Path) -> list[str]:
        return [*super().manager(state, member, data_dir), "--name-reuse-s", "60"]


class Bench:
    """Clients for a test, and helpers. ``owner`` calls the manager that owns the queues, ``sqs`` calls another one."""

    names = (f"q{number}" for number in itertools.count())

    def __init__(self, cluster: LocalCluster | None, sqs: Any, owner: Any) -> None:
        self.cluster = cluster
        self.is_dev = cluster is None
        self.sqs = sqs
        self.owner = owner

    @property
    def endpoint(self) -> str:
        return str(self.sqs.meta.endpoint_url)

    @property
    def protocol(self) -> str:
        return str(self.sqs.meta.service_model.metadata["protocol"])

    def queue(self, *, fifo: bool = False, tags: dict[str, str] | None = None, **attributes: object) -> str:
        """Creates a queue. Returns its URL at the manager that does not own it."""
        name = next(self.names) + (".fifo" if fifo else "")
        given = {key: str(value) for key, value in attributes.items()} | ({"FifoQueue": "true"} if fifo else {})
        self.owner.create_queue(QueueName=name, Attributes=given, tags=tags or {})
        return str(self.sqs.get_queue_url(QueueName=name)["QueueUrl"])

    def sent(self, url: str, body: str = "x", **parameters: Any) -> dict[str, Any]:
        """Sends a message and returns the answer. In a FIFO queue the message gets the group g."""
        if url.endswith(".fifo"):
            parameters = {"MessageGroupId": "g", "MessageDeduplicationId": next(self.names)} | parameters
        return dict(self.sqs.send_message(QueueUrl=url, MessageBody=body, **parameters))

    def received(self, url: str, **parameters: Any) -> dict[str, Any]:
        """Receives exactly one message, with a long poll."""
        (message,) = self.sqs.receive_message(QueueUrl=url, WaitTimeSeconds=20, **parameters)["Messages"]
        return dict(message)

    def handle(self, url: str, **parameters: Any) -> str:
        """Sends and receives a message. Returns its receipt handle."""
        self.sent(url)
        return str(self.received(url, **parameters)["ReceiptHandle"])

    def attributes(self, url: str, *names: str) -> dict[str, str]:
        answer = self.sqs.get_queue_attributes(QueueUrl=url, AttributeNames=list(names) or ["All"])
        return dict(answer.get("Attributes", {}))

    def arn(self, url: str) -> str:
        return self.attributes(url, "QueueArn")["QueueArn"]

    def owner_of(self, url: str) -> str:
        return faults.region_of(self.cluster, faults.owner_of(self.cluster, url.rpartition("/")[2]))


class TopicBench:
    """As Bench, for SNS: ``owner`` calls the manager that owns the topics, ``sns`` calls another one."""

    def __init__(self, bench: Bench, sns: Any, owner: Any) -> None:
        self.bench = bench
        self.sns = sns
        self.owner = owner

    def topic(self, *, fifo: bool = False, **attributes: str) -> str:
        """Creates a topic. Returns its ARN."""
        name = next(self.bench.names) + (".fifo" if fifo else "")
        given = attributes | ({"FifoTopic": "true"} if fifo else {})
        return str(self.owner.create_topic(Name=name, Attributes=given)["TopicArn"])

    def attributes(self, arn: str) -> dict[str, str]:
        return dict(self.sns.get_topic_attributes(TopicArn=arn)["Attributes"])

    def subscribe(self, arn: str, url: str, **attributes: str) -> str:
        answer = self.sns.subscribe(TopicArn=arn, Protocol="sqs", Endpoint=self.bench.arn(url), Attributes=attributes)
        return str(answer["SubscriptionArn"])

    def bodies(self, url: str, count: int) -> list[str]:
        """Receives and deletes the next messages."""
        found = []
        for _ in range(count):
            message = self.bench.received(url)
            self.bench.sqs.delete_message(QueueUrl=url, ReceiptHandle=message["ReceiptHandle"])
            found.append(message["Body"])
        return found

    @contextlib.contextmanager
    def header(self, name: str, value: str) -> Iterator[None]:
        """Both clients send it, in place of their own."""

        def put(request: Any, **_: object) -> None:
            request.headers[name] = value

        for client in self.sns, self.owner:
            client.meta.events.register("before-send", put)
        try:
            yield
        finally:
            for client in self.sns, self.owner:
                client.meta.events.unregister("before-send", put)


def refusal(call: Callable[..., Any], *arguments: Any, **parameters: Any) -> tuple[int, str, str]:
    """(status, code, text) of a call that must fail."""
    with pytest.raises(ClientError) as raised:
        call(*arguments, **parameters)
    answer = raised.value.response
    return answer["ResponseMetadata"]["HTTPStatusCode"], answer["Error"]["Code"], answer["Error"]["Message"]


def eventually(holds: Callable[[], Any]) -> Any:
    """Waits until ``holds`` returns a true value, and returns it. Some changes reach other managers only later."""
    deadline = time.monotonic() + EVENTUALLY_S
    while not (found := holds()):
        assert time.monotonic() < deadline, "the condition did not become true in time"
        time.sleep(POLL_S)
    return found


def make_client(session: boto3.session.Session, endpoint: str, service: str = "sqs") -> Any:
    """A client without the SDK's own checks and retries, so that tests see the service's answers."""
    return session.client(
        service,
        endpoint_url=endpoint,
        region_name="us-east-1",
        aws_access_key_id="conformance",
        aws_secret_access_key="conformance",
        config=Config(retries={"max_attempts": 0}, parameter_validation=False, read_timeout=120),
    )


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    with LocalCluster(
        tmp_path_factory.mktemp("conformance"), port=0, encrypts=True, commands=StrictCommands()
    ) as running:
        yield running


@pytest.fixture(scope="session")
def sdk_sessions(tmp_path_factory: pytest.TempPathFactory) -> dict[str, boto3.session.Session]:
    folder = tmp_path_factory.mktemp("botocore")
    write_query_model(folder)
    query = botocore.session.Session()
    query.set_config_variable("data_path", str(folder))
    return {
        "json": boto3.session.Session(botocore_session=botocore.session.Session()),
        "query": boto3.session.Session(botocore_session=query),
    }


def _benches(
    sessions: dict[str, boto3.session.Session], cluster: LocalCluster | None, endpoints: dict[str, str]
) -> Iterator[dict[str, Bench]]:
    with contextlib.ExitStack() as stack:

        def client(protocol: str, region: str) -> Any:
            return stack.enter_context(contextlib.closing(make_client(sessions[protocol], endpoints[region])))

        owner = client("json", OWNER_REGION)
        made = {protocol: Bench(cluster, client(protocol, CLIENT_REGION), owner) for protocol in PROTOCOLS}
        assert all(bench.protocol == protocol for protocol, bench in made.items())
        yield made


@pytest.fixture(scope="module")
def benches(cluster: LocalCluster, sdk_sessions: dict[str, boto3.session.Session]) -> Iterator[dict[str, Bench]]:
    """A Bench of the cluster for each protocol, by the protocol's name."""
    yield from _benches(sdk_sessions, cluster, cluster.endpoints)


@pytest.fixture(scope="module")
def dev_benches(sdk_sessions: dict[str, boto3.session.Session]) -> Iterator[dict[str, Bench]]:
    """The server ends with each file, because its thread would disturb other tests of this process."""
    with ShadowQ() as dev:
        yield from _benches(sdk_sessions, None, dict.fromkeys((OWNER_REGION, CLIENT_REGION), dev.url))


@pytest.fixture(params=["cluster", pytest.param("dev", marks=pytest.mark.slow)])
def by_protocol(request: pytest.FixtureRequest) -> dict[str, Bench]:
    """As ``benches``, once for the cluster and once for ``shadowq dev``."""
    return request.getfixturevalue("dev_benches" if request.param == "dev" else "benches")


@pytest.fixture(params=["json-cluster", *(pytest.param(f"{one}-dev", marks=pytest.mark.slow) for one in PROTOCOLS)])
def bench(request: pytest.FixtureRequest) -> Bench:
    """Both servers share the code of the protocols, and a call is decoded before it is forwarded."""
    protocol, server = request.param.split("-")
    return request.getfixturevalue("dev_benches" if server == "dev" else "benches")[protocol]


@pytest.fixture
def topics(by_protocol: dict[str, Bench], sdk_sessions: dict[str, boto3.session.Session]) -> Iterator[TopicBench]:
    bench = by_protocol["json"]
    sns, owner = (make_client(sdk_sessions["json"], one.meta.endpoint_url, "sns") for one in (bench.sqs, bench.owner))
    with contextlib.closing(sns), contextlib.closing(owner):
        yield TopicBench(bench, sns, owner)
