"""Unmodified SDKs get and renew temporary credentials from a token file, by their usual variables."""

from __future__ import annotations

import json
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any
from urllib.request import urlopen

import boto3
import pytest
from botocore.auth import SigV4QueryAuth
from botocore.awsrequest import AWSRequest
from botocore.config import Config
from botocore.credentials import Credentials
from botocore.exceptions import ClientError

from shadowq_tools.local_cluster.cluster import LocalCluster
from shadowq_tools.local_cluster.commands import Commands
from shadowq_tools.local_cluster.state import ClusterState, Member
from tests.issuer import ROLE_ARN, SUBJECT, LocalIssuer
from tests.proxies import running_proxy
from tests.waiting import wait_for

from .conftest import Clients

pytestmark = pytest.mark.timeout(900)

WAIT_S = 60
BRIEF_S = 6
BRIEF_ARN = ROLE_ARN.replace("billing", "brief")
RELAY = """
import json, sys, boto3, botocore
sqs = boto3.client("sqs", endpoint_url=sys.argv[1])
for operation, parameters in map(json.loads, sys.stdin):
    print(json.dumps(getattr(sqs, botocore.xform_name(operation))(**parameters)))
"""
"""As javascript/relay.mjs."""


class WithRoles(Commands):
    def manager(self, state: ClusterState, member: Member, data_dir: Path) -> list[str]:
        return [*super().manager(state, member, data_dir), "--require-auth", f"--roles-file={data_dir / 'roles.json'}"]


@pytest.fixture(scope="module")
def issuer(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalIssuer]:
    with LocalIssuer("RS256", tmp_path_factory.mktemp("issuer")) as issuer:
        yield issuer


