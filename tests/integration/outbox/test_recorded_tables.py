"""The outbox's tables as a release has made and filled them. Each later release relays their rows."""

import contextlib
import json
import sqlite3
from pathlib import Path

import psycopg
import pytest

from tests.integration.outbox.conftest import Db, new_postgres_url
from tests.waiting import wait_for

RECORDED = Path(__file__).parent / "recorded"
DEFINITION = {
    True: "SELECT sql FROM sqlite_master",
    False: """SELECT indexdef FROM pg_indexes WHERE schemaname = 'public' UNION ALL
        SELECT concat_ws(' ', table_name, column_name, data_type, is_nullable) FROM information_schema.columns
        WHERE table_schema = 'public' UNION ALL
        SELECT conname FROM pg_constraint WHERE connamespace = 'public'::regnamespace""",
}


@pytest.fixture
def recorded(request, db, tmp_path):
    if db.database.sqlite:
        with contextlib.closing(sqlite3.connect(tmp_path / "recorded.db")) as connection:
            connection.executescript((RECORDED / "version1.sqlite.sql").read_text())
        return Db(f"sqlite:///{tmp_path}/recorded.db")
    with psycopg.connect(url := new_postgres_url(request.getfixturevalue("postgres"))) as connection:
        connection.execute((RECORDED / "version1.postgresql.sql").read_text())
    return Db(url)


def test_version_1_needs_no_migration_and_all_its_rows_arrive(db, recorded, server, run):
    """This cluster does not know the two streams that had begun, so it needs an operator's word for their rows."""
    definition = DEFINITION[db.database.sqlite]
    assert set(recorded.sql(definition)) == set(db.sql(definition))
    for queue in ("open", "steps.fifo", "plain", "keys.fifo", "tasks", "subscriber"):
        server.create(queue)
    topic = server.aws("sns").create_topic(Name="orders")["TopicArn"]
    server.aws("sns").subscribe(
        TopicArn=topic, Protocol="sqs", Endpoint="arn:aws:sqs:us-east-1:000000000000:subscriber"
    )
    recorded.relay(server)
    assert (server.bodies("open"), len(recorded.waiting())) == ([], 3)
    assert run("outbox", "held", "--send", "--all", "--outbox", recorded.url)[0] == 0
    recorded.relay(server)
    assert {
        queue: server.bodies(queue) for queue in ("open", "steps.fifo", "plain", "keys.fifo", "tasks", "declared")
    } == {
        "open": ["in an open batch"],
        "steps.fifo": ["x" * 1100, "behind the refused row"],
        "plain": ["grüße ' \\", "delayed"],
        "keys.fifo": ["once"],
        "tasks": ["a task"],
        "declared": ["by SQL"],
    }
    assert server.stored("plain")[0]["MessageAttributes"].keys() == {"text", "number", "bytes"}
    (envelope,) = map(json.loads, wait_for(lambda: server.bodies("subscriber"), 30))
    assert (envelope["Subject"], envelope["Message"], recorded.waiting()) == ("paid", '{"order":7}', [])
