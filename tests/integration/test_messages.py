"""``shadowq messages`` on real processes."""

from __future__ import annotations

import asyncio
import json
import re
import signal
import subprocess
from collections.abc import Callable, Iterator
from contextlib import closing
from typing import Any

import boto3
import pytest

from benchmarks.harness.client import SqsClient
from benchmarks.harness.measuring import run_concurrently
from shadowq.client.admin import AdminClient, ClusterError
from shadowq_tools.cli.cluster_selection import admin_client
from shadowq_tools.cli.program import build_parser, main
from shadowq_tools.local_cluster.cluster import LocalCluster
from tests import faults
from tests.integration.conformance.conftest import CLIENT_REGION, OWNER_REGION, make_client
from tests.integration.tasks.client import Queue, bodies, entry
from tests.integration.test_operation_log import command
from tests.waiting import wait_for

Messages = Callable[[str], Any]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    with LocalCluster(tmp_path_factory.mktemp("messages"), port=0, streams=True) as running:
        yield running


@pytest.fixture(scope="module")
def sqs(cluster: LocalCluster) -> Iterator[Any]:
    with closing(make_client(boto3.session.Session(), cluster.endpoints[OWNER_REGION])) as client:
        yield client


@pytest.fixture
def admin(cluster: LocalCluster) -> AdminClient:
    return admin_client(build_parser().parse_args(["status", "--data", str(cluster.data_dir)]))


@pytest.fixture
def messages(cluster: LocalCluster, capsys: pytest.CaptureFixture[str]) -> Messages:
    """Runs the command. Returns its JSON, or its error."""

    def run(line: str) -> Any:
        failed = main(["messages", *line.split(), "--json", "--data", str(cluster.data_dir)])
        out, err = capsys.readouterr()
        return err if failed else json.loads(out)

    return run


def test_looking_changes_nothing_and_tells_bodies_only_on_request(sqs: Any, messages: Messages) -> None:
    queue = Queue(sqs)
    first = queue.send("taken")
    queue.keep(queue.receive()[0], 500)
    messages(f"send {queue.name} red --attribute colour=dark-red --group g")
    queue.send("later", delay_seconds=600)
    for filters, expected in {
        "": ["taken", "red", "later"],
        "--state in-flight": ["taken"],
        "--state delayed --newer-than 1h": ["later"],
        "--older-than 1h": [],
        "--body a": ["taken", "later"],
        "--attribute colour=dark* --attribute colour=blue": ["red"],
        "--group g": ["red"],
    }.items():
        assert [one["body"] for one in messages(f"list {queue.name} --bodies {filters}")["messages"]] == expected
    page = messages(f"list {queue.name} --limit 2")
    assert "red" not in str(page)
    assert [one["state"] for one in messages(f"list {queue.name} --cursor {page['cursor']}")["messages"]] == ["delayed"]
    assert messages(f"export {queue.name} --group g")["attributes"]["colour"]["value"] == "dark-red"
    history = messages(f"show {queue.name} {first}")["history"]
    assert [record["operation"] for record in history] == ["send", "receive", "change-visibility"]
    assert [one["Attributes"]["ApproximateReceiveCount"] for one in queue.receive()] == ["1"]


@pytest.mark.parametrize("fifo", [False, True])
def test_each_act_happens_once(sqs: Any, messages: Messages, fifo: bool) -> None:
    queue, other = Queue(sqs, fifo=fifo), Queue(sqs, fifo=fifo)
    queue.send_batch(*[entry(body, "g" * fifo) for body in ("taken", "copied", "moved", "deleted")])
    queue.receive(1)
    expected = {("done", 0), ("in_flight", 4)} if fifo else {("done", 3), ("in_flight", 1)}
    assert messages(f"delete {queue.name} --all --dry-run").items() >= expected
    if fifo:
        assert messages(f"move {queue.name} --all --to {other.name}").items() >= expected
    assert messages(f"delete {queue.name} --body taken")["in_flight"] == 1
    assert messages(f"redrive {queue.name} --all")["without_source"] == 4
    to = f"--to {other.name}"
    move = f"move {to} --body moved"
    if fifo:
        assert "add --without order" in messages(f"{move} {queue.name}")
    for act in (f"copy {to} --body copied", f"{move} --without order", "delete --body deleted", "release --all"):
        for _ in range(2):
            assert messages(f"{act} {queue.name} --resume job:0")["examined"]
    assert bodies(queue.receive()) == ["taken", "copied"]
    assert bodies(other.wait_for(2)) == ["copied", "moved"]
    assert other.get("ApproximateNumberOfMessages") == "0"


