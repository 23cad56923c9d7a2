"""Runs a case on one system, in a new network and a new cluster. The generator is a process of its own."""

from __future__ import annotations

import contextlib
import itertools
import multiprocessing
import os
import resource
from collections.abc import Callable, Iterator
from multiprocessing.connection import Connection

import uvloop

from benchmarks.fleet.cases import Case, lost_manager
from benchmarks.fleet.clients import Clients, Dialer, SqsClients
from benchmarks.fleet.clusters import Cluster, ShadowQ
from benchmarks.fleet.generator import Generator
from benchmarks.fleet.peer_clients import NatsClients, RabbitClients
from benchmarks.fleet.results import Row
from benchmarks.fleet.workload import Workload
from benchmarks.harness.credentials import KEY_EXCHANGE
from benchmarks.harness.network import FAILING, REGIONS, Network, Processes, die_with_parent, raise_priority
from benchmarks.harness.network_cluster import wait_until
from benchmarks.harness.spawning import Absent
from shadowq.runtime.open_files import RESERVED_FILES

ROUND_TRIP_MS = 40
MTU = 8_500
"""With jumbo frames a message is one packet, which saves the carrier work."""
TICK_S = 0.001
NICENESS = -10
"""Real clients do not wait for the servers' cores."""
CLIENTS: dict[str, Callable[[Dialer, Workload], Clients]] = {
    "sqs": SqsClients,
    "nats": NatsClients,
    "rabbit": RabbitClients,
}


def new_network() -> Network:
    return Network(MTU, dict.fromkeys(itertools.combinations(REGIONS, 2), ROUND_TRIP_MS), TICK_S)


def require_open_files(workload: Workload) -> None:
    """Raises the limit for this process and its children, or raises Absent."""
    needed = workload.consumers + RESERVED_FILES
    if resource.getrlimit(resource.RLIMIT_NOFILE)[0] < needed:
        try:
            resource.setrlimit(resource.RLIMIT_NOFILE, (needed, needed))
        except (OSError, ValueError) as error:
            raise Absent(f"{workload.consumers} consumers need more open files: ulimit -n {needed}") from error


def start(processes: Processes, cluster: Cluster, workload: Workload) -> dict[str, int]:
    """Returns how many queues each region leads. Raises RuntimeError."""
    leaders: dict[str, int] = {}
    for region in REGIONS:
        cluster.start(region)
    wait_until(processes, cluster.require_whole)
    wait_until(processes, lambda: cluster.create(workload.homes()))
    wait_until(processes, lambda: leaders.update(sorted(cluster.leaders().items())))
    return leaders


def measure(processes: Processes, cluster: Cluster, case: Case) -> Iterator[Row]:
    """Raises RuntimeError if the generator or a server has ended by itself."""
    rows, sink = multiprocessing.Pipe(duplex=False)
    child = multiprocessing.get_context("fork").Process(target=_generate, args=(processes, cluster, case, sink))
    child.start()
    sink.close()
    try:
        with rows, contextlib.suppress(EOFError):
            while True:
                yield rows.recv()
        child.join()
    finally:
        child.kill()
        child.join()
    if case.run is lost_manager:
        processes.kill(FAILING, name="manager")
    processes.check()
    if child.exitcode:
        raise RuntimeError(f"the generator has ended with status {child.exitcode}")


def _generate(processes: Processes, cluster: Cluster, case: Case, sink: Connection) -> None:
    die_with_parent()
    raise_priority(NICENESS)
    cluster.credentials.client_tls.set_ecdh_curve(KEY_EXCHANGE)
    pids = {"servers": processes.pids(), "generator": [os.getpid()], "network": [processes.network.carrier_pid]}
    if isinstance(cluster, ShadowQ):
        pids["etcd"] = [processes.pid(region, "etcd") for region in REGIONS]
        for name, pid in cluster.pids.items():
            pids.setdefault(name.partition("-")[0], []).append(pid)
        pids["servers"] = [pid for pid in pids["servers"] if pid not in pids["etcd"]]

    async def run() -> None:
        clients = CLIENTS[cluster.client](Dialer(processes.network, cluster.credentials), case.workload)
        async for row in case.run(Generator(clients, case.workload, pids), processes):
            sink.send(row)
        os._exit(0)  # The kernel closes thousands of connections far more quickly than the event loop.

    uvloop.run(run())
