"""The application in docs/examples/shop: beside its twin in Celery, and through the loss of a region."""

from __future__ import annotations

import json
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from datetime import date
from decimal import Decimal
from importlib import import_module
from pathlib import Path

import pytest

from shadowq import BlockingClient
from shadowq_tools.local_cluster import status
from shadowq_tools.local_cluster.cluster import LocalCluster
from shadowq_tools.local_cluster.distances import Distances
from tests.waiting import wait_for

SHOP = Path(__file__).parents[3] / "docs/examples/shop"
ORDERS = 100
SHIPPED = "order {0}, paid {0}.50, arrives 17 May: book{0} from shelf B, pen from shelf P"
IN_CELERY = """
from celery.contrib.testing.worker import start_worker
from shop_in_celery import *

app.conf.update(broker_url="memory://", result_backend="cache+memory://")
with start_worker(app, perform_ping_check=False):
    shipped = place(Order(7, {"book7": Decimal(7), "pen": Decimal("0.5")}, date(2030, 5, 17))).get(60)
print(shipped)
"""


@pytest.mark.long
def test_celery_does_the_same_in_more_lines() -> None:
    assert subprocess.check_output([sys.executable, "-c", IN_CELERY], cwd=SHOP, text=True).strip() == SHIPPED.format(7)
    assert (SHOP / "shop.py").read_text().count("\n") < (SHOP / "shop_in_celery.py").read_text().count("\n")


@pytest.mark.long
def test_every_step_is_done_though_a_region_is_lost(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.syspath_prepend(SHOP)
    shop, client, workers = import_module("shop"), BlockingClient(), {}
    cluster = LocalCluster(tmp_path, regions="abc", port=0, streams=True, distances=Distances(20), etcd_members=3)
    with cluster, ExitStack() as stack, (tmp_path / "printed").open("a") as printed, ThreadPoolExecutor(4) as pool:
        addresses = cluster.addresses("grpc")
        for region, near in addresses.items():
            command = [sys.executable, "-u", "-m", "shadowq.worker", "shop:app", "--grpc", _first(near, addresses)]
            with (tmp_path / f"worker-{region}").open("w") as log:
                workers[region] = stack.enter_context(subprocess.Popen(command, cwd=SHOP, stdout=printed, stderr=log))
            stack.callback(workers[region].kill)
        wait_for(lambda: all("connected" in (tmp_path / f"worker-{one}").read_text() for one in workers), 120)
        (owner,) = (one["owner"] for one in status.collect(cluster)["queues"] if one["name"] == "orders")
        lost = owner.removeprefix("manager-")
        monkeypatch.setenv("SHADOWQ_GRPC", _first(addresses[lost], addresses))

        def place(number: int) -> object:
            if number == ORDERS // 3:
                cluster.set_dark(lost, True)
                workers[lost].kill()
            prices = {f"book{number}": Decimal(number), "pen": Decimal("0.5")}
            return shop.place(shop.Order(number, prices, date(2030, 5, 17)))

        jobs = list(pool.map(place, range(ORDERS)))
        assert [job.result(120) for job in jobs] == list(map(SHIPPED.format, range(ORDERS)))
        assert client.counts("orders") == client.counts("orders-dead") == (0, 0, 0)

        nightly = json.loads(client.attributes("orders")["Schedule.function-close_books"])
        client.set_attributes("orders", **{"Schedule.function-close_books": nightly | {"cron": "* * * * * *"}})
        wait_for(lambda: "The books are closed." in (tmp_path / "printed").read_text(), 60)


def _first(near: str, addresses: dict[str, str]) -> str:
    return ",".join(dict.fromkeys([near, *addresses.values()]))
