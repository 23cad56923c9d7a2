"""The systems of the comparison: how each is started, its processes, and how its usual client uses it.

Model: ``start`` starts a System in its own directory, and ``stop`` ends all its processes. ``open`` returns Callers on
new, empty queues. A Caller's ``send`` returns when its messages are acknowledged. ``take`` receives messages and
deletes (acknowledges) them. A system that is not installed raises Absent, with the reason.
"""

from __future__ import annotations

import asyncio
import itertools
import sys
from contextlib import AsyncExitStack, ExitStack
from pathlib import Path
from typing import Any, Protocol

import msgspec

from benchmarks.harness.client import SqsClient, send_batch_body
from benchmarks.harness.credentials import Credentials
from benchmarks.harness.spawning import HOST, Absent, Spawned, group, installed_program, spawn, wait_for_port
from benchmarks.harness.traffic import Regions
from shadowq_tools.local_cluster.cluster import LocalCluster
from shadowq_tools.local_cluster.commands import Commands
from shadowq_tools.local_cluster.plan import REGIONS_DEFAULT
from shadowq_tools.local_cluster.ports import free_ports
from shadowq_tools.local_cluster.state import ClusterState, Member
from tests.postgres_server import ABSENT, NodeOptions, PostgresServer, options_for, programs

REPLICAS = 3
FEW_QUEUES_MAX = 10
"""More queues are not deleted one by one: their cluster serves one workload, and is then discarded."""
GROUPS = 1_000
"""Message groups of a FIFO queue: so many that callers do not wait for each other."""


class Caller(Protocol):
    async def send(self, count: int, body: str) -> None: ...

    async def take(self, count: int) -> int:
        """Receives and deletes up to ``count`` messages. Returns their number, which is 0 after a timeout."""

    async def stop_consuming(self) -> None:
        """The server delivers nothing until the next ``take``."""


class System(Protocol):
    name: str
    sends_only: bool
    slow: bool
    """A quick run leaves out this system's batches, because they take too long."""
    has_fifo: bool
    queues_max: int
    depth_max: int
    """Workloads with more or deeper queues are left out: see ``Workload.left_out_by``."""
    note: str
    """What readers must know to understand the results."""

    async def start(self, folder: Path) -> None:
        """Raises Absent."""

    async def stop(self) -> None: ...

    def pids(self) -> list[int]: ...

    def regions(self) -> Regions:
        """The processes by region. Empty for a system with one process."""

    def roles(self) -> dict[str, int]:
        """The processes whose CPU time is also reported separately, for sizing."""

    async def open(self, stack: AsyncExitStack, callers: int, queues: int = 1, *, fifo: bool = False) -> list[Caller]:
        """At least ``callers`` callers on empty queues, and at least one per queue. ``stack`` closes them."""


# --- SQS servers ---------------------------------------------------------------------------------------------------


class SqsCaller:
    _encoded: dict[tuple[str, int, int], bytes] = {}

    def __init__(self, client: SqsClient, url: str) -> None:
        self._client = client
        self._url = url

    async def send(self, count: int, body: str) -> None:
        await self._send(count, self._body(count, body))

    def _body(self, count: int, body: str) -> bytes:
        """The encoded body of a call. It is kept for the next call."""
        key = (self._url, count, len(body))
        encoded = self._encoded.get(key)
        if encoded is None:
            value: Any = {"QueueUrl": self._url, "MessageBody": body}
            encoded = msgspec.json.encode(value if count == 1 else send_batch_body(self._url, [body] * count))
            self._encoded[key] = encoded
        return encoded

    async def _send(self, count: int, encoded: bytes) -> None:
        answer = await self._client.call_encoded("SendMessage" if count == 1 else "SendMessageBatch", encoded)
        if count > 1 and b'"Failed":[{' in answer:
            raise RuntimeError(f"entries failed: {answer!r}")

    async def take(self, count: int) -> int:
        return await self.delete(await self.receive(count))

    async def receive(self, count: int, wait_s: int = 1) -> list[Any]:
        return await self._client.receive(self._url, count, wait_s)

    async def change_visibility(self, message: Any, timeout_s: int) -> None:
        request = {"QueueUrl": self._url, "ReceiptHandle": message["ReceiptHandle"], "VisibilityTimeout": timeout_s}
        await self._client.call("ChangeMessageVisibility", request)

    async def delete(self, messages: list[Any]) -> int:
        handles = [str(message["ReceiptHandle"]) for message in messages]
        if len(handles) == 1:
            await self._client.delete(self._url, handles[0])
        elif handles:
            answer = await self._client.delete_batch(self._url, handles)
            if answer.get("Failed"):
                raise RuntimeError(f"entries failed: {answer}")
        return len(handles)

    async def stop_consuming(self) -> None:
        """SQS delivers only on request."""


