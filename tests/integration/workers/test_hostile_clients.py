"""What strangers and slow workers can do to a gRPC server."""

from __future__ import annotations

import asyncio
import gc
import tracemalloc
from collections.abc import AsyncIterator
from contextlib import closing
from unittest.mock import Mock

import grpc
import pytest
from grpc_health.v1.health_pb2 import HealthCheckRequest, HealthCheckResponse
from grpc_health.v1.health_pb2_grpc import HealthStub

from distribution_manager.access.principals import Principal
from distribution_manager.frontends.calls.callers import Caller, Gate
from distribution_manager.frontends.calls.errors import CallError
from distribution_manager.frontends.grpc import open_services, work_stream
from distribution_manager.frontends.grpc.decoding import FIELDS_MAX, decode_request
from distribution_manager.frontends.grpc.flow_control import RECEIVES_MAX
from distribution_manager.frontends.grpc.server import OPTIONS, GrpcServer
from distribution_manager.service.errors import NoSuchQueueError
from distribution_manager.service.queue_service import QueueService
from shadowq import Client, ClientError, v1
from shadowq.protocol.addresses import Address
from shadowq.protocol.commands import Content
from shadowq.protocol.limits import MESSAGE_ATTRIBUTES_MAX
from shadowq.protocol.task_options import DEPENDENCIES_MAX
from shadowq.v1 import SUBMIT_MAX
from shadowq.v1 import tasks_pb2 as pb
from shadowq_dev.clusters import Clusters
from shadowq_dev.settings import Settings
from shadowq_dev.testing import ShadowQ
from tests.integration.workers.raw_client import RawClient, framed
from tests.waiting import until

CHECK, WATCH = (f"/{open_services.HEALTH}/{method}" for method in ("Check", "Watch"))
GREETING = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + bytes.fromhex("000000 04 00 00000000  000000 04 01 00000000")
"""HTTP/2's preface, empty settings, and the acknowledgement of the server's."""


def is_serving(shadowq: ShadowQ, service: str = "") -> bool:
    with grpc.insecure_channel(shadowq.grpc) as channel:
        return HealthStub(channel).Check(HealthCheckRequest(service=service)).status == HealthCheckResponse.SERVING


def test_nonsense_is_refused_and_ends_no_server(shadowq: ShadowQ) -> None:
    with RawClient(shadowq.grpc) as stranger:
        for path, data in [("/\xff", b""), (CHECK, b""), (CHECK, framed(b"\xff")), (WATCH, 2 * framed(b""))]:
            stranger.wait_for_end(stranger.call(path, data))
    for service, code in [("x" * 2000, "INVALID_ARGUMENT"), ("other", "NOT_FOUND")]:
        with pytest.raises(grpc.RpcError, match=code):
            is_serving(shadowq, service)
    assert is_serving(shadowq)


@pytest.mark.parametrize("data", [b"", b"\xc1", b"\x91" * 100_000, b"\xdf\xff\xff\xff\xff"], ids=len)
async def test_nonsense_from_a_relay_is_refused(client: Client, data: bytes) -> None:
    with pytest.raises(ClientError, match="INVALID_ARGUMENT: This is no request of a relay"):
        await client._relay(data)


