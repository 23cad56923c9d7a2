"""What priorities and fairness do to waiting times, and what tasks cost.

python -m benchmarks.tasks waits                        # the state machine in virtual time, so the same everywhere
python -m benchmarks.tasks costs [--rounds 10]          # a local cluster: CPU time, relative to a plain queue
python -m benchmarks.tasks delays [--messages 1000000]  # a local cluster: memory and restart with long delays
"""

from __future__ import annotations

import argparse
import asyncio
import heapq
import random
import statistics
import tempfile
import uuid
from collections import defaultdict
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

import uvloop

from benchmarks.depth import BATCH, FILLERS, MIB, Bench
from benchmarks.harness.client import SqsClient, send_batch_body
from benchmarks.harness.measuring import by_kind, cpu_seconds, python_build, resident_bytes, run_concurrently, table
from shadow_nodes.core.machine import Machine
from shadowq.protocol import commands
from shadowq.protocol.commands import Content
from shadowq.protocol.tasks import STRICT_ADVANTAGE_MS, TaskOptions, TaskRules
from shadowq_tools.local_cluster.cluster import LocalCluster

CONSUMERS = 40
WORK_MS = 4_000
"""On average. So the consumers finish 10 messages a second."""
RATES = [8] * 2 + [20] * 5 + [6] * 15
"""Messages a second, minute by minute."""
STEP_MS = 200
BODY = "x" * 512
Entry = Callable[[], dict[str, Any]]

# --- waits ---------------------------------------------------------------------------------------------------------


