"""A bad release is undone while a region dies, and a history outlives all the hosts that wrote it."""

from __future__ import annotations

import json
import subprocess
import sys
import threading
import time
import urllib.request
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from itertools import count

import boto3
import pytest
from botocore.config import Config

from shadowq.admin import routes
from shadowq_tools.local_cluster.cluster import LocalCluster
from shadowq_tools.local_cluster.commands import Commands
from shadowq_tools.local_cluster.distances import Distances
from tests import faults
from tests.histories import Operator, consume, moment
from tests.integration.tasks.client import Queue, entry
from tests.supervisor import run
from tests.topic_clients import Clients
from tests.waiting import wait_for

pytestmark = [pytest.mark.slow, pytest.mark.timeout(400)]

WAIT_S = 90


def client(cluster, region):
    config = Config(proxies={}, retries={"mode": "standard", "total_max_attempts": 20})
    return boto3.Session("x", "x", region_name="us-east-1").client(
        "sqs", endpoint_url=cluster.endpoints[region], config=config
    )


class Shop:
    """Every second order is a refund. While ``is_broken``, the consumer deletes those without handling them."""

    def __init__(self, queue):
        self.queue, self.is_broken, self.ended, self.turn = queue, False, threading.Event(), threading.Lock()
        self.sent, self.lost, self.handled = [], [], Counter()

    def produce(self):
        for first in count(0, 4):
            orders = [f"{'refund' if number % 2 else 'charge'} {number}" for number in range(first, first + 4)]
            assert not self.queue.send_batch(*map(entry, orders))
            self.sent += orders
            if self.ended.wait(0.6):
                return

    def consume(self):
        with self.turn:
            for message in self.queue.receive(wait_s=1):
                if self.is_broken and message["Body"].startswith("refund"):
                    self.lost.append(message["Body"])
                else:
                    self.handled[message["Body"]] += 1
                self.queue.delete(message)

    def keep_consuming(self):
        while not self.ended.wait(0.01):
            self.consume()

    def deploy(self, *, is_broken, at_a_second=False):
        """Return a time at which nothing was deleted. It can be rounded down ``at_a_second``."""
        with self.turn:
            self.is_broken = is_broken
            time.sleep(1.1 * at_a_second)
            return moment()


def test_exactly_the_lost_messages_are_handled_once_although_a_region_dies_during_the_undo(tmp_path):
    with (
        LocalCluster(tmp_path, regions="abc", port=0, distances=Distances(40)) as cluster,
        ThreadPoolExecutor() as pool,
    ):
        shop = Shop(Queue(client(cluster, "c"), client(cluster, "a"), name="orders", PreferredPrimaryRegion="a"))
        running = [pool.submit(shop.produce), pool.submit(shop.keep_consuming)]
        try:
            wait_for(lambda: len(shop.handled) > 10, WAIT_S)
            since = shop.deploy(is_broken=True)
            wait_for(lambda: len(shop.lost) >= 50, WAIT_S)
            words = ["undo", "orders", "--since", since, "--until", shop.deploy(is_broken=False), "--body", "refund"]
            assert Operator(cluster).result(*words, "--dry-run")["messages"] == len(shop.lost)
            command = [sys.executable, "-m", "distribution_manager", *words, "--rate", "5", "--data", str(tmp_path)]
            with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as undo:
                wait_for(lambda: len(shop.handled.keys() & shop.lost) >= 3, WAIT_S)
                assert faults.owner_of(cluster, "orders") == "manager-a"
                cluster.kill("node-a", "manager-a")
                assert not shop.handled.keys() >= set(shop.lost), "the undo must still be under way"
                printed = undo.communicate(timeout=WAIT_S)[0]
            assert undo.returncode == 0, printed
            assert printed.startswith("all chosen messages are back in orders"), printed
        finally:
            shop.ended.set()
        for one in running:
            one.result()
        assert Operator(cluster).result(*words)["messages"] == 0
        wait_for(lambda: shop.consume() or shop.handled.keys() >= set(shop.sent), WAIT_S)
        shop.consume()
        assert shop.handled == Counter(shop.sent)


class SmallNodes(Commands):
    def __init__(self, *options):
        super().__init__()
        self.options = options

    def node(self, *arguments):
        return [*super().node(*arguments), *self.options]


def fill(queue, batches):
    for batch in range(batches):
        assert not queue.send_batch(*(entry(f"{batch} {place} ".ljust(50_000, "x")) for place in range(10)))
        consume(queue, 10)


