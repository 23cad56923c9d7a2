"""Undo, trace, and the periods of histories, through the command line and boto3 on real processes."""

from __future__ import annotations

import json
import re
import subprocess
import sys

import pytest

from shadowq.v1 import FUNCTION
from shadowq_tools.local_cluster.cluster import LocalCluster
from tests.histories import Operator, consume, moment
from tests.integration.tasks.client import Queue, bodies, entry
from tests.topic_clients import Clients
from tests.waiting import wait_for

pytestmark = pytest.mark.slow

CELERY_TASK = json.dumps({"headers": {"task": "shop.mail"}, "properties": {}})
SHARDED_FIFO = {
    "fifo": True,
    "Shards": 3,
    "DeduplicationScope": "messageGroup",
    "FifoThroughputLimit": "perMessageGroupId",
}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with LocalCluster(tmp_path_factory.mktemp("history"), regions="abc", port=0, encrypts=True) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def clients(cluster):
    return Clients(cluster, "a")


@pytest.fixture
def sqs(clients):
    return clients.sqs


@pytest.fixture
def you(cluster):
    return Operator(cluster)


def text(**values):
    return {name: {"DataType": "String", "StringValue": value} for name, value in values.items()}


def test_an_undo_selects_by_the_time_of_the_delete_and_returns_each_message_once(sqs, you):
    queue = Queue(sqs)
    ids = {body: queue.send(body) for body in ("before", "lost", "lost é", "after", "waits")}
    held = {one["Body"]: one for one in queue.wait_for(5)}
    queue.delete(held["before"])
    since = moment()
    queue.delete(held["lost"])
    queue.delete(held["lost é"])
    undo = "undo", queue.name, "--since", since, "--until", moment()
    queue.delete(held["after"])
    assert you.says(*undo, "--dry-run").startswith("2 messages would be put back")
    assert queue.receive() == []
    assert you.says(*undo).startswith("2 messages were put back")
    assert "left out: 2 deletions of messages that were put back before" in you.says(*undo)
    assert {one["Body"]: one["MessageId"] for one in consume(queue, 2)} == {one: ids[one] for one in ("lost", "lost é")}
    assert you.result("undo", queue.name, "--since", since)["messages"] == 1
    assert bodies(consume(queue, 1)) == ["after"]
    assert you.result("undo", queue.name, "--since", since, "--again", "--body", "é")["messages"] == 1
    assert bodies(consume(queue, 1)) == ["lost é"]


def test_an_undo_selects_by_function_attribute_body_and_consumer(sqs, you):
    queue, since = Queue(sqs), moment()
    for body, attributes in (
        ("a", {FUNCTION: "shop.charge"}),
        ("b", {"tenant": "acme"}),
        (json.dumps("Jürgen"), {}),
        (CELERY_TASK, {}),
        ("d", {}),
    ):
        sqs.send_message(QueueUrl=queue.url, MessageBody=body, MessageAttributes=text(**attributes))
    consume(queue, 5)
    undo = "undo", queue.name, "--since", since
    assert you.result(*undo, "--consumer", "10.9.9.9")["messages"] == 0
    for options, body in (
        (("--function", "shop.charge"), "a"),
        (("--attribute", "tenant=ac*"), "b"),
        (("--body", "Jürgen"), json.dumps("Jürgen")),
        (("--function", "shop.mail"), CELERY_TASK),
        (("--consumer", "127.0.0.1"), "d"),
    ):
        you.says(*undo, *options)
        assert bodies(consume(queue, 1)) == [body]
    assert "empty" in you.fails(*undo, "--body", "")
    assert "empty" in you.fails("replay", queue.name, "--into", Queue(sqs).name, "--body", "")
    assert you.steps("Jürgen", "--queue", queue.name)
    undos = [line for line in you.says("log", queue.name).splitlines() if " undo " in line.lower()]
    assert undos
    assert not any("shadowq " in line for line in undos), "the log names the operator"


