"""SNS takes the way of SQS through the endpoint: signatures, permissions, admission, the log, usage and traces.

tests/integration/conformance/test_topics.py has the operations themselves.
"""

from __future__ import annotations

import asyncio
import json
import time
from collections.abc import AsyncIterator
from typing import Any
from unittest.mock import Mock
from urllib.parse import urlencode
from uuid import UUID
from xml.etree import ElementTree

import pytest
from botocore.auth import SigV4Auth, SigV4QueryAuth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials
from hypothesis import given
from hypothesis import strategies as st
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

from distribution_manager.access.access_control import AccessControl
from distribution_manager.access.key_cache import KeyRing
from distribution_manager.core.etcd.records import AccessKeyRecord, Grant
from distribution_manager.core.overload.fair_queue import SENDS
from distribution_manager.frontends.http.messages import Headers, HttpRequest
from distribution_manager.frontends.sns.api import SnsApi
from distribution_manager.frontends.sqs.authenticator import SignatureAuthenticator
from distribution_manager.frontends.sqs.config import SqsConfig
from distribution_manager.frontends.sqs.errors import SqsError
from distribution_manager.frontends.sqs.handler import SqsEndpoint
from distribution_manager.frontends.sqs.traced_calls import TracedCalls
from distribution_manager.service.results import RefusalReason, SentMessage
from shadowq.protocol.commands import Upgrade
from shadowq.protocol.versions import NEWEST
from tests.saturations import OVERLOAD
from tests.unit.distribution_manager.memory_manager import ACCOUNT_ID, ARN_REGION, MemoryManager, start_memory_manager

CONFIG, SECRET = SqsConfig(), "a-secret-of-some-length"
ARN, QUEUE = "arn:aws:sns:us-east-1:000000000000:t", "arn:aws:sqs:us-east-1:000000000000:q"
PUBLISH = {"Action": "Publish", "TopicArn": ARN, "Message": "four"}
BATCH = {"Action": "PublishBatch", "TopicArn": ARN} | {
    f"PublishBatchRequestEntries.member.{number}.{name}": f"m{number}"
    for number in (1, 2)
    for name in ("Id", "Message")
}
GRANTS = {
    "ADMIN": (Grant(),),
    "NOBODY": (),
}


def request_of(
    form: dict[str, str], service: str = "sns", key: str = "ADMIN", *, presigned: bool = False
) -> HttpRequest:
    """``service``: "" for no signature."""
    if presigned:
        made, signer = AWSRequest("GET", f"http://localhost/?{urlencode(form)}"), SigV4QueryAuth
    else:
        made, signer = AWSRequest("POST", "http://localhost/", data=urlencode(form).encode()), SigV4Auth
    if service:
        signer(Credentials(key, SECRET), service, "eu-west-1").add_auth(made)
    fields = [(name.encode(), value.encode()) for name, value in [("host", "localhost"), *made.headers.items()]]
    return HttpRequest(made.method, made.url.removeprefix("http://localhost"), Headers.of(fields), made.data or b"")


class Endpoint:
    def __init__(self, manager: MemoryManager, *, signed: bool) -> None:
        def find(key: str) -> AccessKeyRecord | None:
            if key in GRANTS:
                return AccessKeyRecord(access_key_id=key, user=key, secret=SECRET, grants=GRANTS[key])
            return None

        provider, exporter = TracerProvider(shutdown_on_exit=False), InMemorySpanExporter()
        provider.add_span_processor(SimpleSpanProcessor(exporter))
        self.manager, self.spans = manager, exporter.get_finished_spans
        self.log, self.meter, self.observe = Mock(), Mock(), Mock()
        self.application = SqsEndpoint(
            manager.queues,
            CONFIG,
            SignatureAuthenticator(KeyRing(find, ACCOUNT_ID, now_s=time.time)) if signed else None,
            observe=self.observe,
            request_log=self.log,
            traced=TracedCalls(provider.get_tracer("test"), 1, 0, lambda *_: None),
            meter=self.meter,
            sibling=SnsApi(manager.queues),
        )

    async def call(self, form: dict[str, str], *arguments: Any, **options: Any) -> str:
        """The service that has answered, and the code of its error or "ok"."""
        self.response = await self.application.handle(request_of(form, *arguments, **options))
        root = ElementTree.fromstring(self.response.body)
        return f"{'sns' if root.tag.startswith('{http://sns.') else 'sqs'} {root.findtext('{*}Error/{*}Code', 'ok')}"


