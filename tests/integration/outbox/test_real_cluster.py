"""Relays with access keys on a real cluster: rights, quotas, usage, the log, restarts and restores."""

from __future__ import annotations

import json
from contextlib import closing

import boto3
import pytest

from shadowq import BlockingClient, outbox
from shadowq.contrib import relay_sender
from shadowq.contrib.sqs_client import Address, SqsClient
from shadowq.outbox.relay import relay_now
from shadowq.outbox.survey import report_of
from shadowq.protocol.errors import ShadowQError
from shadowq.worker import in_outbox
from shadowq_tools.local_cluster.cluster import LocalCluster
from shadowq_tools.local_cluster.commands import Commands
from tests.backups import Place, shadowq
from tests.integration.outbox.conftest import send_batch
from tests.integration.outbox.processes import (
    TRAPS,
    bodies,
    leader,
    logged_batches,
    stored_rows,
    subscribe,
    take_all,
    until,
    worker,
)

pytestmark = pytest.mark.slow

ALL = {"grants": [{"actions": ["*"], "queues": ["*"]}]}
KEYS = {
    "admin": ALL,
    "counted": ALL,
    "limited": ALL | {"bytes_per_second": 100},
    "narrow": {
        "grants": [
            {"actions": ["SendMessage"], "queues": ["*-open", "*-new"]},
            {"actions": ["Publish"], "topics": ["*-open"]},
            {"actions": ["*"], "queues": ["orders*"]},
        ]
    },
}
both_protocols = pytest.mark.parametrize("protocol", ["grpc", "sqs"])


def pair(key):
    return key, key.ljust(40, "x")


def sender(cluster, key="admin", protocol="grpc"):
    if protocol == "grpc":
        return in_outbox.sender(BlockingClient(cluster.addresses("grpc")["one"], key=pair(key)).target)
    url = cluster.endpoints["one"].replace("http://", "shadowq://{}:{}@".format(*pair(key)))
    return relay_sender.sender(SqsClient(Address.parse(url)))


def aws(cluster, service):
    session = boto3.Session(*pair("admin"), region_name="us-east-1")
    return closing(session.client(service, endpoint_url=cluster.endpoints["one"]))


def without_answer(db, send, queue):
    """The shard stores the next batch, which stays open."""

    def loses_the_answer(data):
        send(data)
        raise ShadowQError("the answer is lost")

    with db.session() as session, pytest.raises(ShadowQError, match="the answer is lost"):
        send_batch(session, send, loses_the_answer, queue)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    data = tmp_path_factory.mktemp("relayed")
    records = [{"access_key_id": key, "user": key, "secret": pair(key)[1], **rest} for key, rest in KEYS.items()]
    (data / "keys.json").write_text(json.dumps(records))
    commands = Commands(["--require-auth", f"--keys-file={data}/keys.json"])
    with LocalCluster(data, regions=["one"], port=0, streams=True, commands=commands) as cluster:
        until(cluster.is_upgraded)
        yield cluster


@pytest.fixture
def sqs(cluster):
    with aws(cluster, "sqs") as client:
        yield client


@both_protocols
def test_rows_that_the_key_may_not_send_stay_with_the_error_and_others_go_on(cluster, sqs, pg, protocol):
    opened, shut, new = (f"{protocol}-{name}" for name in ("open", "shut", "new"))
    with aws(cluster, "sns") as sns:
        for name in (opened, shut):
            subscribe(sns, sqs, name, name)
    pg.send(shut, "to a queue")
    pg.send(opened, "with a reply", attributes={"shadowq.reply-to": shut})
    pg.send(opened, "allowed")
    with pg.transaction() as connection:
        outbox.publish(shut, "to a topic", transaction=connection)
        outbox.publish(opened, "allowed event", transaction=connection)
        declaring = "INSERT INTO shadowq_outbox (destination, body, create_with) VALUES (%s, 'to a new queue', %s)"
        connection.execute(declaring, [new, json.dumps([[new, {}]])])

    relay_now(pg.database, sender(cluster, "narrow", protocol))
    errors = dict(pg.waiting())
    lacking = {"to a queue": "sqs:sendmessage", "with a reply": "sqs:sendmessage", "to a topic": "sns:Publish"}
    assert errors.keys() == {*lacking, "to a new queue"}
    assert all(action in errors[body] and shut in errors[body] for body, action in lacking.items())
    assert "sqs:createqueue" in errors["to a new queue"]
    assert sorted(bodies(take_all(sqs, opened, 2))) == ["allowed", "allowed event"]
    assert take_all(sqs, shut) == []
    assert "QueueUrls" not in sqs.list_queues(QueueNamePrefix=new)

    relay_now(pg.database, sender(cluster, "admin", protocol))
    assert pg.waiting() == []
    assert bodies(take_all(sqs, new, 1)) == ["to a new queue"]
    assert sorted(bodies(take_all(sqs, shut, 2))) == ["to a queue", "to a topic"]
    assert bodies(take_all(sqs, opened, 1)) == ["with a reply"]