@pytest.mark.parametrize("attributes", [{}, {"fifo": True}, {"Shards": 3}, SHARDED_FIFO], ids=str)
def test_a_purge_is_undone_in_order(sqs, you, attributes):
    queue, sent = Queue(sqs, **attributes), [f"{number % 4} {number:02}" for number in range(24)]
    for body in sent:
        queue.send(body, body[0] * queue.name.endswith(".fifo"))
    since = moment()
    sqs.purge_queue(QueueUrl=queue.url)
    assert [you.result("undo", queue.name, "--since", since)["messages"] for _ in range(2)] == [24, 0]
    steps = you.steps(sent[0], "--queue", queue.name)
    assert [step.split()[1] for step in steps] == ["sent", "purged", "put"]
    found = bodies(consume(queue, 24))
    assert you.result("trace", sent[0], "--queue", queue.name)["waits_in"] == []
    assert sorted(found, key=(lambda body: body[0]) if attributes.get("fifo") else None) == sorted(sent)


def test_a_purge_by_the_command_line_is_undone_but_not_its_delete(sqs, you):
    queue, since = Queue(sqs), moment()
    for body in "harmful", "purged":
        queue.send(body)
    you.says("messages", "delete", queue.name, "--body", "harmful")
    you.says("queues", "purge", queue.name, "--yes")
    assert you.result("undo", queue.name, "--since", since)["messages"] == 1
    assert bodies(consume(queue, 1)) == ["purged"]


def test_an_undo_keeps_due_times_and_leaves_out_what_was_cancelled(sqs, you):
    queue, since = Queue(sqs, StatusRetentionSeconds=600), moment()
    queue.send("tomorrow", delay_seconds=86_400, name="later")
    queue.send("cancelled", name="never")
    queue.cancel("never")
    due = queue.status("later")
    sqs.purge_queue(QueueUrl=queue.url)
    assert you.result("undo", queue.name, "--since", since)["messages"] == 1
    assert queue.receive() == []
    assert queue.status("later")["state"] == due["state"] == "delayed"


def test_a_task_starts_again_and_its_dependents_are_reported(sqs, you):
    queue = Queue(sqs, StatusRetentionSeconds=600)
    parent, child = queue.send("parent", name="parent"), queue.send("child", after="parent")
    since, (held,) = moment(), queue.wait_for(1)
    queue.delete(held)
    until = moment()
    assert bodies(consume(queue, 1)) == ["child"]
    assert queue.status(parent)["state"] == "done"
    undo = "undo", queue.name, "--since", since, "--until", until
    assert "nothing was put back" in (refusal := you.fails(*undo))
    assert refusal.rstrip().endswith("add --without dependencies")
    result = you.result(*undo, "--without", "dependencies")
    assert (result["messages"], result["dependent_ids"]) == (1, [child])
    assert queue.status(parent)["state"] == queue.status("parent")["state"] == "waiting"
    assert bodies(consume(queue, 1)) == ["parent"]
    assert queue.status(parent)["state"] == "done"


def test_a_task_that_an_operator_has_deleted_waits_for_its_dependency_again(sqs, you):
    queue = Queue(sqs, StatusRetentionSeconds=600)
    queue.send("done", name="done")
    consume(queue, 1)
    queue.send("parent", name="parent")
    queue.send("child", after="done,parent")
    since = moment()
    you.says("messages", "delete", queue.name, "--body", "child")
    assert "left out: 1 that an operator deleted" in you.says("undo", queue.name, "--since", since)
    assert you.result("undo", queue.name, "--since", since, "--operator-deletes")["messages"] == 1
    (parent,) = queue.receive()
    queue.delete(parent)
    assert bodies([parent, *consume(queue, 1)]) == ["parent", "child"]


def test_a_task_waits_again_for_a_later_one_of_its_batch(sqs, you):
    queue, since = Queue(sqs, StatusRetentionSeconds=600), moment()
    assert not queue.send_batch(entry("child", after="parent"), entry("parent", name="parent"))
    sqs.purge_queue(QueueUrl=queue.url)
    assert you.result("undo", queue.name, "--since", since)["messages"] == 2
    (parent,) = queue.receive()
    queue.delete(parent)
    assert bodies([parent, *consume(queue, 1)]) == ["parent", "child"]


