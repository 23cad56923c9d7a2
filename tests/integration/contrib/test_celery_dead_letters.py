"""What becomes of a Celery task that does not succeed, with real workers."""

from __future__ import annotations

import signal
import time
from collections.abc import Iterator
from typing import Any
from unittest.mock import Mock

import pytest
from celery import Celery

from shadowq import redrive_policy
from shadowq.contrib.kombu import celery_worker
from shadowq.contrib.queues import PROGRESS
from shadowq_dev.testing import ShadowQ
from tests.integration.contrib.conftest import WAIT_S, Workers, dead_letters, is_empty, queues_at, redrive
from tests.integration.contrib.test_celery import start
from tests.integration.contrib.test_celery_results import client
from tests.waiting import wait_for

ALONE = "--without-mingle --without-gossip --without-heartbeat"
LOST = "billiard.exceptions.WorkerLostError"


@pytest.fixture
def app(url: str) -> Iterator[Celery]:
    with client(url) as made:
        yield made


def states(app: Celery, results: list[Any]) -> list[str]:
    return [app.AsyncResult(result.id).state for result in results]


def errors(dev: ShadowQ, url: str, count: int) -> list[str]:
    wait_for(lambda: is_empty(queues_at(url), "celery") and len(dead_letters(dev, "celery")) >= count, WAIT_S)
    return [error.partition(":")[0] for error in dead_letters(dev, "celery")]


@pytest.mark.parametrize(
    ("pool", "is_late"),
    [
        ("prefork", False),
        *(
            pytest.param(*one, marks=pytest.mark.long)
            for one in (("prefork", True), ("threads", False), ("threads", True), ("solo", False), ("solo", True))
        ),
    ],
)
def test_only_failures_are_dead_letters(  # noqa: PLR0917
    dev: ShadowQ, url: str, app: Celery, workers: Workers, pool: str, is_late: bool
) -> None:
    queues_at(url).managers.call("CreateQueue", QueueName="celery")
    failing = [app.send_task("misbehave", [how]) for how in ("raise", "reject", *["requeue"] * (not is_late))]
    failing.append(app.send_task("misbehave", ["expired"], expires=0))
    wanted = ["KeyError", "it has expired", *["celery.exceptions.Reject"] * (2 - is_late)]
    if pool == "prefork":
        failing.append(app.send_task("misbehave", ["sleep"], time_limit=1))
        wanted.append("billiard.exceptions.TimeLimitExceeded")
    others = [app.send_task("misbehave", [how]) for how in ("retry", "ignore")]
    others.append(app.send_task("unknown"))
    app.send_task("add", [1, 2], serializer="pickle")
    with app.connection() as connection:
        connection.Producer().publish({"no": "task"}, routing_key="celery")
    wanted += ["celery.exceptions.NotRegistered", "kombu.exceptions.ContentDisallowed", "it is no Celery task"]
    start(workers, "a", url, f"--pool {pool} {ALONE}", task_acks_late=is_late, result_backend=url)
    assert errors(dev, url, len(wanted)) == sorted(wanted)
    wait_for(lambda: set(states(app, failing)) == {"FAILURE", "REVOKED"}, WAIT_S)
    assert states(app, others) == ["SUCCESS", "PENDING", "FAILURE"]
    assert (workers.who_ran("raise"), workers.who_ran("expired")) == (["a"], [])
    workers.release("mended")
    app.backend.mark_as_done(failing[0].id, "by a worker that was cut off")
    redrive(url, "celery")
    wait_for(lambda: states(app, failing).count("SUCCESS") == len(failing) - 1, WAIT_S)
    wait_for(lambda: "it has expired" in errors(dev, url, 1), WAIT_S)
    assert (workers.who_ran("raise"), workers.who_ran("expired")) == (["a"], [])


@pytest.mark.parametrize(
    "pool", ["solo", *(pytest.param(one, marks=pytest.mark.long) for one in ("threads", "prefork"))]
)
def test_a_crashed_task_is_a_dead_letter_and_a_prefetched_one_runs(
    dev: ShadowQ, url: str, app: Celery, workers: Workers, pool: str
) -> None:
    app.send_task("note", ["before"], ignore_result=True)
    results = [app.send_task("misbehave", ["kill"]), app.send_task("add", [1, 2])]
    settings = {"task_acks_late": False, "result_backend": url}
    command = f"celery --app tests.integration.contrib.apps.celery_app worker -c 1 --pool {pool} {ALONE}".split()
    first = workers.start("a", command, settings, CELERY_BROKER_URL=url)
    if pool != "prefork":
        first.wait(WAIT_S)
        dev.advance(60)
        workers.start("b", command, settings, CELERY_BROKER_URL=url)
        wait_for(results[1].ready, WAIT_S)
        wait_for(lambda: dev.advance(60) or dead_letters(dev, "celery"), WAIT_S)
    assert errors(dev, url, 1) == [LOST]
    assert (states(app, results), workers.who_ran("kill")) == (["FAILURE", "SUCCESS"], ["a"])


