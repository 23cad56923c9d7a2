"""Bridges that die, freeze and run side by side."""

from __future__ import annotations

import asyncio
import os
import signal
import time
from collections import defaultdict
from random import Random

import pytest

from benchmarks.harness.client import SqsClient
from shadowq.protocol.bridging import REQUEST_MESSAGES_MAX
from shadowq_tools.bridge.records import Record
from shadowq_tools.cli import main
from tests import faults
from tests.integration.kafka.brokers import WAIT_S, Broker
from tests.integration.kafka.site import Site
from tests.waiting import wait_for

MESSAGES = 100_000
KEYS = 97
SENDERS = 16
BY_GROUP = {"DeduplicationScope": "messageGroup", "FifoThroughputLimit": "perMessageGroupId"}
AT_FIRST_COMMIT = """
import signal, confluent_kafka
class Producer(confluent_kafka.Producer):
    first = True
    def commit_transaction(self, timeout):
        first, Producer.first = Producer.first, False
        self.flush()
        if first and "{when}" == "before": signal.raise_signal(signal.{signal})
        super().commit_transaction(timeout)
        if first and "{when}" == "after": signal.raise_signal(signal.{signal})
confluent_kafka.Producer = Producer
"""
AFTER_FIRST_IMPORT = """
import signal
from shadowq_tools.bridge.from_kafka import Inbound
deliver = Inbound._deliver
Inbound._deliver = lambda *arguments: (deliver(*arguments), signal.raise_signal(signal.SIGKILL))
"""


@pytest.mark.slow
def test_records_go_there_and_back_once_while_bridges_and_a_region_die(broker: Broker, site: Site) -> None:
    """Each bridge dies at a fixed step, with work left, however fast the machine is."""
    cluster, records = site.cluster, 3 * REQUEST_MESSAGES_MAX
    wait_for(cluster.is_upgraded, WAIT_S)
    source, queue, target = broker.create(4), site.queue(fifo=True, **BY_GROUP), broker.create(3)
    inward, outward = f"--in {source}:{queue}", f"--out {queue}:{target}"
    broker.write(source, (Record(b"%d" % (number % KEYS), b"%d" % number, []) for number in range(records)))
    for when in ("before", "after"):
        at_commit = AT_FIRST_COMMIT.format(when=when, signal="SIGKILL")
        for route, prelude in ((inward, AFTER_FIRST_IMPORT), (outward, at_commit)):
            assert site.bridge(broker, route, prelude).process.wait(WAIT_S) == -signal.SIGKILL
    assert 0 < len(broker.read(target)) < records
    dead = [faults.owner_of(cluster, queue), faults.primary_of(cluster, queue)]
    cluster.kill(*dead)
    try:
        last = site.bridge(broker, f"{inward} {outward}")
        last.shows("route_up", 2)
        last.shows("lag", 0, direction="in")
        wait_for(lambda: site.state(queue)["held"] == site.state(queue)["waiting"] == 0, WAIT_S, "an empty queue")
    finally:
        faults.start_everything(cluster)
    assert wrong_keys(broker, target, records) == []


def wrong_keys(broker: Broker, topic: str, records: int) -> list[int]:
    """Those whose records are not all there, once and in order."""
    arrived = defaultdict(list)
    for record in broker.read(topic):
        arrived[int(record.key())].append(int(record.value()))
    return [key for key in range(KEYS) if arrived[key] != list(range(key, records, KEYS))]


@pytest.mark.long
@pytest.mark.parametrize("when", ["before", "after"])
def test_a_bridge_dies_at_its_commit(broker: Broker, site: Site, when: str) -> None:
    queue, topic = site.queue(VisibilityTimeout="0"), broker.create()
    site.send(queue, "1", "2")
    first = site.bridge(broker, f"--out {queue}:{topic}", AT_FIRST_COMMIT.format(when=when, signal="SIGKILL"))
    assert first.process.wait(WAIT_S) == -signal.SIGKILL
    assert not site.sqs.receive_message(QueueUrl=site.url(queue), WaitTimeSeconds=3).get("Messages")
    site.send(queue, "3")
    site.bridge(broker, f"--out {queue}:{topic}").shows("lag", 0)
    assert broker.values(topic) == [b"1", b"2", b"3"]
    assert len(broker.read(topic, "read_uncommitted")) == (5 if when == "before" else 3)


@pytest.mark.long
@pytest.mark.parametrize("fifo", [False, True])
def test_the_batch_of_a_bridge_that_is_gone_is_diverted(broker: Broker, site: Site, fifo: bool) -> None:
    queue, other, topic = site.queue(fifo=fifo), site.queue(fifo=fifo), broker.create()

    def send(body: str) -> str:
        more = {"MessageGroupId": "g", "MessageDeduplicationId": body} if fifo else {}
        return site.sqs.send_message(QueueUrl=site.url(queue), MessageBody=body, **more)["MessageId"]

    def divert(target: str) -> int:
        return main(["bridge", "--data", str(site.cluster.data_dir), "--divert", f"{queue}:{target}"])

    ids = [send("1"), send("2")]
    dying = site.bridge(broker, f"--out {queue}:{topic}", AT_FIRST_COMMIT.format(when="before", signal="SIGKILL"))
    assert dying.process.wait(WAIT_S) == -signal.SIGKILL
    send("3")
    assert list(map(divert, ["none", queue, site.queue(fifo=not fifo), other, other])) == [1, 1, 1, 0, 0]
    assert [message["MessageId"] for message in site.take(other, 2)] == ids
    assert site.bodies(queue, 1) == ["3"]
    wait_for(lambda: site.state(queue)["waiting"] == site.state(other)["held"] == 0, WAIT_S)