def test_a_trace_follows_a_message_from_its_topic_through_a_redrive(clients, sqs, you):
    dead = Queue(sqs, name="trace-dead")
    billing = Queue(sqs, name="billing", RedrivePolicy=dead.takes_dead_letters())
    clients.subscribe("events", "refunds", FilterPolicy='{"kind": ["refund"]}')
    clients.sns.subscribe(
        TopicArn=clients.sns.create_topic(Name="events")["TopicArn"], Protocol="sqs", Endpoint=billing.get("QueueArn")
    )
    clients.publish("events", "order 4711 \x7f<b>", "order 4712", MessageAttributes=text(kind="paid"))
    first, second = sorted(billing.wait_for(2), key=lambda one: json.loads(one["Body"])["Message"])
    billing.keep(first, 0)
    assert billing.receive() == []
    wait_for(lambda: dead.get("ApproximateNumberOfMessages") == "1", 30)
    since = moment()
    sqs.start_message_move_task(SourceArn=dead.get("QueueArn"))
    (last,) = consume(billing, 1)
    assert you.result("undo", dead.name, "--since", since)["messages"] == 0, "a redrive is no delete"
    expected = [
        "topic:events: published by 127.0.0.1",
        "topic:events: billing took it",
        'topic:events: refunds did not get it: its filter asks for {"kind":["refund"]}',
        "billing: arrived",
        "billing: delivery 1 to 127.0.0.1",
        "billing: became a dead letter for trace-dead",
        "trace-dead: arrived as a dead letter of billing",
        "trace-dead: moved to billing",
        "billing: moved here",
        "billing: delivery 1 to 127.0.0.1",
        "billing: deleted by 127.0.0.1",
    ]
    for words in ["order 4711"], ["4711", "--queue", dead.name], [last["MessageId"], "--bodies"]:
        assert [re.sub(r" as [0-9a-f-]{36}$", "", step) for step in you.steps(*words)] == expected
    assert you.says("trace", "--attribute", "kind=paid").count("published by") == 2
    assert "It is still in billing." in you.says("trace", second["MessageId"])
    assert "body" not in you.result("trace", last["MessageId"])
    assert "\x7f" not in you.says("trace", "order 4711")
    assert "no history has such a message" in you.fails("trace", "order 4713")


@pytest.mark.parametrize("how", ["erased", "none"])
def test_without_history_no_interface_gives_a_body(sqs, you, how):
    queue, copy = Queue(sqs, **({"HistorySeconds": 0} if how == "none" else {})), Queue(sqs)
    since, secret = moment(), f"secret {how}"
    identity = queue.send(secret)
    consume(queue, 1)
    if how == "erased":
        for option in "--erase", "--keep=1h":
            assert f"Cluster in {you.cluster.data_dir}" in you.fails("history", queue.name, option)
        assert secret in you.says("trace", secret)
        you.says("history", queue.name, "--erase", "--yes")
    for words in (
        ["log", queue.name, "--bodies"],
        ["log", queue.name, "--bodies", "--from", 1, "--partial"],
        ["trace", "secret", "--queue", queue.name],
        ["trace", identity, "--bodies"],
        ["undo", queue.name, "--since", since, "--partial"],
        ["replay", queue.name, "--into", copy.name, "--partial"],
    ):
        assert secret not in you.run(*words)[1]
    assert queue.receive() == copy.receive() == []
    you.says("history", queue.name, "--keep", "default", "--yes")
    assert secret not in you.run("log", queue.name, "--bodies")[1]
    since = moment()
    queue.send("new")
    consume(queue, 1)
    assert you.result("undo", queue.name, "--since", since, "--consumer", "127.0.0.1")["messages"] == 1


@pytest.mark.parametrize("option", ["--erase", "--keep=none"])
def test_a_result_goes_with_the_history(sqs, you, option):
    queue = Queue(sqs, StatusRetentionSeconds=600)
    queue.send("task", name="task")
    queue.delete(queue.wait_for(1)[0], "#secret")
    assert queue.status("task")["result"] == "secret"
    you.says("history", queue.name, option, "--yes")
    assert queue.status("task")["state"] == "unknown"


def test_the_log_gives_no_body_once_the_history_is_turned_off(sqs, you):
    queue = Queue(sqs)
    queue.send("secret")
    consume(queue, 1)
    queue.set(HistorySeconds=0)
    assert "secret" not in you.run("log", queue.name, "--bodies")[1]