def arrivals(chance: random.Random) -> Iterator[int]:
    """How many messages come in each step."""
    for rate in RATES:
        for _ in range(60_000 // STEP_MS):
            yield int(rate * STEP_MS / 1000 + chance.random())


def waits_s(rules: TaskRules, content: Callable[[random.Random], Content]) -> list[str]:
    """Median and longest wait of the messages with each body."""
    chance, machine, coming = random.Random(1), Machine(), arrivals(random.Random(2))
    waits: dict[str, list[float]] = defaultdict(list)
    working: list[tuple[float, int]] = []
    settings = commands.Settings(1, visibility_timeout_ms=3_600_000, rules=rules)
    step: list[commands.Command] = [commands.Upgrade(2), commands.Configure(settings)]
    while (count := next(coming, None)) is not None or machine.messages():
        seq = machine.applied.seq + 1
        now_ms = seq * STEP_MS
        while working and working[0][0] <= now_ms:
            step.append(commands.Delete([(heapq.heappop(working)[1], 1)]))
        step += [
            commands.Submit([content(chance) for _ in range(count or 0)]),
            commands.Receive(CONSUMERS - len(working)),
        ]
        operations = [commands.Operation(0, 100 * seq + place, command) for place, command in enumerate(step)]
        batch = machine.apply(commands.Entry(1, seq, now_ms, [commands.Session(1, 100 * seq)], operations))[-1]
        assert isinstance(batch, commands.Batch)
        for one in batch.messages:
            waits[one.content.body].append((now_ms - one.sent_ms) / 1000)
            heapq.heappush(working, (now_ms + chance.expovariate(1 / WORK_MS), one.key))
        step = []
    return [f"{statistics.median(found):.0f} / {max(found):.0f}" for _, found in sorted(waits.items(), reverse=True)]


def print_waits() -> None:
    def by_priority(chance: random.Random) -> Content:
        priority = chance.randint(1, 5)
        return Content(str(priority), task=TaskOptions(priority))

    def by_tenant(chance: random.Random) -> Content:
        noisy = chance.random() < 0.8
        return Content("noisy", group_id="noisy") if noisy else Content("quiet", group_id=str(chance.randrange(20)))

    advantages = {"no priorities": 0, "the default": TaskRules().advantage_ms, "strict": STRICT_ADVANTAGE_MS}
    rows = [[name, *waits_s(TaskRules(advantage_ms=ms), by_priority)] for name, ms in advantages.items()]
    print(table(["wait in s, median / longest", "priority 5", *"4321"], rows))
    rows = [[f"FairQueue={fair}", *waits_s(TaskRules(fair=fair), by_tenant)] for fair in (False, True)]
    print(table(["wait in s, median / longest", "20 quiet tenants", "one that sends 80 %"], rows))


# --- clusters ------------------------------------------------------------------------------------------------------


def asks(name: str, value: object) -> dict[str, Any]:
    return {"MessageAttributes": {f"shadowq.{name}": {"DataType": "String", "StringValue": str(value)}}}


async def send(client: SqsClient, url: str, entry: Entry, body: str = BODY) -> None:
    batch = send_batch_body(url, [body] * BATCH)
    for one in batch["Entries"]:
        one.update(entry())
    answer = await client.call("SendMessageBatch", batch)
    assert not answer.get("Failed"), answer


async def lives(client: SqsClient, url: str, entry: Entry) -> None:
    await send(client, url, entry)
    await client.delete_batch(url, [one["ReceiptHandle"] for one in await client.receive(url, BATCH, 20)])


async def print_costs(bench: Bench) -> None:
    cases: dict[str, tuple[dict[str, str], Entry]] = {
        "plain": ({}, dict),
        "tenants": ({}, lambda: {"MessageGroupId": str(random.randrange(100))}),
        "priorities": ({}, lambda: asks("priority", random.randint(1, 5))),
        "unique-keys": ({"UniqueSeconds": "3600"}, lambda: asks("unique-key", uuid.uuid4())),
        "statuses": ({"StatusRetentionSeconds": "3600"}, dict),
    }
    urls = {name: await bench.client.create_queue(name, **attributes) for name, (attributes, _) in cases.items()}
    spent: dict[str, list[float]] = defaultdict(list)
    for _ in range(bench.options.rounds):
        for name, (_attributes, entry) in cases.items():
            before = sum(by_kind(bench.cluster, cpu_seconds).values())
            await run_concurrently(FILLERS, partial(lives, bench.client, urls[name], entry), calls=200)
            spent[name].append(sum(by_kind(bench.cluster, cpu_seconds).values()) - before)
    rows = [[name, f"{sum(seconds) / sum(spent['plain']):.1f}"] for name, seconds in spent.items()]
    print(table(["cycles in batches of ten", "CPU time of all servers"], rows))


async def print_delays(bench: Bench) -> None:
    def entry() -> dict[str, Any]:
        return asks("delay-seconds", random.choice([3_600, 7_200, 86_400]))

    url, rows, sent = await bench.create("delayed"), [], 0
    for depth in (bench.options.messages // 10, bench.options.messages):
        await run_concurrently(FILLERS, partial(send, bench.client, url, entry, "x"), calls=(depth - sent) // BATCH)
        memory, sent = resident_bytes(bench.cluster.pids[bench.nodes[0]]), depth
        rows.append([f"{depth:,}", f"{memory / MIB:.0f}", *await asyncio.to_thread(bench.restart, bench.nodes[-1])])
    print(table(["delayed", "memory, MiB", "ready after kill -9, s", "... CPU time, s"], rows))


async def on_a_cluster(options: argparse.Namespace) -> None:
    with LocalCluster(options.data, port=0) as cluster:
        async with SqsClient(next(iter(cluster.endpoints.values()))) as client:
            await (print_costs if options.what == "costs" else print_delays)(Bench(cluster, client, options))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("what", choices=["waits", "costs", "delays"])
    parser.add_argument("--rounds", type=int, default=10)
    parser.add_argument("--messages", type=int, default=1_000_000)
    options = parser.parse_args()
    if options.what == "waits":
        print_waits()
        return
    with tempfile.TemporaryDirectory(prefix="shadowq-tasks-") as folder:
        options.data, options.fifo = Path(folder), False
        uvloop.run(on_a_cluster(options))


if __name__ == "__main__":
    print(python_build())
    main()
