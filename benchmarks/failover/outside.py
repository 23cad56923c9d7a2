"""Starts the clients whose endpoint is in the failing region, and checks that they use it."""

from __future__ import annotations

import importlib.util
import shutil
import socket
import sys
import time
from pathlib import Path

from benchmarks.harness.network import ADDRESS, FAILING, OUTSIDE, REGIONS, Processes
from benchmarks.harness.network_cluster import SQS_PORT, NotYet, ShadowQ, addresses
from benchmarks.harness.spawning import HOST, Absent

TEXTS = {
    "boto3": "boto3 through `shadowq proxy`",
    "javascript": "JavaScript SDK through `shadowq proxy`",
    "plain": "boto3 without the proxy",
    "worker": "`shadowq.Client` and `Worker`",
    "celery": "Celery",
}
"""Each client has a queue of this name, and a line of its own in the table."""
CONTRAST = "plain"
"""It has no other endpoint, so its calls may fail."""
PUSHED = ("worker", "celery")
PROXY = f"http://{HOST}:{SQS_PORT}"
NODE_MODULES = Path(sys.prefix) / "javascript" / "node_modules"
"""The Makefile installs the SDK there."""
WATCH_S = 0.5
CLIENTS = [sys.executable, "-m", "benchmarks.failover.clients"]


def require_installed() -> None:
    missing = [name for name in ("boto3", "celery") if importlib.util.find_spec(name) is None]
    if shutil.which("node") is None or not NODE_MODULES.is_dir():
        missing.append("the AWS SDK for JavaScript")
    if missing:
        raise Absent(f"not installed: {', '.join(missing)}. Use make bench-failover, with Node.js and npm on the PATH")


def start_proxy(processes: Processes) -> None:
    endpoints = ",".join(f"http://{address}" for address in addresses(SQS_PORT))
    options = [f"--listen={HOST}:{SQS_PORT}", f"--endpoints={endpoints}"]
    processes.start(OUTSIDE, "proxy", [sys.executable, "-m", "distribution_manager", "proxy", *options])


def require_proxy(processes: Processes) -> None:
    with processes.network.at(OUTSIDE):
        socket.create_connection((HOST, SQS_PORT), timeout=1).close()


def start_client(processes: Processes, name: str, path: Path) -> None:
    match name:
        case "boto3" | "plain":
            endpoint = PROXY if name == "boto3" else f"http://{ADDRESS[FAILING]}:{SQS_PORT}"
            processes.start(OUTSIDE, name, [*CLIENTS, "boto3", endpoint, path, name])
        case "javascript":
            command = [shutil.which("node"), Path(__file__).with_name("sdk.cjs"), PROXY, path, name]
            processes.start(OUTSIDE, name, command, {"NODE_PATH": str(NODE_MODULES)})
        case _:
            processes.start(OUTSIDE, name, [*CLIENTS, name, OUTSIDE, path, name])
            if name == "celery":
                processes.start(OUTSIDE, "celery-worker", [*CLIENTS, "celery-worker", OUTSIDE, path, name])


def require_at_failing(cluster: ShadowQ) -> None:
    """For a while, only the failing region's manager gets requests for the clients' queues."""

    def requests() -> dict[tuple[str, str], float]:
        metric = "shadowq_queue_requests_total"
        return {(region, name): cluster.counted(region, metric, queue=name) for region in REGIONS for name in TEXTS}

    before = requests()
    time.sleep(WATCH_S)
    for (region, name), count in requests().items():
        if (count > before[region, name]) != (region == FAILING):
            raise NotYet(f"{name} made {count - before[region, name]:.0f} calls in {region}")
