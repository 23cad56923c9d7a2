"""The console as operators use it. What a page claims is checked through SQS or the admin API."""

from __future__ import annotations

import json
import re
import subprocess
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

import boto3
import pytest
from botocore.exceptions import BotoCoreError, ClientError

from shadowq_tools.local_cluster.cluster import LocalCluster
from tests import faults
from tests.integration.conformance.conftest import make_client
from tests.integration.console.visitor import HOME, OTHER, THIRD, Visitor, for_each, token
from tests.integration.tasks.client import Queue, bodies, entry
from tests.integration.test_operation_log import command
from tests.waiting import wait_for

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]

HOSTILE = "<img src=//evil.test/x onerror=alert(1)></pre><script>alert(1)</script>${alert(1)}\u202e"
SHOP = {
    HOME: ["checkout", "payments", "invoices", "refunds", "fraud-checks"],
    OTHER: ["emails", "shipping", "webhooks"],
    THIRD: ["search-index", "thumbnails"],
}


def held(cluster: LocalCluster, queue: str) -> list[str]:
    found, page = [], {"cursor": "0"}
    while page["cursor"]:
        query = {"queue": queue, "bodies": 1, "limit": 1000, "cursor": page["cursor"]}
        page = cluster.admin.get("/admin/messages", query)
        found += [message["body"] for message in page["messages"]]
    return found


@pytest.fixture
def shop(cluster: LocalCluster) -> Iterator[None]:
    """Queues with clients in every region."""
    ended = threading.Event()

    def work(region: str) -> None:
        with closing(make_client(boto3.session.Session(), cluster.endpoints[region])) as sqs:
            urls = [sqs.create_queue(QueueName=name)["QueueUrl"] for name in SHOP[region]]
            while not ended.wait(0.2):
                with suppress(BotoCoreError, ClientError):
                    for count, url in enumerate(urls, 1):
                        sqs.send_message_batch(
                            QueueUrl=url, Entries=[{"Id": str(n), **entry("x")} for n in range(count)]
                        )
                        for message in sqs.receive_message(QueueUrl=url).get("Messages", []):
                            sqs.delete_message(QueueUrl=url, ReceiptHandle=message["ReceiptHandle"])

    with ThreadPoolExecutor() as pool:
        results = pool.map(work, SHOP)
        yield
        ended.set()
        list(results)


def test_create_send_find_redrive_and_promote(you: Visitor, cluster: LocalCluster, sqs: Any) -> None:
    you.sign_in()
    you.click("Create queue")
    you.fill({"Name": "no name"}, "Create")
    you.see("1 to 80 letters")
    you.examine("create")
    you.fill({"Name": "orders-dead"}, "Create")
    you.see("Standard queue")
    you.go("queues")
    you.click("Create queue")
    you.fill({"Name": "orders", "Dead-letter queue": "orders-dead", "Maximum receives": "1"}, "Create")
    you.click("Send message")
    you.fill({"Body": "by hand", "Attributes": "customer=acme"}, "Send")
    you.see("by hand", you.find("table", "Messages"))

    url, customers = sqs.get_queue_url(QueueName="orders")["QueueUrl"], ["acme", "globex", "initech", "hooli"]
    errors = ["gateway timeout", "card declined", "unknown address"]
    orders = [json.dumps({"order": 48210 + n, "customer": customers[n % 4], "error": errors[n % 3]}) for n in range(60)]
    for order in orders:
        sqs.send_message(QueueUrl=url, MessageBody=order)
    while len(held(cluster, "orders-dead")) < 61:
        sqs.receive_message(QueueUrl=url, MaxNumberOfMessages=10, VisibilityTimeout=0)

    you.find("link", "orders-dead").click()
    you.find("heading", "orders-dead").wait_for()
    you.fill({"Attribute": "customer=ac*", "Age": "Under 1 hour", "State": "Waiting"}, "Search")
    you.see("Page 1: 1 message,")
    you.open_message()
    you.see("Arrived from orders")
    you.examine("message")
    you.click("Close")
    you.fill({"Attribute": "", "Body contains": "timeout"}, "Search")
    you.see("Page 1: 10 messages")
    you.examine("queue")
    you.click("Next")
    you.see("Page 2: 10 messages")
    with you.page.expect_download() as download:
        you.click("Export", "Save file", "Close")
    assert sorted(json.loads(line)["body"] for line in download.value.path().read_text().splitlines()) == orders[::3]
    you.click("Redrive")
    you.see("20 messages would be redriven")
    you.examine("redrive")
    assert held(cluster, "orders") == []
    you.click("Redrive 20 messages", "Done")
    you.see("No message matches")
    wait_for(lambda: sorted(held(cluster, "orders")) == orders[::3], 60)
    assert len(held(cluster, "orders-dead")) == 41

    you.click("Promote")
    you.fill({"To region": THIRD}, "Promote")
    you.see(f"{THIRD}Primary", you.find("table", "Replicas"))
    assert faults.primary_of(cluster, "orders-dead") == f"node-{THIRD}"
    logs = "".join(cluster.log_path(name).read_text() for name in cluster.names)
    assert "operator ada: /admin/promote?queue=orders-dead" in logs
    assert token("administer") not in logs


