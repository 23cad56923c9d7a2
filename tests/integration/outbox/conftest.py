from __future__ import annotations

import contextlib
import json
import math
import sqlite3
from urllib.parse import quote

import boto3
import msgspec
import psycopg
import pytest

from shadowq import outbox
from shadowq.outbox import call_targets, rows
from shadowq.outbox.arrivals import Arrivals
from shadowq.outbox.binding import Binding
from shadowq.outbox.database import database_at
from shadowq.outbox.lanes import Lane
from shadowq.outbox.relay import relay_now
from shadowq.outbox.session import Session
from shadowq.protocol.relaying import Batch, Request
from shadowq_dev.testing import ShadowQ
from shadowq_tools import cli
from tests.postgres_server import PASSWORD, USER


class Db:
    """A database with the outbox's tables."""

    def __init__(self, url):
        self.url, self.database = url, database_at(url)
        with self.transaction() as connection:
            for statement in outbox.statements(sqlite=self.database.sqlite):
                connection.execute(statement)

    def connect(self):
        if self.database.sqlite:
            return sqlite3.connect(self.url.removeprefix("sqlite:///"))
        return psycopg.connect(self.url)

    @contextlib.contextmanager
    def transaction(self):
        with contextlib.closing(self.connect()) as connection, connection:
            yield connection

    def sql(self, statement):
        with self.transaction() as connection:
            cursor = connection.execute(statement)
            return cursor.fetchall() if cursor.description else None

    def send(self, queue, *bodies, **options):
        with self.transaction() as connection:
            return [outbox.send(queue, body, transaction=connection, **options) for body in bodies]

    def session(self):
        return Session(self.database)

    def relay(self, server):
        relay_now(self.database, server._sender)

    def waiting(self):
        return self.sql("SELECT body, error FROM shadowq_outbox ORDER BY position")


def send_batch(session, server, send, destination, resend_after_s=math.inf):
    """A new relay takes one step, and gives only its batch to ``send``. Return whether any rows were ready."""
    binding = Binding(session, lambda data: (send if is_batch(data) else server)(data))
    lane, ready = Lane(session, binding, destination), Arrivals(session).sweep()
    lane.offer(*ready.get(destination, (1, 0)))
    lane.step(min(resend_after_s, 1e9))
    return destination in ready


def is_batch(data):
    return isinstance(msgspec.msgpack.decode(data, type=Request), Batch)


def new_postgres_url(server):
    return f"postgresql://{USER}:{quote(PASSWORD, safe='')}@127.0.0.1:{server.port}/{server.new_database()}"


@pytest.fixture(scope="session")
def shared_database(postgres):
    return new_postgres_url(postgres)


@pytest.fixture
def pg(shared_database):
    """To create and remove a database takes many times as long as most of these tests."""
    with psycopg.connect(shared_database) as connection:
        connection.execute("DROP SCHEMA public CASCADE; CREATE SCHEMA public")
    return Db(shared_database)


@pytest.fixture(params=["sqlite", "postgresql"])
def db(request, tmp_path):
    return Db(f"sqlite:///{tmp_path}/shop.db") if request.param == "sqlite" else request.getfixturevalue("pg")


@pytest.fixture(autouse=True)
def _no_databases_of_other_tests():
    yield
    rows.used.clear()
    rows.recent.clear()
    call_targets._checks.clear()


@pytest.fixture
def run(capsys, monkeypatch):
    """It returns the exit status, the output, and the errors."""
    monkeypatch.delenv("SHADOWQ_OUTBOX", raising=False)

    def run(*arguments):
        capsys.readouterr()
        try:
            status = cli.main(arguments)
        except SystemExit as end:
            status = end.code
        return status, *capsys.readouterr()

    return run


@pytest.fixture
def ask(run, db):
    def ask(*arguments):
        status, out, _ = run("outbox", *arguments, "--outbox", db.url, "--json")
        return status, json.loads(out)

    return ask


class Server(ShadowQ):
    """It relays only when a test says so."""

    def aws(self, service):
        keys = {"aws_access_key_id": "dev", "aws_secret_access_key": "dev"}
        return boto3.client(service, endpoint_url=self.url, region_name="us-east-1", **keys)

    def create(self, name, **attributes):
        fifo = {"FifoQueue": "true"} if name.endswith(".fifo") else {}
        return self.aws("sqs").create_queue(QueueName=name, Attributes=fifo | attributes)["QueueUrl"]

    def stored(self, queue):
        return self._run(self._server.endpoint.messages(queue, "", ""))

    def bodies(self, queue):
        return [one["Body"] for one in self.stored(queue)]


@pytest.fixture
def server():
    with Server() as running:
        yield running
