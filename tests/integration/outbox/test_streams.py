"""Exactly once and in order, whatever becomes of relays, databases and queues. Each test springs one trap."""

from __future__ import annotations

import contextlib
import json
import random
import sqlite3
import time
from unittest.mock import Mock

import msgspec
import psycopg
import pytest

from distribution_manager.core.shard.owner import ShardOwner
from shadow_nodes.core.machine.commands import relayed_rows
from shadowq import outbox
from shadowq.outbox import rows
from shadowq.outbox.binding import BINDING, ask
from shadowq.outbox.streams import open_batches
from shadowq.outbox.survey import report_of
from shadowq.protocol.errors import ShadowQError
from shadowq.protocol.limits import MESSAGE_BYTES_MAX
from shadowq.protocol.relaying import Batch, Row, is_row_id
from tests.integration.outbox.conftest import Db, new_postgres_url, send_batch
from tests.postgres_server import USER
from tests.waiting import wait_for

DAY_S = 86_400


class Killed(BaseException):
    pass


def without_answer(db, server, queue):
    """A relay sends a batch, and dies before the answer. Returns its request."""
    sent = []

    def send(data):
        sent.append(data)
        server._sender(data)
        raise Killed

    with db.session() as session, pytest.raises(Killed):
        send_batch(session, server._sender, send, queue, 0)
    return sent[0]


def begun(db, server, queue, **attributes):
    """The queue's stream is past its first batch, and the queue has the message "first"."""
    url = server.create(queue, **attributes)
    db.send(queue, "first", **({"group": "first"} if queue.endswith(".fifo") else {}))
    db.relay(server)
    return url


def sharded(count):
    return {"Shards": str(count), "DeduplicationScope": "messageGroup", "FifoThroughputLimit": "perMessageGroupId"}


def test_a_rollback_and_a_savepoint_that_is_rolled_back_send_nothing(db, server):
    server.create("q")
    with db.transaction() as connection:
        kept = outbox.send("q", "kept", transaction=connection)
        connection.execute("SAVEPOINT inner_part")
        outbox.send("q", "undone", transaction=connection)
        connection.execute("ROLLBACK TO inner_part")
    with contextlib.suppress(ZeroDivisionError), db.transaction() as connection:
        outbox.send("q", "rolled back", transaction=connection)
        raise ZeroDivisionError
    db.relay(server)
    assert [(one["MessageId"], one["Body"]) for one in server.stored("q")] == [(kept, "kept")]
    assert db.waiting() == []


def test_a_row_that_commits_after_later_ones_is_sent(pg, server):
    server.create("q")
    with pg.transaction() as slow:
        outbox.send("q", "slow", transaction=slow)
        pg.send("q", "quick")
        pg.relay(server)
        assert server.bodies("q") == ["quick"]
    pg.relay(server)
    assert server.bodies("q") == ["quick", "slow"]


@pytest.mark.parametrize("queue", ["q", "q.fifo"])
def test_a_batch_without_an_answer_is_stored_once_after_any_time(db, server, queue):
    begun(db, server, queue, MessageRetentionPeriod=str(14 * DAY_S))
    db.send(queue, "a", "b", group="g")
    without_answer(db, server, queue)
    server._run(server._server.clusters.advance(1000 * 2 * DAY_S))
    db.send(queue, "c", group="g")
    db.relay(server)
    assert server.bodies(queue) == ["first", "a", "b", "c"]


def test_a_relay_that_wakes_after_its_successor_changes_nothing(db, server):
    begun(db, server, "q", MessageRetentionPeriod=str(14 * DAY_S))
    db.send("q", "a")

    def frozen(data):
        db.relay(server)
        db.send("q", "b")
        db.relay(server)
        db.send("q", "c")
        without_answer(db, server, "q")
        server._run(server._server.clusters.advance(1000 * DAY_S))
        return server._sender(data)

    with db.session() as session:
        send_batch(session, server._sender, frozen, "q")
    db.relay(server)
    assert server.bodies("q") == ["first", "a", "b", "c"]
    assert db.sql("SELECT gap FROM shadowq_outbox_streams WHERE destination = 'q'") == [(0,)]


