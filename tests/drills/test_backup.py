"""A cluster is backed up under load, lost entirely, and restored into a new one in other regions.

With ``-s`` it prints what the commands cost.
"""

from __future__ import annotations

import asyncio
import itertools
import json
import os
import secrets
import shutil
import subprocess
import sys
import time
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from benchmarks.harness.client import CallError, SqsClient
from shadowq_tools.local_cluster.cluster import LocalCluster
from tests.backups import Place, shadowq
from tests.waiting import wait_for

pytestmark = [pytest.mark.long, pytest.mark.timeout(3600)]

CONNECTIONS = 64
BACKOFF_S = 0.5
GROUPS = 20
ARN = "arn:aws:sqs:us-east-1:000000000000:"
FIFO = {"FifoQueue": "true", "ContentBasedDeduplication": "true"}
SHARDED = {"Shards": "3"}
KINDS = {
    "plain": {},
    "ordered.fifo": FIFO,
    "sharded": SHARDED,
    "sharded.fifo": FIFO | SHARDED | {"DeduplicationScope": "messageGroup", "FifoThroughputLimit": "perMessageGroupId"},
    "asynchronous": SHARDED | {"Acknowledge": "first"},
}
"""The attributes of a queue, by the end of its name."""


def run(*arguments: object) -> Any:
    """``shadowq`` as a process of its own."""
    began_s, peak = time.monotonic(), ""
    command = [sys.executable, "-m", "distribution_manager", *map(str, arguments), "--json"]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as process:
        while not (ended := os.wait4(process.pid, os.WNOHANG))[0]:
            # ru_maxrss would be this process's, from before the exec
            peak = Path(f"/proc/{process.pid}/status").read_text().partition("VmHWM:")[2].split("\n")[0] or peak
            time.sleep(0.1)
        assert ended[1] == 0
        found = json.loads(process.communicate()[0])
    spent = f"{time.monotonic() - began_s:.0f} s, {ended[2].ru_utime + ended[2].ru_stime:.1f} s of processor"
    print(f"{arguments[0]}: {spent}, {peak.strip()} of memory, {found.get('written_bytes', 0):,} bytes written")
    return found


class Clients:
    """Each body begins with its queue and a number. The sets have numbers. Each call goes to any region."""

    def __init__(self, regions: list[SqsClient]) -> None:
        self.regions = regions
        self.sent: set[int] = set()
        self.deleting: set[int] = set()
        self.deleted: set[int] = set()
        self.running = True
        self._numbers = itertools.count()

    async def call(self, action: str, queue: str, **more: Any) -> Any:
        request = {"QueueUrl": f"http://sqs/000000000000/{queue}", **more}
        while True:
            try:
                answer = await secrets.choice(self.regions).call(action, request)
            except CallError as error:
                if "RequestThrottled" not in str(error):
                    raise
                await asyncio.sleep(BACKOFF_S)
            else:
                assert not answer.get("Failed")
                return answer

    async def send(self, queue: str) -> None:
        numbers = list(itertools.islice(self._numbers, 10))
        entries = [{"Id": str(n), "MessageBody": f"{queue} {n} {secrets.token_hex(50)}"} for n in numbers]
        if queue.endswith(".fifo"):
            entries = [entry | {"MessageGroupId": str(int(entry["Id"]) % GROUPS)} for entry in entries]
        await self.call("SendMessageBatch", queue, Entries=entries)
        self.sent.update(numbers)

    async def take(self, queue: str, timeout_s: int) -> list[int]:
        """Receives and deletes."""
        answer = await self.call("ReceiveMessage", queue, MaxNumberOfMessages=10, VisibilityTimeout=timeout_s)
        messages = answer.get("Messages", [])
        assert {one["Body"].split()[0] for one in messages} <= {queue, "failing" if queue == "dead" else queue}
        numbers = [int(one["Body"].split()[1]) for one in messages]
        self.deleting.update(numbers)
        if entries := [{"Id": str(n), "ReceiptHandle": one["ReceiptHandle"]} for n, one in enumerate(messages)]:
            await self.call("DeleteMessageBatch", queue, Entries=entries)
        self.deleted.update(numbers)
        return numbers

    async def fill(self, queue: str, count: int) -> None:
        for _ in range(0, count, 10):
            await self.send(queue)

    async def work(self, queues: list[str]) -> None:
        for queue in itertools.takewhile(lambda _: self.running, itertools.cycle(queues)):
            await self.send(queue)
            if not queue.endswith(".fifo"):
                await self.take(queue, 2)

    async def fail(self) -> None:
        while self.running:
            await self.send("failing")
            for _ in range(2):
                await self.call("ReceiveMessage", "failing", MaxNumberOfMessages=10, VisibilityTimeout=0)

    async def drain(self, queue: str) -> list[int]:
        found: list[int] = []
        while numbers := await self.take(queue, 3600):
            found += numbers
        if queue.endswith(".fifo"):
            assert sorted(found, key=lambda n: n % GROUPS) == sorted(found, key=lambda n: (n % GROUPS, n))
        return found