@both_protocols
def test_a_relay_with_an_unknown_key_sends_nothing(cluster, sqs, pg, protocol):
    sqs.create_queue(QueueName="guarded")
    pg.send("guarded", "waits")
    relay_now(pg.database, sender(cluster, "unknown", protocol))
    ((_, error),) = pg.waiting()
    assert {"grpc": "access key does not exist", "sqs": "security token"}[protocol] in error
    assert take_all(sqs, "guarded") == []


def test_a_worker_with_the_right_takes_over_from_one_without(cluster, sqs, pg, tmp_path):
    def running(key):
        variables = dict(zip(("SHADOWQ_ACCESS_KEY_ID", "SHADOWQ_SECRET_ACCESS_KEY"), pair(key), strict=True))
        return worker(key, pg.url, tmp_path / key, "--grpc", cluster.addresses("grpc")["one"], **variables)

    pg.sql(TRAPS)
    sqs.create_queue(QueueName="audit")
    with running("narrow") as narrow:
        pg.send("audit", "first")
        until(lambda: "sqs:sendmessage" in str(pg.waiting()), what="the row has its error")
        assert leader(pg) == "narrow"
        with running("admin"):
            until(lambda: not pg.waiting() and leader(pg) == "admin", what="the other worker has taken over")
            pg.send("audit", "second")
            assert sorted(bodies(take_all(sqs, "audit", 2))) == ["first", "second"]
        assert narrow.poll() is None


def test_rows_use_up_the_quota_of_the_key(cluster, sqs, pg, monkeypatch):
    queue, send = "limited", sender(cluster, "limited")
    sqs.create_queue(QueueName=queue)
    pg.send(queue, "x" * 100_000)
    relay_now(pg.database, send)
    pg.send(queue, "over the quota")
    monkeypatch.setattr(in_outbox, "ATTEMPT_S", 0)
    relay_now(pg.database, send)
    ((body, error),) = pg.waiting()
    assert (body, "quota" in error) == ("over the quota", True)
    assert len(take_all(sqs, queue)) == 1


def test_usage_log_and_replay_have_each_row_once_though_all_nodes_die_before_a_repeat(cluster, sqs, pg):
    for name in ("kept", "replayed"):
        sqs.create_queue(QueueName=name)
    send, data = sender(cluster, "counted"), ("--data", cluster.data_dir)
    ids = pg.send("kept", "one")
    relay_now(pg.database, send)
    ids += pg.send("kept", "two", "three")
    without_answer(pg, send, "kept")
    cluster.kill("node-one")
    cluster.restart("node-one")
    until(lambda: relay_now(pg.database, send))
    assert pg.waiting() == []
    assert sorted(one["MessageId"] for one in take_all(sqs, "kept")) == sorted(ids)

    batches = logged_batches(cluster, "kept")
    assert [one["id"] for one in stored_rows(batches)] == ids
    assert sum(row["id"] == ids[-1] for one in batches for row in one["messages"]) > 1, "the batch was repeated"
    assert {(one["operation"], one["key"], one["source"]) for one in batches} == {
        ("send", "counted", batches[0]["source"])
    }
    list(cluster.admin.replay("kept", "replayed", {}))
    assert sorted(one["MessageId"] for one in take_all(sqs, "replayed")) == sorted(ids)

    cluster.restart("manager-one")  # It saves its counts as it stops.
    usage = shadowq("usage", "--queue", "kept", "--by", "key", *data)
    assert [(one["sent"], one["sent_bytes"]) for one in usage if one["key"] == "counted"] == [(3, len("onetwothree"))]


def test_after_a_restore_of_the_queue_the_relay_reports_the_gap_and_goes_on(cluster, sqs, pg, tmp_path, caplog):
    url, send = sqs.create_queue(QueueName="saved.fifo", Attributes={"FifoQueue": "true"})["QueueUrl"], sender(cluster)
    place = Place(tmp_path, "--data", cluster.data_dir)
    pg.send("saved.fifo", "in the backup", group="g")
    relay_now(pg.database, send)
    place.backup("create")
    pg.send("saved.fifo", "lost", "lost too", group="g")
    relay_now(pg.database, send)
    pg.send("saved.fifo", "in an open batch", group="g")
    without_answer(pg, send, "saved.fifo")
    sqs.delete_queue(QueueUrl=url)
    place.restore("--queue", "saved.fifo")

    pg.send("saved.fifo", "later", group="g")
    until(lambda: relay_now(pg.database, send))
    assert bodies(take_all(sqs, "saved.fifo")) == ["in the backup", "in an open batch", "later"]
    with pg.session() as session:
        assert report_of(session).gaps == {"saved.fifo": 2}
    assert "it may lack up to 2 sent messages" in caplog.text
