"""A task that is moved or redriven is neither lost nor blocked for ever. The whole service runs on virtual time."""

import json
from itertools import pairwise

import pytest

from distribution_manager.admin.operation_log import replayed_sends
from shadowq.protocol.tasks import ANY_SHARD_KEY_PREFIX, REDRIVEN
from tests.integration.tasks.client import attribute
from tests.simulation.moves.service import REGION, RefusedError, Service
from tests.simulation.moves.test_operator_moves import HOUR_S, Operator, celery_task
from tests.simulation.moves.virtual_time import virtual_world


@pytest.fixture
def you():
    with virtual_world(0) as loop, Service(loop, small=False) as service:
        yield Operator(service)


def test_a_task_comes_back_before_the_holder_of_its_key_that_waits_for_it(you):
    queue, dead = you.with_dead_letters()
    charge = queue.send("charge", name="charge", unique_key="k")
    you.work(queue, fails=True)
    queue.send("ship", name="ship", unique_key="k", after=charge)
    for name in "ship", "charge":
        you.run("redrive", dead, name=name)
    assert you.work(queue) == [["charge"], ["ship"]]


def test_a_task_that_waits_for_its_key_outlasts_the_retention_period(you):
    source, target = you.queue(), you.queue(MessageRetentionPeriod=HOUR_S)
    source.send("old", unique_key="k")
    target.send("new", unique_key="k", delay_seconds=3 * HOUR_S)
    you.run("move", source, target)
    you.service.wait(2 * HOUR_S)
    assert you.work(target) == []
    you.service.wait(HOUR_S)
    assert you.work(target) == [["new"], ["old"]]


@pytest.mark.parametrize("verb", ["undo", "replay"])
@pytest.mark.parametrize(("overdue", "back"), [("a", "b"), ("b", "a")])
def test_a_chain_with_an_overdue_step_comes_back_at_its_first_other_step(you, verb, overdue, back):
    source, target = you.queue(), you.queue()
    for before, name in pairwise(["", *"abc"]):
        body = {"body": name, "headers": {"task": "t", "id": name}, "properties": {"shadowq_follows": before}}
        source.send(json.dumps(body), **{"expires_at": int(you.service.now()) + 60} if name == overdue else {})
    you.work(source)
    you.service.wait(HOUR_S)
    if verb == "undo":
        you.service.admin("POST", "undo", queue=source.name, since_ms=1)
    else:
        you.run(verb, source, target)
    assert [json.loads(body)["body"] for some in you.work(source) + you.work(target) for body in some] == [back]


def test_an_undo_keeps_a_task_that_it_sends_ahead_of_its_cancelled_dependency(you):
    queue = you.queue()
    queue.send("ship", after=queue.send("charge"))
    queue.delete(*queue.receive())
    you.service.wait(0.2)
    you.service.admin("POST", "undo", queue=queue.name, since_ms=1)
    you.run("delete", queue)
    you.service.admin("POST", "undo", queue=queue.name, since_ms=1, again=1, operator_deletes=1, rate=5)
    assert you.work(queue) == [["charge"], ["ship"]]


def test_a_celery_task_that_is_moved_without_its_deadline_tells_its_worker(you):
    source, target = you.queue(), you.queue()
    source.send(celery_task("late", you.service.now() + 60), unique_key=f"{ANY_SHARD_KEY_PREFIX}late")
    you.service.wait(120)
    you.run("move", source, target, without="deadline")
    (message,) = you.receive_message(QueueUrl=target.url, MessageAttributeNames=[REDRIVEN])["Messages"]
    assert attribute(message, REDRIVEN) == "true"


def test_a_celery_task_that_is_copied_without_its_deadline_loses_it(you):
    source, target = you.queue(), you.queue()
    source.send(celery_task("late", you.service.now() + 60))
    you.service.wait(120)
    you.run("copy", source, target, without="deadline")
    assert json.loads(target.receive()[0]["Body"])["headers"]["expires"] is None


def test_a_replay_follows_only_messages_of_its_range_that_can_return(you, monkeypatch):
    monkeypatch.setattr(replayed_sends, "REFERENCES_MAX", 2)
    queue, other = you.queue(statuses=False, MessageRetentionPeriod=60), you.queue(statuses=False)
    for _ in range(3):
        queue.send("tick")
    you.service.wait(200)
    other.send("tick")
    you.run("move", other, queue)
    assert you.work(queue) == [["tick"]]
    until_ms = int(1000 * you.service.now())
    you.service.wait(1)
    for number in range(3):
        queue.send(f"later {number}")
    you.run("move", queue, other)
    assert you.run("replay", queue, you.queue(), until_ms=until_ms)["done"] == 4


