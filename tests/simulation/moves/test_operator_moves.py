"""Replays, moves, copies and redrives keep what a send has promised. The whole service runs on virtual time."""

import json
from datetime import UTC, datetime

import pytest

from distribution_manager.service import browser, move_checks
from shadowq.contrib.django.records import Call
from tests.integration.tasks.client import Queue, bodies
from tests.simulation.moves.service import REGION, RefusedError, Service
from tests.simulation.moves.virtual_time import virtual_world

HOUR_S = 3_600
MOVERS = ["replay", "copy", "move"]


class Operator:
    """It also stands in for boto3's client."""

    def __init__(self, service):
        self.service = service

    def __getattr__(self, name):
        return lambda **parameters: self.service.sqs(name.title().replace("_", ""), **parameters)

    def queue(self, *, statuses=True, **attributes):
        return Queue(self, **{"StatusRetentionSeconds": 86_400} if statuses else {}, **attributes)

    def with_dead_letters(self, **attributes):
        dead = self.queue(statuses=False, fifo=attributes.get("fifo", False))
        return self.queue(RedrivePolicy=dead.takes_dead_letters(5), **attributes), dead

    def run(self, verb, source, target=None, name=None, **query):
        """Return the counts. ``name`` selects tasks by their name."""
        query |= {"attributes": name and json.dumps({"shadowq.name": [name]})}
        self.service.wait(0.2)
        if verb == "replay":
            query = {"source": source.name, "into": target.name, "waiting": 1} | query
            start, *_, counts = self.service.admin("POST", "replay", **query)
            counts = start | counts | {"done": counts["messages"]}
        else:
            query = {"queue": source.name, "act": verb, "to": target and target.name, "job": "job", "bodies": 1} | query
            counts, cursor = dict.fromkeys(("done", "expired", "in_flight"), 0), "0"
            while cursor:
                (step,) = self.service.admin("POST", "messages", cursor=cursor, **query)
                counts, cursor = {name: count + step[name] for name, count in counts.items()}, step["cursor"]
        self.service.wait(0.2)
        return counts

    def work(self, queue, *, fails=False):
        """Return the bodies of each receive, until there are none. The consumer ends all that it gets."""
        rounds = []
        while messages := queue.receive():
            rounds.append(bodies(messages))
            for one in messages:
                handle = f'fail:{one["ReceiptHandle"]}#{{"error": "no"}}' if fails else one["ReceiptHandle"]
                queue.delete({"ReceiptHandle": handle})
            self.service.wait(0.2)
        return rounds


@pytest.fixture
def you():
    with virtual_world(0) as loop, Service(loop, small=False) as service:
        yield Operator(service)


@pytest.mark.parametrize("verb", MOVERS)
def test_due_time_deadline_and_unique_key_hold(you, verb):
    source, target = you.queue(), you.queue(statuses=False)
    source.send("later", delay_seconds=2 * HOUR_S)
    you.send_message(QueueUrl=source.url, MessageBody="plain", DelaySeconds=900)
    source.send("offer", delay_seconds=60, expires_at=int(you.service.now()) + 600)
    source.send("once", unique_key="k")
    assert you.run(verb, source, target)["done"] == 4
    target.send("duplicate", unique_key="k")
    assert you.work(target) == [["once"]]
    you.service.wait(HOUR_S)
    assert you.work(target) == [["plain"]]
    you.service.wait(HOUR_S)
    assert you.work(target) == [["later"]]


@pytest.mark.parametrize("verb", MOVERS)
def test_a_workflow_keeps_its_order_and_needs_statuses(you, verb, monkeypatch):
    monkeypatch.setattr(browser, "MESSAGES_PER_ACCEPT_MAX", 1)
    source, plain, target = you.queue(), you.queue(statuses=False), you.queue()
    source.send("charge", name="charge")
    source.send("mail", after=source.send("ship", after="charge"))
    with pytest.raises(RefusedError, match=f"StatusRetentionSeconds. To {verb} anyway, add --without dependencies"):
        you.run(verb, source, plain)
    assert (you.work(plain), you.run(verb, source, target)["done"]) == ([], 3)
    assert you.work(target) == [["charge"], ["ship"], ["mail"]]


