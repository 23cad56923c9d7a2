"""A dead-letter queue's failures by cause, and what the table of messages says of tasks."""

from __future__ import annotations

from typing import Any

import pytest

from shadowq_tools.local_cluster.cluster import LocalCluster
from tests.integration.console.test_in_a_browser import HOSTILE, held
from tests.integration.console.visitor import Visitor
from tests.integration.tasks.client import Queue
from tests.integration.test_causes import dead_letters, letter
from tests.waiting import wait_for

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]


def row(you: Visitor, text: str) -> Any:
    return you.find("table", "Failures by cause").get_by_role("row").filter(has_text=text)


def test_groups_are_read_redriven_and_deleted(you: Visitor, cluster: LocalCluster, sqs: Any) -> None:
    letters = [letter(f'{{"refund":{n}}}', "ValueError: the card has expired", function="refund") for n in range(3)]
    letters += [letter(f'{{"order":{n}}}', f"KeyError: 'order-{n}'", function="charge") for n in range(12)]
    letters += [letter(f"plain {n}", shop=shop) for n, shop in enumerate(["acme", "globex", "acme", "acme"])]
    queue, dead = dead_letters(sqs, letters)
    you.sign_in("operate", f"queues/{dead.name}")
    you.see("19 messages in 3 groups")
    you.see(r"chargeKeyError: .order-#.12.*No error was reported4.*refund", you.find("table", "Failures by cause"))
    you.see("refund.*ValueError: the card has expired", you.find("table", "Messages"))
    you.examine("causes")
    you.click("KeyError: 'order-#'")
    you.see(r"Traceback\s+KeyError: .order-0.*\s+.order.: 0")
    you.examine("cause")
    you.click("Close")

    you.page.get_by_label("Rate").select_option("10 per second")
    row(you, "charge").get_by_role("button", name="Redrive group").click()
    you.see("Rate10 per second.*12 messages redriven")
    you.examine("cause-redriven")
    you.click("Done")
    you.see("7 messages in 2 groups")
    wait_for(lambda: len(held(cluster, queue.name)) == 12, 60)

    you.fill({"Group by attribute": "shop"}, "Count again")
    you.see("7 messages in 3 groups")
    you.examine("causes-by-attribute")
    you.page.get_by_label("Group by attribute").fill("something else")
    row(you, "acme").get_by_role("button", name="Delete group").click()
    you.see("shop=acme")
    you.examine("cause-delete")
    assert len(held(cluster, dead.name)) == 7
    you.click("Delete 3 messages", "Done")
    you.see("4 messages in 2 groups")
    assert [body for body in held(cluster, dead.name) if "plain" in body] == ["plain 1"]


def test_names_and_errors_are_only_text(you: Visitor, sqs: Any) -> None:
    _, dead = dead_letters(sqs, [letter(HOSTILE, HOSTILE + "W" * 900, function=HOSTILE, shop=HOSTILE)])
    you.sign_in("read", f"queues/{dead.name}")
    you.fill({"Group by attribute": "shop"}, "Count again")
    you.see("Attribute shop")
    assert row(you, "<script>").text_content().count(HOSTILE) == 3
    assert you.find("button", "Redrive group").is_disabled()
    you.examine("hostile-causes")
    row(you, "<script>").get_by_role("button").first.click()
    you.see("Traceback.*\n<img src=//evil")
    you.examine("hostile-cause")
    assert you.page.locator("main img, dialog img, main script, dialog script").count() == 0


def test_the_role_look_sees_only_sources(you: Visitor, sqs: Any) -> None:
    queue, dead = dead_letters(sqs, [letter("hush", "hush", function="hush"), letter("other")])
    you.sign_in("look", f"queues/{dead.name}")
    you.see(f"{queue.name}2", you.find("table", "Failures by cause"))
    assert "hush" not in you.page.content()
    you.examine("causes-look")


def test_a_running_task_names_its_worker(you: Visitor, sqs: Any) -> None:
    queue = Queue(sqs, StatusRetentionSeconds=600)
    queue.send_batch(letter("running", function="export"), letter("waiting", function="export"))
    queue.receive(1)
    you.sign_in("read", f"queues/{queue.name}")
    you.see(r"exportrunningIn flight\S*127\.0\.0\.1", you.find("table", "Messages"))
    assert you.find("heading", "Failures by cause").count() == 0
    you.examine("running-task")
    you.open_message()
    you.see(r"FunctionexportStateIn flightWorker\S*127\.0\.0\.1")
