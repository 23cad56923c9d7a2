"""Draws an example from a seed, runs it, and shrinks it if it breaks a promise.

Model: each example draws its own weights for steps and options, most of them 0, so that rare pairs of features meet
often. A step is plain data, and the same setup and steps give the same run.
"""

import gc
import inspect
import logging
import random
from collections import Counter
from dataclasses import dataclass, field, fields, replace
from typing import NamedTuple

from tests.simulation.moves import clients, operators, protection
from tests.simulation.moves.model import BrokenPromiseError
from tests.simulation.moves.service import CrashError, RefusedError, Service
from tests.simulation.moves.virtual_time import virtual_world
from tests.simulation.moves.world import Setup, World

STEPS_MIN, STEPS_MAX = 15, 45
DRAIN_ROUNDS_MAX = 200
ALWAYS = {clients.send: 8, clients.receive: 7}
SOMETIMES = {
    clients.publish: 2,
    clients.finish: 2,
    clients.cancel: 1,
    clients.statuses: 2,
    clients.wait: 2,
    clients.restart: 1,
    operators.undo: 4,
    operators.replay: 3,
    operators.move: 2,
    operators.copy: 2,
    operators.redrive: 3,
    operators.move_task: 1,
    operators.delete: 1,
    operators.release: 0.5,
    operators.purge: 0.7,
    operators.pause: 1,
    protection.confine: 0.7,
    protection.deny: 0.3,
    protection.pry: 0.3,
    protection.shorten_history: 0.3,
    protection.erase: 0.5,
    protection.read_history: 1,
}
ACTIONS = {action.__name__: action for action in (*ALWAYS, *SOMETIMES)}
QUEUE_ARGUMENTS = ("queue", "into")


class Step(NamedTuple):
    """A send's body is "m" and its step's ``number``. The arguments ``since`` and ``until`` are such numbers."""

    number: int
    action: str
    arguments: dict

    def __str__(self):
        return f"{self.number:3} {self.action} " + " ".join(f"{name}={one}" for name, one in self.arguments.items())


@dataclass
class Example:
    """``kind`` is "" unless it has broken a promise."""

    seed: int
    setup: Setup
    steps: list[Step] = field(default_factory=list)
    kind: str = ""
    failure: str = ""
    reached: Counter = field(default_factory=Counter)

    def __str__(self):
        unusual = {one.name: value for one in fields(Setup) if (value := getattr(self.setup, one.name)) != one.default}
        return "\n".join(
            [f"seed {self.seed}: {self.failure or 'passed'}", f"    setup {unusual}", *map(str, self.steps)]
        )


class Dice:
    """Draws the steps of one example. It looks at the model, so that most steps find something to do."""

    def __init__(self, seed):
        self._random = chance = random.Random(seed)
        self._odds = {}
        self._weights = ALWAYS | {action: one for action, one in SOMETIMES.items() if chance.random() < 0.5}
        self._endings = ["succeed", *chance.sample(["succeed", "swallow", "fail", "fail", "give back", "hold"], 3)]

        def both(odds):
            return chance.random() < odds, chance.random() < odds

        self.setup = Setup(
            fifo=chance.random() < 0.4,
            dead_letters=tuple(chance.choices(["", "own", "automatic"], k=2)),
            statuses=both(0.85),
            delays=both(0.08),
            confined=both(0.12),
            denies=chance.random() < 0.2,
            short_history=chance.random() < 0.1,
            topic=clients.publish in self._weights,
            small_limits=chance.random() < 0.4,
        )

    def _uses(self, feature, odds=0.4):
        """Half of the examples never use it."""
        if feature not in self._odds:
            self._odds[feature] = odds * (self._random.random() < 0.5)
        return self._random.random() < self._odds[feature]

    def _some(self, odds=0.4, **choices):
        return {name: self._random.choice(values) for name, values in choices.items() if self._uses(name, odds)}

    def steps(self, world):
        for number in range(1, self._random.randint(STEPS_MIN, STEPS_MAX) + 1):
            (action,) = self._random.choices(list(self._weights), list(self._weights.values()))
            yield Step(number, action.__name__, self._arguments(world, number, action.__name__))

    def _queue(self, world, action):
        """Prefer the queues in which the action has work."""
        weights = {}
        for name, queue in world.queues.items():
            is_dead, stays = queue not in world.working, [one for one in world.stays if one.queue is queue]
            if action in ("send", "redrive", "move_task"):
                weights[name] = (is_dead != (action == "send")) * (1 + 3 * (name.startswith("orders")))
            else:
                has_work = any(
                    bool(one.end) == (action in ("undo", "replay", "erase", "read_history")) for one in stays
                )
                weights[name] = (0.05 + has_work) * (0.25 if is_dead else 1)
        return self._random.choices(list(weights), [one + 1e-9 for one in weights.values()])[0]

    def _arguments(self, world, number, action):
        chance, name = self._random, self._queue(world, action)
        queue, target = {"queue": name}, {"into": "orders" if name == "other" or chance.random() < 0.1 else "other"}
        bodies = [one.send.body for one in world.live(world.queues[name])] or ["m0"]
        groups = ["a", "a", "b"]
        group = {"group": chance.choice(groups)} if self.setup.fifo else self._some(group=groups)
        sends = [f"m{one}" for one in range(1, number + 1) if any(s.send.body == f"m{one}" for s in world.stays)] or [
            "m0"
        ]
        manner = self._some(0.6, consent=[True], dry_run=[True]) | self._some(0.2, hang_up=[True])
        times = self._some(since=range(1, number + 1)) | self._some(0.2, until=range(1, number + 1))
        history = manner | times | self._some(0.8, partial=[True]) | self._some(0.2, body=sends, only_group=groups)
        chosen = self._some(0.6, body=bodies) | self._some(0.2, only_group=groups)
        if action == "send":
            return queue | group | self._options(sends)
        return {
            "publish": group | self._some(row=[True]),
            "receive": queue | {"most": chance.choice([1, 1, 2, 10]), "then": chance.choice(self._endings)},
            "finish": queue | {"body": chance.choice(bodies), "then": chance.choice(self._endings)},
            "cancel": queue | {"body": chance.choice(bodies)},
            "wait": {"units": chance.choice([1, 1, 2])},
            "restart": {"checkpoint": chance.random() < 0.8},
            "undo": queue | history | self._some(0.7, again=[True]),
            "replay": queue | target | history | self._some(waiting=[True]) | self._some(0.5, of_topic=[True]),
            "move": queue | target | manner | chosen,
            "copy": queue | target | manner | chosen,
            "redrive": queue | manner | chosen,
            "move_task": queue | self._some(into=["orders", "other"]),
            "delete": queue | chosen,
            "release": queue | chosen,
            "pause": queue | {"on": not world.queues[name].paused},
            "confine": queue | {"on": not world.queues[name].regions},
            "deny": queue | {"on": not world.queues[name].denies},
        }.get(action, queue)

    def _options(self, sends):
        exclusive, recent = ["shadowq.exclusive:k"], sends[-4:]
        options = self._some(name=["job", "job", f"job{len(sends)}"], by_name=[True], replies=[True], row=[True])
        options |= self._some(
            0.3, deadline=[1, 2, 3], key=exclusive if self.setup.fifo else ["k", "k", "l", *exclusive]
        )
        options |= self._some(progress=["begun"], estimate_s=[7])
        options |= self._some(0.6, after=[(self._random.choice(recent),), (sends[-1],), tuple(recent[-2:])])
        if not self.setup.fifo:
            options |= self._some(0.3, priority=[1, 4, 5], due=["delay", "until", "DelaySeconds"])
        return options