@pytest.mark.parametrize("body", ["charge", "ship"])
def test_a_move_does_not_split_a_workflow(you, body):
    source, target = you.queue(), you.queue()
    source.send("ship", name="ship", after=source.send("charge", name="charge"))
    with pytest.raises(RefusedError, match=r"would separate the task .* --without dependencies"):
        you.run("move", source, target, name=body)
    assert you.run("move", source, target, name=body, without="dependencies")["done"] == 1
    assert (you.work(target), you.work(source)) == ([[body]], [["charge"]] * (body == "ship"))


def test_a_dependency_that_is_moved_away_and_back_releases_its_dependents(you):
    (queue, _), other = you.with_dead_letters(), you.queue()
    queue.send("charge", name="charge")
    queue.send("ship", after="charge")
    you.run("move", queue, other, name="charge", without="dependencies")
    queue.send("mail", after="charge")
    you.run("move", other, queue)
    assert you.work(queue) == [["charge"], ["ship", "mail"]]


def test_a_workflow_with_an_undone_task_is_moved_away_and_back(you, monkeypatch):
    monkeypatch.setattr(browser, "MESSAGES_PER_ACCEPT_MAX", 1)
    queue, other = you.queue(), you.queue()
    queue.send("charge", name="charge")
    queue.send("ship", after="charge")
    queue.delete(*queue.receive())
    you.service.wait(0.2)
    you.service.admin("POST", "undo", queue=queue.name, since_ms=1)
    you.run("move", queue, other)
    you.run("move", other, queue, rate=5)
    assert you.work(queue) == [["charge"], ["ship"]]


def test_a_move_does_not_leave_a_running_dependency_behind(you):
    source, target = you.queue(), you.queue()
    source.send("ship", after=source.send("charge"))
    source.receive()
    with pytest.raises(RefusedError, match="That dependency is in flight"):
        you.run("move", source, target)


def test_a_fifo_group_is_split_only_by_consent(you):
    (source, dead), target = you.with_dead_letters(fifo=True), you.queue(fifo=True)
    for body in "abc":
        source.send(body, "g", name=body)
    with pytest.raises(RefusedError, match=r"a part of the group 'g'.* --without order"):
        you.run("move", source, target, name="a")
    you.work(source, fails=True)
    with pytest.raises(RefusedError, match="To redrive anyway, add --without order"):
        you.run("redrive", dead, name="b")
    assert [
        you.run("redrive", dead, name="a")["done"],
        you.run("redrive", dead, name="c", without="order")["done"],
    ] == [1, 1]
    assert you.work(source) == [["a", "c"]]


@pytest.mark.parametrize("verb", [*MOVERS, "redrive"])
def test_an_overdue_task_runs_only_by_consent(you, verb):
    source, dead = you.with_dead_letters()
    source.send("offer", expires_at=int(you.service.now()) + 60)
    you.service.wait(HOUR_S)
    target = None if verb == "redrive" else you.queue()
    queues = source if verb == "replay" else dead, target
    counts = you.run(verb, *queues)
    assert (counts["done"], counts["expired"], you.work(target or source)) == (0, 1, [])
    assert (you.run(verb, *queues, without="deadline")["done"], you.work(target or source)) == (1, [["offer"]])


def test_a_message_move_task_keeps_deadlines_and_tasks_wait_for_their_key(you):
    source, dead = you.with_dead_letters()
    source.send("offer", expires_at=int(you.service.now()) + 60)
    source.send("old", unique_key="k")
    you.work(source, fails=True)
    source.send("new", unique_key="k")
    you.service.wait(HOUR_S)
    you.start_message_move_task(SourceArn=dead.get("QueueArn"))
    for _ in range(4):
        you.service.wait(0.3)
    you.service.restart(checkpoint=True)
    (new,) = source.receive()
    source.delete(new)
    source.send("duplicate", unique_key="k")
    assert (new["Body"], you.work(source), you.work(dead)) == ("new", [["old"]], [["offer"]])