@pytest.mark.long
def test_a_task_that_outlives_its_lease_stays_with_its_worker(
    dev: ShadowQ, url: str, app: Celery, workers: Workers
) -> None:
    """A stopped process stands for a worker that reconnects a little later than another one."""
    settings = {"task_acks_late": False, "result_backend": url, "broker_transport_options": {"lease_seconds": 2}}
    first, queues = start(workers, "a", url, f"--pool threads {ALONE}", **settings), queues_at(url)
    held = app.send_task("hold", ["long"])
    workers.wait_for_runs("long")
    app.control.cancel_consumer("celery", reply=True, limit=1, timeout=WAIT_S)
    start(workers, "b", url, f"--pool threads {ALONE}", **settings)
    for count in (1, 2):
        first.send_signal(signal.SIGSTOP)
        wait_for(lambda count=count: workers.log("b").count(f"{held.id}] received") == count, WAIT_S)
        first.send_signal(signal.SIGCONT)
        time.sleep(7)  # This is longer than the wait counts.
        assert held.state == "PENDING"
    workers.release("long")
    wait_for(lambda: is_empty(queues, "celery"), WAIT_S)
    assert (held.state, workers.who_ran("long"), dead_letters(dev, "celery")) == ("SUCCESS", ["a"], [])


@pytest.mark.long
def test_a_task_with_late_acknowledgements_crashes_five_times(
    dev: ShadowQ, url: str, app: Celery, workers: Workers
) -> None:
    start(workers, "a", url, ALONE, task_reject_on_worker_lost=True, result_backend=url)
    result = app.send_task("misbehave", ["kill"])
    wait_for(lambda: len(workers.who_ran("kill")) == 5 and (dev.advance(5) or dead_letters(dev, "celery")), WAIT_S)
    assert errors(dev, url, 1) == [LOST]
    assert (result.state, len(workers.who_ran("kill"))) == ("FAILURE", 5)


def test_a_task_that_is_requeued_at_its_last_receive_has_failed_and_a_revoke_lasts(
    dev: ShadowQ, url: str, app: Celery, workers: Workers
) -> None:
    queues = queues_at(url)
    queues.create("celery-dead")
    queues.create("celery")
    queues.change("celery", {"RedrivePolicy": redrive_policy("celery-dead", 3)})
    start(workers, "a", url, f"--pool solo {ALONE}", result_backend=url)
    result = app.send_task("misbehave", ["requeue"])
    assert errors(dev, url, 1) == ["celery.exceptions.Reject"]
    assert (result.state, len(workers.who_ran("requeue"))) == ("FAILURE", 3)
    app.control.revoke("later", reply=True, limit=1, timeout=WAIT_S)
    assert app.send_task("revoked_after", [365 * 86_400]).get(WAIT_S) == ["later"]


def test_a_warm_shutdown_waits_for_a_task_that_has_just_reached_its_process(
    url: str, app: Celery, workers: Workers
) -> None:
    worker = start(workers, "a", url, ALONE, task_acks_late=False)
    app.send_task("note", ["once"], task_id="last")
    assert worker.wait(WAIT_S) == 0
    assert (workers.who_ran("once"), is_empty(queues_at(url), "celery")) == (["a"], True)


@pytest.mark.long
def test_a_cold_shutdown_is_no_crash_of_a_task_that_may_run_again(url: str, app: Celery, workers: Workers) -> None:
    worker = start(workers, "a", url, ALONE, result_backend=url)
    task_id = app.send_task("misbehave", ["sleep"]).id
    wait_for(lambda: task_id in str(app.control.inspect(limit=1, timeout=WAIT_S).active()), WAIT_S)
    worker.send_signal(signal.SIGQUIT)
    worker.wait(WAIT_S)
    (delivery,) = queues_at(url).receive("celery", 1, 10)
    assert delivery.attributes[PROGRESS] == f"{celery_worker.BEGUN}0"


@pytest.mark.long
@pytest.mark.parametrize("pool", ["prefork", "threads"])
def test_revokes_and_warm_shutdowns_leave_no_dead_letter(
    dev: ShadowQ, url: str, app: Celery, workers: Workers, pool: str
) -> None:
    worker = start(workers, "a", url, f"--pool {pool} {ALONE}", task_acks_late=False, result_backend=url)
    app.control.revoke("waiting", reply=True, limit=1, timeout=WAIT_S)
    app.send_task("misbehave", ["raise"], task_id="waiting")
    if pool == "prefork":
        running = app.send_task("misbehave", ["sleep"])
        workers.wait_for_runs("sleep")
        running.revoke(terminate=True)
    quick = [app.send_task("add", [number, 0]) for number in range(60)]
    assert errors(dev, url, 0) == []
    held = app.send_task("hold", ["long"])
    workers.wait_for_runs("long")
    worker.terminate()
    wait_for(lambda: "Warm shutdown" in workers.log("a"), WAIT_S)
    workers.release("long")
    assert worker.wait(WAIT_S) == 0
    assert (errors(dev, url, 0), set(states(app, [held, *quick]))) == ([], {"SUCCESS"})


@pytest.mark.parametrize(("gap_s", "may_skip", "saves"), [(0.001, True, 11), (0.06, True, 100), (0.001, False, 100)])
def test_only_a_stream_of_quick_tasks_does_not_wait_for_its_records(
    monkeypatch: pytest.MonkeyPatch, gap_s: float, may_skip: bool, saves: int
) -> None:
    queues, task, clock = Mock(), Mock(), Mock()
    monkeypatch.setattr(celery_worker, "_queues_of", lambda _: queues)
    monkeypatch.setattr(celery_worker, "time", clock)
    for number in range(100):
        clock.monotonic.return_value = 1000 + number * gap_s
        task.request.properties = {celery_worker.TO_SAVE: celery_worker._Beginning(("", "", "", 1), may_skip)}
        celery_worker._save_beginning(task)
    assert queues.save_progress.call_count == saves
