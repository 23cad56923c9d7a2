"""A restored or copied database runs nothing twice, and its new rows go on."""

import shutil
import time

import pytest

from distribution_manager.admin.operation_log.log_reader import LogError
from shadowq import BlockingClient, outbox
from shadowq.outbox import binding, lanes
from shadowq.outbox.database import OutboxError
from shadowq.outbox.relay import relaying
from shadowq.outbox.survey import report_of
from shadowq.protocol.errors import ShadowQError
from shadowq.protocol.relaying import CLUSTER
from shadowq.text.terminal import FAILED
from tests.integration.outbox.conftest import Db, Server, send_batch
from tests.integration.outbox.test_streams import DAY_S, begun, sharded, without_answer
from tests.waiting import wait_for

pytestmark = pytest.mark.slow

TABLES = ("shadowq_outbox", "shadowq_outbox_streams")


def snapshot(db):
    for table in TABLES:
        db.sql(f"DROP TABLE IF EXISTS saved_{table}")
        db.sql(f"CREATE TABLE saved_{table} AS SELECT * FROM {table}")


def restore(db):
    """Rows that are inserted afterwards have a later time than all before, on a clock that counts milliseconds."""
    for table in TABLES:
        db.sql(f"DELETE FROM {table}")
        overriding = "" if db.database.sqlite else "OVERRIDING SYSTEM VALUE"
        db.sql(f"INSERT INTO {table} {overriding} SELECT * FROM saved_{table}")
    time.sleep(0.003)


def handled(server, queue):
    """Consume the queue, and let so much time pass that no shard knows the ids as those of retries."""
    sqs, found = server.aws("sqs"), []
    while messages := sqs.receive_message(QueueUrl=queue, MaxNumberOfMessages=10).get("Messages"):
        handles = [{"Id": str(n), "ReceiptHandle": one["ReceiptHandle"]} for n, one in enumerate(messages)]
        sqs.delete_message_batch(QueueUrl=queue, Entries=handles)
        found += [one["Body"] for one in messages]
    server._run(server._server.clusters.advance(1000 * 600))
    return found


def held(db):
    return [body for body, error in db.waiting() if error and error.startswith("It is held")]


def copy_of(db, path):
    shutil.copy(db.url.removeprefix("sqlite:///"), path)
    return Db(f"sqlite:///{path}")


@pytest.fixture
def production(tmp_path):
    return Db(f"sqlite:///{tmp_path}/production.db")


@pytest.mark.parametrize("stream", ["is closed", "has an open batch", "has not begun"])
@pytest.mark.parametrize("queue", ["q", "q.fifo"])
def test_the_history_tells_which_rows_were_sent(db, server, monkeypatch, queue, stream):
    monkeypatch.setattr(lanes, "INQUIRY_ROWS_MAX", 7)
    server.create(queue, **({} if queue == "q" else sharded(3)))
    if stream != "has not begun":
        db.send(queue, "first", group="a")
        db.relay(server)
    for number in range(20):
        db.send(queue, f"sent {number}", group="abcd"[number % 4])
    if stream == "has an open batch":
        without_answer(db, server, queue)
    (unsent,) = db.send(queue, "never sent", group="a")
    snapshot(db)
    db.sql(f"DELETE FROM shadowq_outbox WHERE id = '{unsent}'")
    db.send(queue, "lost with the database", group="a")
    db.relay(server)
    assert len(handled(server, queue)) == 21 + (stream != "has not begun")
    restore(db)
    db.send(queue, "new", group="a")
    db.relay(server)
    assert (sorted(server.bodies(queue)), db.waiting()) == (["never sent", "new"], [])
    assert queue == "q" or server.bodies(queue) == ["never sent", "new"]


def test_a_publish_and_rows_that_were_duplicates_are_recognised(db, server):
    sns, topic = server.aws("sns"), server.aws("sns").create_topic(Name="t")["TopicArn"]
    for queue in ("subscriber", "q.fifo", "tasks"):
        server.create(queue)
    sns.subscribe(TopicArn=topic, Protocol="sqs", Endpoint="arn:aws:sqs:us-east-1:000000000000:subscriber")
    db.send("q.fifo", "once", "twice", group="g", deduplication_id="key")
    with db.transaction() as connection, outbox.using(connection):
        outbox.publish("t", "published")
        for body in "once", "twice":
            BlockingClient(server.grpc).submit("tasks", body, unique_key="key")
    snapshot(db)
    db.relay(server)
    wait_for(lambda: server.bodies("subscriber"), 30)
    assert [len(handled(server, queue)) for queue in ("subscriber", "q.fifo", "tasks")] == [1, 1, 1]
    restore(db)
    db.relay(server)
    assert [handled(server, queue) for queue in ("subscriber", "q.fifo", "tasks")] == [[], [], []]
    assert db.waiting() == []