@pytest.fixture(scope="module")
def cluster(issuer: LocalIssuer, tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    data, roles = tmp_path_factory.mktemp("roles"), issuer.roles()
    roles["roles"] += issuer.roles(name="brief", session_s=BRIEF_S)["roles"]
    grants = [{"actions": ["CreateTopic", "Publish"], "topics": ["invoices*"]}]
    roles["roles"] += issuer.roles(name="herald", grants=grants)["roles"]
    (data / "roles.json").write_text(json.dumps(roles))
    with LocalCluster(data, regions=["a", "b", "c"], port=0, commands=WithRoles()) as cluster:
        yield cluster


def connect(service: str, url: str, given: dict[str, str] | None = None) -> Any:
    key = [given[name] for name in ("AccessKeyId", "SecretAccessKey", "SessionToken")] if given else ["unused"] * 2
    config = Config(retries={"total_max_attempts": 1})
    return closing(boto3.Session(*key).client(service, "us-east-1", endpoint_url=url, config=config))


def assume(url: str, token: str, **more: object) -> dict[str, Any]:
    with connect("sts", url) as sts:
        asked = {"RoleArn": ROLE_ARN, "RoleSessionName": "test", "WebIdentityToken": token} | more
        return sts.assume_role_with_web_identity(**asked)["Credentials"]


def refusal(call: Callable[..., object], *arguments: object, **named: object) -> str:
    try:
        call(*arguments, **named)
    except ClientError as error:
        return error.response["Error"]["Code"]
    return ""


@contextmanager
def sdk(command: list[str], environment: dict[str, str], folder: Path) -> Iterator[Callable[..., Any]]:
    pipe = subprocess.PIPE
    with subprocess.Popen(command, env=environment, cwd=folder, stdin=pipe, stdout=pipe, text=True) as process:

        def call(operation: str, **parameters: object) -> Any:
            print(json.dumps([operation, parameters]), file=process.stdin, flush=True)
            return json.loads(process.stdout.readline())

        yield call


def test_refusals_have_the_codes_of_sts(cluster: LocalCluster, issuer: LocalIssuer) -> None:
    url, other = cluster.endpoints["b"], LocalIssuer("RS256")
    for code, token, more in (
        ("ExpiredTokenException", issuer.token(exp=int(time.time()) - 1), {}),
        ("InvalidIdentityToken", other.token(), {}),
        ("InvalidIdentityToken", other.token(issuer.key_id, iss=issuer.url), {}),
        ("InvalidIdentityToken", issuer.token(aud="other"), {}),
        ("AccessDenied", issuer.token(sub="system:serviceaccount:<other>:billing"), {}),
        ("AccessDenied", issuer.token(), {"RoleArn": f"{ROLE_ARN}2"}),
        ("ValidationError", issuer.token(), {"Policy": "{}"}),
        ("ValidationError", issuer.token(), {"DurationSeconds": 50_000}),
    ):
        assert refusal(assume, url, token, **more) == code
        assert token.rpartition(".")[2] not in cluster.log_path("manager-b").read_text()


def test_a_session_learns_who_it_is_through_the_proxy(
    cluster: LocalCluster, issuer: LocalIssuer, tmp_path: Path
) -> None:
    given = assume(cluster.endpoints["b"], issuer.token())
    with (
        running_proxy(tmp_path, "--endpoints", cluster.endpoints["c"]) as proxy,
        connect("sts", proxy.url, given) as sts,
    ):
        caller = sts.get_caller_identity()
    assert caller["Arn"] == "arn:aws:sts::000000000000:assumed-role/billing/test"
    assert caller["UserId"] == "role:billing:test"


def test_grants_and_policies_hold_in_another_region(cluster: LocalCluster, issuer: LocalIssuer) -> None:
    given = assume(cluster.endpoints["b"], issuer.token())
    deny = {"Effect": "Deny", "Principal": {"AWS": ROLE_ARN}, "Action": "sqs:PurgeQueue", "Resource": "*"}
    with connect("sqs", cluster.endpoints["c"], given) as sqs:
        policy = {"Policy": json.dumps({"Statement": [deny]})}
        url = sqs.create_queue(QueueName="invoices-kept", Attributes=policy)["QueueUrl"]
        assert refusal(sqs.purge_queue, QueueUrl=url) == refusal(sqs.create_queue, QueueName="other") == "AccessDenied"
    for name, code in (("SecretAccessKey", "SignatureDoesNotMatch"), ("SessionToken", "InvalidClientTokenId")):
        with connect("sqs", cluster.endpoints["c"], given | {name: given[name][::-1]}) as sqs:
            assert refusal(sqs.send_message, QueueUrl=url, MessageBody="no") == code
    presigned = AWSRequest("GET", url, params={"Action": "SendMessage", "MessageBody": "presigned"})
    key = Credentials(given["AccessKeyId"], given["SecretAccessKey"], given["SessionToken"])
    SigV4QueryAuth(key, "sqs", "us-east-1").add_auth(presigned)
    with urlopen(presigned.url) as answer:
        assert b"<MessageId>" in answer.read()


def test_a_role_is_limited_to_its_topics_and_actions(cluster: LocalCluster, issuer: LocalIssuer) -> None:
    url, herald = cluster.endpoints["c"], ROLE_ARN.replace("billing", "herald")
    wait_for(cluster.is_upgraded, WAIT_S)
    with connect("sns", url, assume(url, issuer.token(), RoleArn=herald)) as sns:
        topic = sns.create_topic(Name="invoices")["TopicArn"]
        assert sns.publish(TopicArn=topic, Message="paid")["MessageId"]
        denials = refusal(sns.create_topic, Name="other"), refusal(sns.delete_topic, TopicArn=topic)
        assert denials == ("AuthorizationError",) * 2
    with connect("sns", url, assume(url, issuer.token())) as sns:
        assert refusal(sns.publish, TopicArn=topic, Message="by a role for queues") == "AuthorizationError"


@pytest.mark.slow
def test_sdks_go_on_through_a_renewal_and_the_loss_of_a_region_and_the_issuer(
    cluster: LocalCluster, issuer: LocalIssuer, clients: Clients, tmp_path: Path
) -> None:
    folder, file, second = clients.javascript(), tmp_path / "token", cluster.endpoints["b"]
    file.write_text(issuer.token() + "\n")
    lasting = assume(cluster.endpoints["a"], issuer.token())
    with running_proxy(tmp_path, "--endpoints", f"{cluster.endpoints['a']},{second}") as proxy:
        variables = {name: value for name, value in clients.environment().items() if "ACCESS_KEY" not in name}
        variables |= {"AWS_ROLE_ARN": BRIEF_ARN, "AWS_WEB_IDENTITY_TOKEN_FILE": str(file)}
        variables |= {"AWS_ENDPOINT_URL_STS": proxy.url}
        with (
            sdk([sys.executable, "-c", RELAY, proxy.url], variables | {"AWS_ROLE_SESSION_NAME": "py"}, folder) as py,
            sdk(["node", "relay.mjs", proxy.url], variables | {"AWS_ROLE_SESSION_NAME": "js"}, folder) as js,
        ):
            url = py("CreateQueue", QueueName="invoices")["QueueUrl"]
            sent = [call("SendMessage", QueueUrl=url, MessageBody="before")["MessageId"] for call in (py, js)]
            file.write_text(issuer.token(sub=f"{SUBJECT}-renewed"))
            issuer.broken = 503, b""
            with connect("sqs", second, assume(second, issuer.token(), RoleArn=BRIEF_ARN)) as sqs:
                wait_for(lambda: refusal(sqs.get_queue_url, QueueName="invoices") == "ExpiredToken", WAIT_S)
            cluster.kill("manager-a", "node-a")
            sent += [call("SendMessage", QueueUrl=url, MessageBody="after")["MessageId"] for call in (py, js)]
    for name in ("py", "js"):
        assert f"{SUBJECT}-renewed of {issuer.url}, session {name}" in cluster.log_path("manager-b").read_text()
    with connect("sqs", cluster.endpoints["c"], lasting) as sqs:
        messages = sqs.receive_message(QueueUrl=url, MaxNumberOfMessages=10, AttributeNames=["SenderId"])["Messages"]
    assert sorted(message["MessageId"] for message in messages) == sorted(sent)
    assert {message["Attributes"]["SenderId"] for message in messages} == {"role:brief"}

    usage = [sys.executable, "-m", "distribution_manager", "usage", "--by=key", f"--data={cluster.data_dir}"]
    wait_for(lambda: "role:brief" in subprocess.check_output(usage, text=True), WAIT_S)

    assert refusal(assume, second, issuer.token("new")) == "IDPCommunicationError"
    with urlopen(f"http://{cluster.addresses('link')['b']}/metrics") as page:
        assert f'shadowq_issuer_up{{issuer="{issuer.url}"}} 0.0' in page.read().decode()