def test_a_fifo_queue_delivers_one_holder_of_a_key_at_a_time(you):
    source, target = you.queue(fifo=True), you.queue(fifo=True)
    source.send("replayed", "g", unique_key="shadowq.exclusive:k")
    target.send("holder", "g", unique_key="shadowq.exclusive:k")
    you.run("replay", source, target)
    assert you.work(target) == [["holder"], ["replayed"]]


@pytest.mark.parametrize("verb", MOVERS)
def test_no_body_leaves_its_regions_without_consent(you, verb):
    source, target = you.queue(AllowedRegions=REGION), you.queue()
    source.send("diagnosis")
    with pytest.raises(RefusedError, match=r"AllowedRegions.* --without regions"):
        you.run(verb, source, target)
    assert you.work(target) == []
    assert you.run(verb, source, target, without="regions")["done"] == 1


def test_a_message_move_task_stays_within_the_regions(you):
    dead, elsewhere = you.queue(AllowedRegions=REGION), you.queue()
    you.queue(AllowedRegions=REGION, RedrivePolicy=dead.takes_dead_letters())
    with pytest.raises(RefusedError, match="AllowedExports"):
        you.start_message_move_task(SourceArn=dead.get("QueueArn"), DestinationArn=elsewhere.get("QueueArn"))


@pytest.mark.parametrize("statuses", [False, True])
def test_a_send_is_replayed_once_and_by_its_last_fate(you, statuses):
    (source, dead), target = you.with_dead_letters(statuses=statuses), you.queue()
    source.send("again", name="again")
    source.send("cancelled", name="cancelled")
    for _ in range(2):
        you.work(source, fails=True)
        you.run("redrive", dead)
    source.cancel("cancelled")
    you.work(source)
    counts = you.run("replay", source, target)
    assert (counts["done"], counts["cancelled"], you.work(target)) == (1, 1, [["again"]])
    assert counts["since_ms"] < counts["until_ms"] <= 1000 * you.service.now()


def test_a_replay_leaves_out_a_step_whose_dependency_is_not_done(you):
    (source, _), target = you.with_dead_letters(), you.queue()
    done = source.send("paid")
    you.work(source)
    source.send("step of a failure", name="step", after=source.send("declined"))
    you.work(source, fails=True)
    source.send("step of a success", name="step", after=done)
    counts = you.run("replay", source, target, name="step")
    assert (counts["blocked"], you.work(target)) == (1, [["step of a success"]])


def test_a_resumed_replay_knows_the_dependencies_of_its_first_part(you):
    source, target = you.queue(), you.queue()
    parent = source.send("charge")
    first = you.run("replay", source, target)
    source.send("ship", after=parent)
    you.work(source)
    you.run("replay", source, target, id=first["id"], **{"from": first["next"]})
    assert you.work(target) == [["charge"], ["ship"]]


def test_a_check_that_takes_too_long_refuses_only_what_may_break(you, monkeypatch):
    monkeypatch.setattr(move_checks, "CHECK_SECONDS_MAX", 0)
    source, target = you.queue(), you.queue()
    source.send("ship", name="ship", after=source.send("charge"))
    with pytest.raises(RefusedError, match="too long to check"):
        you.run("move", source, target, name="ship")
    with pytest.raises(RefusedError, match="Set its StatusRetentionSeconds"):
        you.run("move", source, you.queue(statuses=False))
    assert (you.run("move", source, target)["done"], you.work(target)) == (2, [["charge"], ["ship"]])


@pytest.fixture
def upgrading(monkeypatch):
    monkeypatch.setattr("tests.simulation.moves.service.NEWEST", 6)
    with virtual_world(0) as loop, Service(loop, small=False) as service:
        yield Operator(service)