def test_the_search_ends_when_all_rows_are_found_in_a_longer_history(db, server):
    begun(db, server, "q")
    sqs = server.aws("sqs")
    for _ in range(80):
        sqs.send_message(QueueUrl="q", MessageBody="direct")
    db.send("q", "comes back")
    snapshot(db)
    db.relay(server)
    db.send("q", "later")
    db.relay(server)
    restore(db)
    db.relay(server)
    assert (server.bodies("q").count("comes back"), db.waiting()) == (1, [])


def test_a_second_restore_reports_no_gap_in_a_queue_with_idle_shards(db, server):
    begun(db, server, "q.fifo", **sharded(3))
    db.send("q.fifo", "a", group="first")
    db.relay(server)
    snapshot(db)
    for body in "xyz":
        db.send("q.fifo", body, group="first")
        db.relay(server)
        with db.session() as session:
            assert report_of(session).gaps == {}
        restore(db)
    assert server.bodies("q.fifo") == ["first", *"axyz"]


def test_a_status_stands_in_for_the_history(db, server):
    begun(db, server, "q", StatusRetentionSeconds=str(7 * DAY_S), HistorySeconds="0")
    db.send("q", "comes back")
    snapshot(db)
    db.relay(server)
    handled(server, "q")
    server._run(server._server.clusters.advance(1000 * 3 * DAY_S))
    restore(db)
    db.relay(server)
    assert (server.bodies("q"), db.waiting()) == ([], [])


@pytest.mark.parametrize("why", ["no history", "it has expired", "the queue is new"])
def test_other_rows_are_held_for_an_operator_and_hold_up_only_their_groups(db, server, ask, run, why):
    url = begun(db, server, "q.fifo", HistorySeconds={"no history": "0"}.get(why, "3600"))
    dropped, sent = db.send("q.fifo", "dropped", "sent", group="old")
    snapshot(db)
    if why == "it has expired":  # They were not sent, but the history cannot show that.
        db.sql("DELETE FROM shadowq_outbox")
        db.send("q.fifo", "later", group="other")
    db.relay(server)
    handled(server, "q.fifo")
    if why == "the queue is new":
        server.aws("sqs").delete_queue(QueueUrl=url)
        server.create("q.fifo")
        db.sql(f"UPDATE saved_shadowq_outbox_streams SET stamp = 1 WHERE destination = '{binding.BINDING}'")
    if why == "it has expired":
        server._run(server._server.clusters.advance(1000 * 3600))
    restore(db)
    if why == "the queue is new":  # Nothing tells the old rows from those that were inserted since the restore.
        db.relay(server)
    db.send("q.fifo", "behind them", group="old")
    db.send("q.fifo", "new", group="new")
    db.relay(server)
    assert (server.bodies("q.fifo"), held(db)) == (["new"], ["dropped", "sent"])
    status, state = ask("status")
    assert (status, state["held"], state["refused"]) == (FAILED, 2, 0)
    assert "relay-held" in [one["kind"] for one in state["findings"]]
    assert [one["id"] for one in ask("held")[1]["rows"]] == [dropped, sent]

    assert ask("retry", sent) == (FAILED, {"retried": []})
    assert not {dropped, sent} & {*ask("retry", "--all")[1]["retried"]}
    for undecided in (["--send"], [sent], ["--drop", sent, "--all"]):
        assert run("outbox", "held", "--outbox", db.url, *undecided)[0] == FAILED
    assert ask("held", "--send", sent) == (0, {"released": [sent]})
    db.relay(server)
    assert server.bodies("q.fifo") == ["new"]
    assert ask("held", "--drop", "--all") == (0, {"dropped": [dropped]})
    db.relay(server)
    assert (server.bodies("q.fifo"), db.waiting()) == (["new", "sent", "behind them"], [])
    assert not server.stored("q.fifo")[1].get("MessageAttributes")


@pytest.mark.parametrize("relay", ["has run before the dump", "is younger than the dump"])
def test_a_dump_from_before_the_first_send_repeats_nothing_in_a_recreated_queue(db, server, relay):
    if relay == "has run before the dump":
        begun(db, server, "other")
    url = server.create("q")
    db.send("q", "payout")
    snapshot(db)
    db.relay(server)
    assert server.bodies("q") == ["payout"]
    server.aws("sqs").delete_queue(QueueUrl=url)
    server.create("q")
    db.sql(f"UPDATE saved_shadowq_outbox_streams SET stamp = 1 WHERE destination = '{binding.BINDING}'")
    restore(db)
    db.send("q", "new")
    db.relay(server)
    assert (server.bodies("q"), held(db)) == (["new"], ["payout"])


def test_rows_that_have_waited_for_their_first_relay_and_their_queue_are_sent(db, server):
    url = server.create("other")
    db.send("q", "early")
    time.sleep(0.003)
    server.aws("sqs").delete_queue(QueueUrl=url)
    server.create("q")
    db.relay(server)
    assert (server.bodies("q"), db.waiting()) == (["early"], [])


