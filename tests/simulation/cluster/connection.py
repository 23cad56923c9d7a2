"""A connection between two processes, as both ends see it.

Model: an end that closes tells the other end. That learns of it after all messages that were sent before. Subclasses
decide how messages arrive.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from tests.simulation.cluster.process import Process

FIN = "FIN"


class End:
    __slots__ = ("heard_us", "life", "open", "process")

    def __init__(self, process: Process, *, is_open: bool) -> None:
        self.process = process
        self.life = process.life_number
        self.open = is_open
        self.heard_us = process.env.loop.now_us


class Connection:
    def __init__(self, number: int, dialler: Any, listener: Any) -> None:
        self.number = number
        self.dialler = dialler
        self.listener = listener
        self.ends = End(dialler, is_open=True), End(listener, is_open=False)
        self.welcomed = False
        """The listener has answered the first message."""

    def carry(self, source: Process, payload: Any) -> None:
        """Brings it to ``deliver`` at the other end."""
        raise NotImplementedError

    def end(self, process: Process) -> End:
        return self.ends[process is self.listener]

    def other(self, process: Process) -> Process:
        return self.ends[process is self.dialler].process

    # --- the beginning

    def accept(self, first: Any) -> None:
        """The listener has the dialler's first message."""
        if self.ends[0].open:
            self.ends[1].open = True
            self.ends[1].heard_us = self.listener.env.loop.now_us
            self.listener.accepted(self, first)

    def give_up_dialling(self, failed: Callable[[Any], None]) -> None:
        """Closes the connection if the listener has not answered yet."""
        if self.ends[0].open and not self.welcomed:
            self.shut(self.dialler)
            failed(self)

    # --- messages

    def send(self, sender: Process, payload: Any) -> None:
        if self.ends[sender is self.listener].open:
            self.carry(sender, payload)

    def deliver(self, target: Process, payload: Any) -> None:
        end = self.ends[target is self.listener]
        if end.open and end.life == target.life_number:
            end.heard_us = target.env.loop.now_us
            if payload is FIN:
                target.input_now(self.close_end, target)
            else:
                target.input_now(self.hand_over, target, payload)

    def hand_over(self, target: Process, payload: Any) -> None:
        if self.ends[target is self.listener].open:
            target.received(self, payload)

    # --- the end

    def close_end(self, process: Process) -> None:
        """A process learns that the connection is over, or gives it up: it sends and hears nothing more."""
        if self.ends[process is self.listener].open:
            self.shut(process)
            if process.alive:
                process.disconnected(self)

    def shut(self, process: Process) -> None:
        self.end(process).open = False
        self.carry(process, FIN)