async def started(*, signed: bool) -> Endpoint:
    manager = await start_memory_manager(AccessControl(ARN_REGION, ACCOUNT_ID, enforced=signed))
    manager.core.env.version = NEWEST
    await manager.queues.create_queue("q", {}, {})
    endpoint = Endpoint(manager, signed=signed)
    assert await endpoint.call({"Action": "CreateTopic", "Name": "t"}) == "sns ok"
    await manager.submit(manager.find("topic:t").home, Upgrade(NEWEST))
    return endpoint


@pytest.fixture
async def endpoint() -> AsyncIterator[Endpoint]:
    made = await started(signed=True)
    yield made
    await made.manager.close()


@pytest.mark.parametrize("presigned", [False, True])
async def test_a_signature_decides_the_service(endpoint: Endpoint, presigned: bool) -> None:
    permission = {"Action": "AddPermission", "Version": "2010-03-31", "QueueUrl": "q"}
    for form, service, answer in (
        (PUBLISH, "sns", "sns ok"),
        (PUBLISH, "sqs", "sqs InvalidAction"),
        (PUBLISH, "s3", "sqs SignatureDoesNotMatch"),
        (PUBLISH, "", "sqs MissingAuthenticationToken"),
        (PUBLISH | {"Version": "2012-11-05"}, "sns", "sns NoSuchVersion"),
        ({"Action": "ListQueues"}, "sns", "sns InvalidAction"),
        ({"Action": "ListQueues", "Note": "/sns/aws4_request"}, "sqs", "sqs ok"),
        ({}, "sns", "sns MissingAction"),
        (permission, "sqs", "sqs NoSuchVersion"),
        (permission, "sns", "sns InvalidAction"),
    ):
        assert await endpoint.call(form, service, presigned=presigned) == answer


async def test_json_for_sqs_is_not_run_with_a_signature_for_sns(endpoint: Endpoint) -> None:
    headers = {"content-type": "application/x-amz-json-1.0", "x-amz-target": "AmazonSQS.ListQueues"}
    made = AWSRequest("POST", "http://localhost/", {"host": "localhost", **headers}, b"{}")
    SigV4Auth(Credentials("ADMIN", SECRET), "sns", "us-east-1").add_auth(made)
    fields = Headers.of((name.encode(), value.encode()) for name, value in made.headers.items())
    assert b"MissingAction" in (await endpoint.application.handle(HttpRequest("POST", "/", fields, b"{}"))).body


async def test_without_authentication_the_form_may_name_the_service() -> None:
    endpoint = await started(signed=False)
    for form, service, answer in (
        (PUBLISH, "", "sns ok"),
        (PUBLISH, "execute-api", "sns ok"),
        (PUBLISH, "sqs", "sqs InvalidAction"),
        ({"Action": "ListQueues"}, "", "sqs ok"),
        ({"Action": "AddPermission"}, "", "sqs MissingParameter"),
        ({"Action": "AddPermission", "Version": "2010-03-31"}, "", "sns InvalidAction"),
    ):
        assert await endpoint.call(form, service) == answer
    await endpoint.manager.close()


@pytest.mark.parametrize("presigned", [False, True])
async def test_only_a_stranger_is_refused_before_the_body(endpoint: Endpoint, presigned: bool) -> None:
    assert endpoint.application.refuse(request_of(PUBLISH, presigned=presigned)) is None
    assert (
        b"InvalidClientTokenId" in endpoint.application.refuse(request_of(PUBLISH, key="X", presigned=presigned)).body
    )


async def test_each_operation_needs_a_permission(endpoint: Endpoint) -> None:
    for topic in ARN, f"{ARN}-absent":
        names = {
            "Name": "t",
            "TopicArn": topic,
            "ResourceArn": topic,
            "SubscriptionArn": f"{topic}:{UUID(int=1)}",
            "Message": "x",
        }
        for action in SnsApi(Mock()).operations:
            assert await endpoint.call({"Action": action, **names}, key="NOBODY") == "sns AuthorizationError"
            assert endpoint.response.status == 403


