"""gRPC and WebSocket at a real manager with TLS, access keys and tracing."""

from __future__ import annotations

import asyncio
import json
import socket
import ssl
import time
from collections.abc import Iterator
from typing import Any

import aiohttp
import grpc
import jwt
import pytest
from opentelemetry import trace
from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter
from opentelemetry.sdk.resources import Resource
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor

from distribution_manager.frontends.grpc.orca_pb2 import LoadReport
from shadowq import Client, ClientError, NewTask, Worker, redrive_policy, watch_token
from shadowq.v1 import tasks_pb2 as pb
from shadowq.v1.token_key import token_key
from shadowq_tools.local_cluster.cluster import LocalCluster
from tests.deployment.conftest import make_certificate
from tests.integration.workers.guarded import (
    ADMIN,
    CONSUMER,
    LEAVER,
    READER,
    RECEIVER,
    SINGLE,
    SLOW,
    guarded_cluster,
    write_keys,
)
from tests.integration.workers.streams import OK, report, take
from tests.otlp_receiver import Receiver, receiving
from tests.waiting import until, wait_for

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def spans() -> Iterator[Receiver]:
    with receiving() as receiver:
        yield receiver


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory, spans: Receiver) -> Iterator[LocalCluster]:
    make_certificate(data := tmp_path_factory.mktemp("guarded"), "IP:127.0.0.1")
    tls = f"--tls-cert={data}/tls.crt", f"--tls-key={data}/tls.key"
    with guarded_cluster(data, *tls, trace_endpoint=spans.url) as cluster:
        yield cluster


def connect(cluster: LocalCluster, key: tuple[str, str], **options: Any) -> Client:
    return Client(cluster.addresses("grpc")["one"], key=key, ca_file=cluster.data_dir / "ca.crt", **options)


def worker_of(queue: str) -> Worker:
    app = Worker()
    app.task(queue)(lambda task: task.traceparent)
    return app


async def test_only_good_tokens_count(cluster: LocalCluster) -> None:
    def token(secret: str | None = ADMIN[1], kid: str = ADMIN[0], algorithm: str = "HS256", **claims: Any) -> str:
        key = secret and token_key(secret)
        return jwt.encode({"aud": "shadowq", "exp": time.time() + 600, **claims}, key, algorithm, {"kid": kid})

    async with connect(cluster, ADMIN) as client:
        method = client.managers.choose().methods["CreateQueue"]
        bad = ["", "a.b.c", token("y" * 40), token(kid="other"), token(None, algorithm="none"), token(exp=None)]
        bad += [token(exp=time.time() - 1), token(exp=time.time() + 9999), watch_token(ADMIN, "q")]
        bad += [token(aud=["other"]), token(nbf=time.time() + 500)]
        for one in [*bad, token(), token(aud=["shadowq"])]:
            call = method(pb.CreateQueueRequest(queue="q"), metadata=[("authorization", f"Bearer {one}".strip())])
            assert await call.code() is (grpc.StatusCode.UNAUTHENTICATED if one in bad else grpc.StatusCode.OK)


async def test_grants_apply_and_a_revoked_key_loses_its_stream(cluster: LocalCluster) -> None:
    async with connect(cluster, LEAVER) as leaver, connect(cluster, RECEIVER) as receiver:
        await leaver.create_queue("grants", StatusRetentionSeconds=600)
        task = await leaver.submit("grants", "x")
        calls = [method("grants", task) for method in (receiver.submit, receiver.cancel, receiver.status)]
        for call in [*calls, receiver.create_queue("new"), receiver.counts("none"), worker_of("grants").run(receiver)]:
            with pytest.raises(ClientError, match="PERMISSION_DENIED"):
                await call
        running = asyncio.create_task(worker_of("grants").run(leaver))
        assert (await leaver.wait("grants", task)).attempts == 1
        write_keys(cluster.data_dir, ADMIN, RECEIVER, SINGLE, SLOW, CONSUMER, READER)
        with pytest.raises(ClientError, match=r"UNAUTHENTICATED.*revoked"):
            await running


async def test_a_workers_stream_ends_when_its_key_expires(cluster: LocalCluster) -> None:
    path, key = cluster.data_dir / "keys.json", ("guest", "g" * 40)
    records = json.loads(path.read_text())
    guest = records[0] | {"access_key_id": key[0], "secret": key[1]}
    path.write_text(json.dumps([*records, guest]))
    async with connect(cluster, key) as client:
        async with asyncio.timeout(30):
            while isinstance(  # noqa: ASYNC110
                (await asyncio.gather(client.create_queue("ends"), return_exceptions=True))[0], ClientError
            ):
                await asyncio.sleep(0.1)
        running = asyncio.create_task(worker_of("ends").run(client))
        path.write_text(json.dumps([*records, guest | {"expires_ms": int(time.time() * 1000) + 5_000}]))
        with pytest.raises(ClientError, match=r"UNAUTHENTICATED.*key has expired"):
            await running


