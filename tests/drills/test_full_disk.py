"""Clients fill the disks of real nodes, 128 MiB each. No acknowledged message is lost, no process ends, and deleted
messages make room again.
"""

from __future__ import annotations

import contextlib
import shutil
import time
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

import pytest
from botocore.exceptions import ClientError

from shadow_nodes.storage.disk_reserve import RESERVE_FRACTION
from shadowq.protocol.limits import KIB
from shadowq_tools.drills.workload import make_client
from shadowq_tools.local_cluster.cluster import LocalCluster
from shadowq_tools.local_cluster.plan import REGIONS_DEFAULT
from tests import faults
from tests.drills.databases import Databases
from tests.small_disks import DISK_BYTES, fill, small_disks
from tests.waiting import wait_for

pytestmark = pytest.mark.timeout(300)

BODY_BYTES = 200 * KIB
SENDS_MAX = DISK_BYTES // BODY_BYTES
ROOM_TIMEOUT_S = 90.0


@pytest.fixture
def disks(tmp_path: Path) -> Iterator[dict[str, Path]]:
    """A small disk under each node's data."""
    found = {f"node-{region}": tmp_path / "cluster" / f"node-{region}" for region in REGIONS_DEFAULT}
    with small_disks(*found.values()):
        yield found


def body(number: int) -> str:
    return f"{number}:".ljust(BODY_BYTES, "x")


def number_of(message: dict[str, Any]) -> int:
    return int(message["Body"].partition(":")[0])


def send_until_refused(client: Any, url: str, first: int) -> tuple[list[int], str]:
    """The numbers of the acknowledged messages, and the error of the next one."""
    sent: list[int] = []
    for number in range(first, first + SENDS_MAX):
        try:
            client.send_message(QueueUrl=url, MessageBody=body(number))
        except ClientError as error:
            return sent, f"{error.response['Error']['Code']}: {error.response['Error']['Message']}"
        sent.append(number)
    raise AssertionError("no send was refused, although the messages need more than the disks have")


def take(client: Any, url: str, count: int) -> list[int]:
    """Receives and deletes up to ``count`` messages. Returns their numbers."""
    taken: list[int] = []
    while len(taken) < count:
        found = client.receive_message(QueueUrl=url, MaxNumberOfMessages=min(3, count - len(taken))).get("Messages", [])
        if not found:
            break
        for message in found:
            client.delete_message(QueueUrl=url, ReceiptHandle=message["ReceiptHandle"])
            taken.append(number_of(message))
    return taken


def wait_for_room(cluster: LocalCluster, nodes: Iterable[str]) -> None:
    """Waits until the nodes report that their disks have room. No queue is used meanwhile."""
    deadline = time.monotonic() + ROOM_TIMEOUT_S
    for node in nodes:
        while b"shadowq_node_disk_has_room 1.0" not in cluster.client(node).get_bytes("/metrics"):
            assert time.monotonic() < deadline, f"{node} has no room"
            time.sleep(0.1)


def send(client: Any, url: str) -> None:
    """Sends a message as soon as the owner knows that its nodes have room."""
    deadline = time.monotonic() + ROOM_TIMEOUT_S
    while True:
        try:
            client.send_message(QueueUrl=url, MessageBody=body(0))
        except ClientError:
            assert time.monotonic() < deadline, "sends are still refused"
            time.sleep(0.1)
        else:
            return


@pytest.mark.long
def test_purging_or_deleting_a_full_queue_makes_room(disks: dict[str, Path], tmp_path: Path) -> None:
    with LocalCluster(tmp_path / "cluster", port=0) as cluster:
        client = make_client(cluster.endpoints["eu-west-1"], retries={"total_max_attempts": 1})
        before = cluster.pids
        for number, empty in enumerate((client.purge_queue, client.delete_queue)):
            url = client.create_queue(QueueName=f"full-{number}")["QueueUrl"]
            send(client, url)
            _, why = send_until_refused(client, url, 1)
            assert why.startswith("ServiceUnavailable: The queue cannot grow now"), why
            empty(QueueUrl=url)
            wait_for_room(cluster, disks)
        send(client, client.create_queue(QueueName="after")["QueueUrl"])
        assert cluster.pids == before, "a process has ended"
        client.close()


@pytest.mark.slow
def test_a_full_queue_still_serves_receives_and_deletes(
    disks: dict[str, Path], tmp_path: Path, databases: Databases | None
) -> None:
    with LocalCluster(tmp_path / "cluster", port=0) as cluster:
        client = make_client(cluster.endpoints["eu-west-1"], retries={"total_max_attempts": 1})
        url = client.create_queue(QueueName="full")["QueueUrl"]
        before = cluster.pids

        sent, why = send_until_refused(client, url, 0)
        assert why.startswith("ServiceUnavailable: The queue cannot grow now"), why
        assert len(sent) > 30, "the disks were hardly used"

        # receives and deletes still work, even when another program fills the disk: nodes have a reserve for them
        deleted = take(client, url, 10)
        ballasts = [fill(path) for path in list(disks.values())[:2]]
        deleted += take(client, url, 10)
        assert len(deleted) == 20
        if not databases:  # a database has another disk
            with pytest.raises(ClientError, match="cannot grow"):
                client.send_message(QueueUrl=url, MessageBody=body(1_000_000))

        # deleted messages, and the other program's deleted file, make room
        for ballast in ballasts:
            ballast.unlink()
        deleted += take(client, url, 20)
        deadline = time.monotonic() + ROOM_TIMEOUT_S
        more: list[int] = []
        while not more and time.monotonic() < deadline:
            with contextlib.suppress(ClientError):
                client.send_message(QueueUrl=url, MessageBody=body(2_000_000))
                more = [2_000_000]
            deleted += [] if more else take(client, url, 1)
        assert more, "the disks got no room again"

        assert cluster.pids == before, "a process has ended"
        rest = take(client, url, SENDS_MAX)
        assert sorted(deleted + rest) == sorted(sent + more)
        assert not faults.differing(faults.settled_digests(cluster, 3), 3)
        for name, path in disks.items():  # a database keeps the size that it once had, so there may be no room

            def reserved(path: Path = path) -> bool:
                return (path / "reserve").exists() or shutil.disk_usage(path).free < DISK_BYTES * RESERVE_FRACTION

            if not databases:  # only the embedded store has a reserve
                wait_for(reserved, ROOM_TIMEOUT_S, f"{name} has a reserve again")
        client.close()