def metrics(cluster, node):
    with urllib.request.urlopen(f"http://127.0.0.1:{cluster.member(node).ports['link']}/metrics") as answer:
        lines = [line.rpartition(" ") for line in answer.read().decode().splitlines() if "_history_" in line]
    return {name: float(value) for name, _, value in lines if not name.startswith("#")}


@pytest.mark.long
def test_the_history_survives_the_replacement_of_every_host(tmp_path):
    """It is longer than the log from which a replica catches up, so each new one begins with a snapshot."""
    with LocalCluster(tmp_path, regions="abc", port=0, encrypts=True) as cluster:
        queue, you, since = Queue(client(cluster, "a"), name="orders"), Operator(cluster), moment()
        identity = queue.send("order 4711")
        consume(queue, 1)
        until = moment()
        fill(queue, 260)
        for old, new in zip("abc", "def", strict=True):
            for command in ("add", new), ("evacuate", old), ("remove", old):
                done = run(cluster, *command)
                assert done.returncode == 0, done.stderr
                if command[0] == "evacuate":
                    (shard,) = cluster.admin.call(routes.STATUS())["queues"][0]["shards"]
                    assert not any(one["behind"] for one in shard["replicas"])
            assert "copied the snapshot" in cluster.log_path(f"node-{new}").read_text()
        faults.kill_everything(cluster)
        faults.start_everything(cluster)
        assert you.result("history", "orders")["horizon_ms"] == 0
        assert you.steps("order 4711")[-1] == "orders: deleted by 127.0.0.1"
        assert you.result("undo", "orders", "--since", since, "--until", until)["messages"] == 1
        queue.sqs = client(cluster, "f")
        assert [one["MessageId"] for one in consume(queue, 1)] == [identity]


def test_the_history_moves_with_its_queue_to_other_regions(tmp_path):
    """After an erasure the log has no beginning, so each new replica starts from a snapshot."""
    with LocalCluster(tmp_path, regions="abcd", port=0) as cluster:
        you, sqs = Operator(cluster), client(cluster, "a")
        moves = {"two": ("a,b", "c,d"), "one": ("a", "d")}
        queues = [
            Queue(sqs, name=name, AllowedRegions=old, ShadowFactor=old.count(",")) for name, (old, _) in moves.items()
        ]
        for queue in queues:
            fill(queue, 20)
            you.says("history", queue.name, "--erase", "--yes")
        since = moment()
        for queue in queues:
            fill(queue, 20)
            queue.set(AllowedRegions=moves[queue.name][1])

        def nodes():
            shards = (shard for one in cluster.admin.call(routes.STATUS())["queues"] for shard in one["shards"])
            return {replica["node"] for shard in shards for replica in shard["replicas"]}

        wait_for(lambda: nodes() == {"node-c", "node-d"}, WAIT_S)
        cluster.kill("node-a", "node-b")
        for queue in queues:
            assert you.result("undo", queue.name, "--since", since, "--dry-run")["messages"] == 200
        assert "copied the snapshot" in cluster.log_path("node-d").read_text()


@pytest.mark.long
def test_a_busy_queue_cannot_take_the_history_of_a_quiet_one(tmp_path):
    budget_bytes = 24 << 20
    with LocalCluster(
        tmp_path, regions="abc", port=0, commands=SmallNodes(f"--history-bytes={budget_bytes}")
    ) as cluster:
        you, sqs, since = Operator(cluster), client(cluster, "a"), moment()
        quiet, busy = (Queue(sqs, name=name, HistorySeconds=86_400) for name in ("quiet", "busy"))
        fill(quiet, 4)
        busy.send("still waits", delay_seconds=900)
        fill(busy, 130)
        short = 'shadowq_node_history_short{{queue="{}",shard="0"}}'.format
        for node in "node-a", "node-b", "node-c":
            wait_for(lambda node=node: metrics(cluster, node).get(short("busy")) == 1, WAIT_S)
            # The gauge is sampled once a second, so it may still be from the middle of the sends.
            wait_for(lambda node=node: 0 < metrics(cluster, node)["shadowq_node_history_bytes"] <= budget_bytes, WAIT_S)
            assert metrics(cluster, node)[short("quiet")] == 0
        assert "the history of busy begins at" in you.fails("undo", "busy", "--since", since)
        assert you.result("undo", "quiet", "--since", since)["messages"] == 40
        assert busy.get("ApproximateNumberOfMessagesDelayed") == "1"


