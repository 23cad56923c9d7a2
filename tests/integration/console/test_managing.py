"""Queues, topics, subscriptions and keys are managed in the console. SQS, SNS and the admin API confirm each act."""

import json
import re
from datetime import UTC, datetime, timedelta

import pytest

from tests.integration.console.test_in_a_browser import held
from tests.integration.console.visitor import OTHER
from tests.integration.tasks.client import Queue
from tests.topic_clients import Clients

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]


def names_its_cluster(you, cluster):
    you.see(f"luster ?{re.escape(cluster.state.cluster)}")


@pytest.mark.parametrize(("visitor", "name"), [("you", "orders"), ("you_in_firefox", "firefox")])
def test_a_queue_from_its_creation_to_its_deletion(visitor, name, cluster, sqs, request):
    you = request.getfixturevalue(visitor)
    you.sign_in()
    you.click("Create queue")
    you.fill({"Name": name, "Dead-letter queue": f"{name}-dead", "Other attributes": "MaxInFlight=7"}, "Create")
    you.see(f"dead letters go to {name}-dead")
    url = sqs.get_queue_url(QueueName=name)["QueueUrl"]

    you.click("Change: VisibilityTimeout")
    you.fill({"VisibilityTimeout": "-1"}, "Save")
    you.see("optional attribute.+VisibilityTimeout")
    you.fill({"VisibilityTimeout": "45"}, "Save")
    you.see("MaxInFlight7.*VisibilityTimeout45")
    you.click("Set attribute")
    you.fill({"Attribute": "MaxRate", "Value": "20"}, "Save")
    you.click("Change: MaxInFlight")
    you.fill({"MaxInFlight": ""}, "Save")
    you.click("Set tag")
    you.fill({"Key": "team", "Value": "billing"}, "Save")
    you.see("teambilling")
    found = sqs.get_queue_attributes(QueueUrl=url, AttributeNames=["All"])["Attributes"]
    assert [found.get(one) for one in ("VisibilityTimeout", "MaxRate", "MaxInFlight")] == ["45", "20", None]
    assert sqs.list_queue_tags(QueueUrl=url)["Tags"]["team"] == "billing"

    you.click("Send message")
    you.fill({"Body": "counted"}, "Send")
    you.see("countedWaiting")
    you.check_widths(name)
    you.click("Purge")
    you.see("Dry run: finished1 message would be deleted")
    names_its_cluster(you, cluster)
    sqs.send_message(QueueUrl=url, MessageBody="later")
    you.click("Delete 1 message", "Done")
    assert held(cluster, name) == ["later"]

    you.click("Delete queue")
    you.see("with 1 message")
    names_its_cluster(you, cluster)
    sqs.send_message(QueueUrl=url, MessageBody="even later")
    you.click("Delete")
    you.see("with 2 messages.*is not deleted")
    you.check_widths(f"delete-{name}")
    you.click("Delete")
    you.see(f"The queue {name} is deleted")
    assert [one["name"] for one in cluster.admin.get("/admin/queues", {"search": name})["queues"]] == [f"{name}-dead"]


def test_schedules_and_tags_change_and_a_later_queue_of_the_name_is_safe(you, cluster, sqs):
    queue = Queue(sqs)
    sqs.tag_queue(QueueUrl=queue.url, Tags={"team": "billing"})
    you.sign_in(at=f"queues/{queue.name}")
    you.click("Change: team")
    you.fill({"team": ""}, "Save")
    you.click("Set attribute")
    yearly = json.dumps({"cron": "@yearly", "body": "report"})
    you.fill({"Attribute": "A new schedule", "Name of the schedule": "report", "Value": yearly}, "Save")
    you.click("Change: report")
    before = you.find("textbox", "Schedule.report").input_value()
    you.examine("change-attribute")
    you.fill({"Schedule.report": before.replace("@yearly", "@monthly")}, "Save")
    you.see("report@monthly", you.find("table", "Schedules"))
    assert "team" not in sqs.list_queue_tags(QueueUrl=queue.url).get("Tags", {})

    you.click("Delete queue")
    you.see("with 0 messages")
    sqs.delete_queue(QueueUrl=queue.url)
    Queue(sqs, name=queue.name).send("of the new queue")
    you.fill({"If it has messages that were not counted": "Delete them, too"}, "Delete")
    you.see("is not the one that was confirmed")
    assert held(cluster, queue.name) == ["of the new queue"]


