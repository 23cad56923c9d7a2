"""Each mover does what the table of moves says, also where its code does not ask the table.

The expectations come from the table. A restore needs a real cluster, and so is in tests/integration/test_backup.py.
"""

import json
import time
from contextlib import suppress
from threading import Event
from types import SimpleNamespace

import pytest

from shadowq.contrib.queues import DUE, Delivery, Queues
from shadowq.protocol import moves
from shadowq.protocol.moves import TABLE, Move, Property, Rule
from shadowq_tools.bridge.sqs.remote_queue import RemoteQueue
from shadowq_tools.bridge.sqs.route import Route, Rules
from shadowq_tools.migration.plan import ATTRIBUTES_OF
from tests.integration.tasks.client import bodies
from tests.simulation.moves.service import REGION, RefusedError
from tests.simulation.moves.test_operator_moves import HOUR_S, you  # noqa: F401 - a fixture

ROUTES = [Move.BRIDGE, Move.MIGRATE]
MOVES = [move for move in Move if move is not Move.RESTORE]


class Trip:
    """Messages are sent to ``queue``. The move takes them from ``origin`` to ``target``."""

    def __init__(self, operator, move, *, fifo=False):
        self.you, self.move, self.fifo = operator, move, fifo
        self.queue, dead = operator.with_dead_letters(fifo=fifo)
        self.origin = dead if move is Move.REDRIVE else self.queue
        self.target = dead if move is Move.DEAD_LETTER else self.queue
        if move in (Move.REPLAY, Move.COPY, Move.MOVE, *ROUTES):
            self.target = operator.queue(fifo=fifo)

    def go(self):
        """Return the messages that the target then delivers."""
        match self.move:
            case Move.UNDO:
                self.you.work(self.queue)
                self.you.service.admin("POST", "undo", queue=self.queue.name, since_ms=1)
            case Move.REDRIVE:
                self.you.work(self.queue, fails=True)
                self.you.run("redrive", self.origin)
            case Move.DEAD_LETTER:
                (first,) = self.queue.receive(1)
                self.queue.delete({"ReceiptHandle": f'fail:{first["ReceiptHandle"]}#{{"error": "no"}}'})
            case Move.RETRY:
                self._retry(*self.queue.receive(1))
            case Move.BRIDGE | Move.MIGRATE:
                client = SimpleNamespace(call=self._call)
                old, new = (RemoteQueue(one.url, client) for one in (self.origin, self.target))
                route = Route(old, [new], ("out", "table", "q"), Rules(30, move=self.move), Event())
                route._deliver(route._receive(0))
            case _:
                self.you.run(self.move.value, self.origin, self.target)
        self.you.service.wait(2)
        return self.target.receive()

    def _retry(self, message):
        """A framework sends the task anew. It uses no FIFO queue, whose consumer gives the message back instead."""
        if self.fifo:
            return self.queue.keep(message, 0)
        attributes = {name: one["StringValue"] for name, one in message.get("MessageAttributes", {}).items()}
        known = self.queue.name, message["MessageId"], message["ReceiptHandle"], message["Body"]
        group = message["Attributes"].get("MessageGroupId", "")
        delivery = Delivery(*known, attributes | {DUE: str(time.time() + 1)}, 1, group, 0)
        return Queues(SimpleNamespace(call=self._call), {})._delayed_again(delivery)

    def _call(self, action, invocation=None, **parameters):
        return self.you.service.sqs(action, **parameters)


def keeps_group(operator, move):
    trip = Trip(operator, move)
    trip.queue.send("task", "acme")
    (arrived,) = trip.go()
    return arrived["Attributes"].get("MessageGroupId") == "acme"


def keeps_cancellation(operator, move):
    trip = Trip(operator, move)
    for name in "cancelled", "wanted":
        trip.queue.send(name, name=name)
    trip.queue.cancel("cancelled")
    return {("wanted",): True, ("cancelled", "wanted"): False}[tuple(sorted(bodies(trip.go())))]


