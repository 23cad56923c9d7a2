"""The application in docs/examples/shop, through what a PostgreSQL with its default settings meets over the years."""

import os
import signal
import subprocess
import sys
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from datetime import date
from decimal import Decimal
from importlib import import_module
from pathlib import Path

import boto3
import psycopg
import pytest

from shadowq import BlockingClient, outbox
from shadowq.protocol.limits import RETRY_WINDOW_MS
from shadowq_tools import cli
from shadowq_tools.local_cluster.cluster import LocalCluster
from shadowq_tools.local_cluster.distances import Distances
from tests.integration.outbox.conftest import Db, new_postgres_url
from tests.integration.outbox.processes import SHOP, bodies, logged_batches, stored_rows, subscribe, take_all, worker
from tests.integration.outbox.test_shop_under_faults import check_tasks
from tests.postgres_server import PostgresServer
from tests.waiting import wait_for

pytestmark = [pytest.mark.long, pytest.mark.timeout(2400)]

ROOT = Path(__file__).parents[3]
BURST, HOUR_OF_ORDERS, CUSTOMERS = 30_000, 1_200, 5
COPIES = "INSERT INTO shadowq_outbox (destination, body) SELECT '{}', repeat('x', 300) FROM generate_series(1, {})"
FORGETS_S = RETRY_WINDOW_MS / 1000 + 70
"""For so long a shard knows a row as a retry, which would hide one that a relay sends again."""


class Shop:
    """``jobs`` has each order that was committed, also if the database has lost it since."""

    def __init__(self, cluster, primary, standby, stack):
        self.cluster, self.primary, self.standby, self.jobs = cluster, primary, standby, {}
        self.db, self.code = Db(new_postgres_url(primary)), import_module("shop")
        self.db.sql("CREATE TABLE catalogue AS SELECT repeat(md5(n::text), 10) FROM generate_series(1, 100000) AS n")
        self.db.sql("CREATE TABLE orders (number integer PRIMARY KEY)")
        both = self.db.url.replace(f":{primary.port}/", f":{primary.port},127.0.0.1:{standby.port}/")
        self.workers = [stack.enter_context(worker(name, both, cluster.data_dir / f"worker-{name}")) for name in "ab"]

    def place(self, count):
        with psycopg.connect(self.db.url) as connection:
            for number in range(len(self.jobs), len(self.jobs) + count):
                with connection.transaction(), outbox.using(connection):
                    connection.execute("INSERT INTO orders VALUES (%s)", [number])
                    prices = {f"book{number}": Decimal(2), f"pen{number}": Decimal(1)}
                    job = self.code.place(self.code.Order(number, prices, date.max))
                    outbox.publish("placed", str(number))
                    outbox.send("ledger.fifo", str(number), group=str(number % CUSTOMERS))
                self.jobs[number] = job.id

    def waiting(self, which="true"):
        return self.db.sql(f"SELECT count(*) FROM shadowq_outbox WHERE {which}")[0][0]

    def settle(self):
        wait_for(lambda: not self.waiting(), 300, "the outbox is empty")

    @contextmanager
    def frozen_workers(self):
        for one in self.workers:
            one.send_signal(signal.SIGSTOP)
        yield
        for one in self.workers:
            one.send_signal(signal.SIGCONT)

    def quiet_spell(self):
        """It lasts until autovacuum has seen the empty table."""
        self.place(20)
        self.settle()
        since = self.db.sql("SELECT CAST(now() AS text)")[0][0]
        analyzed = (
            f"SELECT 1 FROM pg_stat_user_tables WHERE relname = 'shadowq_outbox' AND last_autoanalyze > '{since}'"
        )
        while not self.db.sql(analyzed):  # Autovacuum may have come just before the last rows left.
            self.db.sql(f"{COPIES.format('never', 60)}; DELETE FROM shadowq_outbox")
            time.sleep(15)
        assert self.db.sql("SELECT reltuples FROM pg_class WHERE relname = 'shadowq_outbox'") == [(0,)]

    def burst(self):
        """Orders get through while most of a newsletter still waits."""
        self.db.sql(COPIES.format("newsletter", BURST))
        self.place(5)
        wait_for(lambda: not self.waiting("destination <> 'newsletter'"), 60, "the orders have passed the burst")
        assert self.waiting() > BURST / 4
        self.settle()

    def dump_during_a_burst(self, file):
        """The dump has waiting rows. Nobody reads its output until the burst is over, so its snapshot grows old."""
        is_copying = "SELECT 1 FROM pg_stat_activity WHERE application_name = 'pg_dump' AND wait_event = 'ClientWrite'"
        with self.frozen_workers():
            self.place(50)
            dump = subprocess.Popen(
                [self.primary.programs / "pg_dump", "-Fc", "-Z0", self.db.url], stdout=subprocess.PIPE
            )
            wait_for(lambda: self.db.sql(is_copying), 60)
        with dump:
            self.burst()
            assert self.db.sql(is_copying)
            file.write_bytes(dump.stdout.read())
        assert dump.returncode == 0

    def outage_of_an_hour(self):
        """The orders are dated back over the hour. A price changes at its start and at its end, under the same key."""
        for region in self.cluster.regions:
            self.cluster.set_dark(region, True)
        self.db.send("prices.fifo", "10", group="book", deduplication_id="book")
        self.place(HOUR_OF_ORDERS)
        self.db.send("prices.fifo", "12", group="book", deduplication_id="book")
        self.db.sql(f"""UPDATE shadowq_outbox SET created = created - 3600.0
            * ((SELECT max(position) FROM shadowq_outbox) - position) / {self.waiting()}""")
        for region in self.cluster.regions:
            self.cluster.set_dark(region, False)
        self.settle()

    def fail_over(self):
        """The standby has a backlog, of which the primary has sent only a part."""
        with self.frozen_workers():
            self.place(400)
            ((position,),) = self.primary.sql("SELECT CAST(pg_current_wal_lsn() AS text)")
            wait_for(lambda: self.standby.sql(f"SELECT pg_last_wal_replay_lsn() >= '{position}'")[0][0], 60)
            self.standby.fall_behind()
            backlog = self.waiting()
        wait_for(lambda: self.waiting() < backlog - 600, 60)
        with self.frozen_workers():
            assert self.waiting()
            self.primary.crash()
        self.standby.promote()
        self.db = Db(self.db.url.replace(f":{self.primary.port}/", f":{self.standby.port}/"))
        self.place(20)
        self.settle()

    def restore(self, file):
        name = self.db.url.rpartition("/")[2]
        ((owner,),) = self.db.sql("SELECT current_user")
        self.standby.sql(f"DROP DATABASE {name} WITH (FORCE)")
        self.standby.sql(f"CREATE DATABASE {name} OWNER {owner}")
        subprocess.run([self.standby.programs / "pg_restore", "-d", self.db.url, file], check=True)
        self.place(20)
        self.settle()