def test_a_batch_closes_although_another_relay_has_sent_it_again_meanwhile(db, server):
    def slow(data):
        without_answer(db, server, "q")
        return server._sender(data)

    begun(db, server, "q")
    db.send("q", "a")
    with db.session() as session:
        send_batch(session, server._sender, slow, "q")
        assert (open_batches(session, 0), server.bodies("q")) == ([], ["first", "a"])


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.slow
def test_relays_that_die_at_any_statement_keep_each_group_in_order(db, server, seed):
    chance, expected = random.Random(seed), {group: [] for group in "abcdef"}
    server.create("q.fifo", MaximumMessageSize="1024", **sharded(3))

    def perhaps_killed(call):
        def called(*arguments, **options):
            result = call(*arguments, **options)
            if chance.random() < 0.2:
                raise Killed
            return result

        return called

    for number in range(60):
        group = chance.choice("abcdef")
        db.send("q.fifo", body := f"{group}{number}" + "x" * 2000 * (number == 30), group=group)
        expected[group].append(body)
        with db.session() as session, contextlib.suppress(Killed):
            session.change = perhaps_killed(session.change)
            send_batch(session, server._sender, perhaps_killed(server._sender), "q.fifo", 0)
        server._run(server._server.clusters.advance(1000 * 600))
    server.aws("sqs").set_queue_attributes(QueueUrl="q.fifo", Attributes={"MaximumMessageSize": "4096"})
    db.relay(server)
    db.relay(server)
    assert {group: [one for one in server.bodies("q.fifo") if one[0] == group] for group in expected} == expected


def test_a_queue_that_is_made_again_gets_the_later_rows_and_the_gap_is_reported(db, server, caplog):
    url = begun(db, server, "q")
    db.send("q", "deleted with its queue")
    late = without_answer(db, server, "q")
    db.relay(server)
    server.aws("sqs").delete_queue(QueueUrl=url)
    db.send("q", "later")
    db.relay(server)
    assert "queue does not exist" in db.waiting()[0][1]
    server.create("q")
    server._sender(late)
    db.relay(server)
    assert server.bodies("q") == ["later"]
    with db.session() as session:
        assert list(report_of(session).gaps) == ["q"]
    assert "may lack up to" in caplog.text


def test_a_refused_row_stays_with_its_error_and_holds_up_only_its_group(db, server):
    server.create("q.fifo", MaximumMessageSize="1024")
    server.create("plain", MaximumMessageSize="1024")
    large = "x" * 2000
    db.send("missing", "waits")
    for queue in ("q.fifo", "plain"):
        db.send(queue, "a1", large, *(f"a{n}" for n in range(2, 150)), group="a")
        db.send(queue, "b1", group="b")
    db.relay(server)
    assert server.bodies("q.fifo") == ["a1", "b1"]
    assert len(server.bodies("plain")) == 150
    assert [error for body, error in db.waiting() if body == large and "1024 bytes" in error] != []
    db.sql("DELETE FROM shadowq_outbox WHERE length(body) = 2000")
    db.relay(server)
    assert server.bodies("q.fifo") == ["a1", "b1", *(f"a{n}" for n in range(2, 150))]
    assert [body for body, _ in db.waiting()] == ["waits"]


def test_a_full_queue_takes_what_fits_and_the_rest_later(db, server):
    url = begun(db, server, "q", MaxMessagesPerShard="10")
    db.send("q", *"abcdefghijkl")
    db.relay(server)
    assert server.bodies("q") == ["first", *"abcdefghi"]
    assert all("full" in error for _, error in db.waiting())
    server.aws("sqs").purge_queue(QueueUrl=url)
    db.relay(server)
    assert server.bodies("q") == ["j", "k", "l"]


def test_a_full_shard_holds_up_no_group_of_another(db, server):
    server.create("q.fifo", MaxMessagesPerShard="20", **sharded(2))
    db.send("q.fifo", *map(str, range(150)), group="busy")
    for group in "abcdefgh":
        db.send("q.fifo", group, group=group)
    db.relay(server)
    assert [one for one in server.bodies("q.fifo") if one.isdigit()] == list(map(str, range(20)))
    assert set(server.bodies("q.fifo")) & set("abcdefgh")


