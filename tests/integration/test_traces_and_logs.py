"""Real processes send their spans to an OTLP receiver, and ``shadowq log`` finds the requests that clients quote."""

from __future__ import annotations

import json
import secrets
import socket
import subprocess
import sys
from collections.abc import Iterator
from functools import partial
from typing import Any
from urllib.error import HTTPError
from urllib.request import Request, urlopen

import pytest
from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter
from opentelemetry.instrumentation.botocore import BotocoreInstrumentor
from opentelemetry.propagators.aws import AwsXRayPropagator
from opentelemetry.sdk.resources import Resource
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from prometheus_client.openmetrics.parser import text_string_to_metric_families

from shadowq_tools.cli import main
from shadowq_tools.drills.workload import make_client
from shadowq_tools.local_cluster.cluster import LocalCluster
from shadowq_tools.local_cluster.commands import Commands
from tests.otlp_receiver import Receiver, receiving
from tests.waiting import wait_for

pytestmark = pytest.mark.slow

REGIONS = ("a", "b", "c")
LINES_PER_SECOND = 10
CLIENT_SPAN = "00f067aa0ba902b7"
until = partial(wait_for, within_s=40.0)
Record = dict[str, Any]


@pytest.fixture(scope="module")
def receiver() -> Iterator[Receiver]:
    with receiving() as running:
        yield running


