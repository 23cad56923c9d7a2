"""What nodes and managers of a virtual cluster share: a clock, lives, pauses, and the order in which inputs arrive.

Model: every timer and every input is for one life of the process. After a crash, those of the former life are dropped.
While the process is paused (as by SIGSTOP) all of them wait, and it finds them at once when it goes on.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from shadowq.now import Now
from tests.simulation.cluster.environment import Environment
from tests.simulation.cluster.loop import MS

EPOCH_MS = 1_800_000_000_000
"""Unix time at the beginning of every run."""

Waiting = tuple[bool, Callable[..., Any], tuple[Any, ...]]
"""(whether it is a timer, action, its arguments)."""


class Clock:
    """``offset_ms``: how far Unix time is off. ``rate``: how fast both clocks run."""

    def __init__(self) -> None:
        self.offset_ms = 0
        self.rate = 1.0
        self.boot_ms = 0
        self.stood_ms = 0
        """How long the monotonic clock has stood still in this life."""


class Process:
    def __init__(self, env: Environment, name: str, region: str) -> None:
        self.env = env
        self.name = name
        self.region = region
        self.clock = Clock()
        self.alive = False
        self.paused = False
        self.life_number = 0
        self._waiting: list[Waiting] = []

    # --- time

    def now(self) -> Now:
        passed_ms = int(self.env.loop.now_us * self.clock.rate / MS)
        return Now(self.clock.boot_ms + passed_ms, EPOCH_MS + self.clock.offset_ms + passed_ms)

    # --- inputs

    def timer(self, delay_us: float, action: Callable[..., Any], *args: Any) -> None:
        """A timer of this life."""
        self.env.loop.later(delay_us, self.reach, self.life_number, True, action, args)

    def input(self, delay_us: float, action: Callable[..., Any], *args: Any) -> None:
        """Something from outside that will reach this life."""
        self.env.loop.later(delay_us, self.reach, self.life_number, False, action, args)

    def input_now(self, action: Callable[..., Any], *args: Any) -> None:
        self.reach(self.life_number, False, action, args)

    def for_this_life(self, action: Callable[..., Any], *args: Any) -> Callable[[], None]:
        """Returns the action as an input that is dropped if the process starts again before it arrives."""
        return partial(self.reach, self.life_number, False, action, args)

    def reach(self, life_number: int, timer: bool, action: Callable[..., Any], args: tuple[Any, ...]) -> None:
        if life_number != self.life_number or not self.alive:
            return
        if self.paused:
            self._waiting.append((timer, action, args))
        else:
            action(*args)

    # --- lives

    def begin_life(self) -> None:
        assert not self.alive
        self.life_number += 1
        self.alive = True
        self.paused = False
        self.clock.boot_ms, self.clock.stood_ms = self.env.boot_ms(), 0

    def end_life(self) -> None:
        assert self.alive
        self.alive = False
        self.paused = False
        self._waiting = []

    def pause(self) -> None:
        self.paused = True

    def resume(self) -> None:
        if not self.alive or not self.paused:
            return
        self.paused = False
        waiting, self._waiting = self.env.order_after_pause(self, self._waiting), []
        life_number = self.life_number
        for timer, action, args in waiting:
            self.reach(life_number, timer, action, args)

    # --- nodes and managers say what they do

    def start(self) -> None:
        """Begins a life."""
        raise NotImplementedError

    def accepted(self, link: Any, first: Any) -> None:
        """Another process has dialled this one. ``first``: its first message."""
        raise NotImplementedError

    def received(self, link: Any, messages: list[Any]) -> None:
        raise NotImplementedError

    def disconnected(self, link: Any) -> None:
        raise NotImplementedError
