"""boto3 without retries of its own, through ``shadowq proxy``, at managers that want TLS and signatures."""

from __future__ import annotations

import contextlib
import gzip
import secrets
import shutil
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import boto3
import botocore.session
import pytest
from botocore.config import Config
from botocore.exceptions import ClientError

from shadowq_tools.local_cluster.cluster import LocalCluster
from shadowq_tools.local_cluster.state import ClusterState, Member
from tests.certificates import certify, make_authority
from tests.integration.test_access import GuardedCommands, code_of, create_key
from tests.proxies import WAIT_S, Relay, running_proxy
from tests.unit.distribution_manager.frontends.sqs.query_model import write_query_model
from tests.waiting import wait_for

pytestmark = [
    pytest.mark.skipif(shutil.which("openssl") is None, reason="openssl is not installed: it makes the certificates"),
]
Connect = Callable[..., Any]


class SecureCommands(GuardedCommands):
    def manager(self, state: ClusterState, member: Member, data_dir: Path) -> list[str]:
        tls = ["--tls-cert", str(data_dir / "endpoint.pem"), "--tls-key", str(data_dir / "endpoint.key")]
        return [*super().manager(state, member, data_dir), *tls, "--public-url", "https://queues.invalid"]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    data = tmp_path_factory.mktemp("proxied")
    (data / "encryption").write_text(secrets.token_hex(32))
    make_authority(data)
    certify(data, "endpoint")
    with LocalCluster(data, regions=["a", "b", "c"], port=0, commands=SecureCommands()) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def endpoints(cluster: LocalCluster) -> list[str]:
    return [url.replace("http:", "https:") for url in cluster.endpoints.values()]


@pytest.fixture(scope="module")
def connect(cluster: LocalCluster, endpoints: list[str]) -> Iterator[Connect]:
    key, secret = create_key(cluster, "admin", "--full-access")
    write_query_model(cluster.data_dir / "botocore")
    query = botocore.session.Session()
    query.set_config_variable("data_path", str(cluster.data_dir / "botocore"))
    sessions = {"json": boto3.Session(), "query": boto3.Session(botocore_session=query)}
    with contextlib.ExitStack() as stack:

        def connect(url: str, protocol: str = "json", secret: str = secret, service: str = "sqs") -> Any:
            credentials = {"aws_access_key_id": key, "aws_secret_access_key": secret}
            options = {"verify": str(cluster.data_dir / "ca.pem"), "config": Config(retries={"max_attempts": 0})}
            sqs = sessions[protocol].client(service, "us-east-1", endpoint_url=url, **credentials, **options)
            return stack.enter_context(contextlib.closing(sqs))

        yield connect


def options(cluster: LocalCluster, *endpoints: str) -> tuple[str | Path, ...]:
    return "--endpoints", ",".join(endpoints), "--tls-ca", cluster.data_dir / "ca.pem"


def counts(sqs: Any, url: str) -> tuple[int, int]:
    """(waiting, in flight)"""
    found = sqs.get_queue_attributes(QueueUrl=url, AttributeNames=["All"])["Attributes"]
    return int(found["ApproximateNumberOfMessages"]), int(found["ApproximateNumberOfMessagesNotVisible"])


def compress(request: Any, **_: object) -> None:
    request.data = gzip.compress(request.body if isinstance(request.body, bytes) else request.body.encode())
    request.headers["Content-Encoding"] = "gzip"


def test_signed_calls_pass_in_both_protocols(
    cluster: LocalCluster, endpoints: list[str], connect: Connect, tmp_path: Path
) -> None:
    variables = {"SHADOWQ_ENDPOINTS": ",".join(endpoints), "SHADOWQ_TLS_CA": str(cluster.data_dir / "ca.pem")}
    with running_proxy(tmp_path, **variables) as proxy:
        for protocol in ("json", "query"):
            sqs, body = connect(proxy.url, protocol), "é<&>" * 200_000
            url = sqs.create_queue(QueueName=protocol)["QueueUrl"]
            assert url == f"{proxy.url}/000000000000/{protocol}"
            assert sqs.list_queues(QueueNamePrefix=protocol)["QueueUrls"] == [url]
            sqs.send_message(QueueUrl=url, MessageBody=body)
            sqs.meta.events.register("before-sign.sqs", compress)
            assert sqs.get_queue_url(QueueName=protocol)["QueueUrl"] == url
            assert sqs.receive_message(QueueUrl=url, WaitTimeSeconds=20)["Messages"][0]["Body"] == body
            sqs.purge_queue(QueueUrl=url)
            assert counts(sqs, url) == (0, 0)
            assert code_of(connect(proxy.url, protocol, "wrong").list_queues) == "SignatureDoesNotMatch"
            with pytest.raises(ClientError, match=r"RequestEntityTooLarge.*shadowq proxy"):
                connect(proxy.url, protocol).send_message(QueueUrl=url, MessageBody="x" * 9_000_000)
        proxy.process.terminate()
        assert proxy.process.wait(WAIT_S) == 0


