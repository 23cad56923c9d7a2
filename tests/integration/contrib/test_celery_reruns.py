"""A Celery task that runs again gets its new outcome, and a retry keeps what its send has asked for."""

import json
from datetime import UTC, datetime
from types import SimpleNamespace

import pytest
from celery import chain, chord
from celery.app.task import Context

from distribution_manager.frontends.sqs.task_forms import redriven_text
from shadow_nodes.core.machine.tasks.resuming import by_table
from shadowq.contrib.celery.reruns import RUN
from shadowq.contrib.celery.store import QUEUE, _name
from shadowq.contrib.kombu.messages import envelope_of
from shadowq.contrib.queues import Delivery
from shadowq.protocol.commands import Content
from shadowq.protocol.message_rules import pack_attributes, unpack_attributes
from shadowq.protocol.moves import Move, consent_in
from shadowq.protocol.reruns import RERUN, Followers, marked
from shadowq.protocol.tasks import ANY_SHARD_KEY_PREFIX, REDRIVEN, TaskOptions
from tests.integration.contrib.conftest import WAIT_S, dead_letters, is_empty, queues_at, redrive
from tests.integration.contrib.test_celery import start
from tests.integration.contrib.test_celery_dead_letters import ALONE
from tests.integration.contrib.test_celery_results import begin_chord, bodies_sent, client, end_task, request_of
from tests.waiting import wait_for


@pytest.fixture
def app(url):
    with client(url) as made:
        queues_at(url).create("celery")
        yield made


def send_again(url, bodies, run):
    """Send the messages as an undo leaves them."""
    for body in bodies:
        attributes = {name: value for name, _, value in unpack_attributes(marked(Content(body), run).attributes)}
        queues_at(url).send("celery", body, attributes | {"shadowq.priority": 1})


def work(workers, name, url, backend):
    start(workers, name, url, f"--pool threads {ALONE}", result_backend=backend)
    wait_for(lambda: is_empty(queues_at(url), "celery"), WAIT_S)


@pytest.mark.parametrize("is_ours", [True, pytest.param(False, marks=pytest.mark.long)])
def test_tasks_that_come_back_get_their_new_outcomes(dev, url, workers, is_ours):
    backend = url if is_ours else f"db+sqlite:///{workers.folder}/results"
    with client(url, result_backend=backend) as app:
        app.backend_cls, step = backend, lambda: app.signature("release")
        results = [step().delay(), chain(step(), step(), step(), app=app).delay()]
        results += [chord([step(), step()], app.signature("collect"), app=app).delay()] if is_ours else []
        sent = [one["Body"] for one in dev.messages("celery")]

        def outcomes():
            return [app.AsyncResult(one.id).get(WAIT_S, propagate=False) for one in results]

        work(workers, "a", url, backend)
        assert outcomes() == ["a", "aaa", ["a", "a"]][: len(results)]
        workers.kill("a")
        revoked = app.send_task("note", ["revoked"])
        app.backend.mark_as_revoked(revoked.id, "revoked")
        sent += [one["Body"] for one in dev.messages("celery")]
        queues_at(url).purge("celery")

        send_again(url, sent, run=1)
        work(workers, "broken", url, backend)
        wait_for(lambda: len(dead_letters(dev, "celery")) == len(sent) - 1, WAIT_S)
        assert [app.AsyncResult(one.id).state for one in results] == ["FAILURE"] * len(results)
        assert (revoked.state, workers.who_ran("revoked")) == ("REVOKED", [])
        workers.release("mended")
        redrive(url, "celery")
        wait_for(lambda: outcomes() == ["broken", 3 * "broken", 2 * ["broken"]][: len(results)], WAIT_S)
        assert workers.who_ran("release").count("broken") == (4 + 6 if is_ours else 2 + 4)


def test_a_retry_and_a_replacement_keep_group_priority_and_deadline(dev, url, app, workers):
    options = {"MessageGroupId": "acme", "priority": 9, "expires": 86_400}
    app.send_task("later", ["retry"], **options)
    (first,) = dev.messages("celery")
    replaced = app.send_task("later", ["replace"], MessageGroupId="other")
    start(workers, "a", url, f"--pool solo {ALONE}")

    def waiting():
        found = {one["Attributes"].get("MessageGroupId"): one for one in dev.messages("celery")}
        return all(json.loads(one["Body"])["headers"]["eta"] for one in dev.messages("celery")) and found

    found = wait_for(waiting, WAIT_S)
    assert found.keys() == {"acme", "other"}
    before, retry = (json.loads(one["Body"])["headers"] for one in (first, found["acme"]))
    assert (retry["id"], retry["expires"], retry["retries"]) == (before["id"], before["expires"], 1)
    assert found["acme"]["MessageAttributes"]["shadowq.priority"]["StringValue"] == "5"
    assert json.loads(found["other"]["Body"])["properties"]["shadowq_follows"] == replaced.id