@pytest.mark.parametrize("fifo", [False, True])
def test_a_repeated_send_happens_once(sqs: Any, messages: Messages, admin: AdminClient, fifo: bool) -> None:
    queue = Queue(sqs, fifo=fifo)
    assert messages(f"send {queue.name} never --group g --dry-run") == {}
    sent = messages(f"send {queue.name} once --group g --resume job")
    (received,) = queue.receive()
    assert received["MessageId"] == sent["id"]
    queue.delete(received)
    for manager in admin.each().values():
        assert manager.send_message(queue.name, "job", {"body": "once", "group": "g"}) == sent
    assert queue.receive() == []
    for _ in range(2):
        messages(f"send {queue.name} twice --group g")
    assert bodies(queue.receive()) == ["twice", "twice"]


def steps(admin: AdminClient, **query: str) -> Iterator[str]:
    """The cursors of an act, each before its step is done."""
    cursor = "0"
    while cursor:
        yield cursor
        cursor = admin.act_on_messages(query | {"cursor": cursor})["cursor"]


def test_a_repeated_release_takes_no_message_from_its_next_consumer(sqs: Any, admin: AdminClient) -> None:
    queue = Queue(sqs)
    queue.send("once", delay_seconds=600)
    job = {"queue": queue.name, "act": "release", "job": "j"}
    cursors = list(steps(admin, **job))
    assert bodies(queue.receive()) == ["once"]
    for cursor in cursors:
        admin.act_on_messages(job | {"cursor": cursor})
    assert queue.receive() == []


def test_a_repeated_step_leaves_later_messages_alone(sqs: Any, admin: AdminClient) -> None:
    """Its answer was lost, or a frozen manager wakes up and finds the request."""
    queue = Queue(sqs)
    queue.send("before")
    job = {"queue": queue.name, "act": "delete", "job": "j"}
    cursors = list(steps(admin, **job))
    queue.send("later")
    for cursor in cursors:
        admin.act_on_messages(job | {"cursor": cursor})
    assert bodies(queue.receive()) == ["later"]


def test_an_act_leaves_later_messages_alone_in_every_shard(sqs: Any, admin: AdminClient, messages: Messages) -> None:
    queue = Queue(sqs, fifo=True, Shards=3, DeduplicationScope="messageGroup", FifoThroughputLimit="perMessageGroupId")
    queue.send_batch(*[entry(f"before {n}", f"g{n}") for n in range(4)])
    for number, _ in enumerate(steps(admin, queue=queue.name, act="delete", job="j")):
        if number == 1:
            queue.send_batch(*[entry(f"later {n}", f"g{n}") for n in range(10)])
    left = messages(f"list {queue.name} --bodies")["messages"]
    assert sorted(one["body"] for one in left) == [f"later {n}" for n in range(10)]
    assert len({one["shard"] for one in left}) > 1


def test_a_mistake_does_not_match_everything(sqs: Any, messages: Messages, admin: AdminClient) -> None:
    queue = Queue(sqs)
    queue.send("stays")
    assert "--all" in messages(f"delete {queue.name}")
    assert "id is empty" in messages(f"delete {queue.name} --id=")
    assert "until_ms" in messages(f"delete {queue.name} --older-than 1970-01-01")
    assert messages(f"move {queue.name} --all --to nowhere").endswith("no queue 'nowhere'\n")
    topic = Queue(sqs, CopyTo=queue.name, KeepOriginals=False)
    assert "is a topic" in messages(f"move {queue.name} --all --to {topic.name}")
    for name, error in {"grup": "unknown field `grup`", "body": "needs bodies=1", "cursor": "Expected `int`"}.items():
        with pytest.raises(ClusterError, match=error):
            admin.act_on_messages({"queue": queue.name, "act": "delete", "job": "j", name: "x"})
    assert bodies(queue.receive()) == ["stays"]


