"""NATS JetStream and RabbitMQ in the three regions, with their default timeouts."""

from __future__ import annotations

import asyncio
import importlib.metadata
import json
import logging
import os
import shutil
import subprocess
from collections.abc import Awaitable, Callable, Mapping
from operator import methodcaller
from typing import Any

from benchmarks.harness.credentials import Credentials
from benchmarks.harness.network import ADDRESS, REGIONS, Processes
from benchmarks.harness.network_cluster import LAG_ENTRIES_MAX, NotYet
from benchmarks.harness.peers import NATS_CONFIG, NATS_TLS, RABBIT_BIN, RABBIT_CONFIG, RABBIT_TLS, erlang_tls
from benchmarks.harness.spawning import Absent, installed_program, wait_for

NATS_PORT, NATS_ROUTE_PORT, AMQP_PORT, EPMD_PORT = 4222, 6222, 5672, 4369
CONSUMER = "taker"
COMMAND_TIMEOUT_S = 60.0


def _require(package: str) -> None:
    try:
        importlib.metadata.version(package)
    except importlib.metadata.PackageNotFoundError:
        raise Absent(f"{package} is not installed: make bench-failover installs it") from None


class Nats:
    name = "NATS R3"
    client = "nats"
    fault_s = 15.0
    credentials: Credentials | None = None
    """If set before the start, clients use TLS, and routes mutual TLS."""

    def __init__(self, processes: Processes) -> None:
        _require("nats-py")
        self._program = installed_program("nats-server")
        if self._program is None:
            raise Absent("nats-server is not installed: make bench-failover installs it")
        self._processes = processes
        self._queues: Mapping[str, str] = {}
        version = subprocess.check_output([self._program, "--version"], text=True).split()[-1]
        self.name = f"NATS {version.removeprefix('v')} R3"

    def start(self, region: str) -> None:
        routes = ", ".join(f"nats-route://{ADDRESS[other]}:{NATS_ROUTE_PORT}" for other in REGIONS)
        store = self._processes.folder / f"nats-{region}"
        settings = {"host": ADDRESS[region], "port": NATS_PORT, "route": NATS_ROUTE_PORT, "routes": routes}
        config = store.with_suffix(".conf")
        tls = NATS_TLS.format(files=self.credentials.of_host(ADDRESS[region])) if self.credentials else ""
        config.write_text(NATS_CONFIG.format(number=region, store=store, tls=tls, **settings), encoding="utf-8")
        self._processes.start(region, "nats", [self._program, "-c", config])

    def require_whole(self) -> None:
        for region in REGIONS:
            self._ask(region, "INFO")
        for subject, _ in self._groups():
            self._leader(subject)

    def create(self, queues: Mapping[str, str]) -> None:
        for name in queues:
            stream = {"name": name, "subjects": [name], "num_replicas": 3, "retention": "workqueue", "storage": "file"}
            self._ask("b", f"STREAM.CREATE.{name}", stream)
            consumer = {"stream_name": name, "config": {"durable_name": CONSUMER, "ack_policy": "explicit"}}
            self._ask("b", f"CONSUMER.DURABLE.CREATE.{name}.{CONSUMER}", consumer)
        self._queues = queues

    def require_leaders(self) -> None:
        for subject, home in self._groups():
            if (leader := self._leader(subject)) != f"bench{home}":
                self._ask("b", subject.format("LEADER.STEPDOWN"), {"placement": {"preferred": f"bench{home}"}})
                raise NotYet(f"{subject.format('LEADER')} is {leader}")

    def _groups(self) -> list[tuple[str, str]]:
        """A stream and its consumer are two Raft groups. For each: the pattern of its requests, and its region."""
        streams = [(f"STREAM.{{}}.{name}", home) for name, home in self._queues.items()]
        return streams + [(f"CONSUMER.{{}}.{name}.{CONSUMER}", home) for name, home in self._queues.items()]

    def _leader(self, subject: str) -> str:
        group = self._ask("b", subject.format("INFO"))["cluster"]
        # under a steady load, a far replica is never "current". "active": nanoseconds since it was heard
        heard = [one for one in group["replicas"] if one["current"] or 0 < one["active"] < 1e9]
        followers = [one for one in heard if one.get("lag", 0) <= LAG_ENTRIES_MAX]
        if len(followers) != len(REGIONS) - 1:
            raise NotYet(f"not all replicas are current: {group}")
        return str(group["leader"])

    async def _connect(self, region: str) -> Any:
        import nats  # noqa: PLC0415 - a bench-only dependency

        async def ignore(_: Exception) -> None:
            """The library would log each failed attempt to connect."""

        tls = self.credentials.client_tls if self.credentials else None
        return await nats.connect(f"nats://{ADDRESS[region]}:{NATS_PORT}", error_cb=ignore, tls=tls)

    def _ask(self, region: str, subject: str, request: object = None) -> Any:
        async def ask() -> Any:
            async with asyncio.timeout(5), await self._connect(region) as connection:
                body = b"" if request is None else json.dumps(request).encode()
                return json.loads((await connection.request(f"$JS.API.{subject}", body, timeout=3)).data)

        if "error" in (answer := asyncio.run(ask())):
            raise NotYet(f"{subject}: {answer['error']}")
        return answer


