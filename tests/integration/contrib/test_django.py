"""The backend and its worker, with Django's own tasks framework if it has one, or else with the backport."""

from __future__ import annotations

import base64
import contextlib
import copy
import json
import os
import pickle
import random
import secrets
import subprocess
import threading
import time
import zlib
from collections.abc import Iterator
from datetime import timedelta
from pathlib import Path
from typing import Any
from unittest.mock import Mock, patch

import django
import pytest
from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.core.management import CommandError, call_command
from django.test import override_settings
from django.utils import timezone
from django.views.debug import SafeExceptionReporterFilter

from shadowq.contrib.lease_renewal import PARKED_S
from shadowq.contrib.sqs_client import SqsClient, ThrottledError, UnavailableError
from shadowq.v1 import RESULT_BYTES_MAX
from shadowq_dev.testing import ShadowQ
from shadowq_tools.local_cluster.cluster import LocalCluster
from shadowq_tools.local_cluster.ports import free_ports
from tests.integration.contrib.conftest import (
    SENDER,
    WAIT_S,
    Workers,
    dead_letters,
    forbidden,
    one_trace,
    queues_at,
    redrive,
    url_of,
)
from tests.integration.contrib.failures import fail_managers_and_a_worker
from tests.waiting import wait_for

with patch.dict(os.environ, DJANGO_SETTINGS_MODULE="tests.integration.contrib.apps.django_settings"):
    django.setup()
    from shadowq.contrib.django.backend import ArgumentsUnavailable, BackendUnavailable, ReturnValueLost, TaskAbandoned
    from shadowq.contrib.django.framework import InvalidTask, exceptions, signals, task_backends
    from shadowq.contrib.django.records import TOO_LARGE, Call, decode
    from shadowq.contrib.django.worker import Worker, _leave_to_newer
    from tests.integration.contrib.apps import django_app as tasks


def options(**given: object) -> Any:
    return override_settings(TASKS={"default": settings.TASKS["default"] | {"OPTIONS": given}})


@pytest.fixture(autouse=True)
def _backend(url: str) -> Iterator[None]:
    with options(URL=url):
        yield


@contextlib.contextmanager
def working(threads: int = 2) -> Iterator[Worker]:
    worker = Worker(task_backends["default"], ["default", "mail.out"], threads)
    thread = threading.Thread(target=worker.run)
    thread.start()
    try:
        yield worker
    finally:
        worker.stopping = True
        thread.join()


def start(workers: Workers, name: str, *arguments: str) -> subprocess.Popen[bytes]:
    command = ["django", "shadowq_worker", "--settings", "tests.integration.contrib.apps.django_settings", *arguments]
    process = workers.start(name, command, settings.TASKS["default"]["OPTIONS"])
    wait_for(lambda: workers.log(name), WAIT_S, f"{name} has started")
    return process


def finished(result: Any) -> Any:
    wait_for(lambda: result.refresh() or result.is_finished, WAIT_S, "the task has ended")
    return result


def test_a_result_from_ready_to_forgotten(dev: ShadowQ) -> None:
    seen = []

    def receiver(task_result: Any, **_: object) -> None:
        seen.append((task_result.status, tasks.add.get_result(task_result.id).status))

    with contextlib.ExitStack() as stack:
        for signal in (signals.task_enqueued, signals.task_started, signals.task_finished):
            signal.connect(receiver)
            stack.callback(signal.disconnect, receiver)
        result = tasks.add.using(priority=7).enqueue("#\0", y="ü\uffff")
        assert tasks.add.get_result(result.id) == result
        with working() as worker:
            assert finished(result).return_value == "#\0ü\uffff"
    assert seen == [(status, status) for status in ("READY", "RUNNING", "SUCCESSFUL")]
    assert result.enqueued_at < result.started_at == result.last_attempted_at < result.finished_at
    assert result.worker_ids == [worker.id]
    dev.advance(86_401)
    for result_id in (result.id, "", "default:a b", "other:" + "0" * 24, "mail.out:" + "0" * 24):
        with pytest.raises(exceptions.TaskResultDoesNotExist):
            tasks.add.get_result(result_id)


