"""How long commands take while managers, nodes and members of etcd are silent.

    python -m benchmarks.commands [--queues 100] [--outages region two-regions] [--fresh]

Three regions, 40 ms apart, each with a member of etcd. Processes are frozen. Commands name all managers by address, the
frozen ones first, and are timed with Python's start. ``--fresh``: each command starts together with its own outage.
"""

from __future__ import annotations

import argparse
import subprocess
import sys
import tempfile
import time
from contextlib import closing
from pathlib import Path

from benchmarks.harness.measuring import python_build, table
from shadowq_tools.drills.workload import make_client
from shadowq_tools.local_cluster.cluster import LocalCluster
from shadowq_tools.local_cluster.state import SECRET_FILE

SHADOWQ = (sys.executable, "-m", "distribution_manager")
OUTAGES = {
    "manager": "manager-a",
    "region": "manager-a node-a etcd-a",
    "two-nodes": "node-a node-b",
    "etcd": "etcd-a etcd-b etcd-c",
    "two-regions": "manager-a node-a etcd-a manager-b node-b etcd-b",
    "managers": "manager-a manager-b manager-c",
}
COMMANDS = (
    *("doctor", "status", "why q0", "restored", "recover", "top --once", "latency", "explain q0", "shards q0"),
    *("log q0", "log --errors", "messages list q0", "messages send q0 x", "usage", "upgrade", "keys list"),
    *("keys create somebody --full-access", "promote q0 --to a"),
)
NOTICED_S = 6.0


def run(command: str, cluster: LocalCluster) -> str:
    """The seconds, and the exit status."""
    place = ["--manager", ",".join(f"127.0.0.1:{cluster.member(f'manager-{one}').ports['link']}" for one in "abc")]
    place += ["--secret-file", str(cluster.data_dir / SECRET_FILE)]
    began_s = time.monotonic()
    done = subprocess.run([*SHADOWQ, *command.split(), *place], capture_output=True, text=True, check=False)
    took_s = time.monotonic() - began_s
    print(f"$ {command}\n{done.stdout[-1500:]}{done.stderr}", file=sys.stderr)
    return f"{took_s:.1f} ({done.returncode})"


def during(outage: str, commands: list[str], cluster: LocalCluster, after_s: float) -> list[str]:
    run("status --wait-s 120", cluster)
    run("promote q0 --to a", cluster)
    print(f"=== {outage}", file=sys.stderr)
    cluster.freeze(*OUTAGES[outage].split())
    try:
        time.sleep(after_s)
        return [run(command, cluster) for command in commands]
    finally:
        cluster.resume(*OUTAGES[outage].split())


def measure(options: argparse.Namespace, cluster: LocalCluster) -> list[list[str]]:
    with closing(make_client(cluster.endpoints["a"])) as sqs:
        for number in range(options.queues):
            sqs.send_message(QueueUrl=sqs.create_queue(QueueName=f"q{number}")["QueueUrl"], MessageBody="x")
    if options.fresh:
        return [[during(outage, [one], cluster, 0)[0] for one in options.commands] for outage in options.outages]
    return [during(outage, options.commands, cluster, NOTICED_S) for outage in options.outages]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--queues", type=int, default=100)
    parser.add_argument("--outages", nargs="+", choices=OUTAGES, default=list(OUTAGES))
    parser.add_argument("--commands", nargs="+", default=list(COMMANDS))
    parser.add_argument("--fresh", action="store_true")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as data:
        layout = ["--port", "0", "--regions", "a,b,c", "--etcd-members", "3", "--round-trip-ms", "40"]
        try:
            subprocess.run([*SHADOWQ, "up", "--detach", "--data", data, *layout], check=True, capture_output=True)
            columns = measure(options, LocalCluster.attach(Path(data)))
        finally:
            subprocess.run([*SHADOWQ, "down", "--data", data], check=False, capture_output=True)
    print(f"{python_build()}, {options.queues} queues. Seconds (exit status), by what is silent.")
    print(table(["command", *options.outages], [list(row) for row in zip(options.commands, *columns, strict=True)]))


if __name__ == "__main__":
    main()
