"""The replicated systems of the comparison, with their regions 40 ms apart.

Model: the servers run in the network of network.py, which needs root. The client and every queue's leader are in the
region that is 40 ms from both others. Clients and queues are the same as without distance.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Iterator
from pathlib import Path

from benchmarks.harness import network_cluster, network_peers
from benchmarks.harness.network import ADDRESS, REGIONS, Network, Processes
from benchmarks.harness.network_cluster import wait_until
from benchmarks.harness.peers import Nats, Rabbit
from benchmarks.harness.systems import ShadowQ, System
from benchmarks.harness.traffic import Regions

HOME = "b"
DISTANCE_MS = 40


class Distant:
    """Replaces the servers of a System by ``servers``."""

    servers: Callable[[Processes], network_cluster.Cluster]

    def __init__(self, network: Network) -> None:
        super().__init__()
        self._network = network

    async def start(self, folder: Path) -> None:
        self._at_sites = Processes(self._network, folder)
        servers = self.servers(self._at_sites)
        for region in REGIONS:
            await asyncio.to_thread(servers.start, region)
        await asyncio.to_thread(wait_until, self._at_sites, servers.require_whole)

    async def stop(self) -> None:
        self._at_sites.kill(*REGIONS)

    def pids(self) -> list[int]:
        return self._at_sites.pids()

    def roles(self) -> dict[str, int]:
        return {}

    def regions(self) -> Regions:
        """None: traffic.py sees only the sockets of its own network namespace."""
        return {}


class DistantShadowQ(Distant, ShadowQ):
    servers = network_cluster.ShadowQ
    endpoint = f"http://{ADDRESS[HOME]}:{network_cluster.SQS_PORT}"

    def attributes(self) -> dict[str, str]:
        return {"PreferredPrimaryRegion": HOME}


class DistantNats(Distant, Nats):
    servers = network_peers.Nats
    url = f"nats://{ADDRESS[HOME]}:{network_peers.NATS_PORT}"
    leader = f"bench{HOME}"


class DistantRabbit(Distant, Rabbit):
    servers = network_peers.Rabbit
    url = network_peers.amqp_url(HOME)


@contextlib.contextmanager
def distant_systems() -> Iterator[list[System]]:
    """Meanwhile the calling thread is at HOME. Raises Absent."""
    with Network() as network, network.at(HOME):
        yield [kind(network) for kind in (DistantShadowQ, DistantNats, DistantRabbit)]