def test_a_throttled_worker_does_not_give_its_task_back(caplog: pytest.LogCaptureFixture) -> None:
    call, refusals = SqsClient.call, [ThrottledError()] * 3

    def throttled(client: SqsClient, action: str, **request: Any) -> object:
        if action == "ChangeMessageVisibility" and refusals:
            raise refusals.pop()
        return call(client, action, **request)

    with patch.object(SqsClient, "call", throttled), working():
        assert finished(tasks.add.enqueue(1, 2)).return_value == 3
    assert not refusals
    assert "goes back" not in caplog.text


@pytest.mark.parametrize("attempts_max", [1, 2])
def test_a_lost_delivery_is_no_attempt(url: str, attempts_max: int) -> None:
    with options(URL=url, MAX_ATTEMPTS=attempts_max):
        result = tasks.add.enqueue(1, 2)
        for _ in range(3):
            assert queues_at(url).receive("default", 1, 0)
        with working() as worker:
            assert (finished(result).return_value, result.worker_ids) == (3, [worker.id])


def test_a_record_whose_answer_is_lost_is_no_attempt(url: str) -> None:
    call, losses = SqsClient.call, [UnavailableError()]

    def unanswered(client: SqsClient, action: str, **request: Any) -> object:
        answer = call(client, action, **request)
        if action == "ChangeMessageVisibility" and losses:
            raise losses.pop()
        return answer

    with options(URL=url, MAX_ATTEMPTS=1), patch.object(SqsClient, "call", unanswered), working() as worker:
        result = finished(tasks.add.enqueue(1, 2))
    assert (result.return_value, result.worker_ids, losses) == (3, [worker.id], [])


def test_a_record_of_version_0_4_is_read() -> None:
    text = (
        '{"id":"i","path":"p","args":[1],"kwargs":{},"queue_name":"default","priority":0,"run_after":null,'
        '"enqueued":1.0,"trace":{},"attempts":[["unknown",2.0]],"requeued":true}'
    )
    assert decode(text, Call) == Call("i", "p", [1], {}, "default", 0, None, 1.0, {}, [("unknown", 2.0)])


def test_a_task_that_was_finished_elsewhere_while_its_worker_stood_still_does_not_run(url: str) -> None:
    attempt, ended = Worker._attempt, threading.Event()

    def after_a_pause(worker: Worker, delivery: Any) -> None:
        try:
            queues_at(url).managers.call("DeleteMessage", QueueUrl=delivery.queue, ReceiptHandle=delivery.handle)
            attempt(worker, delivery)
        finally:
            ended.set()

    tasks.add.enqueue(1, 2)
    with (
        patch.object(Worker, "_attempt", after_a_pause),
        patch.object(Worker, "_call", return_value=3) as run,
        working(),
    ):
        assert ended.wait(WAIT_S)
    run.assert_not_called()


def test_a_task_that_is_given_back_has_had_no_attempt() -> None:
    backend = type(task_backends["default"])
    task_of, errors = backend.task_of, [InvalidTask("only newer workers know it")]

    def known_later(self: Any, call: Call) -> Any:
        if errors and threading.current_thread().name.startswith("shadowq-task"):
            raise errors.pop()
        return task_of(self, call)

    no_pause = patch("shadowq.contrib.django.worker.UNKNOWN_TASK_PAUSE_S", 0)
    with patch.object(backend, "task_of", known_later), no_pause, working() as worker:
        assert finished(tasks.add.enqueue(1, 2)).worker_ids == [worker.id]
    assert not errors


def test_failures_and_large_values() -> None:
    with working():
        (error,) = finished(tasks.noise.enqueue(50_000, fail=True)).errors
        assert error.exception_class is KeyError
        assert "in noise" in error.traceback
        assert len(finished(tasks.noise.enqueue(50_000)).return_value) == 100_000
        assert finished(tasks.add.enqueue("a" * 50_000, "b")).return_value == "a" * 50_000 + "b"
        large = finished(tasks.length.enqueue(secrets.token_hex(50_000)))
        assert (large.return_value, len(large.args[0])) == (100_000, 100_000)