@pytest.fixture(scope="module")
def cluster(receiver: Receiver, tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    settings = "--trace-percent=0", f"--log-lines-per-second={LINES_PER_SECOND}"
    commands = Commands(settings, receiver.url)
    with LocalCluster(tmp_path_factory.mktemp("traces"), regions=REGIONS, port=0, commands=commands) as running:
        yield running


@pytest.fixture
def queue(cluster: LocalCluster) -> str:
    """Its owner is manager-a, and all replicas take part."""
    name = f"q{secrets.token_hex(4)}"
    call(cluster, "a", "CreateQueue", QueueName=name)
    call(cluster, "a", "ReceiveMessage", QueueUrl=name)

    def is_settled() -> bool:
        (found,) = cluster.client("manager-b").get("/admin/status", {"queue": name})["queues"] or [{}]
        return found.get("owner") == "manager-a" and all(replica["applied_seq"] for replica in found["replicas"])

    until(is_settled)
    return name


def call(cluster: LocalCluster, region: str, operation: str, trace_id: str = "", **body: Any) -> Record:
    """The answer, with its request id as ``id``."""
    headers = {"X-Amz-Target": f"AmazonSQS.{operation}"}
    if trace_id:
        headers |= {"traceparent": f"00-{trace_id}-{CLIENT_SPAN}-01", "tracestate": "ot=th:8"}
    try:
        answer = urlopen(Request(cluster.endpoints[region], json.dumps(body).encode(), headers), timeout=30)
    except HTTPError as error:
        answer = error
    with answer:
        return {"id": answer.headers["x-amzn-RequestId"], **json.load(answer)}


def send(cluster: LocalCluster, queue: str, trace_id: str = "") -> Record:
    """At a manager that is not the owner."""
    return call(cluster, "b", "SendMessage", trace_id, QueueUrl=queue, MessageBody="private")


def to_disks(before: str) -> set[str]:
    return {f"{before} > forward@manager-b > serve@manager-a > append@manager-a > write@node-{r}" for r in REGIONS}


@pytest.fixture
def log(cluster: LocalCluster, capsys: pytest.CaptureFixture[str]) -> Any:
    def run(*arguments: str) -> list[Record]:
        main(["log", *arguments, "--json", "--data", str(cluster.data_dir)])
        return [json.loads(line) for line in capsys.readouterr().out.splitlines()]

    return run


def stderr(cluster: LocalCluster, name: str) -> list[Record]:
    return [json.loads(line) for line in cluster.log_path(name).read_text().splitlines() if line.endswith("}")]


def test_one_trace_goes_from_boto3_over_owner_and_disks_to_the_consumer(
    cluster: LocalCluster, receiver: Receiver, queue: str, request: pytest.FixtureRequest
) -> None:
    provider = TracerProvider(resource=Resource({"service.instance.id": "app"}))
    provider.add_span_processor(SimpleSpanProcessor(OTLPSpanExporter(f"{receiver.url}/v1/traces")))
    request.addfinalizer(provider.shutdown)
    BotocoreInstrumentor().instrument(tracer_provider=provider)
    request.addfinalizer(BotocoreInstrumentor().uninstrument)
    tracer, sqs = provider.get_tracer("app"), make_client(cluster.endpoints["b"])
    request.addfinalizer(sqs.close)

    with tracer.start_as_current_span("order") as order:
        sqs.send_message(QueueUrl=queue, MessageBody="private")
    (message,) = sqs.receive_message(QueueUrl=queue, MessageSystemAttributeNames=["AWSTraceHeader"])["Messages"]
    sender = AwsXRayPropagator().extract({"X-Amzn-Trace-Id": message["Attributes"]["AWSTraceHeader"]})
    with tracer.start_as_current_span("process", sender):
        sqs.delete_message(QueueUrl=queue, ReceiptHandle=message["ReceiptHandle"])

    sent = "order@app > SQS.SendMessage@app"
    wanted = to_disks(f"{sent} > SendMessage@manager-b") | {f"{sent} > deliver@manager-b"}
    wanted |= to_disks(f"{sent} > process@app > SQS.DeleteMessage@app > DeleteMessage@manager-b")
    until(lambda: receiver.paths(f"{order.get_span_context().trace_id:032x}") >= wanted)
    assert not any(b"private" in body for body in receiver.bodies)


def test_w3c_headers_lead_to_spans_links_exemplars_and_the_log(
    cluster: LocalCluster, receiver: Receiver, queue: str, log: Any
) -> None:
    sending, getting = secrets.token_hex(16), secrets.token_hex(16)
    sent = send(cluster, queue, sending)
    call(cluster, "b", "ReceiveMessage", getting, QueueUrl=queue)
    delivered = "SendMessage@manager-b > deliver@manager-b"
    until(lambda: receiver.paths(sending) >= {*to_disks("SendMessage@manager-b"), delivered})
    until(lambda: receiver.paths(getting) >= to_disks("ReceiveMessage@manager-b"))
    spans = {span.name: span for span in receiver.trace(getting) + receiver.trace(sending)}
    first = spans["SendMessage"]
    assert (first.parent, first.facts["aws.request_id"]) == (CLIENT_SPAN, sent["id"])
    assert first.facts["messaging.destination.name"] == queue
    assert spans["deliver"].facts["messaging.message.id"] == sent["MessageId"]
    assert (spans["ReceiveMessage"].links, spans["deliver"].links) == ([first.id], [spans["ReceiveMessage"].id])
    assert spans["write"].state == "ot=th:8"
    assert not any(span.error for span in receiver.trace(sending))

    page = f"http://127.0.0.1:{cluster.member('manager-b').ports['link']}/metrics"
    with urlopen(Request(page, headers={"Accept": "application/openmetrics-text"}), timeout=10) as answer:
        samples = [one for family in text_string_to_metric_families(answer.read().decode()) for one in family.samples]
    examples = {one.exemplar.labels["trace_id"]: one.labels["operation"] for one in samples if one.exemplar}
    assert examples[sending] == "SendMessage"
    assert [record["request_id"] for record in log("--request", sending)] == [sent["id"]]
    assert log("--request", f"Root=1-{sending[:8]}-{sending[8:]};Sampled=1") == log("--request", sending)


def test_requests_and_errors_are_found_by_the_id_that_clients_quote(
    cluster: LocalCluster, queue: str, log: Any, capsys: pytest.CaptureFixture[str]
) -> None:
    sent, _ = send(cluster, queue), send(cluster, queue)
    failed = call(cluster, "c", "SendMessage", QueueUrl="typo", MessageBody="x")
    (found,) = log("--request", sent["id"])
    assert found.items() >= {"client": "127.0.0.1", "manager": "manager-b", "queue": queue, "status": 200}.items()
    (operation,) = until(lambda: log(queue, "--request", sent["id"]))
    assert (operation["client"], operation["messages"][0]["id"]) == ("127.0.0.1", sent["MessageId"])
    assert [record["request_id"] for record in log("typo", "--errors")] == [failed["id"]]
    assert log(queue, "--errors") == log(queue, "--client", "10.0.0.1") == log("--client", "10.0.0.1") == []
    (line,) = [line for line in stderr(cluster, "manager-c") if line.get("request_id") == failed["id"]]
    assert (line["client"], line["code"]) == ("127.0.0.1", "AWS.SimpleQueueService.NonExistentQueue")

    assert main(["log", "--request", failed["id"], "--data", str(cluster.data_dir)]) == 0
    assert f"{failed['id']}  manager-c  127.0.0.1 anonymous  SendMessage typo" in capsys.readouterr().out
    assert main(["log", "--request", "unknown", "--data", str(cluster.data_dir)]) == 1
    assert "no manager has a record of" in capsys.readouterr().err


def test_a_flood_of_garbage_is_counted_on_stderr_and_listed_in_full(cluster: LocalCluster, log: Any) -> None:
    count = 20 * LINES_PER_SECOND
    for _ in range(count):
        address = "127.0.0.1", cluster.member("manager-c").ports["client"]
        with socket.create_connection(address, 10, ("127.0.0.9", 0)) as connection:
            connection.sendall(b"\x16\x03 no HTTP\r\n\r\n")
            assert b"x-amzn-RequestId" in connection.recv(4096)
    assert len(log("--errors", "--client", "127.0.0.9")) == count
    written = sum(line.get("client") == "127.0.0.9" for line in stderr(cluster, "manager-c"))
    assert written < count
    until(lambda: sum(line.get("left_out", 0) for line in stderr(cluster, "manager-c")) == count - written)


def test_without_the_extra_everything_is_imported_and_the_setting_says_what_to_install() -> None:
    program = (
        "import sys; sys.modules['opentelemetry'] = None; import distribution_manager.manager_process;"
        "from shadow_nodes.__main__ import main; sys.exit(main())"
    )
    options = ["--region=a", "--data=unused", "--trace-endpoint=http://localhost:4318"]
    done = subprocess.run([sys.executable, "-c", program, *options], capture_output=True, text=True, check=False)
    (line,) = done.stderr.splitlines()
    assert "trace-endpoint: needs OpenTelemetry" in line


@pytest.mark.long
def test_a_takeover_shows_as_an_error_in_the_trace_of_a_send_that_succeeds(
    cluster: LocalCluster, receiver: Receiver, queue: str, request: pytest.FixtureRequest
) -> None:
    trace_id = secrets.token_hex(16)
    cluster.freeze("manager-a")
    request.addfinalizer(lambda: cluster.restart("manager-a"))
    request.addfinalizer(lambda: cluster.kill("manager-a"))
    assert "MessageId" in send(cluster, queue, trace_id)
    wanted = {("SendMessage", False), ("forward", True), ("write", False)}
    until(lambda: {(span.name, bool(span.error)) for span in receiver.trace(trace_id)} >= wanted)


@pytest.mark.long
def test_a_silent_receiver_stops_nothing_and_the_queues_log_outlives_the_manager(
    cluster: LocalCluster, receiver: Receiver, queue: str, log: Any, request: pytest.FixtureRequest
) -> None:
    receiver.answering.clear()
    request.addfinalizer(receiver.answering.set)
    sent = [send(cluster, queue, secrets.token_hex(16)) for _ in range(300)]
    assert all("MessageId" in answer for answer in sent)
    cluster.restart("node-c")
    assert "stopped" in [line["msg"] for line in stderr(cluster, "node-c")], "it did not have to be killed"
    cluster.kill("manager-b")
    request.addfinalizer(lambda: cluster.restart("manager-b"))
    assert "manager-b are missing" in cluster.admin.get("/admin/requests")["notices"][0]
    (operation,) = log(queue, "--request", sent[200]["id"])
    assert operation["messages"][0]["id"] == sent[200]["MessageId"]
    ids = [answer["id"] for answer in sent]
    assert [record["request_id"] for record in log(queue) if record["operation"] == "send"] == ids