def keeps_order(operator, move):
    """It is lost if a later message is delivered first, even by the queue that the first one has left."""
    trip = Trip(operator, move, fifo=True)
    for body in "abc":
        trip.queue.send(body, "g")
    arrived = bodies(trip.go())
    assert "a" in arrived
    return arrived == list("abc") or (arrived == ["a"] and not trip.queue.receive())


def keeps_outcome(operator, move):
    trip = Trip(operator, move)
    trip.queue.send("task", name="task")
    trip.queue.keep(*trip.queue.receive(), 0)
    (arrived,) = trip.go()
    return arrived["Attributes"]["ApproximateReceiveCount"] != "1"


def keeps_regions(operator, move):
    """A redrive meets other regions only if its queue was created anew."""
    trip = Trip(operator, move)
    if move is Move.REDRIVE:
        trip.origin.set(ProtectLike=trip.queue.name)
    elif move is not Move.DEAD_LETTER:
        trip.queue.set(RedrivePolicy="")
    try:
        trip.queue.set(AllowedRegions=REGION)
        trip.queue.send("task")
        if move is Move.REDRIVE:
            operator.work(trip.queue, fails=True)
            operator.delete_queue(QueueUrl=trip.queue.url)
            operator.service.wait(61)
            operator.queue(name=trip.queue.name)
        assert trip.go()
    except RefusedError as error:
        return "AllowedRegions" in str(error)
    with suppress(KeyError):
        return trip.target.get("AllowedRegions") == REGION
    return False


def keeps_protection(operator, move):
    trip = Trip(operator, move)
    deny = {"Effect": "Deny", "Principal": {"AWS": "arn:aws:iam::000000000000:user/intern"}, "Action": "sqs:*"}
    trip.origin.set(Policy=json.dumps({"Version": "2012-10-17", "Statement": [deny | {"Resource": "*"}]}))
    trip.queue.send("task")
    trip.target.keep(*trip.go(), 0)
    try:
        return not operator.service.sqs("ReceiveMessage", "intern", QueueUrl=trip.target.url)["Messages"]
    except RefusedError as error:
        return "AccessDenied" in str(error)


KEEPS = {
    Property.GROUP: keeps_group,
    Property.CANCELLATION: keeps_cancellation,
    Property.ORDER: keeps_order,
    Property.OUTCOME: keeps_outcome,
    Property.REGIONS: keeps_regions,
    Property.PROTECTION: keeps_protection,
}
CHECKED_AT_START = {(Property.REGIONS, Move.BRIDGE), *((one, Move.MIGRATE) for one in ATTRIBUTES_OF)}
"""The command asks the table about these before its route begins: see tests/integration/sqs_bridge/."""
CELLS = [(one, move) for one in KEEPS for move in MOVES if (one, move) not in CHECKED_AT_START]


def test_each_property_is_carried_by_the_table_or_observed_here():
    assert {*moves.OPTIONS, *KEEPS} == set(Property)
    assert {one for one, move in CHECKED_AT_START if move is Move.MIGRATE} == set(moves.guarded(Move.MIGRATE))
    assert {TABLE[one][move] for one, move in CHECKED_AT_START} == {Rule.GUARDED}


@pytest.mark.parametrize(("promise", "move"), CELLS, ids=lambda one: one.value)
def test_a_property_holds_exactly_where_the_table_says_so(you, promise, move):  # noqa: F811
    assert KEEPS[promise](you, move) == moves.holds(move, promise)


@pytest.mark.parametrize("move", [Move.MOVE, *ROUTES])
@pytest.mark.parametrize("promise", [Property.DUE_TIME, Property.DEPENDENCIES, Property.COMPLETION_EVENT])
def test_a_task_stays_exactly_where_the_table_says_so(you, promise, move):  # noqa: F811
    trip = Trip(you, move)
    options = {Property.DUE_TIME: {"delay_seconds": HOUR_S}, Property.COMPLETION_EVENT: {"reply_to": you.queue().name}}
    task = trip.queue.send("task", **options.get(promise, {"name": "task"}))
    if promise is Property.DEPENDENCIES:
        trip.queue.send("dependent", after=task)
    trip.go()
    assert (trip.queue.status(task)["state"] != "moved") == (TABLE[promise][move] is Rule.STAYS)
