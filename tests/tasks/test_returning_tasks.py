"""A task that is moved or redriven is neither lost nor blocked for ever. The whole service runs on virtual time."""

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
