"""Celery's result backend: first with the calls that workers make, in chosen orders, then with real workers."""

from __future__ import annotations

import base64
import contextlib
import itertools
import json
import pickle
import random
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from copy import deepcopy
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest
from celery import Celery, chord, group
from celery.app.task import Context
from celery.exceptions import ChordError, ImproperlyConfigured
from kombu import pools
from kombu.exceptions import EncodeError, OperationalError

from shadowq.client.backoff import Backoff
from shadowq.contrib.celery.store import LIFETIMES, QUEUE, VALUE_BYTES_MAX
from shadowq.contrib.queues import REGIONS_PROPERTY
from shadowq.contrib.sqs_client import SqsClient, UnavailableError
from shadowq_dev.testing import ShadowQ
from shadowq_tools.local_cluster.cluster import LocalCluster
from shadowq_tools.local_cluster.distances import Distances
from tests.integration.contrib.conftest import SENDER, WAIT_S, Workers, forbidden, is_empty, queues_at, url_of
from tests.integration.contrib.test_celery import start
from tests.waiting import wait_for


@contextlib.contextmanager
def client(url: str, **settings: object) -> Iterator[Celery]:
    with Celery(broker=url, backend=url, set_as_current=False) as app:
        app.conf.update(settings)
        try:
            yield app
        finally:
            pools.reset()


@pytest.fixture
def app(url: str) -> Iterator[Celery]:
    with client(url) as made:
        queues_at(url).create("celery")
        yield made


def begin_chord(app: Celery, *ids: str) -> None:
    app.backend.apply_chord(("chord", [app.AsyncResult(one) for one in ids]), None)


def request_of(app: Celery, task_id: str) -> Context:
    return Context(id=task_id, group="chord", chord=app.signature("body", task_id="body"))


def end_task(app: Celery, task_id: str) -> None:
    app.backend.mark_as_done(task_id, task_id.upper(), request_of(app, task_id), store_result=False)


def bodies_sent(dev: ShadowQ) -> list[Any]:
    """The argument of each."""
    return [json.loads(base64.b64decode(json.loads(one["Body"])["body"]))[0][0] for one in dev.messages("celery")]


def test_a_result_is_replaced_forgotten_and_expires(dev: ShadowQ, url: str, app: Celery) -> None:
    backend, odd = app.backend, "ünï, code\n" * 50
    assert backend.get_state(odd) == "PENDING"
    backend.mark_as_started(odd)
    assert backend.get_state(odd) == "STARTED"
    backend.mark_as_done(odd, "\0\ud800")
    backend.mark_as_failure("failed", KeyError("key"), "its traceback")
    assert backend.get_state("failed") == "FAILURE"
    dev.advance(86_000)
    assert app.AsyncResult(odd).get(0) == "\0\ud800"
    assert (repr(backend.get_result("failed")), backend.get_traceback("failed")) == ("KeyError('key')", "its traceback")
    assert is_empty(queues_at(url), QUEUE)
    backend.forget(odd)
    assert backend.get_state(odd) == "PENDING"
    dev.advance(401)
    assert backend.get_state("failed") == "PENDING"


def test_values_of_all_sizes(app: Celery) -> None:
    for size in (1, 6_144, 6_145, 61_441, VALUE_BYTES_MAX, 2):
        app.backend.set("key", value := random.randbytes(size))
        assert app.backend.mget(["none", "key"]) == [None, value]
    with pytest.raises(EncodeError, match="store the value elsewhere"):
        app.backend.set("key", bytes(VALUE_BYTES_MAX + 1))
    assert app.backend.get("key") == value


def test_pickle_and_compression(url: str) -> None:
    with client(url, result_serializer="pickle", accept_content=["pickle"], result_compression="zlib") as app:
        app.backend.mark_as_done("task", value := {bytes(2 * VALUE_BYTES_MAX)})
        assert app.AsyncResult("task").get(0) == value