@pytest.mark.usefixtures("shop")
def test_the_region_that_serves_the_page_dies_and_comes_back(you: Visitor, cluster: LocalCluster) -> None:
    you.sign_in()
    you.see("Sent per second[1-9]")
    you.examine("queues")
    you.go("regions")
    home = you.find("region", HOME)
    you.see("UpPrimaries[1-9]", home)
    you.see(r"\d\d ms", you.find("table", "Latencies"))
    you.let_charts_fill()
    you.examine("regions")
    cluster.kill(f"node-{HOME}", f"manager-{HOME}")
    you.see(r"UnreachablePrimaries0Shadows\d+Owners0", home)
    you.see(f"node-{HOME} went down")
    you.see("primar(y|ies) moved to")
    you.let_charts_fill()
    you.examine("failover")
    you.go("queues/checkout")
    you.click("Send message")
    you.fill({"Body": "meanwhile" * 50_000}, "Send")
    you.see("is sent")
    you.go("regions")
    faults.start_everything(cluster)
    you.see("All regions are up")
    you.see(f"node-{HOME} is up")


def test_a_frozen_manager_is_left_and_no_etcd_is_needed(you: Visitor, cluster: LocalCluster) -> None:
    cluster.kill("etcd")
    you.sign_in()
    you.see("etcd is unreachable")
    cluster.launch("etcd")
    managers = [f"manager-{region}" for region in cluster.regions]
    try:
        cluster.freeze(managers[0])
        you.see(f"{HOME} is degraded")
        cluster.freeze(*managers)
        you.see("No manager answers: this page is out of date")
    finally:
        cluster.resume(*managers)
    you.see("All regions are up")


def test_acts_happen_once_through_lost_answers_a_pause_and_a_reload(
    you: Visitor, cluster: LocalCluster, sqs: Any
) -> None:
    queue, other = Queue(sqs), Queue(sqs)
    batches = [[f"{n}-{m}" for m in range(10)] for n in range(1_000)]
    for_each(cluster.endpoints[OTHER], batches, lambda client, batch: client.send_batch(queue.url, batch))
    you.sign_in("operate", f"queues/{queue.name}")
    lost = []

    def lose_answer(route: Any) -> None:
        lost.append(route.fetch(headers={"Authorization": route.request.headers["authorization"]}).status)
        route.abort()

    you.page.route(re.compile("messages/send"), lose_answer, times=1)
    you.click("Send message")
    you.fill({"Body": "once"}, "Send")
    you.see("is sent")
    you.click("Copy")
    you.fill({"To queue": other.name}, "Count them")
    you.click("Copy 10,001 messages", "Pause")
    you.see("Copy: paused")
    you.page.reload()
    you.see("Copy: paused")
    assert len(held(cluster, other.name)) < 10_001
    you.page.route(re.compile("act=copy"), lose_answer, times=1)
    you.click("Resume", "Done")
    assert lost == [200, 200]
    assert held(cluster, other.name) == held(cluster, queue.name)