def test_a_certificate_of_another_ca_is_refused(endpoints: list[str], tmp_path: Path) -> None:
    with running_proxy(tmp_path, "--endpoints", endpoints[0]) as proxy:
        wait_for(lambda: "certificate verify failed" in proxy.log.read_text(), WAIT_S)


@pytest.mark.parametrize("call", ["send", "receive"])
def test_a_call_whose_answer_is_lost_happens_once(
    cluster: LocalCluster, endpoints: list[str], connect: Connect, tmp_path: Path, call: str
) -> None:
    direct = connect(endpoints[1])
    url = direct.create_queue(QueueName=call, Attributes={"VisibilityTimeout": "600"})["QueueUrl"]
    with Relay(endpoints[0]) as relay, running_proxy(tmp_path, *options(cluster, relay.url, endpoints[1])) as proxy:
        sqs = connect(proxy.url)
        sqs.send_message(QueueUrl=url, MessageBody="first")
        relay.mute = True
        if call == "send":
            sqs.send_message(QueueUrl=url, MessageBody="second")
            assert counts(direct, url) == (2, 0)
        else:
            (message,) = sqs.receive_message(QueueUrl=url, WaitTimeSeconds=5, AttributeNames=["All"])["Messages"]
            assert message["Attributes"]["ApproximateReceiveCount"] == "1"
            sqs.delete_message(QueueUrl=url, ReceiptHandle=message["ReceiptHandle"])
            assert counts(direct, url) == (0, 0)
        assert f"calls now go to {endpoints[1]}" in proxy.log.read_text()


@pytest.mark.slow
def test_clients_outlive_their_region(
    cluster: LocalCluster, endpoints: list[str], connect: Connect, tmp_path: Path
) -> None:
    region = [name for name in cluster.names if cluster.member(name).region == "a" and not name.startswith("etcd")]
    with running_proxy(tmp_path, *options(cluster, *endpoints)) as proxy, ThreadPoolExecutor() as pool:
        sqs, bodies, received = connect(proxy.url), [str(number) for number in range(20)], []
        url = sqs.create_queue(QueueName="outlive", Attributes={"VisibilityTimeout": "600"})["QueueUrl"]

        def consume() -> None:
            while len(received) < len(bodies):
                (message,) = sqs.receive_message(QueueUrl=url, WaitTimeSeconds=20)["Messages"]
                sqs.delete_message(QueueUrl=url, ReceiptHandle=message["ReceiptHandle"])
                received.append(message["Body"])

        consumer = pool.submit(consume)
        for body in bodies:
            if body == "10":
                cluster.freeze(*region)
            sqs.send_message(QueueUrl=url, MessageBody=body)
        consumer.result()
        cluster.resume(*region)
        wait_for(lambda: f"{endpoints[0]} is up again" in proxy.log.read_text(), WAIT_S)
        assert sorted(received, key=int) == bodies
        assert counts(connect(endpoints[0]), url) == (0, 0)


@pytest.mark.parametrize("batch", [False, True])
def test_a_publish_whose_answer_is_lost_is_delivered_once(
    cluster: LocalCluster, endpoints: list[str], connect: Connect, tmp_path: Path, batch: bool
) -> None:
    sqs, name = connect(endpoints[1]), f"published-{batch}"
    url = sqs.create_queue(QueueName=name)["QueueUrl"]
    queue = sqs.get_queue_attributes(QueueUrl=url, AttributeNames=["QueueArn"])["Attributes"]["QueueArn"]
    with Relay(endpoints[0]) as relay, running_proxy(tmp_path, *options(cluster, relay.url, endpoints[1])) as proxy:
        sns = connect(proxy.url, service="sns")
        topic = sns.create_topic(Name=name)["TopicArn"]
        sns.subscribe(TopicArn=topic, Protocol="sqs", Endpoint=queue, Attributes={"RawMessageDelivery": "true"})
        relay.mute = True
        if batch:
            sns.publish_batch(TopicArn=topic, PublishBatchRequestEntries=[{"Id": "a", "Message": "once"}])
        else:
            sns.publish(TopicArn=topic, Message="once")
        sns.publish(TopicArn=topic, Message="last")
        assert "calls now go to" in proxy.log.read_text()
    received = [sqs.receive_message(QueueUrl=url, WaitTimeSeconds=20)["Messages"][0]["Body"] for _ in range(2)]
    assert (received, counts(sqs, url)) == (["once", "last"], (0, 2))