def test_arguments_that_a_result_cannot_keep_are_never_wrong() -> None:
    text = secrets.token_hex(50_000)
    with working():
        done, failed = (finished(one).id for one in (tasks.length.enqueue(text), tasks.add.enqueue(text, 1)))
    result = tasks.length.get_result(done)
    assert (result.status, result.return_value) == ("SUCCESSFUL", 100_000)
    assert tasks.add.get_result(failed).errors[0].exception_class is TypeError
    assert f"args={TOO_LARGE}" in repr(result)
    assert result == tasks.length.get_result(done) == copy.copy(result)
    assert pickle.loads(pickle.dumps(result.args)) == result.args
    for use in (
        lambda: tasks.length.enqueue(*result.args),
        lambda: tasks.length.enqueue(**result.kwargs),
        lambda: tasks.length.enqueue(result.args),
        lambda: result.args[0],
        lambda: result.kwargs.get("text"),
        lambda: result.kwargs == {},
        lambda: bool(result.kwargs),
    ):
        with pytest.raises(ArgumentsUnavailable, match=done):
            use()


@pytest.mark.parametrize("characters", [range(0x20, 0x7F), range(0x20, 0x800), range(0x4E00, 0x9FFF)])
def test_values_of_256_kib_that_do_not_compress(characters: range) -> None:
    def size(value: object) -> int:
        return len(json.dumps(value, ensure_ascii=False).encode())

    text = "".join(map(chr, random.Random(1).choices(characters, k=RESULT_BYTES_MAX)))
    while (excess := size(text) - RESULT_BYTES_MAX) > 0:
        text = text[: -max(excess // 3, 1)]
    text += "x" * -excess
    values = [text, [text[20:], "\uffff"], {"finished": text[20:]}, text, text, text]
    with patch.object(Worker, "_call", lambda worker, task, call: values[call.args[0]]), working(6):
        results = [tasks.note.enqueue(place) for place in range(len(values))]
        assert [finished(result).return_value for result in results] == values
    assert all(result.finished_at for result in results)


@pytest.mark.parametrize(
    ("make", "reason"),
    [
        (lambda: secrets.token_hex(RESULT_BYTES_MAX), "store the value elsewhere"),
        (lambda: "x" * 2**24, "store the value elsewhere"),
        (object, "Unsupported type"),
        (lambda: {(1, 2): 3}, "unhashable"),
    ],
)
def test_a_task_whose_value_cannot_be_stored_is_a_dead_letter(dev: ShadowQ, make: Any, reason: str) -> None:
    with patch.object(Worker, "_call", return_value=make()) as run, working():
        result = finished(tasks.add.enqueue(1, 2))
    assert (result.status, result.errors[0].exception_class, run.call_count) == ("FAILED", ReturnValueLost, 1)
    with pytest.raises(ReturnValueLost, match=reason):
        _ = result.return_value
    wait_for(lambda: reason in str(dead_letters(dev, "default")), WAIT_S)


def test_deferred_and_cancelled_tasks(dev: ShadowQ, url: str) -> None:
    later = tasks.add.using(run_after=timezone.now() + timedelta(hours=1))
    deferred, cancelled = later.enqueue(1, 2), later.enqueue(0, 0)
    handle = cancelled.id.replace("default:", "cancel:")
    queues_at(url).managers.call("DeleteMessage", QueueUrl="default", ReceiptHandle=handle)
    assert finished(cancelled).errors[0].exception_class is TaskAbandoned
    with working():
        finished(tasks.add.enqueue(0, 0))
        assert later.get_result(deferred.id) == deferred
    dev.advance(3_600)
    with working():
        assert finished(deferred).return_value == 3


def test_what_is_no_task_is_neither_run_nor_lost(dev: ShadowQ, url: str, caplog: pytest.LogCaptureFixture) -> None:
    queues = queues_at(url)
    queues.create("default")
    sent = ("os.abort", 0), ("old.task", 0), ("new.task", time.time())
    for body in ("text", *(Call("", path, [], {}, "default", 0, None, when).body() for path, when in sent)):
        queues.send("default", body, {})
    with working():
        wait_for(lambda: "goes back to default" in caplog.text and len(dead_letters(dev, "default")) == 3, WAIT_S)
    assert ["new.task" in message["Body"] for message in dev.messages("default")] == [True]


def test_a_failed_task_is_a_dead_letter_that_can_be_redriven(dev: ShadowQ, url: str) -> None:
    queues_at(url).managers.call("CreateQueue", QueueName="default")
    result = tasks.add.enqueue(1, 2)
    with patch.object(Worker, "_call", side_effect=[json.JSONDecodeError("bad", "", 0), 3]), working():
        assert finished(result).errors[0].exception_class is json.JSONDecodeError
        wait_for(lambda: dead_letters(dev, "default"), WAIT_S)
        assert dead_letters(dev, "default")[0].startswith("json.decoder.JSONDecodeError: bad")
        redrive(url, "default")
        wait_for(lambda: result.refresh() or result.status == "SUCCESSFUL", WAIT_S)
    assert (result.return_value, result.errors) == (3, [])


def test_a_failed_task_stays_until_there_is_a_dead_letter_queue(dev: ShadowQ, caplog: pytest.LogCaptureFixture) -> None:
    result = tasks.add.enqueue(1, 2)
    with patch.object(Worker, "_call", side_effect=KeyError("once")) as run:
        with forbidden("SetQueueAttributes"), working():
            assert finished(result).errors[0].exception_class is KeyError
        assert "Set its RedrivePolicy, or allow" in caplog.text
        for _ in range(2):  # These add up to more than the retention period.
            dev.advance(10 * 86_400)
            caplog.clear()
            with forbidden("SetQueueAttributes"), working():
                wait_for(lambda: "failed messages stay in default" in caplog.text, WAIT_S)
        dev.advance(PARKED_S)
        with working():
            wait_for(lambda: dead_letters(dev, "default") == ["KeyError: 'once'"], WAIT_S)
    assert (run.call_count, finished(result).errors[0].exception_class) == (1, KeyError)


def test_annotations_are_not_evaluated() -> None:
    names: dict[str, Any] = {}
    exec(compile("def total(amounts: Missing): ...", "", "exec", dont_inherit=True), names)
    _leave_to_newer(Mock(func=names["total"], takes_context=False), Call("", "", [1], {}, "", 0, None, time.time()))


@pytest.mark.parametrize("is_recent", [True, False])
def test_an_unknown_argument_waits_for_a_newer_worker(is_recent: bool, caplog: pytest.LogCaptureFixture) -> None:
    result = tasks.add.enqueue(1, 2, rounded=True)
    with patch("shadowq.contrib.django.worker.DEPLOY_S_MAX", 3600 * is_recent), working():
        wait_for(lambda: "goes back to default" in caplog.text if is_recent else finished(result), WAIT_S)
    result.refresh()
    assert (result.status, result.attempts) == (("READY", 0) if is_recent else ("FAILED", 1))


def test_a_body_cannot_unpack_to_fill_the_workers_memory() -> None:
    body = Call("", "", ["x" * 2**24], {}, "default", 0, None, 0).body()
    with pytest.raises(ValueError, match="not a record"):
        decode(base64.b85encode(zlib.compress(body.encode())).decode(), Call)


@pytest.mark.parametrize(
    "given",
    [
        {"URL": "shadowq://KEY@host", "SECRET": "hush/+"},
        {"URL": "shadowq://KEY:hush%2F+@host:1/shop;shadowq://KEY:hush%2F+@other"},
        {"URL": ["shadowq://KEY:hush%2F+@host", "shadowq://other:1"]},
    ],
)
def test_error_reports_hide_the_secret(given: dict[str, object]) -> None:
    with options(**given):
        assert task_backends["default"].cluster.managers.address.secret == "hush/+"
        assert "hush" not in str(SafeExceptionReporterFilter().cleanse_setting("TASKS", settings.TASKS))


def test_errors_are_djangos() -> None:
    with pytest.raises(InvalidTask, match="1048576 bytes"):
        tasks.add.enqueue("x" * 2**20, "")
    with pytest.raises(CommandError, match="not among the backend's QUEUES"):
        call_command("shadowq_worker", queue=["typo"])
    for wrong in (
        {"URL": "http://x"},
        {"URL": None},
        {"url": ""},
        {"LEASE_SECONDS": "9"},
        {"MAX_ATTEMPTS": 0},
        {"SECRET": "x"},
    ):
        with options(**wrong), pytest.raises(ImproperlyConfigured, match=next(iter(wrong))):
            tasks.add.enqueue(1, 2)
    with options(URL=f"shadowq://127.0.0.1:{free_ports(1)[0]}"), pytest.raises(BackendUnavailable, match="refused"):
        tasks.add.enqueue(1, 2)


def test_the_command_runs_by_priority_and_finishes_before_it_stops(workers: Workers) -> None:
    for priority in (0, -50, 50, -1, 1):
        tasks.note.using(priority=priority).enqueue(priority)
    held = tasks.hold.using(priority=-100).enqueue("long")
    worker = start(workers, "a")
    workers.wait_for_runs("long")
    worker.terminate()
    workers.release("long")
    assert worker.wait(WAIT_S) == 0
    assert [text for text, _ in workers.journal()] == ["50", "1", "0", "-1", "-50", "long"]
    assert tasks.hold.get_result(held.id).return_value == 1


@pytest.mark.long
def test_a_task_that_kills_its_workers_ends(url: str, workers: Workers) -> None:
    with options(URL=url, LEASE_SECONDS=2, MAX_ATTEMPTS=2):
        result = tasks.crash.enqueue()
        assert [start(workers, name).wait(WAIT_S) for name in "ab"] == [9, 9]
        start(workers, "c")
        assert (finished(result).errors[0].exception_class, result.attempts) == (TaskAbandoned, 2)


@pytest.mark.long
def test_a_task_that_kills_its_workers_spares_its_neighbours(url: str, workers: Workers) -> None:
    with options(URL=url, LEASE_SECONDS=2, MAX_ATTEMPTS=2):
        healthy = [tasks.pause.enqueue(2) for _ in range(2)]
        crash = tasks.pause.enqueue(0.5, then_crash=True)
        assert [start(workers, name, "--threads", "3").wait(WAIT_S) for name in "ab"] == [9, 9]
        start(workers, "c")
        assert [finished(one).status for one in (*healthy, crash)] == ["SUCCESSFUL", "SUCCESSFUL", "FAILED"]


@pytest.mark.long
def test_managers_and_a_worker_fail(cluster: LocalCluster, workers: Workers) -> None:
    with options(URL=url_of(cluster)):
        for name in "ab":
            start(workers, name, "--threads", "3")
        held, results = tasks.hold.enqueue("long"), []
        fail_managers_and_a_worker(cluster, workers, "default", lambda n: results.append(tasks.note.enqueue(n)))
        assert finished(held).return_value == 2
        assert {finished(result).status for result in results} == {"SUCCESSFUL"}
    with options(URL=url_of(cluster, SENDER)):
        tasks.add.enqueue(1, 2).refresh()
        with pytest.raises(ImproperlyConfigured, match="ShadowQ refuses"):
            tasks.length.enqueue("")
        assert start(workers, "c").wait(WAIT_S) == 1
        assert workers.log("c").splitlines()[-1].startswith("CommandError: ShadowQ refuses")


@pytest.mark.long
def test_one_trace_from_sender_over_the_cluster_to_worker(tmp_path: Path) -> None:
    with one_trace(tmp_path) as (url, trace_id), options(URL=url), working():
        assert finished(tasks.trace_id.enqueue()).return_value == trace_id