@asynccontextmanager
async def clients_of(cluster: LocalCluster) -> AsyncIterator[Clients]:
    async with AsyncExitStack() as stack:
        regions = [SqsClient(endpoint, CONNECTIONS) for endpoint in cluster.endpoints.values()]
        yield Clients([await stack.enter_async_context(sqs) for sqs in regions])


def held_by_shards(cluster: LocalCluster) -> list[int]:
    """By each replica of each shard. -1 if it does not say."""
    shards = [shard for queue in cluster.admin.get("/admin/status")["queues"] for shard in queue["shards"]]
    return [replica.get("messages", -1) for shard in shards for replica in shard["replicas"]]


def workers_for(names: list[str]) -> list[str]:
    """Half of all messages are in one deep queue."""
    return [*names, *["deep"] * len(names)]


async def back_up(cluster: LocalCluster, place: Place, names: list[str], count: int) -> tuple[set[int], set[int]]:
    """Returns the messages that must be in the last backup, and those that must not."""
    async with clients_of(cluster) as clients:
        sqs = clients.regions[0]
        for name in names:
            await sqs.create_queue(name, **KINDS[name.partition("-")[2]])
        for name in ("deep", "dead"):
            await sqs.create_queue(name)
        policy = json.dumps({"deadLetterTargetArn": f"{ARN}dead", "maxReceiveCount": 1})
        await sqs.create_queue("failing", RedrivePolicy=policy, **SHARDED)
        await asyncio.gather(*(clients.fill(name, count // len(names) // 2 + 1) for name in workers_for(names)))
        filled = len(clients.sent)
        load = asyncio.gather(clients.work(names), clients.work(["deep"]), clients.fail(), clients.fail())
        for _ in range(2):
            sent, deleted = set(clients.sent), set(clients.deleted)
            backup = await asyncio.to_thread(run, "backup", "create", *place.options, "--data", cluster.data_dir)
        clients.running = False
        await load
    print(f"{backup['messages']:,} messages; {len(clients.sent) - filled:,} were sent during the backups")
    assert backup["messages"] >= count
    assert backup["queues"]["dead"]
    assert deleted
    return sent - clients.deleting, deleted


async def drain(cluster: LocalCluster, names: list[str]) -> Counter[int]:
    found = Counter[int]()
    async with clients_of(cluster) as clients:
        while any(held_by_shards(cluster)):
            for numbers in await asyncio.gather(*map(clients.drain, [*workers_for(names), "failing", "dead"])):
                found.update(numbers)
            await asyncio.sleep(1)
    return found


@pytest.mark.parametrize(("queues", "count"), [(8, 24_000), (100, 1_000_000)], ids=["small", "million"])
def test_everything_that_was_acknowledged_before_the_backup_is_there_once(
    tmp_path: Path, queues: int, count: int
) -> None:
    place = Place(tmp_path)
    names = [f"{number}-{kind}" for number, kind in zip(range(queues - 3), itertools.cycle(KINDS))]
    with LocalCluster(tmp_path / "lost", regions=["a", "b", "c"], port=0) as lost:
        wait_for(lost.is_upgraded, 60)
        shadowq("keys", "create", "shop", "--full-access", "--data", lost.data_dir)
        shadowq("operators", "add", "ann", "--data", lost.data_dir)
        needed, deleted = asyncio.run(back_up(lost, place, names, count))
        held = [copy.messages for copy in place.repository.manifest(2).shards.values()]
        print(f"{len(held)} shards")
        assert held.count(0) <= int(SHARDED["Shards"]), "only the shards of the queue that fails may be empty"
        access = lost.admin.access_keys(), lost.admin.operators()
        lost.kill(*lost.names)
    shutil.rmtree(lost.data_dir)
    place.backup("prune", "--keep-last", 1)

    with LocalCluster(tmp_path / "new", regions=["x", "y", "z"], port=0) as new:
        assert len(run("restore", *place.options, "--data", new.data_dir)["queues"]) == queues
        new.kill(*new.names)
    with LocalCluster(tmp_path / "new") as new:
        assert (new.admin.access_keys(), new.admin.operators()) == access
        found = asyncio.run(drain(new, names))
    print(f"{len(found):,} messages received")
    assert (len(needed - found.keys()), len(deleted & found.keys()), max(found.values())) == (0, 0, 1)
