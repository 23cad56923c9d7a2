"""The console says why a task has failed, and why calls are refused."""

from __future__ import annotations

import asyncio
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from shadowq import Client, Fail, Task, Worker, redrive_policy
from shadowq_tools.local_cluster.cluster import LocalCluster
from tests.integration.console.visitor import Visitor
from tests.saturations import BURST, KEY, OVERLOAD, rows

pytestmark = pytest.mark.long


def render(task: Task) -> None:
    raise Fail(f"{task.body} is missing")


def test_a_dead_letter_shows_its_traceback(you: Visitor, cluster: LocalCluster) -> None:
    async def fail() -> None:
        app = Worker()
        app.task("mails")(render)
        async with Client(list(cluster.addresses("grpc").values())) as client:
            await client.create_queue("dead")
            await client.create_queue("mails", RedrivePolicy=redrive_policy("dead", 1))
            await client.submit("mails", "<img src=x>")
            await app.drain(client)
            while not (await client.counts("dead")).waiting:
                pass

    with ThreadPoolExecutor() as pool:
        pool.submit(asyncio.run, fail()).result()
    you.sign_in(at="queues/dead")
    you.open_message()
    for text in ("Attempt 1 failed", "Fail: <img src=x> is missing", "in render"):
        you.see(text)
    you.examine("failure")


def test_an_overload_shows_its_source(you: Visitor) -> None:
    def saturate(route: Any) -> None:
        answer = route.fetch()
        route.fulfill(response=answer, json=answer.json() | {"saturations": rows(OVERLOAD, BURST)})

    you.page.route("**/admin/regions*", saturate)
    you.sign_in("look", at="regions")
    for text in ("the link from m-a to n-b is saturated", "1,200", f"50 % orders {KEY}", "<img src=x>", "Burst"):
        you.see(text)
    you.examine("overload")
    you.page.unroute_all(behavior="ignoreErrors")
    you.see("All regions are up")


def test_damage_and_repairs_show_for_each_node(you: Visitor) -> None:
    def damage(route: Any) -> None:
        answer = route.fetch()
        found = {"damaged": 1_200, "repaired": 34, "resynced": 5, "lost": [{"queue": "q", "id": "x"}] * 2}
        route.fulfill(response=answer, json=answer.json() | {"nodes": [answer.json()["nodes"][0] | found]})

    you.page.route("**/admin/storage*", damage)
    you.sign_in("look", at="nodes")
    table = you.find("table", "Data at rest")
    you.see("1,200", table)
    keys, scrubbed, _, *counts = table.get_by_role("cell").all_inner_texts()[-7:]
    assert (keys, counts) == ("none", ["1,200", "34", "5", "2"])
    assert ":" in scrubbed
    you.examine("damage")
    you.page.unroute_all(behavior="ignoreErrors")