def test_only_a_later_run_replaces_a_success(app):
    for value, run, kept in ("first", 0, "first"), ("again", 0, "first"), ("new", 7, "new"), ("stale", 5, "new"):
        app.backend.mark_as_done("task", value, Context(properties={RUN: run}))
        assert app.backend.get_result("task") == kept
    app.backend.mark_as_failure("task", KeyError(), request=Context(properties={RUN: 7}))
    assert app.backend.get_result("task") == "new"


def test_a_chord_waits_for_the_tasks_that_run_again_and_sends_its_body_once_more(dev, app):
    begin_chord(app, *"abc")
    for task_id in "abc":
        end_task(app, task_id)
    for task_id in "ab":
        app.backend.reopen_chord(request_of(app, task_id))
    for task_id in "aabba":
        request = request_of(app, task_id)
        request.properties = {RUN: 7}
        app.backend.mark_as_done(task_id, task_id, request)
    assert bodies_sent(dev) == [["A", "B", "C"], ["a", "b", "C"]]
    body = json.loads(dev.messages("celery")[1]["Body"])["properties"]
    assert (body["shadowq_follows"], body[RUN] > 7) == ("chord", True)
    assert not app.backend.is_outdated(Context(properties=body))
    app.backend.reopen_chord(request_of(app, "c"))
    assert app.backend.is_outdated(Context(properties=body))


def test_under_a_slow_undo_only_the_last_body_has_an_outcome(dev, app):
    def run_again(task_id):
        request = request_of(app, task_id)
        request.properties = {RUN: 7}
        app.backend.reopen_chord(request)
        app.backend.mark_as_done(task_id, task_id, request)

    begin_chord(app, *"ab")
    end_task(app, "a")
    end_task(app, "b")
    run_again("a")
    run_again("b")
    assert bodies_sent(dev) == [["A", "B"], ["a", "B"], ["a", "b"]]
    _, mixed, last = (Context(properties=json.loads(one["Body"])["properties"]) for one in dev.messages("celery"))
    app.backend.mark_as_done("body", "of a and B", mixed)
    assert app.backend.get_state("body") == "PENDING"
    app.backend.mark_as_failure("body", KeyError(), request=last)
    app.backend.mark_as_done("body", "of a and B", mixed)
    assert app.backend.get_state("body") == "FAILURE"


def test_what_celery_sends_again_does_not_come_back_by_itself():
    def task(task_id, follows="", group=None):
        headers = {"task": "t", "id": task_id, "group": group}
        return Content(json.dumps({"body": "", "headers": headers, "properties": {"shadowq_follows": follows}}))

    chosen = [task("a"), task("b", "a"), task("c", "b", "g"), task("body", "g"), task("y", "x"), Content("plain")]
    assert list(map(Followers().is_sent_again, chosen)) == [False, True, True, True, False, False]
    assert unpack_attributes(marked(marked(task("a"), 1), 2).attributes) == [(RERUN, "Number", "2")]
    assert marked(chosen[-1], 1) == chosen[-1]


@pytest.mark.parametrize(
    ("arrived_unix_s", "without", "is_lifted"),
    [(999, "deadline", False), (1_001, "deadline", True), (1_001, "", False)],
)
def test_a_redrive_lifts_only_a_deadline_that_has_passed_and_only_with_consent(arrived_unix_s, without, is_lifted):
    key, consent = f"{ANY_SHARD_KEY_PREFIX}1", consent_in(without, Move.REDRIVE)
    options = by_table(Move.REDRIVE, consent, lambda same: same, None, 1)(TaskOptions(unique_key=key))
    content = Content("", pack_attributes([("shadowq.unique-key", "String", key)]), task=options)
    attributes = {REDRIVEN: redriven_text(SimpleNamespace(content=content))}
    headers = {"task": "t", "expires": datetime.fromtimestamp(1_000, UTC).isoformat()}
    body = json.dumps({"headers": headers, "properties": {"delivery_info": {}}})
    delivery = Delivery("q", "id", "handle", body, attributes, 1, "", arrived_unix_s)
    assert (envelope_of(delivery)["headers"]["expires"] is None) is is_lifted


@pytest.mark.parametrize("size", [10, 10_000])
def test_a_forgotten_result_is_in_no_status_and_no_history(url, app, size):
    queues, key = queues_at(url), app.backend.get_key_for_task("task")
    app.backend.mark_as_done("task", "x" * size)
    cells = [queues.status(QUEUE, _name(key))]
    if size > 10:
        cells.append(queues.status(QUEUE, _name(cells[0]["progress"][1:].split()[0] + " 0")))
    assert all(cell["progress"] for cell in cells)
    app.backend.forget("task")
    assert [queues.status(QUEUE, cell["messageId"]).get("progress") for cell in cells] == [None] * len(cells)
    assert queues.attributes(QUEUE, "HistorySeconds") == {"HistorySeconds": "0"}