def test_a_range_before_the_horizon_fails_and_names_the_time(sqs, you):
    queue, copy, since = Queue(sqs), Queue(sqs), moment()
    assert you.result("history", queue.name)["horizon_ms"] == 0
    queue.send("gone")
    consume(queue, 1)
    queue.send("old")
    you.says("history", queue.name, "--erase", "--yes")
    erased = moment()
    queue.send("new")
    consume(queue, 2)
    begins = you.says("history", queue.name).partition("since ")[2].split()[0].rstrip(".")
    assert since < begins < erased
    for words in (
        ["undo", queue.name],
        ["replay", queue.name, "--into", copy.name, "--waiting"],
        ["log", queue.name],
        ["trace", "new", "--queue", queue.name],
    ):
        assert f"begins at {begins}" in you.fails(*words, "--since", since)
        assert begins in you.says(*words, "--since", since, "--partial")
    for words in ["log", queue.name], ["replay", queue.name, "--into", copy.name]:
        assert f"begins at {begins}" in you.fails(*words, "--until", since)
        assert f"begins at {begins}" in you.fails(*words, "--to", 2)
    assert bodies(consume(queue, 1)) == bodies(consume(copy, 1)) == ["new"]
    assert "lacks the sends of deleted messages (1)" in you.fails("undo", queue.name, "--since", erased)


def test_a_body_stays_for_the_period_after_its_deletion(sqs, you):
    queue = Queue(sqs, HistorySeconds=8, VisibilityTimeout=600)
    queue.send("waited long")
    (held,) = queue.wait_for(1)
    queue.send("early")
    consume(queue, 1)
    assert "early" in you.run("log", queue.name, "--bodies")[1]
    wait_for(lambda: "early" not in you.run("log", queue.name, "--bodies")[1], 60, poll_s=1)
    since = moment()
    queue.delete(held)
    assert "early" not in you.run("trace", "earl", "--queue", queue.name)[1]
    assert you.result("undo", queue.name, "--since", since)["messages"] == 1
    assert bodies(consume(queue, 1)) == ["waited long"]


def test_a_replay_judges_a_message_by_its_last_life(sqs, you):
    queue, copy, since = Queue(sqs, StatusRetentionSeconds=600), Queue(sqs), moment()
    for name in "handled", "cancelled", "waits":
        queue.send(name, name=name, delay_seconds=0 if name == "handled" else 900)
    sqs.purge_queue(QueueUrl=queue.url)
    you.says("undo", queue.name, "--since", since)
    queue.cancel("cancelled")
    consume(queue, 1)
    result = you.result("replay", queue.name, "--into", copy.name)
    assert [result[name] for name in ("messages", "cancelled", "waiting", "left_out")] == [1, 1, 1, 0]
    assert bodies(consume(copy, 1)) == ["handled"]


def test_a_replay_follows_the_messages_of_other_shards_that_an_undo_has_put_into_the_first(cluster, sqs, you):
    queue, copy, since = Queue(sqs, Shards=3), Queue(sqs), moment()
    for region in "abc":
        there = Clients(cluster, region).sqs
        for body in "handled", "waits":
            there.send_message(QueueUrl=queue.url, MessageBody=f"{body} {region}", DelaySeconds=900 * (body == "waits"))
    sqs.purge_queue(QueueUrl=queue.url)
    you.says("undo", queue.name, "--since", since)
    consume(queue, 3)
    results = [you.result("replay", queue.name, "--into", copy.name, "--shard", shard) for shard in range(3)]
    assert any(one["messages"] for one in results[1:]), "the sends were spread"
    assert sum(one["waiting"] for one in results) == 3
    assert sorted(bodies(consume(copy, 3))) == ["handled a", "handled b", "handled c"]


def test_a_trace_shows_the_call_and_follows_it_into_its_dependents(sqs, you):
    queue = Queue(sqs, StatusRetentionSeconds=600)

    def send(function, **options):
        attributes = text(**{FUNCTION: function}, **{f"shadowq.{name}": one for name, one in options.items()})
        body = '{"arguments":{"order":4711}}'
        return sqs.send_message(QueueUrl=queue.url, MessageBody=body, MessageAttributes=attributes)["MessageId"]

    charge = send("charge", name="paid")
    ship = send("ship", after="paid")
    mail, unrelated = send("mail", after=ship), send("tidy")
    printed = you.says("trace", charge, "--bodies", "--queue", queue.name)
    calls = {charge: "charge", ship: "ship", mail: "mail"}
    assert re.findall("^message .*", printed, re.M) == [f"message {one}  {calls[one]}(order=4711)" for one in calls]
    assert f"Task {ship} depends on it." in printed
    printed = you.says("trace", charge, "--queue", queue.name)
    assert (mail in printed, unrelated in printed, "charge" in printed, "order" in printed) == (True, *[False] * 3)