def test_a_topic_with_its_subscriptions(you, cluster, sqs):
    clients, long = Clients(cluster, OTHER), "W" * 80
    for name in ("shipping", long, "undelivered"):
        Queue(sqs, name=name)
    you.sign_in(at="topics")
    you.click("Create topic")
    you.fill({"Name": "events"}, "Create")
    you.click("Set attribute")
    you.fill({"Attribute": "DisplayName", "Value": "Events"}, "Save")
    you.see("DisplayNameEvents", you.find("table", "Attributes"))
    you.click("Subscribe a queue")
    you.fill({"Queue": "shipping", "Filter policy": '{"amount": 5}'}, "Subscribe")
    you.see("must be an object or an array", you.page.get_by_role("alert"))
    policy = {"amount": [{"numeric": [">", 100]}]}
    you.examine("subscribe")
    you.fill({"Filter policy": json.dumps(policy), "Delivery": "Raw", "Dead-letter queue": "undelivered"}, "Subscribe")
    you.click("Subscribe a queue")
    many = json.dumps({"shop": [f"shop-{number}" for number in range(120)]})
    you.fill({"Queue": long, "The filter reads": "The body", "Filter policy": many}, "Subscribe")
    you.see(f"{long}Subscribed", you.find("table", "Subscriptions"))
    you.examine("managed-topic")

    you.click("Test a publish")
    you.fill({"Body": '{"shop": "other"}', "Attributes": "amount:Number=250"}, "Test")
    you.see(f"{long}No.*shop", you.find("table", "Matches"))
    you.see("shippingYes", you.find("table", "Matches"))
    you.examine("test-publish")
    you.click("Done")
    assert held(cluster, "shipping") == []

    you.click("Change: shipping")
    you.fill({"Filter policy": "", "Dead-letter queue": ""}, "Save")
    you.see(r"shippingSubscribed.RawAll messages\W", you.find("table", "Subscriptions"))
    you.click(f"Unsubscribe: {long}")
    names_its_cluster(you, cluster)
    you.click("Unsubscribe")
    you.see("is unsubscribed")
    ((queue, attributes),) = clients.subscriptions("events").items()
    assert (queue, attributes["RawMessageDelivery"]) == ("shipping", "true")
    assert not {"FilterPolicy", "RedrivePolicy"} & attributes.keys()
    you.click("Delete topic")
    names_its_cluster(you, cluster)
    you.click("Delete")
    you.see("There are no topics yet")
    assert clients.sns.list_topics()["Topics"] == []


def test_a_key_from_its_creation_to_its_revocation(you, cluster):
    def keys():
        return {key["access_key_id"]: key for key in cluster.admin.access_keys()["keys"]}

    actions = [
        "SendMessage",
        "ReceiveMessage",
        "DeleteMessage",
        "ChangeMessageVisibility",
        "GetQueueUrl",
        "GetQueueAttributes",
    ]
    you.sign_in(at="keys")
    you.see("This manager checks no keys")
    you.click("Create key")
    for wrong in ("arn:aws:sqs:us-east-1:000000000000:billing", "billing audit"):
        you.fill({"User": "billing", "Actions": ", ".join(actions), "Queues": wrong}, "Create")
        you.see(wrong, you.page.get_by_role("alert"))
    assert keys() == {}
    end = f"{datetime.now(UTC) + timedelta(days=90):%Y-%m-%dT%H:%M}"
    you.fill({"Queues": "billing, audit", "Expires (UTC)": end}, "Create")
    you.see("the only time that the secret is shown")
    you.click("Close")
    you.see(f"Active.*{end.replace('T', ' ')}:00 UTCNo use recorded", you.find("table", "Access keys"))
    (old,) = keys()

    you.click(f"Change: {old}", "Add a grant")
    you.examine("change-key")
    you.fill({"Queues": "billing", "Actions 2": "Publish", "Topics 2": "events", "Expires (UTC)": ""}, "Save")
    you.see("Publish: topic events.*Never", you.find("table", "Access keys"))
    grants = [{"actions": actions, "queues": ["billing"]}, {"actions": ["Publish"], "queues": [], "topics": ["events"]}]
    assert (keys()[old]["grants"], keys()[old]["expires"]) == (grants, None)

    you.click(f"Rotate: {old}")
    you.fill({"Both keys work for": "1 hour"}, "Rotate")
    shown = you.find("textbox", "Credentials").input_value()
    new = keys()[old]["successor"]
    assert (new in shown, keys()[new]["grants"]) == (True, grants)
    overlap = datetime.fromisoformat(keys()[old]["expires"]) - datetime.fromisoformat(keys()[new]["created"])
    assert overlap == timedelta(hours=1)
    you.click("Close")
    you.see("Replaced", you.find("table", "Access keys"))
    you.examine("rotated-keys")

    you.click(f"Revoke: {old}")
    you.see("This locks nobody out")
    names_its_cluster(you, cluster)
    you.click("Revoke")
    you.see("is revoked")
    assert list(keys()) == [new]
