"""What the outbox's tests with real processes share: workers that relay, traps for them, and a queue's contents."""

from __future__ import annotations

import contextlib
import json
import os
import subprocess
import sys
from functools import partial
from pathlib import Path

from shadowq.outbox.lease import LEASE_S
from tests.waiting import wait_for

SHOP = Path(__file__).parents[3] / "docs/examples/shop"
until = partial(wait_for, within_s=90)

OPENING, DELETING = 1, 2
"""A relay is about to send a batch that it opens, and has had the shard's answer when it deletes."""
TRAPS = f"""
CREATE FUNCTION trap() RETURNS trigger LANGUAGE plpgsql SET lock_timeout = 0 AS
    'BEGIN PERFORM pg_advisory_xact_lock_shared(CAST(TG_ARGV[0] AS bigint)); RETURN NEW; END';
CREATE TRIGGER opening BEFORE UPDATE ON shadowq_outbox_streams FOR EACH ROW
    WHEN (OLD.batch IS NULL AND NEW.batch IS NOT NULL) EXECUTE FUNCTION trap({OPENING});
CREATE TRIGGER deleting BEFORE DELETE ON shadowq_outbox EXECUTE FUNCTION trap({DELETING});
CREATE TABLE leaders (turn serial, name text DEFAULT current_setting('application_name'));
CREATE FUNCTION leads() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN INSERT INTO leaders DEFAULT VALUES; RETURN NEW; END';
CREATE TRIGGER leading_relay AFTER UPDATE ON shadowq_outbox_streams FOR EACH ROW
    WHEN (NEW.destination = '' AND NEW.source <> OLD.source) EXECUTE FUNCTION leads();
"""
LEADER = "SELECT name FROM leaders ORDER BY turn DESC LIMIT 1"


def leader(db):
    """Return the name of the worker that has taken the lease last, if any. The database has the TRAPS."""
    return "".join(name for (name,) in db.sql(LEADER))


@contextlib.contextmanager
def trap(db, step):
    """Hold up relays at this step. The block gets a function that waits for the leader, and returns its name and pid.

    That pid is the one of its process in PostgreSQL. On a busy machine, the lease may have ended in the trap.
    """
    held = f"""SELECT application_name, pid FROM pg_stat_activity WHERE datname = current_database()
        AND wait_event = 'advisory' AND (application_name = ({LEADER}) OR now() - query_start > '{LEASE_S} s')"""
    with contextlib.closing(db.connect()) as connection:
        connection.execute(f"SELECT pg_advisory_lock({step})")
        yield lambda: until(lambda: db.sql(held), what="the leader has come to the trap")[0]


@contextlib.contextmanager
def worker(name, url, log, *arguments, **environment):
    """Run a worker of the shop, which relays the database at ``url``."""
    command = [sys.executable, "-m", "shadowq.worker", "shop:app", *arguments]
    environment = os.environ | environment | {"SHADOWQ_OUTBOX": f"{url}?application_name={name}"}
    with log.open("a") as out, subprocess.Popen(command, cwd=SHOP, env=environment, stdout=out, stderr=out) as process:
        try:
            yield process
        finally:
            process.kill()


def subscribe(sns, sqs, topic, *queues):
    topic_arn = sns.create_topic(Name=topic)["TopicArn"]
    for queue in queues:
        url = sqs.create_queue(QueueName=queue)["QueueUrl"]
        arn = sqs.get_queue_attributes(QueueUrl=url, AttributeNames=["QueueArn"])["Attributes"]["QueueArn"]
        sns.subscribe(TopicArn=topic_arn, Protocol="sqs", Endpoint=arn, Attributes={"RawMessageDelivery": "true"})


def take_all(sqs, queue, at_least=0):
    """Receive and delete messages until there are no more, and return them."""
    url, found = sqs.get_queue_url(QueueName=queue)["QueueUrl"], []

    def has_all():
        while messages := sqs.receive_message(QueueUrl=url, MaxNumberOfMessages=10).get("Messages"):
            found.extend(messages)
            handles = [{"Id": str(n), "ReceiptHandle": one["ReceiptHandle"]} for n, one in enumerate(messages)]
            assert not sqs.delete_message_batch(QueueUrl=url, Entries=handles).get("Failed")
        return len(found) >= at_least

    until(has_all, what=f"{queue} has {at_least} messages")
    return found


def bodies(messages):
    return [one["Body"] for one in messages]


def logged_batches(cluster, queue):
    """Return the operations of relays in the queue's operation log."""
    command = [sys.executable, "-m", "distribution_manager", "log", queue, "--json", "--bodies"]
    lines = subprocess.check_output([*command, "--data", cluster.data_dir], timeout=90).splitlines()
    return [one for one in map(json.loads, lines) if one.get("source", "").startswith("database/")]


def stored_rows(batches):
    """Only a row that the shard has stored has a number."""
    return [row for batch in batches for row in batch["messages"] if "number" in row]