def test_a_queue_with_several_shards(you: Visitor, cluster: LocalCluster, sqs: Any) -> None:
    queue = Queue(sqs, fifo=True, Shards=3, DeduplicationScope="messageGroup", FifoThroughputLimit="perMessageGroupId")
    queue.send_batch(*[entry(f"order {n}", f"g{n}") for n in range(10)])
    you.sign_in()
    you.see(f"{queue.name}Available100.*3 shards")
    you.find("link", queue.name).click()
    you.see("Messages10In flight0.*Shards3.*10 messages, by shard")
    you.find("table", "Replicas").scroll_into_view_if_needed()
    you.examine("shards")
    you.find("table", "Messages").get_by_role("button").last.click()
    you.see("Send by")
    you.click("Delete", "Delete 1 message", "Done", "Promote")
    away = min({HOME, THIRD} - {cluster.admin.shards(queue.name)["shards"][1]["region"]})
    you.fill({"Shard": "1", "To region": away}, "Promote")
    you.see(f"1{away}Primary", you.find("table", "Replicas"))
    you.go("moves")
    you.see(f"{queue.name}, shard 1")
    cluster.kill(f"manager-{away}")
    (row,) = cluster.client(f"manager-{OTHER}").get("/admin/queues", {"queues": queue.name})["queues"]
    assert row["depth"] == 9, "a shard without an owner counts, too"


def test_by_keyboard_alone(you: Visitor, cluster: LocalCluster, sqs: Any) -> None:
    other = Queue(sqs)
    you.go("")
    you.tab_to("textbox", "Operator token", token("administer") + "\n")
    you.tab_to("button", "Create queue")
    you.see("Create a queue")
    you.page.keyboard.press("Escape")
    you.find("button", "Create queue").and_(you.page.locator(":focus")).wait_for()
    you.tab_to("button", "Create queue")
    you.tab_to("textbox", "Name", "typed\n")
    for count, body in enumerate(("stays", "moves"), 1):
        you.tab_to("button", "Send message")
        you.tab_to("textbox", "Body", body)
        you.tab_to("textbox", "Attributes", "shadowq.delay-seconds=900")
        you.tab_to("button", "Send")
        you.see(f"Page 1: {count} message")
    for button in ("Release", "Release 2 messages", "Done"):
        you.tab_to("button", button)
    you.tab_to("textbox", "Body contains", "moves")
    assert you.find("button", "Delete").is_disabled(), "it would not use the filter that is typed"
    you.page.keyboard.press("Enter")
    you.see("Page 1: 1 message,")
    you.tab_to("button", re.compile("…"))
    you.see("Sent by an operator")
    you.tab_to("button", "Move")
    you.tab_to("textbox", "To queue", f"{other.name}\n")
    for button in ("Move 1 message", "Done", "Dark or light"):
        you.tab_to("button", button)
    assert you.page.evaluate("getComputedStyle(document.body).colorScheme") == "dark"
    wait_for(lambda: held(cluster, other.name) == ["moves"], 60)
    assert bodies(sqs.receive_message(QueueUrl=sqs.get_queue_url(QueueName="typed")["QueueUrl"])["Messages"]) == [
        "stays"
    ]
    you.tab_to("button", "Sign out")
    you.see("You are signed out\\.")


def test_hostile_bodies_and_names_are_only_text(you: Visitor, cluster: LocalCluster, sqs: Any) -> None:
    for name in ("W" * 80, "constructor", "__proto__"):
        url = sqs.create_queue(QueueName=name)["QueueUrl"]
    attributes = {
        "__proto__": {"DataType": "String", "StringValue": HOSTILE},
        "bytes": {"DataType": "Binary", "BinaryValue": b"\xff"},
    }
    body = HOSTILE + "W" * 200_000
    sqs.send_message(QueueUrl=url, MessageBody=body, MessageAttributes=attributes, MessageGroupId="<svg/onload=x>" * 9)
    you.sign_in(at=f"queues/{HOSTILE}%")
    you.see("There is no such queue")
    you.go("queues")
    you.see("constructorAvailable0")
    you.examine("hostile-names")
    you.find("link", "__proto__").click()
    you.open_message()
    assert you.page.locator("pre").text_content() == body
    assert you.page.locator("main :is(img, script, [onload])").count() == 0
    you.click("Delete", "Delete 1 message", "Done")
    assert held(cluster, "__proto__") == []
    assert you.wrong == []
    for attack in ("document.body.innerHTML = '<b>'", "fetch('https://evil.test/')"):
        with you.page.expect_event("pageerror"):
            you.page.evaluate(f"async () => {{ try {{ await ({attack}) }} catch {{}} }}")
    assert [line.split()[1] for line in you.wrong] == ["require-trusted-types-for", "connect-src"]
    you.wrong.clear()


