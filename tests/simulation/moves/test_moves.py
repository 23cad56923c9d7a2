"""The quick part of ``make moves``: fixed seeds keep every promise, and the model notices when a promise is broken."""

from collections import Counter

import pytest

from shadowq.protocol import moves
from tests.simulation.moves.examples import ACTIONS, Step, run_seed, run_steps, shrink
from tests.simulation.moves.world import Setup

SEEDS = range(1, 61)
WAYS = ("send", "row", "publish", "undo", "replay", "copy", "move", "redrive", "dead letter")


@pytest.mark.slow
def test_random_moves_keep_their_promises():
    reached = Counter()
    for seed in SEEDS:
        example = run_seed(seed)
        assert not example.kind, f"{shrink(example)}\nReplay: python -m tests.simulation.moves --seeds {seed}"
        reached += example.reached
    wanted = [f"step: {action}" for action in ACTIONS] + [f"delivery after: {way}" for way in WAYS]
    assert [name for name in wanted if not reached[name]] == []


def test_a_seed_gives_the_same_run_each_time():
    first, second = run_seed(1), run_seed(1)
    assert (first.steps, first.reached) == (second.steps, second.reached)


@pytest.mark.parametrize(
    ("lost", "options", "kind"),
    [
        ("delay_until_unix_ms", {"due": "until"}, "due time (copy)"),
        ("unique_key", {"key": "k"}, "unique key (copy)"),
        ("priority", {"priority": 1}, "priority (copy)"),
        ("first_progress", {"progress": "begun"}, "progress (copy)"),
    ],
)
def test_a_move_that_drops_an_option_is_found_and_shrunk(monkeypatch, lost, options, kind):
    monkeypatch.setattr(moves, "_left_behind", lambda *_: {lost: getattr(moves.NO_OPTIONS, lost)})
    steps = [
        Step(1, "send", {"queue": "orders", **options}),
        Step(2, "statuses", {"queue": "orders"}),
        Step(3, "copy", {"queue": "orders", "into": "other", "dry_run": True}),
        Step(4, "send", {"queue": "other", "key": "k"}),
        Step(5, "receive", {"queue": "other"}),
    ]
    shortest = shrink(run_steps(1, Setup(topic=True), steps))
    assert (shortest.kind, shortest.setup) == (kind, Setup())
    assert steps[1] not in shortest.steps
    assert Step(3, "copy", {"queue": "orders", "into": "other"}) in shortest.steps


ORDERS = {"queue": "orders"}
KEYED = ("send", ORDERS | {"key": "k"})
RARE_MOVES = {
    "due": [("send", ORDERS | {"due": "until"}), ("purge", ORDERS), ("undo", ORDERS)],
    "key": [KEYED, ("move", ORDERS | {"into": "other"}), KEYED, ("move", {"queue": "other", "into": "orders"})],
}


@pytest.mark.parametrize("name", RARE_MOVES)
def test_a_move_that_few_seeds_reach(name):
    """The model alone judges, so that a mutation can show that it does."""
    steps = [*RARE_MOVES[name], ("receive", ORDERS | {"most": 10, "then": "hold"})]
    example = run_steps(1, Setup(), [Step(number, *one) for number, one in enumerate(steps, 1)])
    assert not example.kind, example.failure
    assert example.reached["arrival: undo"] == 1 or example.reached["arrival: move"] == 2