def test_a_topic_copies_each_row_once_to_the_subscribers_that_want_it(db, server):
    sns, topic = server.aws("sns"), server.aws("sns").create_topic(Name="orders")["TopicArn"]
    for queue, attributes in ("all", {}), ("large", {"FilterPolicy": '{"cents": [{"numeric": [">", 100]}]}'}):
        server.create(queue)
        arn = f"arn:aws:sqs:us-east-1:000000000000:{queue}"
        sns.subscribe(TopicArn=topic, Protocol="sqs", Endpoint=arn, Attributes=attributes)
    with db.transaction() as connection:
        outbox.publish(topic, "small", attributes={"cents": 5}, transaction=connection)
    db.relay(server)
    with db.transaction() as connection:
        sent = outbox.publish("orders", {"id": 7}, attributes={"cents": 500}, subject="paid", transaction=connection)
    without_answer(db, server, "topic:orders")
    db.relay(server)
    wait_for(lambda: len(server.bodies("all")) == 2 and server.bodies("large"), 10)
    (envelope,) = map(json.loads, server.bodies("large"))
    assert (envelope["MessageId"], envelope["Subject"], envelope["Message"]) == (sent, "paid", '{"id":7}')
    assert envelope["MessageAttributes"] == {"cents": {"Type": "Number", "Value": "500"}}


def test_a_release_mark_that_is_no_time_holds_up_no_row(db, server):
    server.create("q")
    db.send("q", "marked")
    db.sql(f"""UPDATE shadowq_outbox SET attributes = '{json.dumps({"shadowq.released": "9" * 5000})}'""")
    db.send("q", "next")
    db.relay(server)
    assert server.bodies("q") == ["marked", "next"]


def test_a_delay_counts_from_the_insert(db, server):
    server.create("q")
    db.send("q", "due", delay=600)
    db.send("q", "not yet", delay=7200)
    db.sql("UPDATE shadowq_outbox SET created = created - 3600")
    db.relay(server)
    received = server.aws("sqs").receive_message(QueueUrl="q", MaxNumberOfMessages=10)["Messages"]
    assert [one["Body"] for one in received] == ["due"]
    server._run(server._server.clusters.advance(1000 * 3601))
    received = server.aws("sqs").receive_message(QueueUrl="q", MaxNumberOfMessages=10)["Messages"]
    assert "not yet" in [one["Body"] for one in received]


