"""The application in docs/examples/shop on PostgreSQL and three regions, while each part of it fails in turn."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
from collections import Counter
from contextlib import ExitStack, closing
from pathlib import Path

import boto3
import pytest

from shadowq import BlockingClient
from shadowq_tools.local_cluster import status
from shadowq_tools.local_cluster.cluster import LocalCluster
from shadowq_tools.local_cluster.distances import Distances
from tests.integration.outbox.conftest import Db, new_postgres_url
from tests.integration.outbox.processes import (
    DELETING,
    OPENING,
    SHOP,
    TRAPS,
    bodies,
    leader,
    logged_batches,
    stored_rows,
    subscribe,
    take_all,
    trap,
    until,
    worker,
)

pytestmark = pytest.mark.slow

TABLES = """CREATE TABLE orders (number serial, job text);
CREATE TABLE customers AS SELECT generate_series(0, 2) AS id, 0 AS orders"""
SUBSCRIBERS = "mail", "stock"


class Site:
    """It runs the workers and web servers, and its methods are the faults. Each returns when it is overcome."""

    def __init__(self, cluster, server, folder, stack):
        self.cluster, self.server, self.folder, self.stack = cluster, server, folder, stack
        self.db = Db(new_postgres_url(server))
        self.db.sql(TRAPS + TABLES)
        self.workers = {}
        for region in cluster.regions:
            self.start_worker(region)

    def start_worker(self, region):
        addresses = self.cluster.addresses("grpc")
        nearest_first = ",".join(dict.fromkeys([addresses[region], *addresses.values()]))
        running = worker(region, self.db.url, self.folder / f"worker-{region}", "--grpc", nearest_first)
        self.workers[region] = self.stack.enter_context(running)

    def start_web(self):
        command = [sys.executable, "-P", Path(__file__).with_name("shop_web.py"), self.db.url]
        with (self.folder / "fates").open("a") as out:
            web = subprocess.Popen(
                command, env=os.environ | {"PYTHONPATH": str(SHOP)}, stdin=subprocess.PIPE, stdout=out
            )
        return self.stack.enter_context(web)

    def goes_on(self):
        """Wait for a new order, and then until its rows and all earlier ones are sent."""
        newest = "SELECT coalesce(max(number), 0) FROM orders"
        before = self.db.sql(newest)
        until(lambda: self.db.sql(newest) > before, what="a new order")
        ((last,),) = self.db.sql("SELECT coalesce(max(position), 0) FROM shadowq_outbox")
        until(lambda: not self.db.sql(f"SELECT 1 FROM shadowq_outbox WHERE position <= {last}"), what="rows are sent")

    def kill_leader(self):
        """A shard has stored its rows, but they stay in the table."""
        with trap(self.db, DELETING) as caught:
            name, pid = caught()
            self.workers[name].kill()
            assert self.db.sql(f"SELECT pg_terminate_backend({pid})") == [(True,)]
        self.start_worker(name)
        self.goes_on()

    def freeze_leader(self, step):
        """It wakes with a batch that another relay has closed long ago."""
        with trap(self.db, step) as caught:
            name, _ = caught()
            self.workers[name].send_signal(signal.SIGSTOP)
        until(lambda: leader(self.db) != name, what="another relay leads")
        self.goes_on()
        self.workers[name].send_signal(signal.SIGCONT)

    def crash_database(self):
        with trap(self.db, DELETING) as caught:
            caught()
            self.server.crash()
        self.server.start()
        assert "automatic recovery in progress" in (self.server.folder / "log").read_text()
        self.goes_on()

    def darken_owner(self):
        """The region's worker runs on, and still reaches the database."""
        lost = self.region_of_orders()
        with trap(self.db, OPENING) as caught:
            caught()
            self.cluster.set_dark(lost, True)
        self.goes_on()
        assert self.region_of_orders() != lost
        self.cluster.set_dark(lost, False)
        self.goes_on()

    def region_of_orders(self):
        (owner,) = (one["owner"] for one in status.collect(self.cluster)["queues"] if one["name"] == "orders")
        return owner.removeprefix("manager-")


def test_each_committed_order_has_its_tasks_and_events_once_and_no_other_has_any(primary, tmp_path):
    cluster = LocalCluster(tmp_path, regions="abc", port=0, streams=True, distances=Distances(10), etcd_members=3)
    with cluster, ExitStack() as stack:
        site, aws = Site(cluster, primary, tmp_path, stack), boto3.Session("any", "any", region_name="us-east-1")
        sqs, sns = (
            stack.enter_context(closing(aws.client(one, endpoint_url=cluster.endpoints["a"]))) for one in ("sqs", "sns")
        )
        until(cluster.is_upgraded)
        subscribe(sns, sqs, "placed", *SUBSCRIBERS)
        sqs.create_queue(QueueName="ledger.fifo", Attributes={"FifoQueue": "true"})
        webs, db = [site.start_web(), site.start_web()], site.db
        site.goes_on()

        site.kill_leader()
        site.freeze_leader(OPENING)
        site.freeze_leader(DELETING)
        site.crash_database()
        site.darken_owner()

        for web in webs:
            web.stdin.close()
        assert [web.wait(60) for web in webs] == [0, 0]
        until(lambda: not db.waiting(), what="the outbox is empty")
        jobs = dict(db.sql("SELECT number, job FROM orders"))
        _check_fates((tmp_path / "fates").read_text(), jobs)

        client = BlockingClient(",".join(cluster.addresses("grpc").values()))
        batches = logged_batches(cluster, "orders")
        check_tasks(stored_rows(batches), jobs)
        for queue in SUBSCRIBERS:
            assert sorted(map(int, bodies(take_all(sqs, queue, len(jobs))))) == sorted(jobs)
        entries = [body.split() for body in bodies(take_all(sqs, "ledger.fifo", len(jobs)))]
        for customer, count in db.sql("SELECT id, orders FROM customers"):
            assert [int(place) for who, place in entries if who == str(customer)] == list(range(1, count + 1))
        until(lambda: client.counts("orders") == (0, 0, 0), what="all tasks have run")
        assert client.counts("orders-dead") == (0, 0, 0)

        # A queue also knows rows by their ids for some minutes. In so short a run, that would hide a broken stream.
        for queue in ("orders", "topic:placed", "ledger.fifo"):
            sources = {one["source"] for one in (batches if queue == "orders" else logged_batches(cluster, queue))}
            assert len(sources) == 1, f"the stream for {queue} has diverged"
        assert all(one.poll() is None for one in site.workers.values())


def _check_fates(printed, jobs):
    fates = {int(number): fate for number, fate in re.findall(r"(\d+) (.+)", printed)}
    seen = {(fate, number in jobs) for number, fate in fates.items()} - {("killed during", False)}
    assert seen == {(fate, True) for fate in ("commit", "killed during", "killed after")} | {
        (fate, False) for fate in ("rollback", "killed before")
    }


def check_tasks(tasks, jobs):
    """The arguments of ``charge`` and ``ship`` name both items of an order, and those of ``reserve`` one."""
    found = Counter(("ship" if one["id"] in jobs.values() else "", *_items(one["body"])) for one in tasks)
    wanted = Counter()
    for number in jobs:
        book, pen = f"book{number}", f"pen{number}"
        wanted.update([("", book, pen), ("", book), ("", pen), ("ship", book, pen)])
    assert found == wanted


def _items(body):
    return re.findall(r"(?:book|pen)\d+", body)
