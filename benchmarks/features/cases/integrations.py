"""The outbox, Celery, Django and the bridge to SQS."""

from __future__ import annotations

import importlib
from typing import Any

import psycopg

from benchmarks.features.case import case
from benchmarks.features.cases.messages import in_threads
from benchmarks.features.queues import body, wait_until
from benchmarks.features.stage import THREADS, Stage

DESTINATIONS = 3


def outbox_database(stage: Stage) -> tuple[Any, psycopg.Connection[Any], str]:
    """Start PostgreSQL, whose CPU time is not counted. Return the module ``outbox``, a connection and the URL."""
    outbox = importlib.import_module("shadowq.outbox")
    server = stage.enter_context(importlib.import_module("tests.postgres_server").PostgresServer())
    connection = stage.enter_context(server.connect())
    for statement in outbox.statements(sqlite=False):
        connection.execute(statement)
    return outbox, connection, f"postgresql://postgres@/postgres?host={server.folder}&port={server.port}"


def rows(connection: psycopg.Connection[Any]) -> int:
    return connection.execute("SELECT count(*) FROM shadowq_outbox").fetchall()[0][0]


@case(500, "rows")
def outbox_insert_library(stage: Stage, size: int) -> None:
    (outbox, connection, _), bodies = outbox_database(stage), list(map(body, range(size)))
    with stage.timed(), connection.transaction():
        for one in bodies:
            outbox.send(stage.name, one, transaction=connection)
    assert rows(connection) == size


@case(500, "rows")
def outbox_relay_cli(stage: Stage, size: int) -> None:
    outbox, connection, url = outbox_database(stage)
    queues = [stage.queues.create(f"{stage.name}-{number}.fifo") for number in range(DESTINATIONS)]
    with connection.transaction():
        for number in range(size):
            queue = queues[number % DESTINATIONS]
            outbox.send(queue, body(number), group=f"kunde-{number % 37}", transaction=connection)
    with stage.timed():
        stage.command("bridge", "--outbox", url, until=lambda: not rows(connection))
    assert sum(map(stage.queues.count, queues)) == size


@case(200, "messages")
def sqs_bridge_cli(stage: Stage, size: int) -> None:
    """Another queue of the cluster stands for SQS, so the servers' time includes that of SQS."""
    source, target = stage.queues.filled(f"{stage.name}-source", size), stage.queues.create(stage.name)
    route = f"{stage.addresses.endpoints['a']}/000000000000/{source}={target}"
    with stage.timed():
        stage.cli("bridge", "--from-sqs", route, until=lambda: not stage.queues.count(source))
    stage.queues.expect(target, size)


@case(50, "tasks")
def celery_library(stage: Stage, size: int) -> None:
    """Tasks are sent and run, and their results stored."""
    celery, testing = map(importlib.import_module, ("celery", "celery.contrib.testing.worker"))
    url, ran = f"shadowq://{stage.addresses.sqs}/celery", []
    app = stage.enter_context(celery.Celery(broker=url, backend=url))
    app.conf.broker_pool_limit = THREADS

    @app.task(name="measure")
    def measure(text: str) -> int:
        ran.append(text)
        return len(text)

    stage.enter_context(testing.start_worker(app, THREADS, "threads", perform_ping_check=False))
    assert measure.delay("warm").get() == len("warm")
    bodies = list(map(body, range(size)))
    with stage.timed():
        results = in_threads(measure.delay, bodies)
        wait_until(lambda: len(ran) > size)
    assert results[-1].get() == len(bodies[-1])


def django_task(text: str) -> int:
    return len(text)


@case(50, "tasks")
def django_enqueue_library(stage: Stage, size: int) -> None:
    backend = {"BACKEND": "shadowq.contrib.django.backend.ShadowQBackend", "QUEUES": [stage.name]}
    tasks = {"default": {**backend, "OPTIONS": {"URL": f"shadowq://{stage.addresses.sqs}"}}}
    importlib.import_module("django.conf").settings.configure(TASKS=tasks)
    importlib.import_module("django").setup()
    task = importlib.import_module("django.tasks").task(queue_name=stage.name)(django_task)
    task.enqueue("warm")
    bodies = list(map(body, range(size)))
    with stage.timed():
        in_threads(task.enqueue, bodies)
    stage.queues.expect(stage.name, size + 1)