@pytest.mark.parametrize("fifo", [False, True])
def test_an_erasure_spares_what_a_dead_letter_needs_to_run(you, fifo):
    queue, dead = you.with_dead_letters(fifo=fifo)
    queue.send("ship", group="g", after=queue.send("charge", group="g", name="charge"))
    queue.delete({"ReceiptHandle": f'fail:{queue.receive(1)[0]["ReceiptHandle"]}#{{"error": "no"}}'})
    you.run("redrive", dead, name="charge")
    assert you.work(queue) == [["charge"]]
    you.service.admin("POST", "history/erase", queue=queue.name)
    for _ in range(3):
        you.service.wait(100)
        assert not queue.receive()
    you.run("redrive", dead)
    assert you.work(queue) == [["ship"]]


@pytest.mark.parametrize("fifo", [False, True])
@pytest.mark.parametrize("verb", ["move", "copy"])
def test_a_dead_letter_does_not_leave_without_its_dependency(you, verb, fifo):
    (queue, dead), other = you.with_dead_letters(fifo=fifo), you.queue(fifo=fifo)
    queue.send("ship", "g", after=queue.send("charge", "g", name="charge", expires_at=int(you.service.now()) + 60))
    you.work(queue, fails=True)
    you.service.wait(HOUR_S)
    with pytest.raises(RefusedError, match=r"would not go along.* --without dependencies"):
        you.run(verb, dead, other)
    assert you.work(other) == []
    you.run(verb, dead, other, name="charge", without="deadline,order" if verb == "move" else "deadline", job="first")
    assert you.run(verb, dead, other)["done"] == 1
    assert you.work(other) == [["charge"], ["ship"]]


@pytest.mark.parametrize(("name", "has_destination"), [("payroll", False), ("payroll", True), ("other", True)])
def test_a_move_task_takes_no_dead_letter_of_a_deleted_queue_out_of_its_regions(you, name, has_destination):
    queue, dead = you.with_dead_letters(name="payroll")
    dead.set(ProtectLike=queue.name)
    queue.set(AllowedRegions=REGION)
    you.delete_queue(QueueUrl=queue.url)
    you.service.wait(61)
    anywhere = you.queue(name=name, RedrivePolicy=dead.takes_dead_letters())
    destination = {"DestinationArn": anywhere.get("QueueArn")} if has_destination else {}
    with pytest.raises(RefusedError, match="outside its AllowedRegions"):
        you.start_message_move_task(SourceArn=dead.get("QueueArn"), **destination)


def test_a_replay_tells_an_equal_message_from_one_that_returns_after_it(you):
    queue, other, target = you.queue(), you.queue(), you.queue()
    ids = [other.send("tick"), queue.send("tick")]
    you.run("move", queue, other)
    you.run("move", other, queue)
    you.run("replay", queue, target)
    assert sorted(one["MessageId"] for one in target.receive()) == sorted(ids)


def test_a_task_comes_back_before_the_holder_of_its_key_that_waits_for_it_through_another(you):
    queue, dead = you.with_dead_letters()
    ship = queue.send("ship", name="ship", after=queue.send("charge", unique_key="k"))
    you.work(queue, fails=True)
    you.run("redrive", dead, name="ship")
    queue.send("mail", after=ship, unique_key="k")
    you.run("redrive", dead)
    assert you.work(queue) == [["charge"], ["ship"], ["mail"]]


def test_a_dead_letter_that_failed_again_under_a_new_id_is_replayed_once(you):
    (queue, dead), other = you.with_dead_letters(statuses=False), you.queue()
    queue.send("tick")
    for _ in range(2):
        you.work(queue, fails=True)
        you.run("redrive", dead)
    you.work(queue)
    you.service.wait(60)
    queue.send("tick")
    you.work(queue, fails=True)
    assert you.run("replay", dead, other)["done"] == 2


def test_a_move_task_takes_no_fifo_workflow_to_a_queue_that_would_drop_its_steps(you):
    (queue, dead), other = you.with_dead_letters(fifo=True), you.queue(fifo=True)
    queue.send("ship", "g", after=queue.send("charge", "g", expires_at=int(you.service.now()) + 60))
    you.work(queue, fails=True)
    you.service.wait(HOUR_S)
    ends = {"SourceArn": dead.get("QueueArn"), "DestinationArn": other.get("QueueArn")}
    with pytest.raises(RefusedError, match="Give it a RedrivePolicy"):
        you.start_message_move_task(**ends)
    parked = you.queue(statuses=False, fifo=True)
    other.set(RedrivePolicy=parked.takes_dead_letters())
    you.start_message_move_task(**ends)
    for _ in range(20):
        you.service.wait(0.3)
    assert sorted(body for some in you.work(parked) for body in some) == ["charge", "ship"]
