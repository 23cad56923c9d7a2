"""Release 0.2.0 moves large dead letters in memory: one receive kills all nodes, and so does each of their starts.

This code starts with what they leave, before any upgrade is finished. It delivers every message, or saves its outbox in
rows that 0.2.0 understands.
"""

from __future__ import annotations

import json
import os
import signal
import threading
import uuid
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import pytest
from botocore.exceptions import ClientError

from shadow_nodes.storage.data_directory import DATABASE, WAL
from shadowq.protocol.limits import CHECKPOINT_LOG_BYTES_MAX, KIB, MIB
from shadowq_tools.drills.workload import make_client
from shadowq_tools.local_cluster.cluster import LocalCluster
from shadowq_tools.local_cluster.commands import Commands
from shadowq_tools.local_cluster.state import ClusterState, Member
from tests.integration.test_releases import needs_history
from tests.releases import load_releases, python_of, unpack
from tests.waiting import wait_for

pytestmark = [pytest.mark.cluster, pytest.mark.long, pytest.mark.timeout(900), needs_history]

MEMORY_MAX = 320 * MIB
COUNT = 350
FILLING = "x" * (MIB - 10)
WATCH_INTERVAL_S = 0.01
RELEASE = next(release for release in load_releases() if release.version == "0.2.0")


class LimitedCommands(Commands):
    """Managers run the release. Nodes do while ``old_nodes``."""

    def __init__(self, tree: Path) -> None:
        super().__init__()
        unpack(RELEASE.commit, tree)
        self._python = python_of(tree)
        self.old_nodes = True
        self.memory_max = MEMORY_MAX

    def command(self, state: ClusterState, member: Member, data_dir: Path) -> list[str]:
        command = super().command(state, member, data_dir)
        if member.kind == "node":
            command += ["--memory-max", str(self.memory_max)]
        is_old = member.kind == "manager" or (member.kind == "node" and self.old_nodes)
        return [*self._python, *command[1:]] if is_old else command


def size_bytes(data: Path) -> int:
    """Of the database, which has the rows of the outbox. The contents of other messages are in the log."""
    return sum((data / name).stat().st_size for name in (DATABASE, WAL))


def anonymous_bytes(pid: int) -> int:
    lines = Path(f"/proc/{pid}/status").read_text().splitlines()
    return next((int(line.split()[1]) * KIB for line in lines if line.startswith("RssAnon")), 0)


@contextmanager
def killing_above_the_limit(cluster: LocalCluster, nodes: list[str]) -> Iterator[None]:
    """As a cgroup does it."""
    ended = threading.Event()

    def watch() -> None:
        while not ended.wait(WATCH_INTERVAL_S):
            for process in filter(None, (cluster.member(name).process for name in nodes)):
                with suppress(OSError):
                    if anonymous_bytes(process.pid) > MEMORY_MAX:
                        os.kill(process.pid, signal.SIGKILL)

    thread = threading.Thread(target=watch)
    thread.start()
    try:
        yield
    finally:
        ended.set()
        thread.join()


def receive_all(sqs: Any, url: str) -> dict[int, str]:
    """The receipt handle of each large message, by its number."""
    handles: dict[int, str] = {}

    def has_all() -> bool:
        while found := sqs.receive_message(QueueUrl=url, MaxNumberOfMessages=4, VisibilityTimeout=3_600).get(
            "Messages"
        ):
            for message in found:
                number, filling = message["Body"].split()
                assert filling == FILLING
                assert int(number) not in handles
                handles[int(number)] = message["ReceiptHandle"]
        return len(handles) >= COUNT

    wait_for(has_all, within_s=300, what=f"all messages of {url}")
    return handles


def send(sqs: Any, url: str, body: str) -> None:
    name = uuid.uuid4().hex
    ids = {"MessageGroupId": name, "MessageDeduplicationId": name} if url.endswith(".fifo") else {}

    def is_sent() -> bool:
        with suppress(ClientError):
            return bool(sqs.send_message(QueueUrl=url, MessageBody=body, **ids))
        return False

    wait_for(is_sent, within_s=120, what=f"a send to {url}")


@pytest.mark.parametrize("saved", [False, True], ids=["delivered at once", "saved first"])
def test_nodes_that_the_last_release_has_driven_into_a_crash_loop_start_again(tmp_path: Path, saved: bool) -> None:
    commands = LimitedCommands(tmp_path / "tree")
    with LocalCluster(tmp_path / "data", port=0, commands=commands) as cluster:
        nodes = [name for name in cluster.names if cluster.member(name).kind == "node"]

        def version() -> Any:
            return cluster.admin.get("/admin/status")["cluster_version"]

        def running() -> list[str]:
            return [name for name in nodes if cluster.pids[name]]

        def have_saved() -> bool:
            return all(size_bytes(cluster.data_dir / name) >= COUNT * MIB for name in nodes)

        def start(*, old: bool) -> None:
            cluster.kill(*running())
            commands.old_nodes = old
            for name in nodes:
                cluster.launch(name)

        wait_for(lambda: version() == RELEASE.cluster_version, within_s=60, what="the release's version")
        sqs = make_client(cluster.endpoints[cluster.regions[0]], retries={"total_max_attempts": 1})
        # the dead letters of a FIFO queue wait in its outbox while their queue is missing
        suffix, kind = (".fifo", {"FifoQueue": "true"}) if saved else ("", {})
        dead = sqs.create_queue(QueueName=f"dead{suffix}", Attributes=kind)["QueueUrl"]
        arn = sqs.get_queue_attributes(QueueUrl=dead, AttributeNames=["QueueArn"])["Attributes"]["QueueArn"]
        policy = json.dumps({"deadLetterTargetArn": arn, "maxReceiveCount": 1})
        jobs = sqs.create_queue(QueueName=f"jobs{suffix}", Attributes={**kind, "RedrivePolicy": policy})["QueueUrl"]
        for number in range(COUNT):
            send(sqs, jobs, f"{number} {FILLING}")
        for handle in receive_all(sqs, jobs).values():
            sqs.change_message_visibility(QueueUrl=jobs, ReceiptHandle=handle, VisibilityTimeout=0)
        if saved:
            sqs.delete_queue(QueueUrl=dead)

        with killing_above_the_limit(cluster, nodes):
            with suppress(ClientError):
                sqs.receive_message(QueueUrl=jobs)
            wait_for(lambda: len(running()) <= 1, within_s=60, what="the loss of the quorum")
            start(old=True)
            wait_for(lambda: len(running()) <= 1, within_s=120, what="the next loss of the quorum")
            start(old=False)
            cluster.wait_ready(nodes, timeout_s=120)
            if saved:
                for _ in range(2 * CHECKPOINT_LOG_BYTES_MAX // MIB):
                    send(sqs, jobs, FILLING)
                wait_for(have_saved, within_s=120, what="the outbox in all databases")
                assert running() == nodes
                start(old=False)
                cluster.wait_ready(nodes, timeout_s=240)
                send(sqs, jobs, "small")
            else:
                assert sorted(receive_all(sqs, dead)) == list(range(COUNT))
            assert running() == nodes

        if saved:
            commands.memory_max = 4 * COUNT * MIB
            start(old=True)
            cluster.wait_ready(nodes, timeout_s=240)
            sqs.create_queue(QueueName=f"dead{suffix}", Attributes=kind)
            assert sorted(receive_all(sqs, dead)) == list(range(COUNT))
        assert version() == RELEASE.cluster_version