def test_large_bodies_and_any_attributes_arrive_equal(db, server):
    server.create("q")
    bodies = ["é" * (MESSAGE_BYTES_MAX // 2), "'; DROP TABLE x; -- %s :name {now} \\", '"' * MESSAGE_BYTES_MAX]
    db.send("q", *bodies)
    db.send("q", "typed", attributes={"text": 'ü"', "whole": 10**30, "part": 0.25, "bytes": b"\0\xff"})
    db.relay(server)
    assert server.bodies("q") == [*bodies, "typed"]
    values = {
        name: one.get("StringValue") or one["BinaryValue"]
        for name, one in server.stored("q")[3]["MessageAttributes"].items()
    }
    assert values == {"text": 'ü"', "whole": str(10**30), "part": "0.25", "bytes": "AP8="}


def test_one_insert_of_two_columns_sends_a_message(db, server):
    server.create("q")
    ((made,),) = db.sql("INSERT INTO shadowq_outbox (destination, body) VALUES ('q', 'hello') RETURNING id")
    db.sql("""INSERT INTO shadowq_outbox (destination, body, attributes) VALUES ('q', 'bad', '{"a": null}')""")
    db.relay(server)
    assert [(one["MessageId"], one["Body"]) for one in server.stored("q")] == [(str(made), "hello")]
    assert "attributes" in db.waiting()[0][1]


@pytest.mark.parametrize(
    "values",
    [
        "(destination, body) VALUES ('q', '')",
        "(destination, body) VALUES ('', 'x')",
        "(destination, body) VALUES ('a b', 'x')",
        "(destination, body) VALUES ('q.fifo', 'x')",
        "(destination, body, version) VALUES ('q', 'x', 2)",
        "(destination, body, attributes) VALUES ('q', 'x', '[]')",
        "(destination, body, id) VALUES ('q', 'x', '00000000-0000-4000-8000-0000000000ff')",
    ],
)
def test_the_table_refuses_what_no_queue_would_take(db, values):
    with pytest.raises((psycopg.IntegrityError, sqlite3.IntegrityError), match="shadowq_outbox_"):
        db.sql(f"INSERT INTO shadowq_outbox {values}")


@pytest.mark.parametrize(
    ("queue", "body", "options"),
    [
        ("q", "", {}),
        ("q", "\0", {}),
        ("q", "\ud800", {}),
        ("q", "x" * (MESSAGE_BYTES_MAX + 1), {}),
        ("a b", "x", {}),
        ("q.fifo", "x", {}),
        ("q.fifo", "x", {"group": "g", "delay": 5}),
        ("q", "x", {"group": "a b"}),
        ("q", "x", {"delay": -1}),
        ("q", "x", {"subject": "only for topics"}),
        ("q", "x", {"deduplication_id": "only-for-fifo"}),
        ("q", "x", {"attributes": {"shadowq.priority": 9}}),
        ("q", "x", {"attributes": {"a": None}}),
        ("q", "x", {"attributes": {"a": float("nan")}}),
        ("q", "x", {"attributes": {f"a{n}": "x" for n in range(11)}}),
    ],
    ids=lambda one: ascii(one)[:30],
)
def test_bad_input_is_refused_at_the_call_and_the_transaction_goes_on(pg, queue, body, options):
    with pg.transaction() as connection:
        with pytest.raises(ValueError, match=r"\w+"):
            outbox.send(queue, body, transaction=connection, **options)
        outbox.send("q", "good", transaction=connection)
    assert pg.waiting() == [("good", None)]


def test_a_row_cannot_take_the_id_that_a_send_will_get(server):
    server.create("q")
    sent = server.aws("sqs").send_message(QueueUrl="q", MessageBody="x")["MessageId"]
    ask(server._sender, Batch("q", 1, 0, 0, 1, []))
    assert list(ask(server._sender, Batch("q", 1, 1, 1, 2, [(2, Row(sent, "q", "forged"))])).refused) == [sent]
    for bad in (b"", b"\xc1", msgspec.msgpack.encode(Batch("q", 1, 5, 1, 2, [(5, Row(sent, "q", "x"))]))):
        with pytest.raises(ShadowQError, match=r"relay|rise"):
            server._sender(bad)


def test_a_queue_forgets_the_source_that_has_been_idle_for_longest(server, monkeypatch):
    monkeypatch.setattr(relayed_rows, "DATABASES_MAX", 3)
    server.create("q")
    for source in range(4):
        ask(server._sender, Batch("q", source, 0, 0, 1, []))
        time.sleep(0.005)
    assert [ask(server._sender, Batch("q", source, 1, 1, 2, [])).diverged for source in range(4)] == [True] + [
        False
    ] * 3


def test_equal_bodies_that_have_waited_together_are_no_duplicates(db, server):
    server.create("q.fifo", ContentBasedDeduplication="true")
    db.send("q.fifo", "lock", "unlock", "lock", group="door")
    db.relay(server)
    assert server.bodies("q.fifo") == ["lock", "unlock", "lock"]


def test_a_row_that_is_being_mended_by_hand_holds_up_only_its_group(pg, server):
    server.create("q.fifo", MaximumMessageSize="1024")
    server.create("other")
    pg.send("q.fifo", "x" * 2000, "second", group="g")
    pg.relay(server)
    with pg.transaction() as operator:
        operator.execute("UPDATE shadowq_outbox SET body = 'mended', error = NULL WHERE error IS NOT NULL")
        pg.send("other", "goes on")
        pg.relay(server)
        assert (server.bodies("other"), server.bodies("q.fifo")) == (["goes on"], [])
    pg.relay(server)
    assert server.bodies("q.fifo") == ["mended", "second"]


def test_a_later_row_declares_the_missing_queue_but_no_other(db, server):
    def declare(queues):
        columns = "(destination, body, create_with)"
        db.sql(f"INSERT INTO shadowq_outbox {columns} VALUES ('q', 'declares', '{json.dumps(queues)}')")
        db.relay(server)

    db.send("q", "plain")
    db.relay(server)
    declare([["other", {}], ["q", {}]])
    assert "may name only" in db.waiting()[0][1]
    declare([["q", {}]])
    assert server.bodies("q") == ["plain", "declares", "declares"]
    assert len(server.aws("sqs").list_queues()["QueueUrls"]) == 1


def test_a_dead_letter_queue_that_a_row_declares_follows_its_source(db, server):
    policy = json.dumps({"deadLetterTargetArn": "arn:aws:sqs:us-east-1:000000000000:failed", "maxReceiveCount": 1})
    queues = json.dumps([["failed", {}], ["q", {"RedrivePolicy": policy, "HistorySeconds": "0"}]])
    db.sql(f"INSERT INTO shadowq_outbox (destination, body, create_with) VALUES ('q', 'x', '{queues}')")
    db.relay(server)
    found = server.aws("sqs").get_queue_attributes(QueueUrl="failed", AttributeNames=["HistorySeconds"])
    assert found["Attributes"] == {"HistorySeconds": "0"}


def test_a_batch_ends_when_the_rows_for_a_mistyped_queue_are_deleted(db, server):
    db.send("mistyped", "x")
    db.relay(server)
    db.sql("DELETE FROM shadowq_outbox")
    db.relay(server)
    assert db.sql("SELECT destination FROM shadowq_outbox_streams") == [(BINDING,)]


def test_a_shard_whose_owner_refuses_holds_up_no_group_of_another(db, server, monkeypatch):
    server.create("q.fifo", **sharded(2))
    monkeypatch.setattr(ShardOwner, "_is_over_default_size", lambda owner, _: owner.shard.endswith("/0"))
    for turn in "12":
        for group in "abcdefgh":
            db.send("q.fifo", group + turn, group=group)
        db.relay(server)
    assert {body[1] for body in server.bodies("q.fifo")} == {"1", "2"}
    assert db.waiting()
    monkeypatch.undo()
    db.relay(server)
    assert sorted(server.bodies("q.fifo"), key=lambda body: body[0]) == [a + b for a in "abcdefgh" for b in "12"]


@pytest.mark.parametrize("bound", ["STEPS_MAX", "COPIES_PER_BATCH_MAX"])
def test_a_batch_ends_where_it_has_taken_the_steps_or_copies_of_one_publish(db, server, monkeypatch, bound):
    monkeypatch.setattr(f"distribution_manager.service.relayed_rows.{bound}", 1)
    sns, topic = server.aws("sns"), server.aws("sns").create_topic(Name="t")["TopicArn"]
    server.create("q")
    arn = "arn:aws:sqs:us-east-1:000000000000:q"
    sns.subscribe(TopicArn=topic, Protocol="sqs", Endpoint=arn, Attributes={"FilterPolicy": '{"a": ["b"]}'})
    with db.transaction() as connection:
        for body in "123":
            outbox.publish("t", body, attributes={"a": "b"}, transaction=connection)
    left = []
    with db.session() as session:
        while send_batch(session, server._sender, server._sender, "topic:t"):
            left.append(len(db.waiting()))
    assert left[-3:] == [2, 1, 0]


def test_a_row_of_an_open_batch_goes_only_to_its_mended_destination(db, server):
    url = begun(db, server, "old")
    db.send("old", "moved")
    with db.session() as session, pytest.raises(Killed):
        send_batch(session, server._sender, Mock(side_effect=Killed), "old")
    db.sql("UPDATE shadowq_outbox SET destination = 'new'")
    db.relay(server)
    server.create("new")
    db.relay(server)
    assert (server.bodies(url), server.bodies("new")) == (["first"], ["moved"])


def test_a_database_without_an_encoding_and_raw_cursors_work(postgres, server):
    postgres.sql(f"CREATE DATABASE ascii OWNER {USER} ENCODING 'SQL_ASCII' TEMPLATE template0")
    db = Db(f"{new_postgres_url(postgres).rpartition('/')[0]}/ascii")
    server.create("q")
    with psycopg.connect(db.url, cursor_factory=psycopg.RawCursor) as connection:
        made = outbox.send("q", "grüße", transaction=connection)
        with pytest.raises(TypeError, match="base64"):
            outbox.send("q", b"bytes", transaction=connection)
    assert rows.find(made).body == "grüße"
    db.relay(server)
    assert server.bodies("q") == ["grüße"]


def test_ids_begin_with_the_time_whoever_makes_them(db):
    began_ms = time.time() * 1000
    db.sql("INSERT INTO shadowq_outbox (destination, body) VALUES ('q', 'a'), ('q', 'b')")
    db.send("q", "c", "d")
    ids = {row_id for (row_id,) in db.sql("SELECT CAST(id AS text) FROM shadowq_outbox")}
    assert len(ids) == 4
    for row_id in ids:
        assert is_row_id(row_id)
        assert began_ms - 2 <= int(row_id[:8] + row_id[9:13], 16) <= time.time() * 1000 + 2
