"""Node.js inserts into the outbox's table, with the package pg from npm and nothing of ShadowQ."""

from __future__ import annotations

import json

import pytest

from tests.integration.outbox.conftest import Db, Server, new_postgres_url
from tests.postgres_server import PostgresServer

from .conftest import Clients, run

pytestmark = pytest.mark.timeout(900)


def test_javascript_sends_with_one_insert(clients: Clients, postgres: PostgresServer) -> None:
    db = Db(new_postgres_url(postgres))
    printed = run(["node", "outbox.mjs", db.url, "emails", "steps.fifo"], clients.environment(), clients.javascript())
    with Server() as server:
        url, _ = server.create("emails"), server.create("steps.fifo")
        db.relay(server)
        everything = {"MaxNumberOfMessages": 10, "MessageAttributeNames": ["All"]}
        (message,) = server.aws("sqs").receive_message(QueueUrl=url, **everything)["Messages"]
        assert server.bodies("steps.fifo") == ["first", "second", "third"]
    assert (message["MessageId"], json.loads(message["Body"])) == (printed.strip(), {"order": 4711, "name": "Zoë 🛒"})
    assert message["MessageAttributes"] == {
        "kind": {"DataType": "String", "StringValue": "placed"},
        "total": {"DataType": "Number", "StringValue": "12.5"},
        "blob": {"DataType": "Binary", "BinaryValue": b"\x00\xff"},
    }
    assert db.waiting() == []