class Rabbit:
    name = "RabbitMQ quorum"
    client = "rabbit"
    fault_s = 25.0
    credentials: Credentials | None = None
    """If set before the start, clients use TLS, and the links between nodes mutual TLS."""

    def __init__(self, processes: Processes) -> None:
        _require("aio-pika")
        if not (RABBIT_BIN / "rabbitmq-server").exists() or shutil.which("epmd") is None:
            raise Absent("rabbitmq-server is not installed: apt-get install rabbitmq-server")
        self._processes = processes
        self._queues: Mapping[str, str] = {}
        self._home = processes.folder
        logging.getLogger("aiormq").setLevel(logging.CRITICAL)  # it logs each attempt to reach a node that starts
        (self._home / ".erlang.cookie").touch(0o600)
        (self._home / ".erlang.cookie").write_text("benchmark", encoding="ascii")
        (self._home / "plugins").write_text("[].", encoding="ascii")
        hosts = (f'{{host, {{{ADDRESS[one].replace(".", ",")}}}, ["{_host(one)}"]}}.\n' for one in REGIONS)
        (self._home / "inetrc").write_text("".join(hosts) + "{lookup, [file, native]}.\n", encoding="ascii")

    def start(self, region: str) -> None:
        nodes = (f"cluster_formation.classic_config.nodes.{n} = {_node(one)}" for n, one in enumerate(REGIONS, 1))
        files = self.credentials.of_host(ADDRESS[region]) if self.credentials else None
        template, transport = (RABBIT_CONFIG + RABBIT_TLS, "ssl") if files else (RABBIT_CONFIG, "tcp")
        config = template.format(
            transport=transport, host=ADDRESS[region], port=AMQP_PORT, nodes="\n".join(nodes), files=files
        )
        config += "cluster_formation.discovery_retry_limit = 1\n"  # the first node need not wait for the others
        (self._home / f"{region}.conf").write_text(config, encoding="utf-8")
        self._processes.start(region, "epmd", [shutil.which("epmd")])
        # A server that finds no epmd starts one as a daemon, which would outlive us.
        asyncio.run(wait_for(lambda: _connect(ADDRESS[region], EPMD_PORT), "epmd"))
        self._processes.start(region, "rabbit", [RABBIT_BIN / "rabbitmq-server"], self._environment(region))

    def require_whole(self) -> None:
        async def nothing(_: Any) -> None:
            """A node listens only when it has started."""

        for region in REGIONS:
            self._with_channel(region, nothing)
        running, version = self._evaluate("{length(rabbit_nodes:all_running()), rabbit_misc:version()}.").split(",")
        if running != "{3":
            raise NotYet("not all nodes are in the cluster")
        self.name = "RabbitMQ {} quorum".format(version.strip('"}'))

    def create(self, queues: Mapping[str, str]) -> None:
        arguments = {"x-queue-type": "quorum", "x-quorum-initial-group-size": len(REGIONS)}
        for name, home in queues.items():
            self._with_channel(home, methodcaller("declare_queue", name, durable=True, arguments=arguments))
        self._queues = queues

    def require_leaders(self) -> None:
        for name, home in self._queues.items():
            seen = self._evaluate(f"""
                Id = '%2F_{name}', Wanted = {{Id, '{_node(home)}'}},
                {{ok, Members, Leader}} = ra:members({{Id, node()}}),
                Leader =:= Wanted orelse ra:transfer_leadership(Leader, Wanted),
                Roles = [rpc:call(Node, ets, lookup_element, [ra_state, Id, 2]) || {{_, Node}} <- Members],
                {{Leader =:= Wanted, lists:sort(Roles)}}.
            """)
            if seen != "{true,[follower,follower,leader]}":
                raise NotYet(f"whether {name} is led from {home}, and its members: {seen}")

    def _evaluate(self, expression: str) -> str:
        """At the node of region b."""
        command = [str(RABBIT_BIN / "rabbitmqctl"), "--longnames", "eval", expression]
        environment = os.environ | self._environment("b")
        with self._processes.network.at("b"):
            done = subprocess.run(
                command, env=environment, capture_output=True, text=True, timeout=COMMAND_TIMEOUT_S, check=False
            )
        if done.returncode:
            raise NotYet(f"rabbitmqctl: {done.stdout} {done.stderr}")
        return "".join(done.stdout.split())

    async def _connect(self, region: str) -> Any:
        import aio_pika  # noqa: PLC0415 - a bench-only dependency

        if self.credentials is None:
            return await aio_pika.connect(amqp_url(region))
        url = amqp_url(region).replace("amqp:", "amqps:")
        return await aio_pika.connect(url, ssl_context=self.credentials.client_tls)

    def _with_channel(self, region: str, work: Callable[[Any], Awaitable[object]]) -> None:
        async def run() -> None:
            async with asyncio.timeout(COMMAND_TIMEOUT_S), await self._connect(region) as connection:
                await work(await connection.channel())

        asyncio.run(run())

    def _environment(self, region: str) -> dict[str, str]:
        links = erlang_tls(self.credentials.of_host(_host(region))) if self.credentials else ""
        return {
            "HOME": str(self._home),
            "ERL_INETRC": str(self._home / "inetrc"),
            "RUNNING_UNDER_SYSTEMD": "true",  # the start script replaces itself by the server
            "RABBITMQ_NODENAME": _node(region),
            "RABBITMQ_USE_LONGNAME": "true",
            "RABBITMQ_MNESIA_BASE": str(self._home / "data"),
            "RABBITMQ_LOG_BASE": str(self._home / "log"),
            "RABBITMQ_ENABLED_PLUGINS_FILE": str(self._home / "plugins"),
            "RABBITMQ_CONFIG_FILE": str(self._home / f"{region}.conf"),
            # The cores are shared, so idle schedulers must not spin.
            "RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS": f"+sbwt none +sbwtdcpu none +sbwtdio none {links}",
            "RABBITMQ_CTL_ERL_ARGS": links,
        }


async def _connect(host: str, port: int) -> None:
    _, writer = await asyncio.open_connection(host, port)
    writer.close()


def _host(region: str) -> str:
    """Erlang's links cannot match an IP address with a certificate. So hosts have names, which its inetrc resolves."""
    return f"{region}.bench.test"


def _node(region: str) -> str:
    return f"rabbit@{_host(region)}"


def amqp_url(region: str) -> str:
    return f"amqp://guest:guest@{ADDRESS[region]}:{AMQP_PORT}/"
