"""What clients have seen, and what follows from it.

Model: each client process appends JSON lines to a file of its own. Times are the machine's monotonic clock. Every
message has a body of its own, which begins with its queue's name and a space.
"""

from __future__ import annotations

import contextlib
import itertools
import json
import math
import statistics
import time
import uuid
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

STOP_FILE = "stop"
"""When this file appears beside theirs, clients end their load, empty their queues, and write ``done``."""


class Call(NamedTuple):
    client: str
    kind: str
    began_s: float
    ended_s: float
    error: str = ""

    @property
    def seconds(self) -> float:
        return self.ended_s - self.began_s


class Recorder:
    """The client's side."""

    def __init__(self, path: Path, body_bytes: int = 0) -> None:
        self._body_bytes = body_bytes
        self._path = path
        self._stop = path.with_name(STOP_FILE)

    @property
    def stopped(self) -> bool:
        return self._stop.exists()

    @contextlib.contextmanager
    def call(self, kind: str) -> Iterator[None]:
        """Times the block. An exception makes it a failed call, and goes no further."""
        began_s, error = time.monotonic(), ""
        try:
            yield
        except Exception as failure:
            error = repr(failure)
        self._write("call", kind, began_s, time.monotonic(), error)

    @contextlib.contextmanager
    def send(self, queue: str) -> Iterator[str]:
        """A call that sends the body which this yields."""
        body = f"{queue} {uuid.uuid4().hex}"
        with self.call("send"):
            yield body.ljust(self._body_bytes)
            self._write("sent", body, time.monotonic())

    def received(self, body: str) -> None:
        self._write("received", body.rstrip(), time.monotonic())

    def done(self) -> None:
        self._write("done")

    def _write(self, *event: object) -> None:
        with self._path.open("ab", buffering=0) as file:
            file.write(json.dumps(event).encode() + b"\n")


class History:
    """The events of the clients that share some queues. ``pushed``: their consumers make no receive calls."""

    def __init__(self, paths: list[Path], *, pushed: bool) -> None:
        self.calls: list[Call] = []
        self._pushed = pushed
        self._offsets = dict.fromkeys(paths, 0)
        self._done: set[Path] = set()
        self._sent_s: dict[str, float] = {}
        self._received_s: dict[str, float] = {}
        self._receipts = Counter[str]()
        self._last_send_s = dict.fromkeys(paths, -math.inf)

    def read(self) -> None:
        """Takes in what the clients have written since the last time."""
        for path, offset in self._offsets.items():
            with path.open("rb") as file:
                file.seek(offset)
                *lines, _unfinished = file.read().split(b"\n")
            self._offsets[path] += sum(len(line) + 1 for line in lines)
            for line in lines:
                match json.loads(line):
                    case ["call", kind, began_s, ended_s, error]:
                        self.calls.append(Call(path.stem, kind, began_s, ended_s, error))
                        if kind == "send" and not error:
                            self._last_send_s[path] = max(self._last_send_s[path], began_s)
                    case ["sent", body, at_s]:
                        self._sent_s[body] = at_s
                    case ["received", body, at_s]:
                        self._received_s[body] = min(at_s, self._received_s.get(body, at_s))
                        self._receipts[body] += 1
                    case ["done"]:
                        self._done.add(path)

    def works_since(self, since_s: float) -> bool:
        """Whether each client has sent, and some message was received."""
        return min(*self._last_send_s.values(), max(self._received_s.values(), default=-math.inf)) > since_s

    @property
    def done(self) -> bool:
        return self._done == self._offsets.keys()

    @property
    def failed(self) -> list[Call]:
        return [call for call in self.calls if call.error]

    @property
    def sent(self) -> int:
        return len(self._sent_s)

    @property
    def lost(self) -> int:
        """Acknowledged, and not received so far."""
        return len(self._sent_s.keys() - self._receipts.keys())

    @property
    def doubled(self) -> int:
        return sum(count > 1 for count in self._receipts.values())

    def longest(self, from_s: float, until_s: float) -> Call:
        """Of the calls that were under way in this time, with their whole length."""
        calls = itertools.chain(self.calls, self._stalls(until_s) if self._pushed else ())
        within = (call for call in calls if call.ended_s >= from_s and call.began_s <= until_s)
        return max(within, key=lambda call: call.seconds)

    def median_send_s(self, from_s: float, until_s: float) -> float:
        """Of the sends that were under way in this time, for the client where it is greatest."""
        sends = [
            call for call in self.calls if call.kind == "send" and call.ended_s >= from_s and call.began_s <= until_s
        ]
        by_client = (
            [call.seconds for call in sends if call.client == name] for name in {call.client for call in sends}
        )
        return max(map(statistics.median, by_client), default=0.0)

    def slowest_message_s(self, queue: str, from_s: float, until_s: float) -> float:
        """The longest time from a send's acknowledgement to its receipt, of the messages sent in this time."""
        waits = (
            self._received_s[body] - sent_s
            for body, sent_s in self._sent_s.items()
            if from_s <= sent_s <= until_s and body in self._received_s and body.startswith(f"{queue} ")
        )
        return max(waits, default=0.0)

    def _stalls(self, until_s: float) -> Iterator[Call]:
        """The times in which no consumer got anything, although an acknowledged message waited."""
        receipts = sorted(((at_s, body) for body, at_s in self._received_s.items()), reverse=True)
        waiting_since_s = math.inf
        for (at_s, body), (before_s, _) in itertools.pairwise(receipts):
            waiting_since_s = min(waiting_since_s, self._sent_s.get(body, math.inf))
            if waiting_since_s < at_s:
                yield Call("consumers", "delivery", max(before_s, waiting_since_s), min(at_s, until_s))