class FifoCaller(SqsCaller):
    """Every message has a new deduplication id. The messages use GROUPS groups in turn."""

    _numbers = itertools.count(1)

    def _body(self, count: int, body: str) -> bytes:
        value = send_batch_body(self._url, [body] * count)
        for entry in value["Entries"]:
            number = next(self._numbers)
            entry["MessageDeduplicationId"] = str(number)
            entry["MessageGroupId"] = f"group-{number % GROUPS}"
        if count > 1:
            return msgspec.json.encode(value)
        (entry,) = value["Entries"]
        del entry["Id"]
        return msgspec.json.encode({"QueueUrl": self._url} | entry)


class SqsSystem:
    """Base class of servers with the SQS protocol."""

    name = ""
    sends_only = False
    slow = False
    has_fifo = True
    queues_max = 1_000
    depth_max = 1_000_000
    note = ""
    endpoint = ""
    credentials: Credentials | None = None

    def __init__(self) -> None:
        self._numbers = itertools.count(1)

    def regions(self) -> Regions:
        return {}

    def roles(self) -> dict[str, int]:
        return {}

    def attributes(self) -> dict[str, str]:
        """Attributes of all its queues."""
        return {}

    async def open(self, stack: AsyncExitStack, callers: int, queues: int = 1, *, fifo: bool = False) -> list[Caller]:
        client = await stack.enter_async_context(SqsClient(self.endpoint, callers, self.credentials))
        names = [f"bench-{next(self._numbers)}" for _ in range(queues)]
        attributes = self.attributes() | {"VisibilityTimeout": "3600"} | ({"FifoQueue": "true"} if fifo else {})
        urls = [await client.create_queue(name + (".fifo" if fifo else ""), **attributes) for name in names]
        kind = FifoCaller if fifo else SqsCaller
        on_each: list[Caller] = [kind(client, url) for url in urls]
        return on_each * -(-callers // queues)


class ShadowQ(SqsSystem):
    name = "ShadowQ"
    note = (
        "three regions on one machine, etcd, majority acknowledgement, fsync before ack; the client calls the owner,"
        " and the primary is in its region"
    )

    async def start(self, folder: Path) -> None:
        self.cluster = LocalCluster(folder / "shadowq", port=0)
        await asyncio.to_thread(self.cluster.start)
        self.endpoint = next(iter(self.cluster.endpoints.values()))

    async def stop(self) -> None:
        await asyncio.to_thread(self.cluster.stop)

    def pids(self) -> list[int]:
        return [pid for pid in self.cluster.pids.values() if pid is not None]

    def roles(self) -> dict[str, int]:
        """The owner and the primary."""
        pids = {kind: self.cluster.pids[f"{kind}-{self.cluster.regions[0]}"] for kind in ("manager", "node")}
        return {kind: pid for kind, pid in pids.items() if pid is not None}

    def attributes(self) -> dict[str, str]:
        """Without delays between regions, ShadowQ might place the primary in another region than the client's."""
        return {"PreferredPrimaryRegion": self.cluster.regions[0]}

    def regions(self) -> Regions:
        """Managers and nodes. Messages do not go through etcd."""
        found: dict[str, list[int]] = {}
        for name, pid in self.cluster.pids.items():
            member = self.cluster.member(name)
            if pid is not None and member.region:
                found.setdefault(member.region, []).append(pid)
        return found


class TlsCommands(Commands):
    def __init__(self, files: Credentials) -> None:
        super().__init__(files.manager_settings())
        self._node_settings = files.node_settings()

    def node(self, state: ClusterState, member: Member, data_dir: Path) -> list[str]:
        return [*super().node(state, member, data_dir), *self._node_settings]


class ShadowQWithTls(ShadowQ):
    note = f"{ShadowQ.note}; TLS and SigV4 for clients, mutual TLS on links"

    async def start(self, folder: Path) -> None:
        self.credentials = Credentials(folder)
        self.cluster = LocalCluster(folder / "shadowq", port=0, commands=TlsCommands(self.credentials))
        await asyncio.to_thread(self.cluster.start)
        self.endpoint = next(iter(self.cluster.endpoints.values())).replace("http:", "https:")


class ShadowQOnPostgres(ShadowQ):
    name = "ShadowQ on PostgreSQL"
    note = "as ShadowQ; each node has a PostgreSQL server of its own, with default settings, which is measured with it"

    async def start(self, folder: Path) -> None:
        self._stack = ExitStack()
        if programs() is None:
            raise Absent(ABSENT)
        self._servers = {region: self._stack.enter_context(PostgresServer()) for region in REGIONS_DEFAULT}
        commands = NodeOptions({})
        for region, server in self._servers.items():
            commands.options[f"node-{region}"] = options_for(server.location(server.new_database()))
        self.cluster = self._stack.enter_context(LocalCluster(folder / "on-postgresql", port=0, commands=commands))
        self.endpoint = next(iter(self.cluster.endpoints.values()))

    async def stop(self) -> None:
        await asyncio.to_thread(self._stack.close)

    def pids(self) -> list[int]:
        return super().pids() + [pid for server in self._servers.values() for pid in server.pids()]

    def regions(self) -> Regions:
        return {region: [*pids, *self._servers[region].pids()] for region, pids in super().regions().items()}


class Moto(Spawned, SqsSystem):
    name = "moto"
    slow = True
    queues_max = 10
    depth_max = 0
    note = "one process, in memory: nothing replicated, nothing on disk"

    async def start(self, folder: Path) -> None:
        program = installed_program("moto_server")
        if program is None:
            raise Absent("moto_server is not installed: make bench installs it")
        port = free_ports(1)[0]
        self._processes.append(spawn([program, "-H", HOST, "-p", str(port)], folder / "moto.log"))
        self.endpoint = f"http://{HOST}:{port}"
        await wait_for_port(port, self.name)


class MinimalServer(Spawned, SqsSystem):
    """Base class of the servers in minimal_servers.py."""

    sends_only = True
    has_fifo = False
    queues_max = 1
    depth_max = 0


class Noop(MinimalServer):
    name = "minimal: HTTP"
    note = "aiohttp on uvloop reads the request and answers it"

    async def start(self, folder: Path) -> None:
        port = free_ports(1)[0]
        self._processes.append(
            spawn([sys.executable, "-m", "benchmarks.harness.minimal_servers", "noop", str(port)], folder / "noop.log")
        )
        self.endpoint = f"http://{HOST}:{port}"
        await wait_for_port(port, self.name)


class Bare(MinimalServer):
    name = "minimal: bare path"
    note = "HTTP, one sequencer, three WebSocket nodes, a SQLite fsync per entry, majority; nothing else"

    async def start(self, folder: Path) -> None:
        port, *nodes = free_ports(1 + REPLICAS)
        program = [sys.executable, "-m", "benchmarks.harness.minimal_servers"]
        for node in nodes:
            database = folder / f"bare-{node}.db"
            self._processes.append(spawn([*program, "node", str(node), str(database)], folder / "bare-node.log"))
        for node in nodes:
            await wait_for_port(node, self.name)
        command = [*program, "manager", str(port), *(str(node) for node in nodes)]
        self._processes.append(spawn(command, folder / "bare.log"))
        self.endpoint = f"http://{HOST}:{port}"
        await wait_for_port(port, self.name)

    def regions(self) -> Regions:
        """The manager is in the first node's region."""
        first, *others = self._processes[:REPLICAS]
        return {"0": group([first, self._processes[-1]])} | {str(one.pid): group([one]) for one in others}
