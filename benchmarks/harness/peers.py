"""Other replicated queues: NATS JetStream and RabbitMQ quorum queues, each with its usual asyncio client."""

from __future__ import annotations

import asyncio
import itertools
import json
import logging
import os
import shutil
import socket
import ssl
from contextlib import AsyncExitStack
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from benchmarks.harness.credentials import Credentials
from benchmarks.harness.measuring import run_concurrently
from benchmarks.harness.spawning import HOST, Absent, Spawned, group, installed_program, spawn, wait_for, wait_for_port
from benchmarks.harness.systems import FEW_QUEUES_MAX, REPLICAS, Caller
from benchmarks.harness.traffic import Regions
from shadowq.protocol.limits import BATCH_MESSAGES_MAX
from shadowq_tools.local_cluster.ports import free_ports


class ReplicatedPeer(Spawned):
    sends_only = False
    slow = False
    has_fifo = False
    queues_max = 1_000
    depth_max = 1_000_000
    note = ""
    url = ""
    """The client's server. It leads every queue."""
    _numbers = itertools.count(1)

    def __init__(self, *, tls: bool = False) -> None:
        super().__init__()
        self._has_tls = tls
        self._client_tls: ssl.SSLContext | None = None
        if tls:
            self.note += "; TLS for clients, mutual TLS on links"

    def _certify(self, folder: Path) -> Credentials | None:
        if not self._has_tls:
            return None
        files = Credentials(folder)
        self._client_tls = files.client_tls
        return files

    def roles(self) -> dict[str, int]:
        return {}


# --- NATS JetStream ------------------------------------------------------------------------------------------------

NATS_CONFIG = """
server_name: bench{number}
listen: {host}:{port}
max_payload: 8MB
jetstream {{ store_dir: "{store}", sync_interval: always }}
{tls}
cluster {{
    name: bench, listen: {host}:{route}, routes: [{routes}]
    {tls}
}}
"""
NATS_TLS = 'tls {{ cert_file: "{files.certificate}", key_file: "{files.key}", ca_file: "{files.ca}" }}'
"""On routes, NATS always verifies both ends."""
NATS_CONSUMER = "taker"
STREAMS_AT_ONCE = 16
NATS_CALL_SECONDS_MAX = 30.0
NATS_REQUEST_SECONDS_MAX = 2.0
"""A request during an election gets no answer, and is retried."""


class NatsCaller:
    def __init__(self, context: Any, subject: str, pull: Any) -> None:
        self._context = context
        self._subject = subject
        self._pull = pull

    async def send(self, count: int, body: str) -> None:
        data = body.encode()
        if count == 1:
            await self._context.publish(self._subject, data)
        else:
            await asyncio.gather(*(self._context.publish(self._subject, data) for _ in range(count)))

    async def take(self, count: int) -> int:
        return await self.delete(await self.receive(count))

    async def receive(self, count: int, wait_s: int = 1) -> list[Any]:
        try:
            return list(await self._pull.fetch(count, timeout=wait_s))
        except TimeoutError:
            return []

    async def delete(self, messages: list[Any]) -> int:
        if len(messages) == 1:
            await messages[0].ack_sync(NATS_CALL_SECONDS_MAX)
        else:
            await asyncio.gather(*(message.ack_sync(NATS_CALL_SECONDS_MAX) for message in messages))
        return len(messages)

    async def stop_consuming(self) -> None:
        """A pull consumer gets messages only on request."""


