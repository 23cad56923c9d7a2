"""Whether a region's manager, node and etcd member fit a small machine, and whether their memory levels off.

    python -m benchmarks.soak [--minutes 120] [--queues 100] [--rate 100] [--churn 3]

Starts a local cluster, without TLS or access keys. Each message is sent, received and deleted. Prints the resident
memory of the largest process of each kind. Fails if a call fails, the load falls short, the three together exceed
2 GiB, or the peak of one in the last quarter of the run is over 3 % above its earlier peak.
With less time or churn than the defaults, the histories in docs/sizing.md may still be filling at the end.
"""

from __future__ import annotations

import argparse
import asyncio
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Awaitable, Callable
from pathlib import Path

import uvloop

from benchmarks.harness.client import CallError, SqsClient
from benchmarks.harness.measuring import KINDS, python_build, resident_bytes
from benchmarks.harness.queue_sets import each, use_once
from shadowq.protocol.limits import MIB
from shadowq_tools.cli.arguments import positive_number
from shadowq_tools.local_cluster.cluster import LocalCluster

MEMORY_MIB_MAX = 2048
GROWTH_MAX = 1.03
LOAD_SHARE_MIN = 0.95
SAMPLES = 60
CALLERS = 32

Sample = dict[str, float]


async def paced(rate: float, seconds: float, step: Callable[[int], Awaitable[None]]) -> list[str]:
    """Calls ``step`` with rising numbers, ``rate`` times a second. Returns what went wrong."""
    total, start_s, errors, done = int(rate * seconds), time.monotonic(), Counter[str](), 0
    numbers = iter(range(total))

    async def caller() -> None:
        nonlocal done
        while time.monotonic() < start_s + seconds and (number := next(numbers, None)) is not None:
            await asyncio.sleep(start_s + number / rate - time.monotonic())
            try:
                await step(number)
                done += 1
            except (CallError, ConnectionError) as error:
                errors[str(error)] += 1

    await asyncio.gather(*(caller() for _ in range(CALLERS)))
    problems = [f"{step.__name__}: {count} times {error}" for error, count in errors.most_common(3)]
    return problems + [f"{step.__name__}: only {done} of {total}"] * (done < LOAD_SHARE_MIN * total)


async def watch_memory(cluster: LocalCluster, seconds: float) -> list[str]:
    pids = {kind: [pid for name, pid in cluster.pids.items() if cluster.member(name).kind == kind] for kind in KINDS}
    samples, start_s = list[Sample](), time.monotonic()
    for number in range(1, SAMPLES + 1):
        await asyncio.sleep(start_s + seconds * number / SAMPLES - time.monotonic())
        samples.append({kind: max(map(resident_bytes, pids[kind])) / MIB for kind in KINDS})
        sizes = ", ".join(f"{kind} {mib:.1f} MiB" for kind, mib in samples[-1].items())
        print(f"minute {(time.monotonic() - start_s) / 60:.1f}: {sizes}", flush=True)
    return memory_problems(samples)


def memory_problems(samples: list[Sample]) -> list[str]:
    peak, cut = max(sum(sample.values()) for sample in samples), len(samples) * 3 // 4
    problems = [f"a region needs {peak:.0f} MiB"] * (peak > MEMORY_MIB_MAX)
    for kind in KINDS:
        early, late = (max(sample[kind] for sample in part) for part in (samples[:cut], samples[cut:]))
        if late > GROWTH_MAX * early:
            problems.append(f"{kind}: memory still rises, from {early:.0f} to {late:.0f} MiB")
    return problems


async def run(cluster: LocalCluster, options: argparse.Namespace) -> list[str]:
    clients = [SqsClient(endpoint) for endpoint in cluster.endpoints.values()]
    names, seconds = [f"steady-{number}" for number in range(options.queues)], options.minutes * 60
    await each(clients, names, SqsClient.create_queue)

    async def message(number: int) -> None:
        await use_once(clients[number % len(clients)], names[number % len(names)])

    async def churn(number: int) -> None:
        client, name = clients[number % len(clients)], f"brief-{number}"
        url = await client.create_queue(name)
        await use_once(client, name)
        await client.call("DeleteQueue", {"QueueUrl": url})

    parts = paced(options.rate, seconds, message), paced(options.churn, seconds, churn), watch_memory(cluster, seconds)
    return [problem for problems in await asyncio.gather(*parts) for problem in problems]


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--minutes", type=positive_number, default=120)
    parser.add_argument("--queues", type=positive_number, default=100)
    parser.add_argument("--rate", type=positive_number, default=100, help="messages a second")
    parser.add_argument("--churn", type=float, default=3, help="further queues created, used and deleted a second")
    options = parser.parse_args()
    print(python_build())
    with (
        tempfile.TemporaryDirectory(prefix="shadowq-soak-") as folder,
        LocalCluster(Path(folder), port=0, etcd_members=3) as cluster,
    ):
        problems = uvloop.run(run(cluster, options))
    print("\n".join(problems) or "passed")
    return 1 if problems else 0


if __name__ == "__main__":
    sys.exit(main())