def test_an_undo_at_the_budget_keeps_its_range_through_a_power_loss(tmp_path):
    budget_bytes, count = 8 << 20, 80
    with LocalCluster(tmp_path, regions="a", port=0, commands=SmallNodes(f"--history-bytes={budget_bytes}")) as cluster:
        you, queue, since = Operator(cluster), Queue(client(cluster, "a"), name="orders"), moment()
        for _ in range(count):
            queue.send("x" * 100_000)
        queue.sqs.purge_queue(QueueUrl=queue.url)
        words = ["undo", "orders", "--since", since, "--until", moment()]
        command = [sys.executable, "-m", "distribution_manager", *words, "--rate", "5", "--data", str(tmp_path)]
        with subprocess.Popen(command) as undo:
            try:
                wait_for(lambda: int(queue.get("ApproximateNumberOfMessages")) >= count // 4, WAIT_S)
            finally:
                undo.kill()
        faults.kill_everything(cluster)
        faults.start_everything(cluster)
        assert you.result(*words)["horizon_ms"] == 0
        assert queue.get("ApproximateNumberOfMessages") == str(count)


def test_a_lone_replica_that_missed_an_erasure_gives_no_body(tmp_path):
    with LocalCluster(tmp_path, regions="abc", port=0) as cluster:
        you, queue = Operator(cluster), Queue(client(cluster, "a"), name="orders")
        other = Queue(queue.sqs, name="elsewhere", ShadowFactor=0, AllowedRegions="c")
        queue.send("secret")
        other.send("found")
        consume(queue, 1)
        (shard,) = faults.queue_status(cluster, "orders")["shards"]
        wait_for(lambda: not faults.differing({"orders": faults.digests(cluster).get(shard["shard"], {})}, 3), WAIT_S)
        cluster.kill("node-c")
        you.says("history", "orders", "--erase", "--yes")
        cluster.kill("node-a", "node-b")
        cluster.launch("node-c")
        wait_for(lambda: "most replicas do not answer" in you.run("log", "orders")[1], WAIT_S)
        for words in ["log", "orders", "--bodies"], ["trace", "secre"], ["history", "orders"]:
            printed = you.fails(*words)
            assert "most of its replicas do not answer" in printed
            assert "secret" not in printed
        assert "sent by" in you.fails("trace", "found")
        assert "these cannot be read now: orders" in you.says("trace", "found", "--partial")
        assert "queue orders" in you.fails("replay", "orders", "--into", "elsewhere")


def test_a_subscribers_replay_outlasts_the_owner_of_its_topic(tmp_path):
    with LocalCluster(tmp_path, regions="abc", port=0, distances=Distances(40)) as cluster:
        near, far, total = Clients(cluster, "a"), Clients(cluster, "c"), 3_000
        topic = near.sns.create_topic(Name="events", Attributes={"ArchivePolicy": '{"MessageRetentionPeriod":"1"}'})[
            "TopicArn"
        ]
        queue, start = Queue(client(cluster, "c"), name="late"), moment()

        def publish(first):
            entries = [{"Id": str(one), "Message": f"{one} ".ljust(10_000)} for one in range(first, first + 10)]
            assert not near.sns.publish_batch(TopicArn=topic, PublishBatchRequestEntries=entries)["Failed"]

        with ThreadPoolExecutor(8) as pool:
            list(pool.map(publish, range(0, total, 10)))
        assert faults.owner_of(cluster, "topic:events") == "manager-a"
        policy = json.dumps({"PointType": "Timestamp", "StartingPoint": start})
        far.sns.subscribe(
            TopicArn=topic, Protocol="sqs", Endpoint=queue.get("QueueArn"), Attributes={"ReplayPolicy": policy}
        )
        wait_for(lambda: queue.get("ApproximateNumberOfMessages") != "0", WAIT_S)
        cluster.kill("node-a", "manager-a")
        assert int(queue.get("ApproximateNumberOfMessages")) < total, "the replay must still be under way"
        far.publish("events", "live")
        wait_for(lambda: far.subscriptions("events")["late"]["ReplayStatus"] == "Completed", WAIT_S)
        wait_for(lambda: not far.waiting("events"), WAIT_S)
        assert int(queue.get("ApproximateNumberOfMessages")) == total + 1