@pytest.mark.parametrize(("option", "lost"), [("delay_seconds", "delay"), ("expires_at", "deadline")])
def test_before_the_upgrade_a_move_refuses_what_it_cannot_check_in_time(upgrading, monkeypatch, option, lost):
    monkeypatch.setattr(move_checks, "CHECK_SECONDS_MAX", 0)
    you = upgrading
    source, target = you.queue(), you.queue()
    source.send("task", **{option: HOUR_S + int(you.service.now()) * (option == "expires_at")})
    with pytest.raises(RefusedError, match=f"lose their {lost} until you run shadowq upgrade --finish"):
        you.run("move", source, target)


def test_before_the_upgrade_a_move_refuses_what_it_would_lose(upgrading):
    you = upgrading
    source, target = you.queue(), you.queue()
    source.send("later", name="later", delay_seconds=HOUR_S)
    source.send("offer", name="offer", expires_at=int(you.service.now()) + HOUR_S)
    source.send("step", name="step", after="later")
    for name in "later", "offer", "step":
        with pytest.raises(RefusedError, match=r"shadowq upgrade --finish|would separate"):
            you.run("move", source, target, name=name)
    assert you.run("move", source, target, name="offer", without="deadline")["done"] == 1
    assert (you.run("copy", source, target)["done"], you.work(target)) == (2, [["offer"]])


@pytest.mark.parametrize("verb", ["copy", "move", "redrive"])
@pytest.mark.parametrize("key", ["k", "shadowq.exclusive:k"])
def test_before_the_upgrade_a_unique_key_holds_or_needs_consent(upgrading, verb, key):
    you = upgrading
    (queue, dead), target = you.with_dead_letters(), None if verb == "redrive" else you.queue()
    queue.send("once", unique_key=key)
    if verb == "redrive":
        you.work(queue, fails=True)
    source, is_lost = dead if verb == "redrive" else queue, key == "k" and verb != "copy"
    if is_lost:
        with pytest.raises(RefusedError, match=f"upgrade --finish. To {verb} anyway, add --without unique-key"):
            you.run(verb, source, target)
    assert you.run(verb, source, target, without="unique-key" if is_lost else None)["done"] == 1
    (target or queue).send("twice", unique_key=key)
    assert you.work(target or queue) == [["once", *["twice"] * is_lost]]


def test_before_the_upgrade_celerys_key_needs_no_consent(upgrading):
    source = upgrading.queue()
    source.send("task", unique_key="shadowq.any-shard:1")
    assert upgrading.run("move", source, upgrading.queue())["done"] == 1


def test_before_the_upgrade_a_long_queue_needs_consent_for_its_keys(upgrading, monkeypatch):
    monkeypatch.setattr(move_checks, "CHECK_SECONDS_MAX", 0)
    source, target = upgrading.queue(), upgrading.queue()
    source.send("once", unique_key="k")
    with pytest.raises(RefusedError, match=r"too long.* --without unique-key"):
        upgrading.run("move", source, target, without="deadline")
    assert upgrading.run("move", source, target, without="deadline,unique-key")["done"] == 1


def test_before_the_upgrade_an_evicted_task_is_not_redriven_early(upgrading):
    queue, dead = upgrading.with_dead_letters(MaxMessagesPerShard=10, OnFull="dead-letter")
    for _ in range(11):
        queue.send("later", delay_until=int(upgrading.service.now()) + HOUR_S)
    with pytest.raises(RefusedError, match="lose their delay until you run shadowq upgrade --finish"):
        upgrading.run("redrive", dead)
    upgrading.service.wait(HOUR_S)
    upgrading.work(queue)
    assert (upgrading.run("redrive", dead)["done"], upgrading.work(queue)) == (1, [["later"]])


def celery_task(name, expires_s):
    headers = {"task": name, "id": name, "expires": datetime.fromtimestamp(expires_s, UTC).isoformat()}
    return json.dumps({"body": "", "headers": headers, "properties": {}})