def test_the_secret_is_neither_shown_nor_pickled(url: str) -> None:
    with client(";".join([url.replace("//", "//KEY:hidden@")] * 2)) as app:
        assert app.backend.as_uri() == f"{url}/"
        assert b"hidden" not in pickle.dumps(app.backend)
        assert type(app.backend)(app).url == app.backend.url


def test_a_queue_that_would_lose_results_is_mended(url: str, app: Celery) -> None:
    queues = queues_at(url)
    policy = json.dumps({"deadLetterTargetArn": "arn:aws:sqs:us-east-1:000000000000:celery", "maxReceiveCount": 3})
    queues.managers.call("CreateQueue", QueueName=QUEUE, Attributes={"RedrivePolicy": policy})
    app.backend.mark_as_done("task", 1)
    assert queues.attributes(QUEUE, *LIFETIMES, "OnDeadline") == dict.fromkeys(LIFETIMES, "86400") | {
        "OnDeadline": "drop"
    }
    queues.delete(QUEUE)
    app.backend.mark_as_done("task", 2)
    assert app.AsyncResult("task").get(0) == 2


def test_a_lifetime_that_is_set_takes_effect_and_the_default_replaces_none(url: str) -> None:
    for settings, kept in (({"result_expires": 600}, "600"), ({"result_expires": 60}, "60"), ({}, "60")):
        with client(url, **settings) as app:
            app.backend.mark_as_started("task")
        assert set(queues_at(url).attributes(QUEUE, *LIFETIMES).values()) == {kept}


def test_an_option_without_effect_is_refused(url: str) -> None:
    with (
        client(url, result_backend_transport_options={"regoin": "x"}) as app,
        pytest.raises(ImproperlyConfigured, match="no regoin"),
    ):
        app.backend.get("task")


def test_results_and_dead_letters_stay_in_the_allowed_regions(url: str) -> None:
    queues = queues_at(url)
    for name in ("celery", "celery-dead"):
        queues.create(name)
    with client(url, broker_transport_options={"queue_attributes": {"AllowedRegions": "dev"}}) as app:
        app.backend.mark_as_done("task", 1)
        with app.connection() as connection:
            connection.transport.session.topology.prepare("celery")
    for name in (QUEUE, "celery", "celery-dead"):
        assert queues.attributes(name, "AllowedRegions") == {"AllowedRegions": "dev"}


def test_results_stay_in_the_regions_of_a_queue_that_was_made_beforehand(
    url: str, app: Celery, workers: Workers
) -> None:
    queues = queues_at(url)
    queues.change("celery", {"AllowedRegions": "dev"})
    app.backend.mark_as_done("earlier", 1)
    start(workers, "a", url, "--without-mingle", result_backend=url)
    wait_for(lambda: queues.attributes(QUEUE, "AllowedRegions"), WAIT_S, "earlier results have followed")
    assert app.send_task("add", [1, 2]).get(WAIT_S) == 3
    assert queues.attributes(QUEUE, "AllowedRegions") == {"AllowedRegions": "dev"}
    assert "celery" in queues.attributes(QUEUE, "ProtectLike")["ProtectLike"].split(",")
    request = Context(properties={REGIONS_PROPERTY: "elsewhere"})
    with pytest.raises(ImproperlyConfigured, match="another prefix"):
        app.backend.mark_as_done("foreign", 1, request)
    assert app.AsyncResult("foreign").state == "PENDING"