async def test_a_policy_may_ask_for_the_endpoint_of_a_subscription(endpoint: Endpoint) -> None:
    await endpoint.manager.queues.create_queue("other", {}, {})
    statement = {"Effect": "Deny", "Principal": "*", "Action": "sns:Subscribe", "Resource": ARN}
    policy = json.dumps({"Statement": statement | {"Condition": {"StringNotEquals": {"sns:Endpoint": QUEUE}}}})
    change = {"Action": "SetTopicAttributes", "TopicArn": ARN, "AttributeName": "Policy", "AttributeValue": policy}
    assert await endpoint.call(change) == "sns ok"
    subscribe = {"Action": "Subscribe", "TopicArn": ARN, "Protocol": "sqs"}
    assert await endpoint.call(subscribe | {"Endpoint": QUEUE}) == "sns ok"
    assert await endpoint.call(subscribe | {"Endpoint": f"{QUEUE[:-1]}other"}) == "sns AuthorizationError"


async def test_a_publish_is_logged_counted_and_traced(endpoint: Endpoint) -> None:
    assert await endpoint.call(BATCH) == "sns ok"
    (record,) = endpoint.log.add_all.call_args.args[0]
    assert (record.operation, record.queue, record.key) == ("PublishBatch", "topic:t", "ADMIN")
    queue, _, used, _ = endpoint.meter.count.call_args.args
    assert (queue, used.sent, used.sent_bytes) == ("topic:t", 2, 4)
    operation, code, _, queue = endpoint.observe.call_args.args
    assert (operation, code, queue) == ("PublishBatch", "", "topic:t")
    facts = endpoint.spans()[-1].attributes
    assert (facts["rpc.service"], facts["messaging.destination.name"]) == ("SNS", "topic:t")
    assert await endpoint.call(PUBLISH | {"TopicArn": f"{ARN}2"}) == "sns NotFound"
    assert endpoint.log.add.call_args.args[0].queue == "topic:t2"
    assert endpoint.spans()[-1].attributes["error.type"] == "NotFound"
    assert endpoint.observe.call_args.args[3] == ""


async def test_a_publish_waits_as_a_send_and_its_refusal_is_retried(
    endpoint: Endpoint, monkeypatch: pytest.MonkeyPatch
) -> None:
    flows = []

    def refuse(run: Any, flow: Any, *_: int) -> None:
        flows.append(flow)
        run(OVERLOAD.bottleneck)

    monkeypatch.setattr(type(endpoint.manager.cpu_scheduler), "begins_now", lambda *_: False)
    monkeypatch.setattr(endpoint.manager, "enqueue", refuse)
    assert await endpoint.call(BATCH) in ("sns RequestThrottled", "sns ServiceUnavailable")
    assert (endpoint.response.status, endpoint.response.headers["Retry-After"]) == (503, "1")
    assert 0 < int(endpoint.response.headers["x-amz-retry-after"]) <= 1_000
    assert flows == [("ADMIN", "topic:t", SENDS)]


@pytest.mark.parametrize(
    ("outcomes", "answer"),
    [
        ([SentMessage("1"), RefusalReason.OUTBOX_FULL], "sns ok"),
        ([RefusalReason.OUTBOX_FULL] * 2, "sns ServiceUnavailable"),
        ([SentMessage("1"), RefusalReason.RETRIED], "sns ServiceUnavailable"),
    ],
)
async def test_refused_entries(
    endpoint: Endpoint, monkeypatch: pytest.MonkeyPatch, outcomes: list[Any], answer: str
) -> None:
    monkeypatch.setattr(endpoint.manager.queues, "publish", lambda *_: asyncio.sleep(0, outcomes))
    assert await endpoint.call(BATCH) == answer
    assert (b"<Id>m2</Id><SenderFault>false</SenderFault>" in endpoint.response.body) == (answer == "sns ok")


@pytest.fixture(scope="module")
def api() -> SnsApi:
    return SnsApi(Mock())


WORDS = (
    "Attributes MessageAttributes PublishBatchRequestEntries Tags Message member entry 1 key value Name Value DataType"
)
NAMES = st.lists(st.sampled_from([*WORDS.split(), "BinaryValue"]), min_size=1, max_size=9).map(".".join)


@given(st.dictionaries(NAMES, st.sampled_from(["", "x", "ä"]), max_size=4))
def test_any_form_is_read_or_refused(api: SnsApi, form: dict[str, str]) -> None:
    try:
        api.decode_request(form)
    except SqsError as error:
        assert error.kind.query_code == "MalformedQueryString"  # noqa: PT017 - most forms are read