def test_a_trace_does_not_say_that_a_deleted_queue_took_a_message(clients, sqs, you):
    queue, topic = Queue(sqs, name="gone"), clients.sns.create_topic(Name="orphans")["TopicArn"]
    clients.sns.subscribe(TopicArn=topic, Protocol="sqs", Endpoint=queue.get("QueueArn"))
    sqs.delete_queue(QueueUrl=queue.url)
    clients.publish("orphans", "for nobody")

    def says_so():
        printed = you.run("trace", "for nobody", "--queue", "topic:orphans")[1]
        assert "took it" not in printed
        return "gone did not get it" in printed

    wait_for(says_so, 30)


def test_a_trace_says_where_it_cannot_follow(clients, sqs, you):
    arn, since = Queue(sqs, name="forgetful", HistorySeconds=0).get("QueueArn"), moment()
    clients.sns.subscribe(TopicArn=clients.sns.create_topic(Name="news")["TopicArn"], Protocol="sqs", Endpoint=arn)
    clients.publish("news", "headline")
    printed = wait_for(lambda: "published" in (text := you.run("trace", "headline", "--since", since)[1]) and text, 30)
    assert "This is incomplete: forgetful: it has not arrived there yet, or its history lacks the message" in printed
    assert re.search("these keep no history: .*forgetful", you.says("trace", "headline", "--since", since))


def test_a_period_that_an_archive_overrides_is_reported(clients, you):
    clients.sns.create_topic(Name="archived", Attributes={"ArchivePolicy": '{"MessageRetentionPeriod": 30}'})
    assert "ArchivePolicy is longer" in you.says("history", "topic:archived", "--keep", "none", "--yes")
    assert "ArchivePolicy" not in you.says("history", "topic:archived", "--keep", "40d", "--yes")
    assert "ArchivePolicy" not in you.says("history", "topic:archived", "--keep", "default", "--yes")


def test_celery_runs_an_undone_task_again_but_none_that_was_revoked_or_retried(cluster, you, tmp_path):
    celery = pytest.importorskip("celery")
    url = cluster.endpoints["a"].replace("http", "shadowq") + "/shop"
    (tmp_path / "shop.py").write_text(
        "import celery\n"
        f"app = celery.Celery(broker={url!r}, backend={url!r})\n"
        "@app.task(name='pay', bind=True)\n"
        "def pay(self, order):\n"
        "    if not self.request.retries:\n"
        "        raise self.retry(countdown=0)\n"
        "    with open('ledger', 'a') as ledger:\n"
        "        ledger.write('x')\n"
        "        return ledger.tell()\n"
    )
    command, since = [sys.executable, "-m", "celery", "--app", "shop", "worker", "--pool", "solo"], moment()
    with (
        subprocess.Popen(command, cwd=tmp_path) as worker,
        celery.Celery(broker=url, backend=url, set_as_current=False) as app,
    ):
        try:
            paid = app.send_task("pay", [{"items": [{"of": {"sku": "nested-4711"}}]}])
            assert paid.get(60) == 1
            assert app.control.revoke("revoked-id", reply=True, timeout=60, limit=1)
            app.send_task("pay", ["unwanted"], task_id="revoked-id")
            wait_for(lambda: you.steps("unwanted", "--queue", "shop-celery")[-1] == "shop-celery: revoked", 30)
            assert "shop-celery: replaced by its retry" in you.says("trace", "nested-4711").replace("  ", ": ")
            undo = "undo", "shop-celery", "--since", since
            assert you.result(*undo, "--function", "pay", "--dry-run")["messages"] == 1
            assert you.result(*undo, "--body", "nested-4711")["messages"] == 1
            wait_for(lambda: app.AsyncResult(paid.id).result == 2, 30)
        finally:
            worker.terminate()
