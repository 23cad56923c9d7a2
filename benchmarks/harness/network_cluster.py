"""A queue service in three regions of the network: what a benchmark needs of one, and ShadowQ."""

from __future__ import annotations

import asyncio
import http.client
import json
import secrets
import sys
import time
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Protocol

from prometheus_client.parser import text_string_to_metric_families

from benchmarks.harness.client import SqsClient
from benchmarks.harness.credentials import Credentials
from benchmarks.harness.network import ADDRESS, FAILING, LINK_PORT, NODE_PORT, REGIONS, Processes
from shadowq.client.admin import AdminClient
from shadowq.net.cluster_secret import ClusterSecret
from shadowq_tools.local_cluster.embedded_etcd import find_etcd

SQS_PORT, GRPC_PORT, ETCD_PORT, ETCD_PEER_PORT = 9324, 9724, 2379, 2380
ETCD_TIMING = ["--heartbeat-interval=200", "--election-timeout=2000"]
"""As in docs/production.md."""
ETCD_TIMEOUT_S = 5.0
WAIT_S_MAX = 180.0
WAIT_NOTE_S = 15.0
POLL_S = 0.2
MOVES_AT_ONCE = 64
LAG_ENTRIES_MAX = 20
"""A replica under load is always some entries behind."""


class NotYet(Exception):
    """The cluster is not as a run needs it. The message says why."""


class Cluster(Protocol):
    """The constructor takes ``Processes``, and raises Absent. Waiting is for the caller, who retries after errors."""

    name: str
    client: str
    """The name of its client, which each benchmark defines."""
    fault_s: float
    """Long enough for its elections."""

    def start(self, region: str) -> None:
        """Starts the region's processes, on the data that they have."""

    def require_whole(self) -> None: ...

    def create(self, queues: Mapping[str, str]) -> None:
        """``queues``: name -> the region that is to lead it."""

    def require_leaders(self) -> None:
        """Returns only if it has seen every leader in its region, with current replicas. Moves those that are not."""


def note(text: str) -> None:
    print(f"  {text}", file=sys.stderr, flush=True)


def wait_until(processes: Processes, holds: Callable[[], object]) -> None:
    """Calls ``holds`` until it raises nothing. Raises RuntimeError."""
    deadline_s, note_s = time.monotonic() + WAIT_S_MAX, time.monotonic() + WAIT_NOTE_S
    while True:
        processes.check()
        try:
            holds()
        except Exception as error:
            if time.monotonic() > deadline_s:
                raise RuntimeError(f"after {WAIT_S_MAX:.0f} s still: {error!r}") from error
            if time.monotonic() > note_s:
                note(f"waiting: {error!r}")
                note_s += WAIT_NOTE_S
            time.sleep(POLL_S)
        else:
            return


def start_cluster(processes: Processes, cluster: Cluster, queues: Mapping[str, str]) -> None:
    processes.network.drop({})
    for region in REGIONS:
        cluster.start(region)
    wait_until(processes, cluster.require_whole)
    wait_until(processes, lambda: cluster.create(queues))


def addresses(port: int) -> list[str]:
    return [f"{ADDRESS[region]}:{port}" for region in REGIONS]


def require_servers(admins: Mapping[str, AdminClient], per_region: int = 1) -> None:
    """Returns only if each region's manager is ready, and reaches all of ShadowQ's managers and nodes."""
    for region, admin in admins.items():
        seen = admin.get("/admin/status", {"queue": "none"})
        up = [one["name"] for one in seen["managers"] + seen["nodes"] if one["state"] == "up"]
        if len(up) < 2 * per_region * len(REGIONS):
            raise NotYet(f"manager-{region} reaches only {up}")
        admin.get_bytes("/readyz")


