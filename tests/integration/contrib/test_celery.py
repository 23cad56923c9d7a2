"""Real Celery workers, whose application has only the URL."""

from __future__ import annotations

import contextlib
import subprocess
import time
from collections.abc import Iterator
from typing import Any

import pytest
from amqp.exceptions import AccessRefused
from celery import Celery
from celery.exceptions import TaskRevokedError
from kombu import Connection, pools
from kombu.exceptions import OperationalError
from opentelemetry.instrumentation.celery import CeleryInstrumentor
from opentelemetry.sdk.trace import TracerProvider

from shadowq_dev.testing import ShadowQ
from shadowq_tools.local_cluster.cluster import LocalCluster
from tests.integration.contrib.conftest import SENDER, WAIT_S, Workers, is_empty, one_trace, queues_at, url_of
from tests.integration.contrib.failures import fail_managers_and_a_worker
from tests.waiting import wait_for


@contextlib.contextmanager
def client(url: str) -> Iterator[Celery]:
    with Celery(broker=url, backend="rpc://", set_as_current=False) as app:
        try:
            yield app
        finally:
            if app.backend.result_consumer._connection:
                app.backend.result_consumer.stop()
            pools.reset()


@pytest.fixture
def app(url: str) -> Iterator[Celery]:
    with client(url) as made:
        yield made


def start(workers: Workers, name: str, url: str, options: str = "", **settings: object) -> subprocess.Popen[bytes]:
    command = f"celery --app tests.integration.contrib.apps.celery_app worker -n {name}@test -c 2 -l info {options}"
    process = workers.start(name, command.split(), settings, CELERY_BROKER_URL=url)
    wait_for(lambda: " ready." in workers.log(name) or process.poll() is not None, WAIT_S, f"{name} is ready")
    assert process.poll() is None
    return process


def test_a_worker_needs_only_the_url(dev: ShadowQ, url: str, app: Celery, workers: Workers) -> None:
    for priority in (None, 9, 4):
        app.send_task("note", [priority], priority=priority)
    app.send_task("note", ["tomorrow"], countdown=86_400)
    worker = start(workers, "a", url, "-c 1 --without-mingle")
    assert app.send_task("add", [2, 3], countdown=0.2).get(WAIT_S) == 5
    assert [text for text, _ in workers.journal()] == ["9", "4", "None"]
    assert app.control.inspect(timeout=WAIT_S, limit=1).scheduled() == {"a@test": []}
    app.control.shutdown()
    assert worker.wait(WAIT_S) == 0
    assert [message["Attributes"]["ApproximateReceiveCount"] for message in dev.messages("celery")] == ["0"]
    assert not queues_at(url).managers.call("ListQueues", QueueNamePrefix="a-test")


@pytest.mark.long
@pytest.mark.parametrize("pool", ["prefork", "threads", "solo"])
def test_a_task_is_kept_while_its_worker_lives(url: str, app: Celery, workers: Workers, pool: str) -> None:
    lease_s, queues = 4, queues_at(url)
    for name in "ab":
        start(workers, name, url, f"--pool {pool}", broker_transport_options={"lease_seconds": lease_s})
    result = app.send_task("hold", ["long"])
    (holder,) = workers.wait_for_runs("long")
    time.sleep(2.5 * lease_s)  # nothing may happen
    assert workers.who_ran("long") == [holder]
    workers.kill(holder)
    _, heir = workers.wait_for_runs("long", 2)
    workers.processes[heir].terminate()
    time.sleep(1.5 * lease_s)  # nor during a warm shutdown
    assert queues.count("celery") == 0
    workers.release("long")
    assert result.get(WAIT_S) is True
    assert workers.processes[heir].wait(WAIT_S) == 0
    assert is_empty(queues, "celery")


@pytest.mark.long
def test_children_that_come_and_go_leave_their_parents_messages_alone(url: str, app: Celery, workers: Workers) -> None:
    start(workers, "a", url, "--max-tasks-per-child 1")
    held = app.send_task("hold", ["long"])
    results = [app.send_task("add", [number, 0]) for number in range(6)]
    assert [result.get(WAIT_S) for result in results] == list(range(6))
    assert app.control.ping(timeout=WAIT_S, limit=1)
    workers.release("long")
    assert (held.get(WAIT_S), workers.who_ran("long")) == (False, ["a"])


