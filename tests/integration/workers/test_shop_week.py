"""The documented shop through an ordinary week, on a cluster of three regions: every paid order ships, and no other."""

from __future__ import annotations

import contextlib
import json
import os
import subprocess
import sys
import types
from collections.abc import Iterator
from datetime import date
from decimal import Decimal
from pathlib import Path
from typing import Any

import boto3
import pytest

from shadowq import BlockingClient, TaskFailed
from shadowq_tools.local_cluster import status
from shadowq_tools.local_cluster.cluster import LocalCluster
from shadowq_tools.local_cluster.distances import Distances
from tests.postgres_server import ABSENT, PASSWORD, USER, PostgresServer, programs
from tests.waiting import wait_for

pytestmark = [pytest.mark.slow, pytest.mark.skipif(programs() is None, reason=ABSENT)]


def edited(source: str, *changes: tuple[str, str]) -> str:
    for before, after in changes:
        assert source.count(before) == 1, before
        source = source.replace(before, after)
    return source


FIRST = (Path(__file__).parents[3] / "docs/examples/shop/shop.py").read_text()
SECOND = edited(
    FIRST,
    ("picks: list[str])", 'picks: list[str], carrier: str = "post")'),
    ("{', '.join(picks)}", "{', '.join(picks)} by {carrier}"),
    ("paid.output, picks)", 'paid.output, picks, carrier="drone")'),
)
BAD = edited(SECOND, ("    return total\n", '    return order.prices["total"]\n'))
SHIPPED = "order {0}, paid {0}.50, arrives 17 May: book{0} from shelf B, pen from shelf P"
ORDERS_AT_ONCE = 8


class Week:
    def __init__(self, folder: Path, cluster: LocalCluster, database: dict[str, Any], stack: contextlib.ExitStack):
        self.workers: dict[str, subprocess.Popen[bytes]] = {}
        self.paid: dict[int, tuple[Any, str]] = {}
        self.declined: list[Any] = []
        self._folder, self._stack, self._addresses = folder, stack, cluster.addresses("grpc")
        self._environment = os.environ | {"SHOP_DATABASE": json.dumps(database), "PYTHONPATH": str(Path.cwd())}
        self._starts = 0

    def deploy(self, region: str, source: str) -> None:
        """Stops the region's worker gracefully, and starts one of this release."""
        if (former := self.workers.get(region)) is not None:
            former.terminate()
            assert former.wait(60) == 0
        self._starts += 1
        (release := self._folder / f"worker-{self._starts}").mkdir()
        (release / "shop.py").write_text(source)
        managers = ",".join(dict.fromkeys([self._addresses[region], *self._addresses.values()]))
        command = [
            sys.executable,
            "-m",
            "shadowq.worker",
            "tests.integration.workers.shop_ledger:app",
            "--grpc",
            managers,
        ]
        with (release / "log").open("w") as log:
            worker = subprocess.Popen(command, cwd=release, env=self._environment, stderr=log)
        self.workers[region] = self._stack.enter_context(worker)
        self._stack.callback(worker.kill)
        wait_for(lambda: "connected" in (release / "log").read_text(), 120, f"{release.name} has started")

    def sell(self, source: str) -> None:
        """Every fourth card is declined."""
        shop = sys.modules["shop"] = types.ModuleType("shop")
        exec(source, vars(shop))
        for _ in range(ORDERS_AT_ONCE):
            number = len(self.paid) + len(self.declined)
            prices = {f"book{number}": Decimal(9000 if number % 4 == 0 else number), "pen": Decimal("0.5")}
            job = shop.place(shop.Order(number, prices, date(2030, 5, 17)))
            if number % 4 == 0:
                self.declined.append(job)
            else:
                self.paid[number] = job, "" if source is FIRST else " by drone"

    def settle(self, dead_orders: int) -> None:
        """An order has four steps."""
        client = BlockingClient()
        wanted = (0, 0, 0), (4 * dead_orders, 0, 0)
        wait_for(lambda: (client.counts("orders"), client.counts("orders-dead")) == wanted, 120, "all steps have ended")


@pytest.fixture
def database() -> Iterator[PostgresServer]:
    with PostgresServer() as server:
        yield server


@pytest.mark.timeout(600)
def test_every_paid_order_ships_and_no_other(
    tmp_path: Path, database: PostgresServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    name = database.new_database()
    database.sql(f"CREATE TABLE steps (function text, body text); GRANT ALL ON steps TO {USER}", name)
    django = {"ENGINE": "django.db.backends.postgresql", "HOST": "127.0.0.1", "PORT": database.port, "NAME": name}
    django |= {"USER": USER, "PASSWORD": PASSWORD, "CONN_MAX_AGE": None, "CONN_HEALTH_CHECKS": True}
    cluster = LocalCluster(tmp_path, regions="abc", port=0, streams=True, distances=Distances(20), etcd_members=3)
    monkeypatch.setitem(sys.modules, "shop", None)
    with cluster, contextlib.ExitStack() as stack:
        week = Week(tmp_path, cluster, django, stack)
        monkeypatch.setenv("SHADOWQ_GRPC", ",".join(cluster.addresses("grpc").values()))
        for region in "abc":
            week.deploy(region, FIRST)
        week.sell(FIRST)

        for region in "abc":  # a rolling deploy adds a parameter
            week.deploy(region, SECOND)
            week.sell(SECOND)
        week.settle(len(week.declined))

        paid_before = len(week.paid)
        for region in "abc":
            week.deploy(region, BAD)
        week.sell(BAD)
        week.settle(len(week.declined) + len(week.paid) - paid_before)
        with pytest.raises(TaskFailed, match="dependency"):
            week.paid[max(week.paid)][0].result()

        for region in "abc":
            week.deploy(region, SECOND)
        endpoint, keys = cluster.endpoints["a"], {"aws_access_key_id": "x", "aws_secret_access_key": "x"}
        sqs = boto3.client("sqs", endpoint_url=endpoint, region_name="us-east-1", **keys)
        source = "arn:aws:sqs:us-east-1:000000000000:orders-dead"
        sqs.start_message_move_task(SourceArn=source)
        wait_for(lambda: sqs.list_message_move_tasks(SourceArn=source)["Results"][0]["Status"] == "COMPLETED", 120)
        week.settle(len(week.declined))

        database.crash()
        database.start()
        week.sell(SECOND)
        week.settle(len(week.declined))

        (owner,) = (one["owner"] for one in status.collect(cluster)["queues"] if one["name"] == "orders")
        week.sell(SECOND)
        cluster.set_dark(lost := owner.removeprefix("manager-"), True)
        week.workers[lost].kill()
        week.sell(SECOND)
        week.settle(len(week.declined))

        for number, (job, carrier) in week.paid.items():
            assert job.result().removesuffix(" by post") == SHIPPED.format(number) + carrier
        assert {job.status().state for job in week.declined} == {"dead-lettered"}

    steps = [(function, json.loads(body)["arguments"]) for function, body in database.sql("TABLE steps", name)]
    for wanted in ("charge", "ship"):
        assert {one["order"]["number"] for function, one in steps if function == wanted} == week.paid.keys()
    reserved = {one["item"] for function, one in steps if function == "reserve"}
    assert reserved == {"pen", *(f"book{number}" for number in week.paid)}