@pytest.mark.long
@pytest.mark.timeout(3_600)
@pytest.mark.parametrize("count", [30_000, 1_000_000])
async def test_a_third_of_the_dead_letters_is_redriven_through_a_failover_and_a_pause(
    cluster: LocalCluster, sqs: Any, count: int, request: pytest.FixtureRequest
) -> None:
    request.addfinalizer(lambda: faults.start_everything(cluster))
    dead = Queue(sqs)
    queue = Queue(sqs, RedrivePolicy=dead.takes_dead_letters())
    starts, consumed = iter(range(0, count, 10)), list[int]()

    async def send_too_late() -> None:
        start = next(starts)
        late = [{"Id": str(n), **entry(f"{n} kind-{n % 3}", expires_at=10**9)} for n in range(start, start + 10)]
        assert "Failed" not in await client.call("SendMessageBatch", {"QueueUrl": queue.url, "Entries": late})

    async def consume(until: int) -> None:
        while len(consumed) < until:
            if got := await client.receive(queue.url, 10, 1):
                consumed.extend(int(one["Body"].split()[0]) for one in got)
                await client.delete_batch(queue.url, [one["ReceiptHandle"] for one in got])

    def redriven(survivor: Any) -> int:
        """The consumers may be far behind."""
        found = survivor.get_queue_attributes(QueueUrl=dead.url, AttributeNames=["ApproximateNumberOfMessages"])
        return count - int(found["Attributes"]["ApproximateNumberOfMessages"])

    def fail_over_and_pause() -> None:
        line = command(cluster, "messages redrive", dead.name, "--body", "kind-0")
        victims = faults.owner_of(cluster, dead.name), faults.primary_of(cluster, dead.name)
        survivor = make_client(boto3.session.Session(), cluster.endpoints[CLIENT_REGION])
        with closing(survivor), subprocess.Popen(line, stderr=subprocess.PIPE, text=True) as redrive:
            wait_for(lambda: redriven(survivor) > count // 30, within_s=900)
            cluster.kill(*victims)
            wait_for(lambda: redriven(survivor) > count // 8, within_s=900)
            redrive.send_signal(signal.SIGINT)
            subprocess.run([*line, *re.findall(r"(--resume) (\S+)", redrive.communicate()[1])[0]], check=True)

    async with SqsClient(cluster.endpoints[OWNER_REGION]) as client:
        await run_concurrently(16, send_too_late, calls=count // 10)
    wait_for(lambda: dead.get("ApproximateNumberOfMessages") == str(count), within_s=900)
    third = list(range(0, count, 3))
    async with SqsClient(cluster.endpoints[CLIENT_REGION]) as client:
        await asyncio.gather(asyncio.to_thread(fail_over_and_pause), *(consume(len(third)) for _ in range(16)))
        assert await client.receive(queue.url, 10, 3) == []
    assert sorted(consumed) == third
    exported = await asyncio.to_thread(subprocess.check_output, command(cluster, "messages export", dead.name))
    left = [(int(one["body"].split()[0]), one["receives"]) for one in map(json.loads, exported.splitlines())]
    assert sorted(left) == [(n, 0) for n in range(count) if n % 3]


def test_the_largest_message_may_be_beyond_ascii(sqs: Any, admin: AdminClient) -> None:
    queue, body = Queue(sqs), "\u044f" * 2**19
    admin.send_message(queue.name, "job", {"body": body})
    assert bodies(queue.receive()) == [body]


def test_a_step_follows_its_parent_through_moves_and_copies(sqs: Any, messages: Messages) -> None:
    shop, copies, parked = (Queue(sqs, StatusRetentionSeconds=600) for _ in range(3))
    ids = [shop.send("charge", name="charge"), shop.send("ship", after="charge")]
    copies.send("another charge", name="charge")
    sqs.delete_message(QueueUrl=copies.url, ReceiptHandle=copies.receive()[0]["ReceiptHandle"])
    assert "would separate" in messages(f"copy {shop.name} --to {copies.name} --body ship")
    messages(f"copy {shop.name} --to {copies.name} --all")
    for source, target in (shop, parked), (parked, shop):
        messages(f"move {source.name} --all --to {target.name}")
        wait_for(lambda target=target: len(messages(f"list {target.name}")["messages"]) == 2, 30)
    for message_id in ids:
        (received,) = shop.receive()
        assert received["MessageId"] == message_id
        sqs.delete_message(QueueUrl=shop.url, ReceiptHandle=received["ReceiptHandle"])
    assert [one["state"] for one in messages(f"list {copies.name}")["messages"]] == ["waiting", "blocked"]