def test_strangers_that_do_not_read_are_few_and_delay_no_check_or_stop(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(open_services, "CALLS_MAX", 3)
    shadowq = ShadowQ()
    with RawClient(shadowq.grpc) as stranger, shadowq:
        for path in (WATCH, CHECK):
            assert is_serving(shadowq)
            for _ in range(3 + 1):
                stranger.wait_for_answer(stranger.call(path, framed(b"")))
            stranger.wait_for_end(stranger.call(path, framed(b"")))
        assert len(stranger.ended) == 2
        with grpc.insecure_channel(shadowq.grpc) as channel:
            health, request = HealthStub(channel), HealthCheckRequest()
            answers = [health.Check(request), next(health.Watch(request))]
        assert [one.status for one in answers] == [HealthCheckResponse.SERVING] * 2


@pytest.mark.parametrize("greeting", [b"", GREETING], ids=["silent", "idle"])
async def test_connections_without_calls_lose_their_places(monkeypatch: pytest.MonkeyPatch, greeting: bytes) -> None:
    monkeypatch.setitem(OPTIONS, "grpc.max_connection_idle_ms" if greeting else "grpc.server_handshake_timeout_ms", 500)
    server = GrpcServer(Mock(), 2)
    port = await server.start(Address("127.0.0.1", 0))
    try:
        for reader, writer in [await asyncio.open_connection("127.0.0.1", port) for _ in range(2)]:
            with closing(writer):
                writer.write(greeting)
                await asyncio.wait_for(reader.read(), 60)
        async with grpc.aio.insecure_channel(f"127.0.0.1:{port}") as channel:
            answer = await HealthStub(channel).Check(HealthCheckRequest(), wait_for_ready=True, timeout=30)
        assert answer.status == HealthCheckResponse.SERVING
    finally:
        await server.shutdown(0)


def test_unfinished_requests_give_way(shadowq: ShadowQ) -> None:
    with RawClient(shadowq.grpc) as stranger:
        for _ in range(open_services.UNFINISHED_MAX + 20):
            stranger.call(WATCH, framed(b""), end=False)
        while len(stranger.ended) < 20:
            stranger.read()
        assert is_serving(shadowq)


async def test_a_refused_request_is_freed_without_the_garbage_collector(client: Client) -> None:
    body = "\0" * 10**6
    gc.disable()
    tracemalloc.start()
    try:
        for _ in range(10):
            with pytest.raises(ClientError, match="INVALID_ARGUMENT"):
                await client.submit("q", body)
        held = tracemalloc.take_snapshot().filter_traces([tracemalloc.Filter(True, "*/frontends/*")])
    finally:
        tracemalloc.stop()
        gc.enable()
    assert sum(trace.size for trace in held.traces) < 3 * len(body)


@pytest.fixture
async def caller() -> AsyncIterator[Caller]:
    """The queue "q" has ten tasks, of which two fill a response."""
    clusters, anyone = Clusters(Settings(), pytest.fail), Principal("anyone")
    await clusters.start()
    queue = await clusters.default.queues.create_queue("q", {}, {})
    for _ in range(10):
        await clusters.default.queues.send(queue, [Content("x" * 2**20)], anyone)
    yield Caller(Gate(clusters.default.queues, anyone), "", "")
    await clusters.stop()


async def test_answers_overtake_tasks(caller: Caller) -> None:
    requests, calls, responses = asyncio.Queue(), [], []
    caller.gate.observe = lambda action, *_: calls.append(action)

    async def write(response: pb.WorkResponse) -> None:
        if response.tasks and not responses:
            requests.put_nowait(
                pb.WorkRequest(reports=[{"queue": "q", "receipt": response.tasks[0].receipt, "done": {}}])
            )
            requests.put_nowait(None)
            await until(lambda: "DeleteMessage" in calls)
        if response.tasks or response.answers:
            responses.append(len(response.answers))

    await work_stream.WorkStream(caller, requests.get, write).run(pb.WorkRequest(queues={"q": 1}, more=10))
    assert responses == [0, 1, 0, 0, 0]


async def test_reports_that_wait_hold_few_requests(caller: Caller) -> None:
    request, reads = pb.WorkRequest(reports=[{"queue": "q", "done": {"result": "x" * 2**20}}]), []

    async def read() -> pb.WorkRequest | None:
        assert caller.gate.open is not None
        if not reads:
            caller.gate.open.clear()
            asyncio.get_running_loop().call_soon(caller.gate.open.set)
        reads.append(caller.gate.open.is_set())
        return request if len(reads) < 10 else None

    caller.gate.open = asyncio.Event()
    caller.gate.open.set()
    await work_stream.WorkStream(caller, read, lambda _: asyncio.sleep(0)).run(pb.WorkRequest(queues={"q": 1}))
    assert reads == [False] * 4 + [True] * 6


def test_fields_are_counted_before_a_request_is_decoded() -> None:
    texts = {f"k{number}": "v" for number in range(MESSAGE_ATTRIBUTES_MAX)}
    task = pb.NewTask(body="\x12\0" * 1_000, metadata=texts, after=["a"] * DEPENDENCIES_MAX, delay={"seconds": -1})
    fullest = pb.SubmitRequest(queue="q", tasks=[task] * SUBMIT_MAX)
    assert decode_request(pb.SubmitRequest, fullest.SerializeToString()) == fullest
    for tasks in ([{}] * (FIELDS_MAX + 1), [{"after": [""] * FIELDS_MAX}]):
        with pytest.raises(CallError, match=f"at most {FIELDS_MAX} fields"):
            decode_request(pb.SubmitRequest, pb.SubmitRequest(tasks=tasks).SerializeToString())
    for nonsense in (b"\xff" * 50_000, fullest.SerializeToString()[:-1]):
        with pytest.raises(CallError, match="is not a valid shadowq"):
            decode_request(pb.SubmitRequest, nonsense)


async def test_a_slow_worker_gets_no_task_whose_lease_has_ended(
    caller: Caller, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(work_stream, "DROP_INTERVAL_S", 0.05)
    tasks = []

    async def write(response: pb.WorkResponse) -> None:
        tasks.extend(response.tasks)
        await until(lambda: not stream._unsent)

    stream = work_stream.WorkStream(caller, asyncio.Queue().get, write)
    with pytest.raises(CallError, match="three heartbeats"):
        await stream.run(pb.WorkRequest(queues={"q": 1}, more=10, heartbeat={"nanos": 500_000_000}))
    assert len(tasks) <= 2


def test_each_number_of_a_packed_list_counts_as_a_field() -> None:
    def recalls(streams: int, queues: int, gaps: int) -> bytes:
        unseen = {f"q{number}": pb.Unseen(first=2**40, gaps=range(2**30, 2**30 + gaps)) for number in range(queues)}
        return pb.WorkRequest(recalls=[{"stream": "s", "queues": unseen}] * streams).SerializeToString()

    decode_request(pb.WorkRequest, recalls(v1.RECALLS_MAX, v1.QUEUES_MAX, RECEIVES_MAX))
    with pytest.raises(CallError, match=f"at most {FIELDS_MAX} fields"):
        decode_request(pb.WorkRequest, recalls(1, 1, FIELDS_MAX))


async def test_few_receives_are_recalled_at_once_even_if_some_fail(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    begun = under_way = most = 0

    async def receive(*_: object, **__: object) -> list[object]:
        nonlocal begun, under_way, most
        if (begun := begun + 1) % RECEIVES_MAX == 1:
            raise NoSuchQueueError("q")
        most = max(most, under_way := under_way + 1)
        for _turn in range(20):
            await asyncio.sleep(0)
        under_way -= 1
        return []

    names = [f"q{number}" for number in range(5)]
    for name in names:
        await client.create_queue(name)
    monkeypatch.setattr(QueueService, "receive", receive)
    unseen = {name: pb.Unseen(first=1) for name in names}
    recalls = [{"stream": f"s{number}", "asked": 2**32 - 1, "queues": unseen} for number in range(v1.RECALLS_MAX)]
    call = client.managers.choose().methods["Work"]()
    await call.write(pb.WorkRequest(stop=True, recalls=recalls))
    while not (await call.read()).stopped:
        pass
    call.cancel()
    assert begun == v1.RECALLS_MAX * len(names) * RECEIVES_MAX
    assert most <= work_stream.SEARCHES_MAX * RECEIVES_MAX