def prepare_process():
    logging.disable(logging.WARNING)
    gc.freeze()
    gc.set_threshold(100_000)


def run_seed(seed):
    dice = Dice(seed)
    return _run(Example(seed, dice.setup), dice.steps)


def run_steps(seed, setup, steps):
    return _run(Example(seed, setup), lambda world: steps)


def _run(example, steps_for):
    with virtual_world(example.seed) as loop, Service(loop, small=example.setup.small_limits) as service:
        try:
            world = World(service, example.setup)
            example.reached = world.reached
            for step in steps_for(world):
                example.steps.append(step)
                _take(world, step)
            _drain(world)
        except BrokenPromiseError as error:
            example.kind, example.failure = error.kind, str(error)
        except (CrashError, RefusedError) as error:
            example.kind = f"{type(error).__name__} ({example.steps[-1].action if example.steps else 'setup'})"
            example.failure = f"{example.kind}: {error}"
    return example


def _take(world, step):
    queues = {name: world.queues.get(step.arguments[name]) for name in QUEUE_ARGUMENTS if name in step.arguments}
    world.began_s[step.number] = world.now()
    world.service.wait(0.005)
    if None not in queues.values():
        world.reached[f"step: {step.action}"] += 1
        ACTIONS[step.action](world, step.number, **step.arguments | queues)


def _drain(world):
    """Good consumers get all that can run, before and after the longest delay."""
    for queue in world.working:
        if queue.paused:
            operators.pause(world, 0, queue, on=False)
    for units in (0, 2):
        if units and any(map(world.live, world.working)):
            clients.wait(world, 0, units=units)
        for queue in world.working:
            for _ in range(DRAIN_ROUNDS_MAX):
                if not (live := world.live(queue)):
                    break
                if not clients.receive(world, 0, queue, most=10, then="succeed") and world.live(queue) == live:
                    break
    for queue in world.working:
        world.check_leftovers(queue)
        clients.statuses(world, 0, queue)


def shrink(example):
    """Return an example that breaks the same promise, and from which no step, argument or setting can be taken."""
    best, is_shorter = example, True
    while is_shorter:
        is_shorter, place = False, 0
        while place < len(candidates := list(_simpler(best))):
            if (tried := run_steps(best.seed, *candidates[place])).kind == best.kind:
                best, is_shorter = tried, True
            else:
                place += 1
    return best


def _is_needed(action, argument, setup):
    parameter = inspect.signature(ACTIONS[action]).parameters.get(argument)
    return (argument == "group" and setup.fifo) or (parameter is not None and parameter.default is parameter.empty)


def _simpler(example):
    setup, steps = example.setup, example.steps
    for length in (4, 1):
        for start in range(0, len(steps), length):
            yield setup, steps[:start] + steps[start + length :]
    for place, step in enumerate(steps):
        for name in (one for one in step.arguments if not _is_needed(step.action, one, setup)):
            arguments = {other: value for other, value in step.arguments.items() if other != name}
            yield setup, [*steps[:place], step._replace(arguments=arguments), *steps[place + 1 :]]
    for one in fields(Setup):
        if one.name != "fifo" and getattr(setup, one.name) != one.default:
            yield replace(setup, **{one.name: one.default}), steps