async def test_a_key_that_cannot_make_a_dead_letter_queue_takes_no_task(cluster: LocalCluster) -> None:
    async with connect(cluster, ADMIN) as admin:
        for key in (CONSUMER, READER):
            await admin.create_queue(queue := key[0])
            await admin.create_queue("failed")
            await admin.submit(queue, "x")
            async with connect(cluster, key) as client:
                for remedy in ({"RedrivePolicy": redrive_policy("failed", 3)}, {"OnDeadline": "dead-letter"}):
                    with pytest.raises(ClientError, match=r"would drop.*OnDeadline.*--declare.*dead_letters=False"):
                        await worker_of(queue).run(client)
                    assert await admin.counts(queue) == (1, 0, 0)
                    await admin.set_attributes(queue, **remedy)
                running = asyncio.create_task(worker_of(queue).run(client))
                async with asyncio.timeout(30):
                    while any(await admin.counts(queue)):  # noqa: ASYNC110
                        await asyncio.sleep(0.05)
                running.cancel()
                await asyncio.wait([running])


async def test_a_throttled_submission_goes_on_where_it_stopped(cluster: LocalCluster) -> None:
    async with connect(cluster, SLOW) as slow, connect(cluster, ADMIN) as admin:
        await admin.create_queue("slow")
        assert len(set(await slow.submit_many("slow", map(NewTask, range(50))))) == 50
        assert await admin.counts("slow") == (50, 0, 0)
        stream = admin.managers.choose().channel.unary_stream(
            "/xds.service.orca.v3.OpenRcaService/StreamCoreMetrics", response_deserializer=LoadReport.FromString
        )(b"")
        while not (load := await stream.read()).rps_fractional:
            await admin.counts("slow")
        assert load.cpu_utilization > 0
    wait_for(lambda: "RESOURCE_EXHAUSTED" in cluster.log_path("manager-one").read_text(), 30)


async def test_a_worker_over_its_limit_can_reconnect_and_keep_its_task(cluster: LocalCluster) -> None:
    async with connect(cluster, SLOW) as slow, connect(cluster, ADMIN) as admin:
        await admin.create_queue("q")
        await admin.submit("q", "x")
        task = await take(admin)
        assert [await report(slow, task, working={}) for _ in range(10)] == [OK] * 10


async def test_a_call_without_a_request_counts_as_a_connection(cluster: LocalCluster) -> None:
    async with connect(cluster, SINGLE) as client:
        work = client.managers.choose().methods["Work"]
        calls = [work(metadata=client.managers.metadata()) for _ in range(2)]
        codes = asyncio.as_completed([call.code() for call in calls])
        assert await next(codes) is grpc.StatusCode.RESOURCE_EXHAUSTED
    await next(codes)


async def test_a_page_sees_only_what_its_token_names(cluster: LocalCluster) -> None:
    async def told(path: str, token: str) -> list[str]:
        page = await http.ws_connect(f"/v1/queues/{path}", protocols=["shadowq.v1", token], ssl=tls)
        return [one.json().get("error") or one.json()["state"] async for one in page]

    def new_socket(address: Any) -> socket.socket:
        sockets.append(socket.socket(*address[:3]))
        return sockets[-1]

    sockets, connector = [], aiohttp.TCPConnector(socket_factory=new_socket)
    tls, url = ssl.create_default_context(cafile=cluster.data_dir / "ca.crt"), cluster.addresses("websocket")["one"]
    async with connect(cluster, ADMIN) as client, aiohttp.ClientSession(f"https://{url}", connector=connector) as http:
        await client.create_queue("w", StatusRetentionSeconds=600)
        await client.submit("w", "x", name="mine")
        assert await told("w?task=mine", watch_token(ADMIN, "w", ["mine"], seconds=5)) == ["waiting", "UNAUTHENTICATED"]
        for path in ("w", "w?task=mine&task=other", "q?task=mine", "w?task=mine&group=g"):
            assert await told(path, watch_token(ADMIN, "w", ["mine"])) == ["PERMISSION_DENIED"]
        assert await told("w", watch_token(RECEIVER, "w")) == ["PERMISSION_DENIED"]
        with pytest.raises(aiohttp.WSServerHandshakeError, match="401"):
            await told("w", "nonsense")
    # TLS takes a round trip to close. A socket that outlives the loop would fail a later test with a warning
    await until(lambda: all(one.fileno() < 0 for one in sockets))


async def test_one_trace_from_sender_to_worker(
    cluster: LocalCluster, spans: Receiver, monkeypatch: pytest.MonkeyPatch
) -> None:
    provider = TracerProvider(resource=Resource({"service.instance.id": "app"}))
    provider.add_span_processor(SimpleSpanProcessor(OTLPSpanExporter(spans.url + "/v1/traces")))
    monkeypatch.setattr(trace, "get_tracer", provider.get_tracer)
    async with connect(cluster, ADMIN) as client:
        await client.create_queue("t", StatusRetentionSeconds=600)
        task = await client.submit("t", "x")
        await worker_of("t").drain(client)
        trace_id = (await client.status("t", task)).result.split("-")[1]
    provider.shutdown()

    def is_whole() -> bool:
        paths = [path for path in spans.paths(trace_id) if path.startswith("send t@app > Submit@manager-one > ")]
        ends = "process t@app", "deliver@manager-one", "@node-one"
        return all(any(path.endswith(end) for path in paths) for end in ends)

    wait_for(is_whole, 30)


async def test_a_renewed_certificate_is_served(cluster: LocalCluster) -> None:
    make_certificate(cluster.data_dir, "IP:127.0.0.1")
    async with connect(cluster, ADMIN) as client:
        await client.create_queue("renewed")
