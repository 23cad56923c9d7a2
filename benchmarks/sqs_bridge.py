"""One SQS bridge between three regions and a second ShadowQ: its rate and memory. ``python -m benchmarks.sqs_bridge``

Each backlog comes in, and goes out again. The time runs from the first message at the target to the last.
"""

from __future__ import annotations

import argparse
import asyncio
import sys
import tempfile
import time
from pathlib import Path

from benchmarks.harness.client import SqsClient
from benchmarks.harness.measuring import by_kind, cpu_seconds, peak_resident_bytes, python_build, table
from benchmarks.harness.spawning import end, spawn
from shadowq_tools.local_cluster.cluster import LocalCluster
from shadowq_tools.local_cluster.ports import free_ports

SHADOWQ = [sys.executable, "-c", "from shadowq_tools.cli import main; raise SystemExit(main())"]
CREDENTIALS = {"AWS_ACCESS_KEY_ID": "x", "AWS_SECRET_ACCESS_KEY": "x", "AWS_EC2_METADATA_DISABLED": "true"}
BODY = "x" * 1024
GROUPS = 200
WAIT_S_MAX = 600
HEADS = ("route", "backlog", "messages/s", "peak MiB", "bridge µs CPU", "cluster µs CPU")


async def fill(client: SqsClient, url: str, messages: int) -> None:
    for start in range(0, messages, 10):
        entries = [{"Id": str(number), "MessageBody": BODY} for number in range(start, min(start + 10, messages))]
        for entry in entries if url.endswith(".fifo") else ():
            entry |= {"MessageGroupId": str(int(entry["Id"]) % GROUPS), "MessageDeduplicationId": entry["Id"]}
        await client.call("SendMessageBatch", {"QueueUrl": url, "Entries": entries})


async def measure(cluster: LocalCluster, route: str, target: SqsClient, url: str, backlog: int) -> list[object]:
    log, count = cluster.data_dir / "bridge.log", "ApproximateNumberOfMessages"
    options = [f"--data={cluster.data_dir}", f"--depth-max={2 * backlog}", route]
    bridge = spawn([*SHADOWQ, "bridge", *options], log, CREDENTIALS)

    async def when_target_has(messages: int) -> tuple[float, ...]:
        while bridge.poll() is None:
            answer = await target.call("GetQueueAttributes", {"QueueUrl": url, "AttributeNames": [count]})
            if (depth := int(answer["Attributes"][count])) >= messages:
                return depth, time.monotonic(), cpu_seconds(bridge.pid), sum(by_kind(cluster, cpu_seconds).values())
            await asyncio.sleep(0.05)
        raise SystemExit(log.read_text())

    try:
        async with asyncio.timeout(WAIT_S_MAX):
            first, last = await when_target_has(1), await when_target_has(backlog)
        moved, seconds, *cpu_s = (after - before for before, after in zip(first, last, strict=True))
        costs = [round(1e6 * one / max(1, moved)) for one in cpu_s]
        return [backlog, round(moved / seconds), peak_resident_bytes(bridge.pid) >> 20, *costs]
    finally:
        await end([bridge])


async def run(cluster: LocalCluster, backlog: int) -> None:
    address, log, rows = f"127.0.0.1:{free_ports(1)[0]}", cluster.data_dir / "second.log", []
    second = spawn([*SHADOWQ, "dev", "--listen", address], log)
    try:
        async with asyncio.timeout(WAIT_S_MAX):
            while address not in log.read_text() or not cluster.is_upgraded():  # noqa: ASYNC110 - other processes
                await asyncio.sleep(0.1)
        async with SqsClient(cluster.endpoints["a"]) as here, SqsClient(f"http://{address}") as there:
            for name, messages in (("short", backlog // 5), ("long", backlog), ("groups.fifo", backlog // 5)):
                kind, attributes = ("FIFO", {"FifoQueue": "true"}) if name.endswith(".fifo") else ("standard", {})
                ours, theirs = [await side.create_queue(name, **attributes) for side in (here, there)]
                await fill(there, theirs, messages)
                inward = await measure(cluster, f"--from-sqs={theirs}={name}", here, ours, messages)
                outward = await measure(cluster, f"--to-sqs={name}={theirs}", there, theirs, messages)
                rows += [f"{kind}, in", *inward], [f"{kind}, out", *outward]
    finally:
        await end([second])
    print(table(HEADS, rows))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--backlog", type=int, default=25_000, help="messages of 1 KiB in the longest run")
    backlog = parser.parse_args().backlog
    print(python_build())
    with (
        tempfile.TemporaryDirectory() as folder,
        LocalCluster(Path(folder), regions=["a", "b", "c"], port=0) as cluster,
    ):
        asyncio.run(run(cluster, backlog))


if __name__ == "__main__":
    main()