class Nats(ReplicatedPeer):
    name = "NATS R3"
    leader = "bench0"
    """The name of the server at ``url``."""
    note = "JetStream work-queue stream, R3, sync_interval always, confirmed acks; a batch is ten calls at once"

    async def start(self, folder: Path) -> None:
        program = installed_program("nats-server")
        if find_spec("nats") is None:
            raise Absent("nats-py is not installed: make bench installs it")
        if program is None:
            raise Absent("nats-server is not installed: make bench installs it")
        files = self._certify(folder)
        ports = free_ports(2 * REPLICAS)
        clients, routes = ports[:REPLICAS], ports[REPLICAS:]
        for number, (port, route) in enumerate(zip(clients, routes, strict=True)):
            config = folder / f"nats-{number}.conf"
            config.write_text(
                NATS_CONFIG.format(
                    number=number,
                    host=HOST,
                    port=port,
                    route=route,
                    tls=NATS_TLS.format(files=files) if files else "",
                    store=folder / f"nats-{number}",
                    routes=", ".join(f"nats-route://{HOST}:{other}" for other in routes),
                ),
                encoding="utf-8",
            )
            self._processes.append(spawn([program, "-c", str(config)], folder / f"nats-{number}.log"))
        self.url = f"nats://{HOST}:{clients[0]}"
        await wait_for_port(clients[0], self.name)
        await wait_for(self._try, self.name)

    async def _try(self) -> None:
        async with AsyncExitStack() as stack:
            await self.open(stack, 1)

    def regions(self) -> Regions:
        return {str(process.pid): group([process]) for process in self._processes}

    async def open(self, stack: AsyncExitStack, callers: int, queues: int = 1, *, fifo: bool = False) -> list[Caller]:
        import nats  # noqa: PLC0415 - a bench-only dependency

        assert not fifo
        connection = await nats.connect(self.url, max_reconnect_attempts=2, tls=self._client_tls)
        stack.push_async_callback(connection.close)
        context = connection.jetstream(timeout=NATS_CALL_SECONDS_MAX)
        on_each: list[list[Caller]] = []

        async def add_stream() -> None:
            name = f"BENCH{next(self._numbers)}"
            stream = {
                "name": name,
                "subjects": [name],
                "num_replicas": REPLICAS,
                "retention": "workqueue",
                "storage": "file",
            }
            await wait_for(lambda: ask_nats(connection, f"STREAM.CREATE.{name}", stream), name)
            if queues <= FEW_QUEUES_MAX:
                stack.push_async_callback(context.delete_stream, name)
            await wait_for(lambda: self._require_leader(connection, "STREAM", name), name)
            await context.add_consumer(name, durable_name=NATS_CONSUMER, ack_wait=3600, max_ack_pending=100_000)
            await wait_for(lambda: self._require_leader(connection, "CONSUMER", f"{name}.{NATS_CONSUMER}"), name)
            pulls = [await context.pull_subscribe_bind(NATS_CONSUMER, name) for _ in range(-(-callers // queues))]
            on_each.append([NatsCaller(context, name, pull) for pull in pulls])

        await run_concurrently(STREAMS_AT_ONCE, add_stream, calls=queues)
        return [caller for turn in zip(*on_each, strict=True) for caller in turn]

    async def _require_leader(self, connection: Any, kind: str, name: str) -> None:
        """A stream and its consumer are two Raft groups. If another server leads this one, it is asked to hand over."""
        leader = (await ask_nats(connection, f"{kind}.INFO.{name}"))["cluster"]["leader"]
        if leader != self.leader:
            await ask_nats(connection, f"{kind}.LEADER.STEPDOWN.{name}", {"placement": {"preferred": self.leader}})
            raise RuntimeError(f"the leader is {leader}")


async def ask_nats(connection: Any, subject: str, request: object = None) -> Any:
    body = b"" if request is None else json.dumps(request).encode()
    answer = json.loads((await connection.request(f"$JS.API.{subject}", body, timeout=NATS_REQUEST_SECONDS_MAX)).data)
    if "error" in answer:
        raise RuntimeError(f"{subject}: {answer['error']}")
    return answer


# --- RabbitMQ ------------------------------------------------------------------------------------------------------

RABBIT_BIN = Path("/usr/lib/rabbitmq/bin")
RABBIT_CONFIG = """
loopback_users = none
listeners.{transport}.default = {host}:{port}
cluster_formation.peer_discovery_backend = classic_config
{nodes}
log.console.level = warning
disk_free_limit.absolute = 50MB
"""
RABBIT_TLS = """
listeners.tcp = none
ssl_options.cacertfile = {files.ca}
ssl_options.certfile = {files.certificate}
ssl_options.keyfile = {files.key}
"""


def erlang_tls(files: Credentials) -> str:
    """Erlang's arguments for mutual TLS between nodes. Their certificate must have the host of their names."""
    config = files.certificate.with_suffix(".links")
    both = f'{{cacertfile, "{files.ca}"}}, {{certfile, "{files.certificate}"}}, {{keyfile, "{files.key}"}}'
    both += ", {verify, verify_peer}"
    server = f"{both}, {{fail_if_no_peer_cert, true}}"
    config.write_text(f"[{{server, [{server}]}}, {{client, [{both}]}}].", encoding="utf-8")
    return f"-proto_dist inet_tls -ssl_dist_optfile {config}"


def rabbit_prefetch(callers: int) -> int:
    """Each caller may hold a full batch, as on the other systems."""
    return max(2, callers) * BATCH_MESSAGES_MAX


class RabbitCaller:
    """Consumes only from a ``take`` until ``stop_consuming``, so that a measurement of sends has no receives."""

    def __init__(self, channel: Any, queue: Any) -> None:
        import aio_pika  # noqa: PLC0415 - a bench-only dependency

        self._message = aio_pika.Message
        self._persistent = aio_pika.DeliveryMode.PERSISTENT
        self._exchange = channel.default_exchange
        self._queue = queue
        self._arrived: asyncio.Queue[Any] = asyncio.Queue()
        self._consuming = False
        self._tag = ""

    async def _publish(self, data: bytes) -> None:
        await self._exchange.publish(self._message(data, delivery_mode=self._persistent), routing_key=self._queue.name)

    async def send(self, count: int, body: str) -> None:
        data = body.encode()
        if count == 1:
            await self._publish(data)
        else:
            await asyncio.gather(*(self._publish(data) for _ in range(count)))

    async def take(self, count: int) -> int:
        return await self.delete(await self.receive(count))

    async def receive(self, count: int, wait_s: int = 1) -> list[Any]:
        if not self._consuming:
            self._consuming = True
            self._tag = await self._queue.consume(self._arrived.put)
        try:
            messages = [await asyncio.wait_for(self._arrived.get(), wait_s)]
        except TimeoutError:
            return []
        while len(messages) < count and not self._arrived.empty():
            messages.append(self._arrived.get_nowait())
        return messages

    async def delete(self, messages: list[Any]) -> int:
        """AMQP 0-9-1 has no answer to an ack."""
        for message in messages:
            await message.ack()
        return len(messages)

    async def stop_consuming(self) -> None:
        if self._consuming:
            self._consuming = False
            await self._queue.cancel(self._tag)


class Rabbit(ReplicatedPeer):
    name = "RabbitMQ quorum"
    note = (
        "quorum queue on three nodes, publisher confirms, persistent; a batch is ten publishes at once; the consumer"
        " prefetches; acks of consumers are not confirmed (ShadowQ confirms deletes)"
    )

    async def start(self, folder: Path) -> None:
        if find_spec("aio_pika") is None:
            raise Absent("aio-pika is not installed: make bench installs it")
        server, epmd = RABBIT_BIN / "rabbitmq-server", shutil.which("epmd")
        if not server.exists() or epmd is None:
            raise Absent("rabbitmq-server is not installed: apt-get install rabbitmq-server")
        logging.getLogger("aiormq").setLevel(logging.ERROR)  # it warns for each deleted queue
        home = folder / "rabbit"
        home.mkdir()
        (home / ".erlang.cookie").write_text("benchmark", encoding="ascii")
        (home / ".erlang.cookie").chmod(0o400)
        (home / "plugins").write_text("[].", encoding="ascii")
        host = socket.gethostname().split(".")[0]
        names = [f"bench{number}-{os.getpid()}@{host}" for number in range(REPLICAS)]
        files = self._certify(folder)
        links = erlang_tls(Credentials(home, host)) if files else ""
        template, transport = (RABBIT_CONFIG + RABBIT_TLS, "ssl") if files else (RABBIT_CONFIG, "tcp")
        mapper, *ports = free_ports(1 + 2 * REPLICAS)
        self._processes.append(spawn([epmd, "-port", str(mapper), "-address", HOST], home / "epmd.log"))
        await wait_for_port(mapper, "epmd")
        for number, name in enumerate(names):
            config = home / f"{number}.conf"
            nodes = "\n".join(f"cluster_formation.classic_config.nodes.{i} = {item}" for i, item in enumerate(names, 1))
            text = template.format(transport=transport, host=HOST, port=ports[number], nodes=nodes, files=files)
            config.write_text(text, encoding="utf-8")
            environment = {
                "HOME": str(home),
                "ERL_EPMD_PORT": str(mapper),
                "RABBITMQ_NODENAME": name,
                "RABBITMQ_DIST_PORT": str(ports[REPLICAS + number]),
                "RABBITMQ_MNESIA_BASE": str(home / "data"),
                "RABBITMQ_LOG_BASE": str(home / "log"),
                "RABBITMQ_PID_FILE": str(home / f"{number}.pid"),
                "RABBITMQ_ENABLED_PLUGINS_FILE": str(home / "plugins"),
                "RABBITMQ_CONFIG_FILE": str(config),
                # idle schedulers must not use CPU time that other systems need
                "RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS": f"+sbwt none +sbwtdcpu none +sbwtdio none {links}",
            }
            self._processes.append(spawn([str(server)], folder / f"rabbit-{number}.log", environment))
        self.url = f"{'amqps' if files else 'amqp'}://guest:guest@{HOST}:{ports[0]}/"
        for port in ports[:REPLICAS]:
            await wait_for_port(port, self.name)
        for name in names:  # a node that reaches no other serves alone, and its queues get one replica
            if names[0] not in (home / "data" / name / "cluster_nodes.config").read_text(encoding="utf-8"):
                raise Absent(f"{name} has not joined RabbitMQ's cluster: see its log, with --keep")
        await wait_for(self._try, self.name)

    async def _try(self) -> None:
        async with AsyncExitStack() as stack:
            callers = await self.open(stack, 1)
            await callers[0].send(1, "x")

    def regions(self) -> Regions:
        """All processes but the first: this is epmd, which only maps names to ports."""
        return {str(process.pid): group([process]) for process in self._processes[1:]}

    async def open(self, stack: AsyncExitStack, callers: int, queues: int = 1, *, fifo: bool = False) -> list[Caller]:
        import aio_pika  # noqa: PLC0415 - a bench-only dependency

        assert not fifo
        connection = await aio_pika.connect(self.url, ssl_context=self._client_tls)
        stack.push_async_callback(connection.close)
        channel = await connection.channel()
        await channel.set_qos(prefetch_count=rabbit_prefetch(callers))
        arguments: dict[str, Any] = {"x-queue-type": "quorum", "x-quorum-initial-group-size": REPLICAS}
        on_each: list[Caller] = []
        for _ in range(queues):
            queue = await channel.declare_queue(f"bench-{next(self._numbers)}", durable=True, arguments=arguments)
            if queues <= FEW_QUEUES_MAX:
                stack.push_async_callback(queue.delete, if_unused=False, if_empty=False)
            on_each.append(RabbitCaller(channel, queue))
        return on_each * -(-callers // queues)
