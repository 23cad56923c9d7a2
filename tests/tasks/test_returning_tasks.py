"""A task that is moved or redriven is neither lost nor blocked for ever. The whole service runs on virtual time."""

import json
from itertools import pairwise

import pytest

from tests.moves.service import Service
from tests.moves.virtual_time import virtual_world
from tests.tasks.test_operator_moves import HOUR_S, Operator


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