@pytest.mark.parametrize("version", ["15", "newest"])
def test_every_order_is_handled_once_and_no_operator_is_needed(version, tmp_path, monkeypatch):
    if not (programs := ROOT / f".postgresql/{version}/bin").exists():
        pytest.skip(f"PostgreSQL {version} is not installed: make test-long")
    monkeypatch.syspath_prepend(SHOP)
    with ExitStack() as stack:
        stack.callback(sys.modules.pop, "shop", None)
        primary = stack.enter_context(PostgresServer(programs_at=programs))
        standby = stack.enter_context(PostgresServer(primary))
        cluster = stack.enter_context(
            LocalCluster(tmp_path, regions="abc", port=0, streams=True, distances=Distances(10))
        )
        monkeypatch.setitem(os.environ, "SHADOWQ_GRPC", ",".join(cluster.addresses("grpc").values()))
        aws, client = boto3.Session("any", "any", region_name="us-east-1"), BlockingClient()
        sqs, sns = (
            stack.enter_context(closing(aws.client(one, endpoint_url=cluster.endpoints["a"]))) for one in ("sqs", "sns")
        )
        subscribe(sns, sqs, "placed", "mail")
        sqs.create_queue(QueueName="newsletter")
        for name in "ledger.fifo", "prices.fifo":
            sqs.create_queue(QueueName=name, Attributes={"FifoQueue": "true"})
        shop = Shop(cluster, primary, standby, stack)

        shop.quiet_spell()
        shop.burst()
        shop.quiet_spell()
        shop.dump_during_a_burst(tmp_path / "dump")
        dumped_s = time.monotonic()
        shop.quiet_spell()
        shop.outage_of_an_hour()
        shop.fail_over()
        time.sleep(max(dumped_s + FORGETS_S - time.monotonic(), 0))
        shop.restore(tmp_path / "dump")

        orders = sorted(shop.jobs)
        wait_for(lambda: client.counts("orders") == (0, 0, 0), 300, "all tasks have run")
        assert client.counts("orders-dead") == (0, 0, 0)
        check_tasks(stored_rows(logged_batches(cluster, "orders")), shop.jobs)
        with ThreadPoolExecutor(8) as threads:
            assert Counter(threads.map(lambda job: client.status("orders", job).state, shop.jobs.values())) == {
                "done": len(orders)
            }
        assert sorted(map(int, bodies(take_all(sqs, "mail", len(orders))))) == orders
        ledger = list(map(int, bodies(take_all(sqs, "ledger.fifo", len(orders)))))
        assert sorted(ledger, key=lambda number: number % CUSTOMERS) == sorted(
            orders, key=lambda number: number % CUSTOMERS
        )
        assert bodies(take_all(sqs, "prices.fifo")) == ["10", "12"]
        assert client.counts("newsletter") == (2 * BURST, 0, 0)
        assert cli.main(["outbox", "status", "--outbox", shop.db.url]) == 0
        assert [one.poll() for one in shop.workers] == [None, None]
        logs = "".join((tmp_path / f"worker-{name}").read_text() for name in "ab")
        assert logs.count("ledger.fifo has newer rows of this database") == 2, "the failover and the restore were met"
        assert "Traceback" not in logs