@pytest.mark.long
def test_a_committed_batch_does_not_go_into_the_next_topic_too(broker: Broker, site: Site) -> None:
    queue, old, new = site.queue(), broker.create(), broker.create()
    site.send(queue, "1")
    site.bridge(broker, f"--out {queue}:{old}", AT_FIRST_COMMIT.format(when="after", signal="SIGKILL")).process.wait()
    site.send(queue, "2")
    site.bridge(broker, f"--out {queue}:{new}").shows("lag", 0)
    assert (broker.values(old), broker.values(new)) == ([b"1"], [b"2"])


@pytest.mark.long
@pytest.mark.parametrize("when", ["before", "after"])
def test_a_frozen_bridge_wakes_after_another_has_done_its_work(broker: Broker, site: Site, when: str) -> None:
    queue, topic = site.queue(), broker.create()
    site.send(queue, "1")
    frozen = site.bridge(broker, f"--out {queue}:{topic}", AT_FIRST_COMMIT.format(when=when, signal="SIGSTOP"))
    os.waitpid(frozen.process.pid, os.WUNTRACED)
    site.send(queue, "2")
    other = site.bridge(broker, f"--out {queue}:{topic}")
    other.shows("lag", 0)
    other.stop()
    site.send(queue, "3")
    frozen.process.send_signal(signal.SIGCONT)
    wait_for(lambda: not site.state(queue)["ready"], WAIT_S)
    assert frozen.metric("failures_total") >= 1
    assert broker.values(topic) == [b"1", b"2", b"3"]


def kill_until_done(site: Site, broker: Broker, route: str, queue: str, held: int) -> int:
    """Each bridge dies after some thousand messages. Every third has a twin. Once, a region dies, too."""
    random, kills, cluster = Random(route), 0, site.cluster
    for turn in range(MESSAGES):
        before = site.state(queue)["held"]
        if before == held:
            break
        bridges = [site.bridge(broker, route) for _ in range(1 + (turn % 3 == 2))]
        left = max(0, abs(before - held) - random.randint(1, MESSAGES // 5))
        wait_for(lambda left=left: abs(site.state(queue)["held"] - held) <= left, 2 * WAIT_S, "messages move")
        dead = []
        if turn == 3:
            cluster.wait_ready()
            (status,) = cluster.admin.get("/admin/status", {"queue": queue})["queues"]
            dead = [status["owner"], status["primary"]]
            cluster.kill(*dead)
        for bridge in bridges:
            time.sleep(random.uniform(0, 0.4))
            assert bridge.process.poll() is None
            bridge.kill()
            kills += 1
        for name in dead:
            cluster.launch(name)
    last = site.bridge(broker, route)
    last.shows("route_up", 1)
    last.shows("lag", 0)
    last.stop()
    assert site.state(queue)["held"] == held
    return kills


@pytest.mark.long
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("shards", [1, 3])
def test_100000_messages_there_and_back_through_bridges_that_are_killed(
    broker: Broker, site: Site, shards: int
) -> None:
    wait_for(site.cluster.is_upgraded, WAIT_S)
    source, queue, target = broker.create(4), site.queue(fifo=True, Shards=str(shards), **BY_GROUP), broker.create(3)
    broker.write(source, (Record(b"%d" % (number % KEYS), b"%d" % number, []) for number in range(MESSAGES)))
    inward = kill_until_done(site, broker, f"--in {source}:{queue} --depth-max {2 * MESSAGES}", queue, MESSAGES)
    outward = kill_until_done(site, broker, f"--out {queue}:{target}", queue, 0)
    aborted = len(broker.read(target, "read_uncommitted")) - MESSAGES
    print(f"killed {inward} times inward and {outward} times outward; {aborted} records were aborted")
    assert wrong_keys(broker, target, MESSAGES) == []
    assert min(inward, outward) >= 5


@pytest.mark.long
@pytest.mark.timeout(1800)
def test_100000_messages_leave_the_shards_of_a_standard_queue_through_bridges_that_are_killed(
    broker: Broker, site: Site
) -> None:
    """Clients of all regions fill it, since records from Kafka would reach only one shard."""
    wait_for(site.cluster.is_upgraded, WAIT_S)
    queue, target = site.queue(Shards="3"), broker.create(3)
    bodies = [str(number) for number in range(MESSAGES)]

    async def fill(endpoint: str, share: list[str]) -> None:
        async with SqsClient(endpoint, SENDERS) as sqs:
            url = site.url(queue)

            async def send(mine: list[str]) -> None:
                for start in range(0, len(mine), 10):
                    entries = [{"Id": body, "MessageBody": body} for body in mine[start : start + 10]]
                    assert not (await sqs.call("SendMessageBatch", {"QueueUrl": url, "Entries": entries})).get("Failed")

            await asyncio.gather(*(send(share[first::SENDERS]) for first in range(SENDERS)))

    for first, endpoint in enumerate(site.cluster.endpoints.values()):
        asyncio.run(fill(endpoint, bodies[first :: len(site.cluster.endpoints)]))
    assert site.state(queue)["ready_shards"] == [0, 1, 2]
    kills = kill_until_done(site, broker, f"--out {queue}:{target}", queue, 0)
    print(f"killed {kills} times")
    assert sorted(map(int, broker.values(target))) == list(range(MESSAGES))
    assert kills >= 5
