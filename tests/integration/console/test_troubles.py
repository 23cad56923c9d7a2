"""Queues in trouble come first, and a queue's page lists its consumers."""

from __future__ import annotations

import re
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from typing import Any

import boto3
import pytest

from shadowq_tools.local_cluster.cluster import LocalCluster
from tests.integration.conformance.conftest import make_client
from tests.integration.console.visitor import OTHER, THIRD, Visitor, for_each
from tests.integration.tasks.client import Queue

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]

MANAGER_SETTINGS = ("--consumer-window-s=3", "--no-consumer-after-s=5")
HOSTILE = "<script>alert(1)</script><img/src=//evil.test/x>"


def test_from_the_first_page_to_the_dead_letters_and_the_consumers(
    you: Visitor, cluster: LocalCluster, sqs: Any
) -> None:
    for_each(cluster.endpoints[OTHER], range(30), lambda client, n: client.create_queue(f"audit-{n:02}"))
    dead = Queue(sqs, name="orders-dead")
    orders = Queue(sqs, name="orders", RedrivePolicy=dead.takes_dead_letters(2), VisibilityTimeout=0)
    webhooks, ended = Queue(sqs, name="webhooks", VisibilityTimeout=0), threading.Event()
    for queue in (webhooks, Queue(sqs, name="thumbnails")):
        queue.send("x")

    def disguise(request: Any, **_: object) -> None:
        request.headers["User-Agent"] = request.headers["X-Forwarded-For"] = HOSTILE

    def consume() -> None:
        with closing(make_client(boto3.session.Session(), cluster.endpoints[THIRD])) as far:
            far.meta.events.register("before-send", disguise)
            while not ended.wait(0.2):
                orders.send("x")
                for client, queue in ((far, orders), (sqs, orders), (sqs, webhooks)):
                    client.receive_message(QueueUrl=queue.url, MaxNumberOfMessages=10)

    with ThreadPoolExecutor(1) as pool:
        consuming = pool.submit(consume)
        try:
            you.sign_in("look")
            rows = you.find("table", "Queues").get_by_role("row")
            for place, text in enumerate(["ordersFailing", "webhooksNever deleted", "thumbnailsNo consumer"], 1):
                you.see(text, rows.nth(place))
            you.see("In trouble3")
            you.examine("troubles")
            you.find("link", "orders").click()
            consumers = you.find("table", "Consumers")
            you.see(re.escape(HOSTILE), consumers)
            you.see("Boto3/", consumers)
            you.see(r"Messages are failing: \d+ dead-lettered.*shadowq pause orders")
            consumers.scroll_into_view_if_needed()
            you.examine("consumers")
        finally:
            ended.set()
        consuming.result()
    sqs.purge_queue(QueueUrl=orders.url)
    you.go("queues")
    you.find("searchbox", "Find a queue").fill("orders")
    you.see(r"ordersAvailable\s*\d+ dead letters", rows.nth(1))
    you.find("link", re.compile(r"\d+ dead letters")).click()
    you.find("heading", "orders-dead").wait_for()