@pytest.mark.long
def test_remote_control_and_events_across_managers(cluster: LocalCluster, workers: Workers) -> None:
    ports = [endpoint.rpartition(":")[2] for endpoint in cluster.endpoints.values()]
    own, first, second = (url_of(cluster).partition(";")[0].replace(ports[0], port) for port in ports)
    with client(own) as app, app.connection() as connection:
        start(workers, "a", first, "--task-events")
        revoked = app.send_task("add", [0, 0], queue="later")
        revoked.revoke(wait=True, timeout=1)
        start(workers, "b", second, "--task-events --queues later")
        with pytest.raises(TaskRevokedError):  # b has learned it from a
            revoked.get(WAIT_S)
        for _ in range(10):
            assert app.control.inspect(timeout=WAIT_S, limit=2).ping().keys() == {"a@test", "b@test"}
        events: list[Any] = []
        capture = app.events.Receiver(connection, handlers={"*": events.append}).itercapture(timeout=WAIT_S)
        while not any(event["hostname"] == "a@test" for event in events):
            next(capture)
        app.send_task("add", [20, 22])
        while not any(event.get("result") == "42" for event in events):
            next(capture)
        capture.close()
        for _ in range(2):  # SQS refuses the second purge
            app.send_task("add", [0, 0], queue="idle")
            assert connection.default_channel.queue_purge("idle") == 1


@pytest.mark.long
def test_keys_and_certificates_are_checked(cluster: LocalCluster) -> None:
    queues_at(url_of(cluster)).create("celery")
    with client(url_of(cluster, SENDER)) as app:
        app.send_task("note", ["x"], ignore_result=True, countdown=600)
        with app.connection() as connection, pytest.raises(AccessRefused, match=r"(?i)ReceiveMessage"):
            connection.SimpleQueue("celery").get(timeout=WAIT_S)
    with client(url_of(cluster, "ALL:wrong")) as app, pytest.raises(AccessRefused, match="signature"):
        app.send_task("note", ["x"])
    with pytest.raises(OperationalError, match="CERTIFICATE_VERIFY_FAILED"):
        Connection(url_of(cluster).partition("?")[0]).ensure_connection(max_retries=0)


@pytest.mark.long
def test_managers_and_a_worker_fail(cluster: LocalCluster, workers: Workers) -> None:
    with client(url_of(cluster)) as app:
        for name in "ab":
            start(workers, name, url_of(cluster))
        held = app.send_task("hold", ["long"])
        fail_managers_and_a_worker(cluster, workers, "celery", lambda n: app.send_task("note", [n], ignore_result=True))
        assert held.get(WAIT_S) is True


@pytest.mark.long
def test_a_worker_waits_out_the_loss_of_all_managers(cluster: LocalCluster, workers: Workers) -> None:
    managers = [f"manager-{region}" for region in cluster.regions]
    with client(url_of(cluster)) as app:
        start(workers, "a", url_of(cluster))
        held = app.send_task("hold", ["long"])
        workers.wait_for_runs("long")
        cluster.kill(*managers)
        with pytest.raises(OperationalError, match="no ShadowQ manager"):
            app.send_task("note", ["refused"], ignore_result=True)
        time.sleep(10)  # the lease runs out
        cluster.restart(managers[-1])
        assert app.send_task("add", [1, 1]).get(WAIT_S) == 2
        assert app.control.ping(timeout=WAIT_S, limit=1)
        workers.release("long")
        assert (held.get(WAIT_S), workers.who_ran("long")) == (False, ["a"])


@pytest.mark.long
def test_one_trace_from_sender_over_the_cluster_to_worker(workers: Workers, request: pytest.FixtureRequest) -> None:
    CeleryInstrumentor().instrument(tracer_provider=TracerProvider())
    request.addfinalizer(CeleryInstrumentor().uninstrument)
    with one_trace(workers.folder) as (url, trace_id), client(url) as app:
        start(workers, "a", url, traced=True)
        assert app.send_task("trace_id").get(WAIT_S) == trace_id
