"""The compared systems. Each has three regions, TLS for clients, mutual TLS on links, and fsync on a majority."""

from __future__ import annotations

import asyncio
import logging
import os
import random
import subprocess
import tomllib
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Mapping
from functools import partial
from pathlib import Path
from typing import Any, Protocol

from benchmarks.harness import network_peers
from benchmarks.harness.client import SqsClient
from benchmarks.harness.credentials import Credentials
from benchmarks.harness.network import ADDRESS, LINK_PORT, REGIONS, Processes
from benchmarks.harness.network_cluster import SQS_PORT, NotYet, require_servers
from benchmarks.harness.peers import ask_nats
from benchmarks.harness.spawning import Absent, wait_for
from shadowq.admin import routes
from shadowq.client.admin import AdminClient
from shadowq.net.certificates import client_tls
from shadowq.net.cluster_secret import ClusterSecret
from shadowq_tools.local_cluster.embedded_etcd import find_etcd
from tests.releases import REPOSITORY, HistoryError, load_releases, python_of, unpack

CREATES_AT_ONCE = 10
"""This many queues are created at once in each region."""
NATS_WAITING_MAX = 100_000
"""By default, only 512 pulls may wait on one queue."""


class Cluster(Protocol):
    """As network_cluster.Cluster, but quick with hundreds of queues. The caller retries after errors."""

    name: str
    client: str
    credentials: Credentials

    def start(self, region: str) -> None: ...

    def require_whole(self) -> None: ...

    def create(self, queues: Mapping[str, str]) -> None:
        """``queues`` maps each name to the region in which it is created."""

    def leaders(self) -> Counter[str]:
        """Counts the queues that each region leads. Raises NotYet unless every queue has three replicas."""


async def _each(names: Iterable[str], work: Callable[[str], Awaitable[object]]) -> None:
    left = iter(names)

    async def worker() -> None:
        for name in left:
            await work(name)

    await asyncio.gather(*(worker() for _ in range(CREATES_AT_ONCE)))


def _in_regions(queues: Mapping[str, str], work: Callable[[str, list[str]], Awaitable[object]]) -> None:
    async def run() -> None:
        await asyncio.gather(*(work(one, [name for name in queues if queues[name] == one]) for one in REGIONS))

    asyncio.run(run())


class ShadowQ:
    """Runs the packages of ``tree`` with the files that its own ``shadowq init`` writes. Only their paths change.

    With ``per_region`` above 1, a region has so many managers on one client port, and as many nodes.
    """

    client = "sqs"

    def __init__(
        self, processes: Processes, name: str = "ShadowQ", tree: Path = REPOSITORY, per_region: int = 1
    ) -> None:
        self.name = name
        self.pids: dict[str, int] = {}
        """Has each manager and node that was started, by its name in the cluster."""
        self._per_region = per_region
        self._processes = processes
        self._shadowq = [*python_of(tree), "-m", "distribution_manager"]
        self._folder = folder = processes.folder / "cluster"
        init = [*self._shadowq, "init", "--no-backups", str(folder)]
        init += [f"{region}={ADDRESS[region]}" for region in REGIONS]
        if per_region > 1:
            init += ["--processes", str(per_region)]
        own_contexts = os.environ | {"XDG_CONFIG_HOME": str(processes.folder)}
        done = subprocess.run(init, env=own_contexts, capture_output=True, text=True, check=False)
        if done.returncode:
            raise RuntimeError(f"shadowq init has failed: {done.stderr}")
        self.credentials = Credentials(folder)  # It adopts the authority that it finds there.
        tls = client_tls(*(str(folder / file) for file in ("ca.crt", "me.crt", "me.key")))
        admin = partial(AdminClient, secret=ClusterSecret.read(folder / "secret"), tls=tls)
        self._admins = {region: admin([f"https://{ADDRESS[region]}:{LINK_PORT}"]) for region in REGIONS}

    def start(self, region: str) -> None:
        host = self._folder / "hosts" / ADDRESS[region]
        etc = host / "etc"
        units = [*etc.glob("manager*.toml"), *etc.glob("node*.toml")]
        for file in (etc / "etcd.yaml", *units):
            text = file.read_text().replace("/etc/shadowq", str(etc)).replace("/var/lib/shadowq", str(host))
            # install.sh also changes this for the first start.
            file.write_text(text.replace("initial-cluster-state: existing", "initial-cluster-state: new"))
        self._processes.start(region, "etcd", [find_etcd(), "--config-file", etc / "etcd.yaml"])
        for file in units:
            kind, settings = file.stem.partition("@")[0], tomllib.loads(file.read_text())
            self._processes.start(region, file.stem, [*self._shadowq, kind, "--config", file])
            self.pids[settings["name" if kind == "manager" else "node"]] = self._processes.pid(region, file.stem)

    def require_whole(self) -> None:
        require_servers(self._admins, self._per_region)

    def create(self, queues: Mapping[str, str]) -> None:
        async def create(client: SqsClient, name: str) -> None:
            fifo = {"FifoQueue": "true", "ContentBasedDeduplication": "true"} if name.endswith(".fifo") else {}
            await client.receive(await client.create_queue(name, **fifo))

        async def create_in(region: str, names: list[str]) -> None:
            # Queues that are created at once get the same nodes, so their order must not be that of their load.
            random.Random(region).shuffle(names)
            async with SqsClient(f"https://{ADDRESS[region]}:{SQS_PORT}", CREATES_AT_ONCE, self.credentials) as client:
                await _each(names, partial(create, client))

        signer = self.credentials.signer
        key = routes.CREATE_KEY(
            {},
            {
                "access_key_id": signer.key,
                "secret": signer.secret,
                "user": "bench",
                "grants": [{"actions": ["*"], "queues": ["*"]}],
            },
        )
        self._admins[REGIONS[0]].call(key)
        _in_regions(queues, create_in)

    def leaders(self) -> Counter[str]:
        queues = self.queues()
        for queue in queues:
            if sum(replica["state"] == "up" for replica in queue["replicas"]) < len(REGIONS):
                raise NotYet(f"{queue['name']} has the replicas {queue['replicas']}")
        return Counter(queue["owner"].removeprefix("manager-") for queue in queues)

    def queues(self) -> Any:
        return self._admins[REGIONS[0]].get("/admin/status", {"all": 1})["queues"]