@pytest.mark.parametrize("verb", ["undo", "replay", "copy", "move", "redrive"])
def test_a_celery_task_past_its_expires_needs_consent(you, verb):
    (queue, dead), other, since_ms = you.with_dead_letters(), you.queue(), int(1000 * you.service.now())
    for name, seconds in ("late", 60), ("timely", HOUR_S):
        queue.send(celery_task(name, you.service.now() + seconds), priority=1)
    if verb in ("undo", "redrive"):
        you.work(queue, fails=verb == "redrive")
    you.service.wait(120)
    source, target = (dead, None) if verb == "redrive" else (queue, other)

    def run(**query):
        if verb == "undo":
            counts = you.service.admin("POST", "undo", queue=queue.name, since_ms=since_ms, **query)[-1]
        else:
            counts = you.run(verb, source, target, **query)
        arrived = you.work(queue if verb in ("undo", "redrive") else other)
        return counts["expired"], [json.loads(body)["headers"] for some in arrived for body in some]

    expired, (timely,) = run()
    assert (expired, timely["task"], bool(timely["expires"])) == (1, "timely", True)
    expired, (late, *_) = run(without="deadline", **{"job": "other"} if verb == "copy" else {})
    assert (expired, late["task"]) == (0, "late")
    assert late["expires"] is None or verb not in ("undo", "replay"), "a worker lifts it only for the other moves"


def test_a_copy_takes_a_dependent_only_with_its_dependency(you):
    source, target = you.queue(), you.queue()
    source.send("charge", name="charge")
    source.send("ship", name="ship", after="charge")
    with pytest.raises(RefusedError, match=r"would separate.*--without dependencies"):
        you.run("copy", source, target, name="ship")
    assert you.run("copy", source, you.queue(), name="charge")["done"] == 1
    source.receive()
    assert (you.run("copy", source, target)["done"], you.work(target)) == (2, [["charge"], ["ship"]])


def test_an_erasure_reaches_the_automatic_dead_letter_queue_and_names_the_other_queues(you):
    (queue, dead), (plain, its_own) = you.with_dead_letters(), you.with_dead_letters()
    results = you.queue(ProtectLike=queue.name)
    you.set_queue_attributes(QueueUrl=dead.url, Attributes={"ProtectLike": queue.name})
    for source, target, is_erased in (queue, dead, True), (plain, its_own, False):
        source.send("payroll", priority=1)
        assert (you.work(source, fails=True), you.work(target)) == ([["payroll"]], [["payroll"]])
        (answer,) = you.service.admin("POST", "history/erase", queue=source.name)
        you.service.wait(1)
        log = you.service.admin("GET", "log", queue=target.name, bodies=1, partial=1)
        assert ("payroll" not in str(log)) is is_erased
        wanted = ([dead.name], [results.name]) if is_erased else ([], [its_own.name])
        assert (answer["also_erased"], answer["not_erased"]) == wanted


@pytest.mark.parametrize("ending", ["erasure", "retention"])
@pytest.mark.parametrize("fails", [False, True])
def test_without_history_djangos_arguments_last_as_long_as_their_status(you, ending, fails):
    queue, _ = you.with_dead_letters(HistorySeconds=0)
    call = Call("id", "pay", ["payroll"], {}, "default", 0, None, 0)
    queue.send(call.body(), name="task", first_progress=call.progress())
    you.work(queue, fails=fails)
    assert "payroll" in queue.status("task")["progress"]
    if ending == "erasure":
        you.service.admin("POST", "history/erase", queue=queue.name)
    else:
        you.service.wait(24 * HOUR_S * (14 if fails else 1) + 60)
    status = queue.status("task")
    assert status["state"] == ("dead-lettered" if fails and ending == "erasure" else "unknown")
    assert "payroll" not in str(status)


def test_an_inherited_history_takes_the_bodies_that_have_left_but_no_dead_letter(you):
    queue, dead = you.with_dead_letters()
    for body in "handled", "waiting":
        queue.send(body, priority=1)
    you.work(queue, fails=True)
    dead.delete(*dead.receive(1))
    you.service.admin("POST", "history", queue=queue.name, seconds=0)
    dead.set(ProtectLike=queue.name)
    you.service.wait(1)
    assert "handled" not in str(you.service.admin("GET", "log", queue=dead.name, bodies=1, partial=1))
    assert (you.run("redrive", dead)["done"], you.work(queue)) == (1, [["waiting"]])
