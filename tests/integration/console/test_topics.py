"""Topics are shown apart from queues, with their subscriptions and the copies that wait."""

from __future__ import annotations

import json

import pytest

from shadowq_tools.local_cluster.cluster import LocalCluster
from tests.integration.console.test_in_a_browser import HOSTILE
from tests.integration.console.visitor import HOME, OTHER, THIRD, Visitor
from tests.topic_clients import QUEUE_ARN, Clients

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]


def test_a_topic_with_a_stuck_and_a_missing_subscriber(you: Visitor, cluster: LocalCluster) -> None:
    clients, policy = Clients(cluster, OTHER), json.dumps({"event": ["paid", HOSTILE]}, ensure_ascii=False)
    clients.subscribe("orders", "orders", RawMessageDelivery="true", FilterPolicy=policy)
    fallback = json.dumps({"deadLetterTargetArn": f"{QUEUE_ARN}orders"})
    clients.subscribe("orders", "shipping", only_in=THIRD, RedrivePolicy=fallback)
    cluster.kill(f"node-{THIRD}")
    clients.publish("orders", "a", "b", "c")
    for topic in "orders", "W" * 256:
        clients.subscribe(topic, "audit")
    clients.sqs.delete_queue(QueueUrl=clients.url("audit"))
    clients.sns.create_topic(Name="payments.fifo", Attributes={"FifoTopic": "true"})

    you.sign_in("administer", "queues")
    you.see("2 queues, page 1")
    you.see("Queues2In trouble")
    you.click("Deepest")
    you.see("No queue matches")
    assert "topic:" not in you.page.locator("main").inner_text()

    you.find("link", "Topics").click()
    you.see("W{256}Missing queue10.*ordersStuck33.*payments.fifoAvailable0", you.find("table", "Topics"))
    you.examine("topics")
    you.find("link", "orders").click()
    table = you.find("table", "Subscriptions")
    you.see("auditMissing queue0EnvelopeAll messages.*ordersSubscribed0RawAttributes: ", table)
    you.see("shippingSubscribed3EnvelopeAll messagesorders", table)
    assert json.loads(table.locator("code").text_content()) == json.loads(policy)
    assert you.page.locator("main .heading button").all_inner_texts() == ["Promote", "Delete topic"]
    you.examine("topic")
    you.click("Promote")
    you.fill({"To region": HOME}, "Promote")
    you.see(f"The primary of topic:orders is node-{HOME}")

    you.go("moves")
    you.find("link", "topic:orders").click()
    you.see("ordersStandard topic")
    you.go(f"queues/topic:{'W' * 256}")
    you.see("W{256}Standard topic")
    you.examine("topic-with-a-long-name")