def release(processes: Processes, version: str) -> ShadowQ:
    tree = processes.folder / "tree"
    try:
        unpack(next(one.commit for one in load_releases() if one.version == version), tree)
    except HistoryError as error:
        raise Absent(str(error)) from error
    return ShadowQ(processes, f"ShadowQ {version}", tree)


class Nats(network_peers.Nats):
    """A stream and its consumer are two Raft groups. Both are led from the queue's region, which saves a hop."""

    credentials: Credentials

    def __init__(self, processes: Processes) -> None:
        super().__init__(processes)
        self.credentials = Credentials(processes.folder)
        self._leaders: dict[str, str] = {}
        logging.getLogger("asyncio").setLevel(logging.ERROR)  # It warns whenever nats-py closes a TLS connection.

    def create(self, queues: Mapping[str, str]) -> None:
        async def create_in(region: str, names: list[str]) -> None:
            async with await self._connect(region) as connection:
                await _each(names, partial(self._create, connection, region))

        _in_regions({name: home for name, home in queues.items() if name not in self._leaders}, create_in)

    def leaders(self) -> Counter[str]:
        return Counter(self._leaders.values())

    async def _create(self, connection: Any, home: str, name: str) -> None:
        ask, taker = partial(ask_nats, connection), f"{name}.{network_peers.CONSUMER}"

        async def require_home(pattern: str) -> None:
            group = (await ask(pattern.format("INFO")))["cluster"]
            if sum(replica["current"] for replica in group["replicas"]) < len(REGIONS) - 1:
                raise NotYet(f"not all replicas are current: {group}")
            if group["leader"] != f"bench{home}":
                await ask(pattern.format("LEADER.STEPDOWN"), {"placement": {"preferred": f"bench{home}"}})
                raise NotYet(f"the leader is {group['leader']}")

        stream = {"name": name, "subjects": [name], "num_replicas": 3, "retention": "workqueue", "storage": "file"}
        config = {"durable_name": network_peers.CONSUMER, "ack_policy": "explicit", "max_waiting": NATS_WAITING_MAX}
        await wait_for(lambda: ask(f"STREAM.CREATE.{name}", stream), name)
        await wait_for(lambda: ask(f"CONSUMER.DURABLE.CREATE.{taker}", {"stream_name": name, "config": config}), name)
        await wait_for(lambda: require_home(f"STREAM.{{}}.{name}"), name)
        await wait_for(lambda: require_home(f"CONSUMER.{{}}.{taker}"), name)
        self._leaders[name] = home


class Rabbit(network_peers.Rabbit):
    """A quorum queue is led by the node at which it is declared."""

    credentials: Credentials

    def __init__(self, processes: Processes) -> None:
        super().__init__(processes)
        self.credentials = Credentials(processes.folder)

    def create(self, queues: Mapping[str, str]) -> None:
        arguments = {"x-queue-type": "quorum", "x-quorum-initial-group-size": len(REGIONS)}

        async def declare(connection: Any, name: str) -> None:
            async with asyncio.timeout(network_peers.COMMAND_TIMEOUT_S), connection.channel() as channel:
                await channel.declare_queue(name, durable=True, arguments=arguments)

        async def create_in(region: str, names: list[str]) -> None:
            async with await self._connect(region) as connection:
                await _each(names, partial(declare, connection))

        _in_regions(queues, create_in)

    def leaders(self) -> Counter[str]:
        seen = self._evaluate("""
            Groups = [ra:members(amqqueue:get_pid(Queue)) || Queue <- rabbit_amqqueue:list()],
            Leaders = [case Group of {ok, [_, _, _], {_, Node}} -> Node; _ -> incomplete end || Group <- Groups],
            lists:flatten([atom_to_list(Leader) ++ ";" || Leader <- Leaders]).
        """)
        if "incomplete" in seen:
            raise NotYet(f"{seen.count('incomplete')} queues lack a leader or a member")
        return Counter({region: seen.count(f"@{region}.") for region in REGIONS})


SHADOWQS: dict[str, Callable[[Processes], Cluster]] = {
    "shadowq": ShadowQ,
    "0.6.0": partial(release, version="0.6.0"),
}
PEERS: dict[str, Callable[[Processes], Cluster]] = {"nats": Nats, "rabbitmq": Rabbit}
SYSTEMS = SHADOWQS | PEERS
