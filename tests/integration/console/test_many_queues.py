"""With 10,000 queues, the browser gets and shows as little as with 25."""

from __future__ import annotations

from typing import Any

import pytest

from shadowq_tools.local_cluster.cluster import LocalCluster
from tests.integration.console.visitor import OTHER, Visitor, for_each

pytestmark = [pytest.mark.long, pytest.mark.timeout(1_800)]


def test_ten_thousand_queues(you: Visitor, cluster: LocalCluster, sqs: Any) -> None:
    for_each(cluster.endpoints[OTHER], range(10_000), lambda client, n: client.create_queue(f"tenant-{n:04}"))
    for name in ("tenant-4321", "tenant-8765", "tenant-8765"):
        sqs.send_message(QueueUrl=sqs.get_queue_url(QueueName=name)["QueueUrl"], MessageBody="x")
    you.sign_in("look")
    first = you.find("table", "Queues").get_by_role("row").nth(1)
    you.see("10,000 queues, page 1 of 400")
    assert you.page.locator("*").count() < 1_000
    for button, name in {"Next": "tenant-0025", "Deepest": "tenant-8765", "Oldest": "tenant-4321"}.items():
        you.click(button)
        you.see(name, first)
    you.find("searchbox", "Find a queue").fill("9999")
    you.see("tenant-9999", first)
    you.go("regions")
    you.see(r"Shadows\d+,\d{3}")
    answers = you.page.evaluate("performance.getEntriesByType('resource').map((one) => one.toJSON())")
    assert 0 < max(one["decodedBodySize"] for one in answers if "/admin/" in one["name"]) < 100_000