@pytest.mark.parametrize("is_busy", [False, True])
def test_results_and_replies_follow_regions_that_change_under_a_consumer(
    url: str, is_busy: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("shadowq.contrib.queues.RULES_CACHED_S", 0)
    monkeypatch.setattr("shadowq.contrib.multi_queue_poll.POLL_S", 1)
    queues, taken = queues_at(url), []
    with client(url) as app, app.connection() as connection:
        app.backend.mark_as_done("earlier", 1)
        channel = connection.default_channel
        channel.serves_celery, channel.confine_results = True, app.backend.confine
        channel.queue_declare("replies", auto_delete=True)
        channel.basic_qos(prefetch_count=1 if is_busy else 2)
        channel.session.leases.lease_s = 1 if is_busy else 30
        app.send_task("work")
        channel.basic_consume("celery", False, taken.append, "tag")
        connection.drain_events(timeout=WAIT_S)
        for _ in range(2):
            for name in ("celery-dead", "celery"):
                queues.change(name, {"AllowedRegions": "dev"})
            wait_for(lambda: queues.attributes(QUEUE, "AllowedRegions"), WAIT_S, "the results have followed")
            assert queues.attributes("replies", "AllowedRegions") == {"AllowedRegions": "dev"}
            for name in ("celery", "replies", QUEUE):
                queues.change(name, {"AllowedRegions": ""})
            wait_for(lambda: not channel.session.topology._applied_regions["celery"], WAIT_S, "the regions are wide")
    assert len(taken) == 1


def test_results_and_replies_follow_the_history_setting_of_a_served_queue(url: str) -> None:
    queues, taken = queues_at(url), []
    with client(url) as app, app.connection() as connection:
        channel = connection.default_channel
        channel.serves_celery, channel.protect_results = True, app.backend.protect_like
        channel.queue_declare("earlier", auto_delete=True)
        app.send_task("work")
        channel.basic_consume("celery", False, taken.append, "tag")
        connection.drain_events(timeout=WAIT_S)
        channel.queue_declare("later", auto_delete=True)
        queues.change("celery", {"HistorySeconds": "0"})
        for name in (QUEUE, "celery-dead", "earlier", "later"):
            assert queues.attributes(name, "HistorySeconds") == {"HistorySeconds": "0"}, name


def test_a_temporary_task_queue_does_not_narrow_results_again(url: str) -> None:
    queues, taken = queues_at(url), []
    with client(url) as app, app.connection() as connection:
        app.backend.mark_as_done("earlier", 1)
        channel = connection.default_channel
        channel.serves_celery, channel.confine_results = True, app.backend.confine
        channel.queue_declare("broadcast", auto_delete=True)
        queues.change("broadcast", {"AllowedRegions": "dev"})
        connection.Producer().publish("work", routing_key="broadcast")
        channel.basic_consume("broadcast", False, taken.append, "tag")
        connection.drain_events(timeout=WAIT_S)
    assert (len(taken), queues.attributes(QUEUE, "AllowedRegions")) == (1, {})


def test_a_queue_that_has_the_lifetime_needs_no_change(url: str) -> None:
    attributes = dict(zip(LIFETIMES, ("600", "900"), strict=True))
    queues_at(url).managers.call("CreateQueue", QueueName=QUEUE, Attributes=attributes)
    with client(url, result_expires=600) as app, forbidden("SetQueueAttributes"):
        app.backend.mark_as_done("task", 1)


def test_a_lifetime_may_be_a_string_but_must_be_a_number(url: str) -> None:
    with client(url, result_expires="600") as app:
        app.backend.mark_as_done("task", 1)
    assert set(queues_at(url).attributes(QUEUE, *LIFETIMES).values()) == {"600"}
    for wrong in ("an hour", -1, 0, None, 15 * 86_400):
        with client(url, result_expires=wrong) as app, pytest.raises(ImproperlyConfigured, match="result_expires"):
            app.backend.get("task")


def test_a_bare_200_is_no_proof_of_a_result(app: Celery, monkeypatch: pytest.MonkeyPatch) -> None:
    app.backend.set("key", b"first")
    monkeypatch.setattr(SqsClient, "call", lambda *_, **__: {})
    for call in (lambda: app.backend.set("key", b"second"), lambda: app.backend.get("key")):
        with pytest.raises(OperationalError, match="not from an SQS endpoint"):
            call()


def test_a_task_that_runs_twice_counts_once_until_its_chord_is_applied_again(dev: ShadowQ, app: Celery) -> None:
    for run in range(2):
        begin_chord(app, "a", "b")
        app.backend.add_to_chord("chord", app.AsyncResult("c"))
        for task_id in "bbaa":
            end_task(app, task_id)
        assert len(bodies_sent(dev)) == run
        for task_id in "ccab":
            end_task(app, task_id)
        assert bodies_sent(dev) == [["A", "B", "C"]] * (run + 1)


def test_a_failed_chord_goes_on_once_all_its_failed_tasks_have_succeeded(dev: ShadowQ, app: Celery) -> None:
    def fail(task_id: str) -> None:
        app.backend.mark_as_failure(task_id, KeyError(), request=request_of(app, task_id))

    begin_chord(app, *"abc")
    with patch.object(app.backend, "chord_error_from_stack") as fail_body:
        for step, task_id in [(fail, "a"), (None, "c"), (fail, "c"), (fail, "b"), (fail, "b"), (None, "a")]:
            step(task_id) if step else end_task(app, task_id)
        assert (fail_body.call_count, bodies_sent(dev)) == (1, [])
        for task_id in "bba":
            end_task(app, task_id)
        assert (fail_body.call_count, bodies_sent(dev)) == (1, [["A", "B", "C"]])


def test_a_group_that_is_the_body_of_a_failed_chord_is_not_revoked(dev: ShadowQ, app: Celery) -> None:
    body = group([app.signature("body", task_id=name) for name in "xy"], app=app)
    begin_chord(app, "a")
    with patch.object(app.control, "revoke") as revoke:
        app.backend.mark_as_failure("a", KeyError(), request=Context(id="a", group="chord", chord=deepcopy(body)))
    assert (app.AsyncResult("x").state, revoke.called) == ("FAILURE", False)
    app.backend.mark_as_done("a", "A", Context(id="a", group="chord", chord=body))
    assert bodies_sent(dev) == [["A"]] * 2


def test_tasks_that_end_together_send_one_body(dev: ShadowQ, app: Celery) -> None:
    begin_chord(app, *(ids := [str(number) for number in range(200)]))
    with ThreadPoolExecutor(20) as pool:
        list(pool.map(lambda one: end_task(app, one), ids))
    assert bodies_sent(dev) == [ids]


@pytest.mark.parametrize("failure", [SystemExit, UnavailableError])
def test_a_death_or_an_outage_at_any_call_loses_no_body(
    dev: ShadowQ, app: Celery, monkeypatch: pytest.MonkeyPatch, failure: type[BaseException]
) -> None:
    real_call, countdown, counts = SqsClient.call, -1, []

    def call(managers: SqsClient, action: str, **request: Any) -> Any:
        nonlocal countdown
        countdown -= 1
        if countdown == 0:
            raise failure
        return real_call(managers, action, **request)

    monkeypatch.setattr(SqsClient, "call", call)
    monkeypatch.setattr("shadowq.contrib.celery.backend.BACKOFF", Backoff(0, 0))
    app.send_task("connects", [None])
    for step in itertools.count(1):
        begin_chord(app, str(step))
        countdown = step
        try:
            app.backend.mark_as_done(str(step), step, request_of(app, str(step)))
        except SystemExit:  # the task is delivered again
            app.backend.mark_as_done(str(step), step, request_of(app, str(step)))
        if countdown > 0:
            break
        counts.append(bodies_sent(dev).count([step]))
    assert set(counts[:-1]) == {1}
    assert counts[-1] == (2 if failure is SystemExit else 1), "the last call comes after the body's send"
    countdown = 1
    with pytest.raises((OperationalError, SystemExit)):  # a client does not wait
        app.backend.get_state("task")


def test_a_chord_from_the_outbox_fails_once_it_has_outlasted_its_results(dev: ShadowQ, app: Celery) -> None:
    body = app.signature("body", task_id="body")
    with patch("shadowq.outbox.transactions.is_open", return_value=True):
        app.backend.apply_chord(("chord", [app.AsyncResult(one) for one in "ab"]), body)
    app.backend.mark_as_done("a", "A", Context(id="a", group="chord", chord=body))
    assert app.AsyncResult("body").state == "PENDING"
    dev.advance(86_401)
    with patch("shadowq.contrib.celery.chords.time") as clock:
        clock.time.return_value = time.time() + 86_401
        app.backend.mark_as_done("b", "B", Context(id="b", group="chord", chord=body))
    with pytest.raises(ChordError, match="raise result_chord_expires"):
        app.AsyncResult("body").get(0)


@pytest.mark.parametrize("reason", ["Dependency a raised KeyError", "Callback error", "raise result_chord_expires"])
def test_a_chord_that_fails_says_why(dev: ShadowQ, app: Celery, reason: str) -> None:
    begin_chord(app, "a", "b")
    if "Dependency" in reason:
        app.backend.mark_as_failure("a", KeyError(), request=request_of(app, "a"))
    elif "Callback" in reason:
        app.backend.mark_as_done("a", "x" * 2**20, request_of(app, "a"))
    else:
        dev.advance(86_401)
    end_task(app, "b")
    with pytest.raises(ChordError, match=reason):
        app.AsyncResult("body").get(0)
    assert bodies_sent(dev) == []


@pytest.mark.long
def test_with_tls_and_keys_a_result_that_is_too_large_fails_its_task(cluster: LocalCluster, workers: Workers) -> None:
    url = url_of(cluster)
    start(workers, "a", url, result_backend=url)
    assert "0123456789" not in workers.log("a")
    with client(url) as app:
        assert app.send_task("repeat", ["x", 2_000_000]).get(WAIT_S) == "x" * 2_000_000
        with pytest.raises(EncodeError, match="ShadowQ keeps"):
            app.send_task("repeat", ["x", VALUE_BYTES_MAX]).get(WAIT_S)
        too_large = app.signature("repeat", ["x", VALUE_BYTES_MAX])
        with pytest.raises(EncodeError, match="ShadowQ keeps"):
            chord([too_large, too_large.clone()], app.signature("collect"), app=app).delay().get(WAIT_S)
    with client(url_of(cluster, SENDER)) as app, pytest.raises(ImproperlyConfigured, match=QUEUE):
        app.AsyncResult("task").get(0)
    command, wrong = (
        ["celery", "--app", "tests.integration.contrib.apps.celery_app", "worker", "-Psolo"],
        url_of(cluster, "ALL:no"),
    )
    assert workers.start("b", command, {"result_backend": wrong}, CELERY_BROKER_URL=url).wait(WAIT_S) == 1
    assert f"The result backend cannot use the queue {QUEUE}" in workers.log("b")


@pytest.mark.long
@pytest.mark.parametrize("loss", ["killed", "dark"])
def test_results_and_a_chord_survive_their_region(tmp_path: Path, workers: Workers, loss: str) -> None:
    """Region a has the queues' owners and primaries, everybody's first manager, and a worker in the midst of a task."""
    with LocalCluster(tmp_path / "cluster", regions="abc", port=0, distances=Distances(20), etcd_members=3) as cluster:
        url = ";".join(cluster.endpoints.values()).replace("http", "shadowq")
        start(workers, "a", url, result_backend=url)
        with client(url) as app:
            before = app.send_task("repeat", ["x", 100_000])
            sums = [app.signature("add", [number, 1]) for number in range(100)]
            result = chord([app.signature("hold", ["held"]), *sums], app.signature("collect"), app=app).delay()
            workers.wait_for_runs("held")
            wait_for(lambda: before.ready() and result.parent.results[1].ready(), WAIT_S)
            (queue,) = cluster.admin.get("/admin/queues", {"queues": QUEUE})["queues"]
            assert (queue["owner"], queue["primary"]) == ("manager-a", "node-a")
            start(workers, "b", url, result_backend=url)
            workers.kill("a")
            if loss == "killed":
                cluster.kill("manager-a", "node-a", "etcd-a")
            else:
                cluster.set_dark("a", True)
            assert workers.wait_for_runs("held", 2) == ["a", "b"]
            assert not result.ready()
            workers.release("held")
            assert result.get(WAIT_S) == [True, *range(1, 101)]
            assert app.AsyncResult(before.id).get(0) == "x" * 100_000
            wait_for(lambda: is_empty(queues_at(url), "celery"), WAIT_S)
            assert workers.who_ran("collect") == ["b"]
