"""How long it takes to group dead letters by cause, and whether another queue notices.

    python -m benchmarks.causes [--messages 100000] [--body 300] [--fifo]

The dead letters have a function, and the tracebacks of three attempts. To save time, their sender writes that story,
and the queue dead-letters them after one receive. The other queue gets one send after the other, at the same manager.
"""

from __future__ import annotations

import argparse
import asyncio
import itertools
import json
import tempfile
import time
from pathlib import Path
from typing import Any

import uvloop

from benchmarks.harness.client import SqsClient
from benchmarks.harness.measuring import Timings, python_build, run_concurrently, table
from shadowq.admin import routes
from shadowq.admin.causes import Totals
from shadowq.client.admin import AdminClient
from shadowq.protocol.tasks import FAILURE_ATTRIBUTE
from shadowq_tools.local_cluster.cluster import LocalCluster

BATCH = 10
CALLERS = 16
FIFO_GROUPS = 1_000
QUIET_SECONDS = 5.0
FUNCTIONS = ("charge", "ship", "send_receipt")
ERRORS = ("KeyError: 'order-{}'", "TimeoutError: no answer from 10.0.3.7 after {} ms", "ValueError: {} is no price")
FRAME = '  File "docs/examples/shop/shop.py", line 214, in charge\n    price = prices[order.wanted]\n'


def entry(number: int, options: argparse.Namespace) -> dict[str, Any]:
    error = ERRORS[number % 7 % len(ERRORS)].format(number)
    traceback = f"Traceback (most recent call last):\n{FRAME * 6}{error}\n"
    failures = [{"attempt": attempt, "error": error, "traceback": traceback} for attempt in (1, 2, 3)]
    story = json.dumps({"reason": "no attempt is left", "failures": failures})
    texts = {"function": FUNCTIONS[number % len(FUNCTIONS)], FAILURE_ATTRIBUTE: story}
    order = {"MessageGroupId": str(number // BATCH % FIFO_GROUPS), "MessageDeduplicationId": str(number)}
    return {
        "Id": str(number),
        "MessageBody": json.dumps({"arguments": {"order": number, "note": "x" * options.body}}),
        "MessageAttributes": {name: {"DataType": "String", "StringValue": text} for name, text in texts.items()},
        **(order if options.fifo else {}),
    }


async def fill(client: SqsClient, options: argparse.Namespace) -> str:
    """Returns the name of the dead-letter queue."""
    suffix, kind = (".fifo", {"FifoQueue": "true"}) if options.fifo else ("", {})
    dead = await client.create_queue(f"dead{suffix}", **kind)
    policy = {"deadLetterTargetArn": f"arn:aws:sqs:us-east-1:000000000000:dead{suffix}", "maxReceiveCount": 1}
    source = await client.create_queue(
        f"orders{suffix}", RedrivePolicy=json.dumps(policy), VisibilityTimeout="0", **kind
    )
    numbers = itertools.count()

    async def send_and_fail() -> None:
        entries = [entry(next(numbers), options) for _ in range(BATCH)]
        answer = await client.call("SendMessageBatch", {"QueueUrl": source, "Entries": entries})
        assert not answer.get("Failed"), answer
        await client.receive(source, BATCH)

    await run_concurrently(CALLERS, send_and_fail, calls=options.messages // BATCH)
    asked, sent = {"QueueUrl": dead, "AttributeNames": ["ApproximateNumberOfMessages"]}, next(numbers)
    while int((await client.call("GetQueueAttributes", asked))["Attributes"]["ApproximateNumberOfMessages"]) < sent:
        await client.receive(source, BATCH)
    return f"dead{suffix}"


def group(admin: AdminClient, queue: str) -> str:
    totals, began_s, seconds = Totals(), time.perf_counter(), []
    cursor: str | None = "0"
    while cursor:
        step = admin.call(routes.CAUSES({"queue": queue, "bodies": "1", "cursor": cursor}))
        totals.add(step)
        seconds.append(time.perf_counter() - began_s)
        cursor = step["cursor"]
    found = f"{totals.examined:,} dead letters in {len(totals.groups)} groups"
    return f"{found}: the first result after {seconds[0]:.2f} s, the last after {seconds[-1]:.1f} s"


async def run(cluster: LocalCluster, options: argparse.Namespace) -> None:
    async with SqsClient(next(iter(cluster.endpoints.values())), CALLERS) as client:
        dead, other = await fill(client, options), await client.create_queue("other")
        await asyncio.sleep(QUIET_SECONDS)
        before = await run_concurrently(1, lambda: client.send(other, "x"), seconds=QUIET_SECONDS)
        grouping, during = asyncio.create_task(asyncio.to_thread(group, cluster.admin, dead)), Timings()
        while not grouping.done():
            during.seconds += (await run_concurrently(1, lambda: client.send(other, "x"), calls=BATCH)).seconds
    print(grouping.result())
    rows = [
        [name, *(f"{timings.quantile_ms(share):.1f}" for share in (0.5, 0.99))]
        for name, timings in {"before": before, "during the grouping": during}.items()
    ]
    print(table(["sends to another queue", "p50 ms", "p99 ms"], rows))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--messages", type=int, default=100_000)
    parser.add_argument("--body", type=int, default=300, help="bytes of each body, about (default: 300)")
    parser.add_argument("--fifo", action="store_true")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="shadowq-causes-") as folder, LocalCluster(Path(folder), port=0) as cluster:
        uvloop.run(run(cluster, options))


if __name__ == "__main__":
    print(python_build())
    main()