class ShadowQ:
    name = "ShadowQ"
    client = "sqs"
    fault_s = 5.0

    def __init__(self, processes: Processes) -> None:
        self._processes = processes
        self.credentials: Credentials | None = None
        """If set before the start, clients and links use TLS, and calls must be signed with its key."""
        self._queues: Mapping[str, str] = {}
        self._secret = processes.folder / "secret"
        self._secret.touch(0o600)
        self._secret.write_text(secrets.token_hex(32))
        secret = ClusterSecret.read(self._secret)
        self._admins = {one: AdminClient([f"http://{ADDRESS[one]}:{LINK_PORT}"], secret=secret) for one in REGIONS}

    def start(self, region: str) -> None:
        for name, command in self._commands(region).items():
            self._processes.start(region, name, command)

    def start_node(self, region: str) -> None:
        self._processes.start(region, "node", self._commands(region)["node"])

    def _commands(self, region: str) -> dict[str, list[Any]]:
        host, folder = ADDRESS[region], self._processes.folder
        members = ",".join(f"{one}=http://{ADDRESS[one]}:{ETCD_PEER_PORT}" for one in REGIONS)
        clients, peers = f"http://{host}:{ETCD_PORT}", f"http://{host}:{ETCD_PEER_PORT}"
        etcd = [find_etcd(), f"--name={region}", f"--data-dir={folder}/etcd-{region}", f"--initial-cluster={members}"]
        etcd += [f"--listen-client-urls={clients}", f"--advertise-client-urls={clients}"]
        etcd += [f"--listen-peer-urls={peers}", f"--initial-advertise-peer-urls={peers}", *ETCD_TIMING]
        common = [f"--region={region}", f"--secret-file={self._secret}"]
        node = [sys.executable, "-m", "shadow_nodes", f"--node=node-{region}", f"--data={folder}/node-{region}"]
        node += [f"--listen={host}:{NODE_PORT}", f"--join={','.join(addresses(LINK_PORT))}", *common]
        manager = [sys.executable, "-m", "distribution_manager", "manager", f"--name=manager-{region}", *common]
        manager += [f"--listen={host}:{SQS_PORT}", f"--link-listen={host}:{LINK_PORT}", "--allow-anonymous"]
        manager += [f"--grpc-listen={host}:{GRPC_PORT}", f"--etcd={','.join(addresses(ETCD_PORT))}"]
        if self.credentials:
            manager += self.credentials.manager_settings(host)
            node += self.credentials.node_settings(host)
        return {"etcd": etcd, "node": node, "manager": manager}

    def require_whole(self) -> None:
        self._etcd_leader()
        require_servers(self._admins)

    def create(self, queues: Mapping[str, str]) -> None:
        async def create_all() -> None:
            endpoint = f"{'https' if self.credentials else 'http'}://{ADDRESS[FAILING]}:{SQS_PORT}"
            async with SqsClient(endpoint, min(len(queues), MOVES_AT_ONCE), self.credentials) as client:
                await asyncio.gather(*(create(client, *queue) for queue in queues.items()))

        async def create(client: SqsClient, name: str, region: str) -> None:
            unique = {"UniqueSeconds": "120"} if name == "celery" else {}  # as docs/celery.md asks
            fifo = {"FifoQueue": "true"} if name.endswith(".fifo") else {}
            await client.receive(await client.create_queue(name, PreferredPrimaryRegion=region, **unique, **fifo))

        self._queues = queues
        asyncio.run(create_all())

    def require_leaders(self) -> None:
        leader, ids = self._etcd_leader()
        if leader != FAILING:
            _ask_etcd(leader, "transfer-leadership", {"targetID": ids[FAILING]})
            raise NotYet(f"etcd's leader is in {leader}")
        homes, queues = self._queues, self.queues()
        away = [
            name
            for name, home in homes.items()
            if (queues[name]["owner"], queues[name]["primary"]) != (f"manager-{home}", f"node-{home}")
        ]
        if away:
            with ThreadPoolExecutor(MOVES_AT_ONCE) as pool:
                list(pool.map(lambda name: self._admins[homes[name]].promote(name, homes[name]), away))
            raise NotYet(f"{len(away)} queues are led from another region")
        for name in homes:
            replicas = queues[name]["replicas"]
            current = [one for one in replicas if one["state"] == "up" and one["lag"] <= LAG_ENTRIES_MAX]
            if len(current) < len(REGIONS) or max(one["epoch"] for one in current) != queues[name]["epoch"]:
                raise NotYet(f"{name} has epoch {queues[name]['epoch']} and the replicas {replicas}")

    def queues(self, asked: str = "b") -> dict[str, Any]:
        return {one["name"]: one for one in self._admins[asked].get("/admin/status", {"all": 1})["queues"]}

    def counted(self, region: str, metric: str, **labels: str) -> float:
        """The sum of a manager's counters with this name and these labels."""
        lines = self._admins[region].get_bytes("/metrics").decode().splitlines()
        page = "\n".join(line for line in lines if line.startswith(metric))
        samples = [sample for family in text_string_to_metric_families(page) for sample in family.samples]
        return sum(one.value for one in samples if one.name == metric and labels.items() <= one.labels.items())

    def _etcd_leader(self) -> tuple[str, dict[str, str]]:
        """The region of the leader on which all members agree, and each region's member id."""
        seen = {region: _ask_etcd(region, "status", {}) for region in REGIONS}
        ids = {region: status["header"]["member_id"] for region, status in seen.items()}
        for region, member in ids.items():
            if all(status.get("leader") == member for status in seen.values()):
                return region, ids
        raise NotYet("etcd's members agree on no leader")


def _ask_etcd(region: str, what: str, request: object) -> Any:
    connection = http.client.HTTPConnection(ADDRESS[region], ETCD_PORT, timeout=ETCD_TIMEOUT_S)
    try:
        connection.request("POST", f"/v3/maintenance/{what}", json.dumps(request))
        response = connection.getresponse()
        if response.status != 200:
            raise NotYet(f"etcd in {region}: {response.read()!r}")
        return json.load(response)
    finally:
        connection.close()
