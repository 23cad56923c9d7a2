"""How long clients have no successful call after a failure: ``python -m benchmarks.failover``.

There are three regions of real processes. At each endpoint, a boto3 sender and a boto3 receiver work without pauses,
with the SDK's default retries. The failures are: the queue's owner is killed, or the node of its primary is killed, or
the owner is frozen (SIGSTOP). The result is the longest time between two successful calls of one kind, over all clients
except those of the process that failed. Before the next failure, this process is started again and has caught up.
At the end every message is checked, so that fast but wrong answers do not count.
"""

from __future__ import annotations

import argparse
import contextlib
import itertools
import statistics
import sys
import tempfile
import time
from collections.abc import Callable, Collection
from pathlib import Path

from benchmarks.measuring import python_build
from shadowq_tools.drills import faults
from shadowq_tools.drills.checkers import check
from shadowq_tools.drills.history import History, Recorder, operations
from shadowq_tools.drills.workload import Workload, WorkloadConfig, make_client
from shadowq_tools.local_cluster.cluster import LocalCluster
from shadowq_tools.local_cluster.processes import ProcessState

QUEUE = "failover"
REPLICAS = 3
BEFORE_S = 1.0
AFTER_S = 4.0
CAUGHT_UP_TIMEOUT_S = 30.0
DRAIN_TIMEOUT_S = 300.0
"""While an endpoint is dead, senders are faster than receivers. All waiting messages must be received for the check."""
KINDS = {"any": ("send", "receive", "delete"), "send": ("send",), "receive or delete": ("receive", "delete")}

Failure = Callable[[LocalCluster], str]
"""Causes a failure of a member, and returns its name."""


def kill_owner(cluster: LocalCluster) -> str:
    owner = faults.owner_of(cluster, QUEUE)
    cluster.kill(owner)
    return owner


def kill_primary(cluster: LocalCluster) -> str:
    primary = faults.primary_of(cluster, QUEUE)
    cluster.kill(primary)
    return primary


def freeze_owner(cluster: LocalCluster) -> str:
    owner = faults.owner_of(cluster, QUEUE)
    cluster.freeze(owner)
    return owner


FAILURES: dict[str, tuple[Failure, str]] = {
    "owner": (kill_owner, "owner killed (kill -9 of its manager)"),
    "primary": (kill_primary, "primary killed (kill -9 of its node)"),
    "frozen": (freeze_owner, "owner frozen (SIGSTOP of its manager), resumed afterwards"),
}


def main() -> int:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--times", type=int, default=20, help="how often each failure happens (default: 20)")
    parser.add_argument("--kinds", default=",".join(FAILURES), help=f"comma-separated (default: {','.join(FAILURES)})")
    parser.add_argument("--history", type=Path, help="directory for the histories of client calls, as JSON lines")
    options = parser.parse_args()
    valid = True
    for name in options.kinds.split(","):
        fail, text = FAILURES[name]
        with tempfile.TemporaryDirectory(prefix="shadowq-") as folder, LocalCluster(Path(folder), port=0) as cluster:
            recorder = Recorder(options.history and options.history / f"{name}.jsonl")
            with contextlib.closing(recorder):
                valid &= run(cluster, fail, text, options.times, recorder)
    return 0 if valid else 1


def run(cluster: LocalCluster, fail: Failure, text: str, count: int, recorder: Recorder) -> bool:
    """Prints the results of one kind of failure. Returns whether the history is valid."""
    client = make_client(cluster.endpoints["us-east-1"])
    client.create_queue(QueueName=QUEUE)
    client.close()
    config = WorkloadConfig(cluster.endpoints, (QUEUE,), send_pause_s=0.0, forget_share=0.0)
    workload = Workload(config, recorder)
    workload.start()
    gaps_ms: dict[str, list[float]] = {kind: [] for kind in KINDS}
    quiet_ms: list[float] = []
    failed_regions: set[str] = set()
    print(f"\n{text}: {count} times", flush=True)
    try:
        for number in range(1, count + 1):
            time.sleep(BEFORE_S)
            began_s = time.monotonic()
            failed = fail(cluster)
            time.sleep(AFTER_S)
            region = cluster.member(failed).region if cluster.member(failed).kind == "manager" else ""
            failed_regions.add(region)
            history = recorder.history()
            quiet_ms.append(longest_gap_ms(history, KINDS["any"], began_s - BEFORE_S, began_s, ""))
            row = {
                name: longest_gap_ms(history, kinds, began_s, began_s + AFTER_S, region)
                for name, kinds in KINDS.items()
            }
            for kind, gap_ms in row.items():
                gaps_ms[kind].append(gap_ms)
            print(f"  {number:3} {failed:<24} {_row(row)}", flush=True)
            repair(cluster, failed)
        drained = workload.drain(DRAIN_TIMEOUT_S)
    finally:
        workload.stop()
    verdict = check(recorder.history(), failing_endpoints=failed_regions)
    differing = faults.differing(faults.settled_digests(cluster, REPLICAS), REPLICAS)
    print(
        f"  longest time without a successful call, ms (with nothing wrong: median {statistics.median(quiet_ms):.1f})"
    )
    print(f"  median  {_row({kind: statistics.median(values) for kind, values in gaps_ms.items()})}")
    print(f"  worst   {_row({kind: max(values) for kind, values in gaps_ms.items()})}")
    print(f"  {verdict}")
    print(f"  replicas: {differing or 'equal'}", flush=True)
    return drained and verdict.verdict == "valid" and not differing


def longest_gap_ms(history: History, kinds: Collection[str], begin_s: float, end_s: float, excluded: str) -> float:
    """The longest time without the end of a successful call of these kinds."""
    ends = sorted(
        call.end_s
        for call in operations(history)
        if call.kind in kinds and call.outcome == "ok" and call.endpoint != excluded and begin_s <= call.end_s <= end_s
    )
    return max(later - earlier for earlier, later in itertools.pairwise([begin_s, *ends, end_s])) * 1000


def repair(cluster: LocalCluster, failed: str) -> None:
    """Starts or resumes a member, and waits until the queue's replicas have almost caught up."""
    if cluster.state_of(failed) is ProcessState.FROZEN:
        cluster.resume(failed)
    else:
        cluster.restart(failed)
    deadline = time.monotonic() + CAUGHT_UP_TIMEOUT_S
    while time.monotonic() < deadline:
        shard = faults.queue_status(cluster, QUEUE)["shards"][0]
        applied = [replica["applied_seq"] for replica in shard["replicas"] if replica["state"] == "up"]
        if len(applied) == REPLICAS and None not in applied and max(applied) - min(applied) < 100:
            return
        time.sleep(0.1)
    raise TimeoutError(
        f"the replicas have not caught up {CAUGHT_UP_TIMEOUT_S:.0f} s after the restart of {failed}: {shard}"
    )


def _row(values: dict[str, float]) -> str:
    return "  ".join(f"{kind} {value:7.1f}" for kind, value in values.items())


if __name__ == "__main__":
    print(python_build())
    sys.exit(main())
