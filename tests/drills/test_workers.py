"""Workers as processes, while they and the cluster are killed."""

from __future__ import annotations

import asyncio
import os
import random
import subprocess
import sys
from collections import Counter, defaultdict
from collections.abc import Iterator
from pathlib import Path

import pytest

from shadowq import Client, NewTask, Task, Worker
from shadowq.v1 import WATCHED_MAX
from shadowq_tools.local_cluster import status
from shadowq_tools.local_cluster.cluster import LocalCluster
from tests.waiting import until, wait_for

REGIONS = ["a", "b", "c"]
BLOWS = ["owner", "manager", "region", "owner"]


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[LocalCluster]:
    with LocalCluster(tmp_path, regions=REGIONS, port=0, streams=True) as cluster:
        yield cluster


class Crew:
    def __init__(self, cluster: LocalCluster, heartbeat_s: float) -> None:
        self.alive: list[subprocess.Popen[bytes]] = []
        self.killed: set[str] = set()
        self.journal = cluster.data_dir / "journal"
        self.journal.touch()
        self._addresses = list(cluster.addresses("grpc").values())
        self._environment = os.environ | {"JOURNAL": str(self.journal), "HEARTBEAT_S": str(heartbeat_s)}

    def hire(self) -> None:
        self._addresses.append(self._addresses.pop(0))
        command = ["worker", "tests.integration.workers.handlers:app", "--grpc", ",".join(self._addresses)]
        self.alive.append(
            subprocess.Popen([sys.executable, "-m", "distribution_manager", *command], env=self._environment)
        )

    def kill_one(self) -> None:
        worker = self.alive.pop(0)
        worker.kill()
        worker.wait()
        self.killed.add(str(worker.pid))

    def wait_until_ended(self, count: int) -> None:
        wait_for(lambda: self.journal.read_text().count("ended") >= count, 200, f"{count} tasks have ended")


def strike(cluster: LocalCluster, crew: Crew, blow: str, at: int, until: int) -> None:
    """``at`` and ``until``: how many tasks have ended by then."""
    owner = wait_for(lambda: status.collect(cluster)["queues"][0]["owner"], 60)
    other = next(f"manager-{region}" for region in REGIONS if f"manager-{region}" != owner)
    victims = {"owner": [owner], "manager": [other], "region": [owner.replace("manager", "node"), owner]}[blow]
    crew.wait_until_ended(at)
    cluster.kill(*victims)
    crew.kill_one()
    crew.hire()
    crew.wait_until_ended(until)
    for name in victims:
        cluster.launch(name)
    cluster.wait_ready(victims)


@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    ("tasks", "workers", "heartbeat_s"),
    [pytest.param(400, 3, 2, marks=pytest.mark.slow), pytest.param(10_000, 20, 5, marks=pytest.mark.long)],
)
async def test_each_task_is_done_once(cluster: LocalCluster, tasks: int, workers: int, heartbeat_s: float) -> None:
    chance, crew = random.Random(tasks), Crew(cluster, heartbeat_s)
    after = {f"t{n}": [f"t{m}" for m in chance.sample(range(n), n % 3)] for n in range(tasks)}
    work = [
        NewTask(chance.random() * 0.6, name=name, unique_key=name, after=others, priority=chance.randint(1, 5))
        for name, others in after.items()
    ]
    try:
        async with Client(list(cluster.addresses("grpc").values())) as client:
            await client.create_queue("jobs", StatusRetentionSeconds=3600, UniqueSeconds=3600)
            for _ in range(workers):
                crew.hire()
            ids, last, part = [], {}, tasks // len(BLOWS)
            for blow in BLOWS:
                submitting = client.submit_many("jobs", work[len(ids) :][:part])
                striking = asyncio.to_thread(strike, cluster, crew, blow, len(ids) + 1, len(ids) + part // 3)
                ids += (await asyncio.gather(submitting, striking))[0]
            for first in range(0, tasks, WATCHED_MAX):
                last |= {one.task: one async for one in client.watch("jobs", *ids[first : first + WATCHED_MAX])}
            assert await client.counts("jobs") == (0, 0, 0)
    finally:
        killed = set(crew.killed)
        while crew.alive:
            crew.kill_one()

    runs, ended = defaultdict(list), Counter()
    finisher = {name: last[task].result for name, task in zip(after, ids, strict=True)}
    for event, name, pid in map(str.split, crew.journal.read_text().splitlines()):
        if event == "began":
            assert all(ended[other, finisher[other]] for other in after[name]), f"{name} began too early"
            assert set(runs[name]) <= killed, f"{name} ran again, although its worker lived"
            runs[name].append(pid)
        else:
            ended[name, pid] += 1
    assert {one.state for one in last.values()} == {"done"}
    assert all(ended[name, pid] == 1 and runs[name][-1] == pid for name, pid in finisher.items())
    print(f"{sum(map(len, runs.values())) - tasks} tasks began again; {ended.total() - tasks} of them had ended")


@pytest.mark.slow
async def test_a_long_task_stays_with_its_worker_when_the_manager_freezes(
    cluster: LocalCluster, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    app, attempts, (a, b, c) = Worker(heartbeat_s=2), [], cluster.addresses("grpc").values()
    caplog.set_level("INFO")
    monkeypatch.setattr("shadowq.client.failover.AVOID_S", 0)

    @app.task("jobs")
    async def outlast_a_lease(task: Task) -> None:
        attempts.append(task.attempt)
        cluster.freeze("manager-a")
        await asyncio.sleep(8)

    async with Client([a, b]) as client, Client(c) as watcher:
        await client.create_queue("jobs", StatusRetentionSeconds=3600)
        task = await client.submit("jobs", "x")
        running = asyncio.create_task(app.run(client))
        assert ((await watcher.wait("jobs", task)).state, attempts) == ("done", [1])
        caplog.clear()
        cluster.resume("manager-a")
        await until(lambda: f"connected to manager {a}" in caplog.text)
        app.stop()
        await running