def test_without_the_right_nothing_is_told(you: Visitor, cluster: LocalCluster, sqs: Any) -> None:
    queue, answers = Queue(sqs), []
    queue.send("confidential")

    def keep(route: Any) -> None:
        answer = route.fetch(headers=route.request.all_headers() | {"sec-fetch-site": "same-origin"})
        answers.append(f"{answer.headers}{answer.body()}")
        route.fulfill(response=answer)

    you.page.route(re.compile(r"/$|\.js$|/session|/admin/(queues|messages|log)"), keep)
    you.go(f"queues/{queue.name}")
    you.fill({"Operator token": (cluster.data_dir / "secret").read_text()}, "Sign in")
    you.see("not a valid operator token")
    you.examine("sign-in")
    for word in (queue.name, cluster.state.cluster, *cluster.regions, cluster.state.consoles[OTHER]):
        assert word not in str(answers)
    you.fill({"Operator token": token("look")}, "Sign in")
    you.open_message()
    you.see("Send by")
    you.page.unroute_all(behavior="wait")
    assert queue.name in str(answers)
    assert "confidential" not in str(answers)
    assert (
        you.page.locator("button:not([title*='needs the role'])", has_text=re.compile("Delete|Export|Send")).count()
        == 0
    )
    cluster.admin.remove_operator("lee")
    you.see("Your session has ended")
    assert queue.name not in you.page.content()


def test_nodes_drains_and_keys(you: Visitor, cluster: LocalCluster, sqs: Any) -> None:
    queue = Queue(sqs)
    queue.send("moves away")
    you.sign_in(at="nodes")
    nodes = you.find("table", "Nodes")
    for first in (OTHER, HOME):
        nodes.get_by_role("button", name="Name").click()
        you.see(first, nodes.get_by_role("row").nth(1))
    you.examine("nodes")
    you.click(f"Drain: node-{OTHER}", "Drain")
    you.see("Safe to stop")
    you.see(f"{OTHER} is partly drained")
    assert faults.primary_of(cluster, queue.name) != f"node-{OTHER}"
    you.see("Drain", you.find("table", "Promotions"))
    you.examine("moves")
    you.click(f"End drain: node-{OTHER}", "End drain")
    you.see("Nothing is being drained")

    you.go("keys")
    you.click("Create key")
    you.fill({"User": "billing", "Actions": "SendMessage, GetQueue*", "Queues": "orders-*"}, "Create")
    shown = you.find("textbox", "Credentials").input_value()
    (key,) = cluster.admin.access_keys()["keys"]
    assert key["access_key_id"] in shown
    assert key["grants"] == [{"actions": ["SendMessage", "GetQueue*"], "queues": ["orders-*"]}]
    you.click("Close")
    you.see("Unencrypted")
    you.examine("keys")
    you.click(f"Revoke: {key['access_key_id']}", "Revoke")
    you.see("No access keys")

    you.page.set_viewport_size({"width": 375, "height": 850})
    you.go(f"queues/{queue.name}")
    you.see("moves away")
    you.examine("phone")


def test_a_drill_is_shown_while_it_runs_and_then_its_report(
    you: Visitor, cluster: LocalCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    (tmp_path / "short.toml").write_text(
        'title = "Loss of a region"\npurpose = "<b>Short</b>"\npromises = {recovery_s = 15, return_s = 600}\n'
        "load = {calm_s = 1, pause_s = 3}\nlimits.outage_s = 90\n"
        f'steps = [{{fault = "kill", target = "region", region = "{HOME}", away_s = 16}}]'
    )
    you.sign_in("read", "drills")
    you.see("No drill has run")
    with subprocess.Popen(command(cluster, "drill run", "short.toml"), cwd=tmp_path) as drill:
        try:
            you.find("link", "Loss of a region").click()
            you.see("<b>Short</b>Running.*Fault ordered")
        finally:
            wait_for(lambda: not cluster.serve_requests() and drill.poll() is not None, 600)
    report = json.loads(next(tmp_path.rglob("report.json")).read_text())
    you.see(re.escape(report["summary"]) + "This was a rehearsal on one machine. A real outage can be harsher")
    you.see(re.escape(report["kinder"][-1]))
    you.examine("drill")
    you.go("drills")
    you.see(report["verdict"].capitalize(), you.find("table", "Drills"))
    you.examine("drills")
