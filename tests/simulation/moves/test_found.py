"""The shortest examples of faults that random examples have found. They stay the same when the dice change."""

import pytest

from tests.simulation.moves.examples import Step, run_steps
from tests.simulation.moves.world import Setup

ORDERS, OUT, BACK = {"queue": "orders"}, {"queue": "orders", "into": "other"}, {"queue": "other", "into": "orders"}
CHARGE, SHIP = ("send", ORDERS | {"group": "a"}), ("send", ORDERS | {"group": "a", "after": ("m1",)})
SWALLOW, FAIL = ("receive", ORDERS | {"then": "swallow"}), ("receive", ORDERS | {"then": "fail"})
UNDO, REDRIVE = ("undo", ORDERS), ("redrive", {"queue": "orders-dead"})
FOUND = {
    "a redriven task waits for an undone dependency": (
        Setup(dead_letters=("own", "")),
        [CHARGE, SHIP, SWALLOW, FAIL, UNDO, ("erase", ORDERS), ("restart", {}), REDRIVE],
    ),
    "a task that is moved back waits for an undone dependency": (
        Setup(),
        [CHARGE, SHIP, SWALLOW, ("move", OUT), UNDO, ("move", BACK)],
    ),
    "a task that is moved back ahead of its dependency is not dropped": (
        Setup(),
        [CHARGE, SHIP, SWALLOW, UNDO, ("move", OUT), ("move", BACK | {"hang_up": True})],
    ),
    "a second undo brings a FIFO task back behind its dependency": (
        Setup(fifo=True),
        [CHARGE, SWALLOW, SHIP, UNDO, SWALLOW, SWALLOW, ("undo", ORDERS | {"again": True})],
    ),
    "two copies of a task wait for an undone dependency": (
        Setup(),
        [CHARGE, SHIP, ("copy", OUT | {"body": "m2"}), ("move", BACK), SWALLOW, UNDO],
    ),
    "two copies of a FIFO workflow arrive whole": (
        Setup(fifo=True),
        [CHARGE, SHIP, ("copy", OUT), ("copy", OUT), ("copy", BACK)],
    ),
    "a replay takes no return of two copies for a send": (
        Setup(),
        [CHARGE, *[("copy", OUT)] * 2, ("move", BACK), ("move", OUT), ("replay", BACK | {"waiting": True})],
    ),
    "a message that two moves have renamed is replayed once": (
        Setup(statuses=(False, False)),
        [CHARGE, ("move", OUT), ("move", BACK), ("receive", ORDERS | {"then": "succeed"}), ("replay", OUT)],
    ),
    "an undo does not pass a handled FIFO message that is too late to return": (
        Setup(fifo=True),
        [
            CHARGE,
            ("send", ORDERS | {"group": "a", "deadline": 3}),
            ("receive", ORDERS | {"most": 2, "then": "succeed"}),
            ("wait", {"units": 3}),
            UNDO,
        ],
    ),
    "an undo does not pass a handled dependent that is too late to return": (
        Setup(),
        [CHARGE, ("send", SHIP[1] | {"deadline": 1}), SWALLOW, SWALLOW, ("wait", {"units": 2}), UNDO],
    ),
    "a history that was shortened just before a restart shows no old body": (
        Setup(),
        [
            CHARGE,
            CHARGE,
            SWALLOW,
            ("wait", {"units": 2}),
            ("shorten_history", ORDERS),
            ("restart", {}),
            ("read_history", ORDERS),
        ],
    ),
    "an undo does not pass a dependent in flight whose copy waits": (
        Setup(),
        [CHARGE, SHIP, SWALLOW, ("receive", ORDERS), ("copy", OUT), ("copy", BACK), UNDO],
    ),
    "a purged task does not come back without a dependency whose send was erased": (
        Setup(),
        [CHARGE, ("erase", ORDERS), SHIP, ("purge", ORDERS), ("undo", ORDERS | {"partial": True})],
    ),
    "an undo does not pass a handled FIFO message whose copy has come and gone": (
        Setup(fifo=True),
        [
            ("send", {"queue": "other", "group": "a"}),
            CHARGE,
            ("copy", BACK),
            ("receive", ORDERS | {"most": 2, "then": "succeed"}),
            ("move", BACK),
            ("move", OUT),
            UNDO,
        ],
    ),
    "a FIFO task comes back although a copy of its handled dependency waits behind it": (
        Setup(fifo=True),
        [CHARGE, ("copy", OUT), SHIP, SWALLOW, SWALLOW, ("copy", BACK), ("undo", ORDERS | {"body": "m3"})],
    ),
    "a copied task waits for its dependency although an earlier copy of that has run": (
        Setup(),
        [
            ("send", ORDERS),
            ("copy", OUT),
            ("receive", {"queue": "other", "then": "swallow"}),
            ("send", ORDERS | {"after": ("m1",), "priority": 5}),
            *[("copy", OUT)] * 2,
            ("copy", BACK),
        ],
    ),
}


@pytest.mark.parametrize("name", FOUND)
def test_found(name):
    setup, steps = FOUND[name]
    example = run_steps(1, setup, [Step(number, *one) for number, one in enumerate(steps, 1)])
    assert not example.kind, str(example)
    assert not example.reached["end: failed"] - steps.count(FAIL)


def test_the_copy_that_stands_in_for_an_undone_task_fails_with_its_dependency():
    other = {"queue": "other"}
    swallow = ("receive", other | {"then": "swallow"})
    steps = [CHARGE, SHIP, ("copy", OUT), swallow, SWALLOW, ("move", OUT), swallow, ("undo", other)]
    steps.append(("delete", other | {"body": "m1"}))
    example = run_steps(1, Setup(), [Step(number, *one) for number, one in enumerate(steps, 1)])
    assert (example.failure, example.reached["failure: dependency"]) == ("", 1), str(example)