def test_a_release_does_not_outlast_the_next_restore(db, server, ask):
    begun(db, server, "q", HistorySeconds="0")
    db.send("q", "payout")
    for _ in range(2):
        snapshot(db)
        db.relay(server)
        assert "payout" in handled(server, "q")
        restore(db)
        db.relay(server)
        assert (server.bodies("q"), held(db)) == ([], ["payout"])
        ask("held", "--send", "--all")


def test_new_rows_go_on_while_the_history_cannot_be_read(db, server, monkeypatch):
    async def unreadable(*_):
        raise LogError("no node sends its log")

    begun(db, server, "q")
    db.send("q", "comes back")
    snapshot(db)
    db.relay(server)
    handled(server, "q")
    restore(db)
    db.send("q", "new")
    with monkeypatch.context() as patches:
        patches.setattr(server._server.clusters.default.queues, "search_history", unreadable)
        db.relay(server)
    ((body, error),) = db.waiting()
    assert (server.bodies("q"), body, error.endswith("no node sends its log")) == (["new"], "comes back", True)
    db.relay(server)
    assert (server.bodies("q"), db.waiting()) == (["new"], [])


def test_two_copies_that_feed_one_cluster_share_out_their_backlog(production, server, tmp_path, monkeypatch):
    """Both have noticed each other before the copy sends the rest. The original goes on only long after that."""
    begun(production, server, "q")
    for body in "abc":
        production.send("q", body)
        time.sleep(0.003)
    copy = copy_of(production, tmp_path / "copy.db")
    with monkeypatch.context() as patches:
        patches.setattr(lanes, "BATCH_ROWS_MAX", 1)
        for one in (production, copy, copy, production, production):
            with one.session() as session:
                send_batch(session, server._sender, server._sender, "q")
    found = handled(server, "q")
    assert found == ["first", "a"]
    for name, one in ("copy", copy), ("original", production):
        one.send("q", name)
        one.relay(server)
        found += handled(server, "q")
    assert sorted(found) == ["a", "b", "c", "copy", "first", "original"]


@pytest.mark.parametrize("queue", ["exists", "is missing"])
def test_a_copy_in_staging_holds_the_rows_of_production(production, server, tmp_path, queue):
    begun(production, server, "q")
    production.send("q", "payout")
    without_answer(production, server, "q")
    production.send("unused", "mail")
    staging = copy_of(production, tmp_path / "staging.db")
    time.sleep(0.003)
    with Server() as own:
        tag = f'{{"{CLUSTER}": "{binding.cluster_id(own._sender)}"}}'
        staging.sql(f"INSERT INTO shadowq_outbox (destination, body, attributes) VALUES ('own', 'early', '{tag}')")
        for name in ("own", "q", "unused") if queue == "exists" else ("own",):
            own.create(name)
        staging.relay(own)
        staging.send("own", "later")
        staging.relay(own)
        assert (own.bodies("own"), held(staging)) == (["early", "later"], ["payout", "mail"])
    with staging.session() as session:
        assert report_of(session).gaps == {}


def test_a_database_goes_on_with_another_cluster_and_holds_the_rows_of_the_former(db, server):
    begun(db, server, "q")
    db.send("q", "waited")
    time.sleep(0.003)
    with Server() as successor:
        successor.create("q")
        db.sql("UPDATE shadowq_outbox_streams SET tried_at = 0")
        db.relay(successor)
        db.send("q", "new")
        db.relay(successor)
        assert (successor.bodies("q"), held(db)) == (["new"], ["waited"])


def test_the_relay_of_a_second_cluster_stays_out_while_the_first_is_restarted(pg, server):
    server.create("q")
    with Server() as second, pg.session() as session:
        other = binding.Binding(session, second._sender)
        with relaying([pg.database], server._sender):
            pg.send("q", "first")
            wait_for(lambda: server.bodies("q"), 30)
            for _ in range(2):
                with pytest.raises(OutboxError, match="feeds another cluster"):
                    other.bound()
                pg.sql(
                    f"UPDATE shadowq_outbox_streams SET tried_at = tried_at + 1 WHERE destination = '{binding.BINDING}'"
                )
        with pytest.raises(OutboxError, match="feeds another cluster"):
            other.bound()


def test_a_batch_is_not_stored_if_its_address_leads_to_another_cluster(db, server):
    begun(db, server, "q")
    db.send("q", "misdirected")
    with Server() as other, db.session() as session:
        other.create("q")
        with pytest.raises(ShadowQError):
            send_batch(session, server._sender, other._sender, "q")
        assert (other.bodies("q"), db.waiting()) == ([], [("misdirected", "another cluster answers at this address")])
