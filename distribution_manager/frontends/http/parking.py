"""Reads and answers *parked* connections in bulk, without the event loop's transports. Linux only, and not for TLS.

Model: a *pass* reads requests, has them sorted, and writes the answers. Each step is a short loop, which takes less
CPU time than a callback per request. Passes get TIME_SHARE_MAX of the time. Beyond that, answers wait, and so their
clients. Requests are still read, since they may be another caller's.
Invariants: what is read is either answered here, or left in ``data`` when the connection is released. Answers keep
their order. A parked connection holds one read, one request or one answer, and ends at its deadline.
"""

from __future__ import annotations

import asyncio
import os
import select
import time
from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass
from itertools import islice
from math import inf

from shadowq.net.hang_ups import peer_has_closed

CAN_PARK = hasattr(select, "epoll")
READ_BYTES_MAX = 16 * 1024
"""Of a request's first read. The *rest* is read only on demand."""
REST_BYTES_PER_PASS_MAX = 1024 * 1024
REST_WAIT_S = 1.0
"""A slower request is passed on incomplete."""
READS_MAX = ANSWERS_MAX = 192
"""In a pass."""
LARGE_READS_MAX = 48
"""After a pass with large requests. More would leave few rounds for the calls that are served."""
PAUSE_S = 0.03
"""After a pass that has written the last answer. Requests gather meanwhile."""
TIME_SHARE_MAX = 0.5
STEP_S_MAX = 0.1
"""A longer step has met a stall. Passes also catch up on no more than this."""
SWEEP_S = 1.0


@dataclass(eq=False, kw_only=True, slots=True)
class Parked:
    """``descriptor``: non-blocking; -1 once it is closed. ``is_last``: the connection ends after ``answer``."""

    descriptor: int
    remote: str
    caller: str | None = None
    data: bytes = b""
    missing_bytes: int = 0
    answer: bytes = b""
    is_last: bool = False
    is_held: bool = False
    deadline_s: float = 0.0

    def close(self) -> None:
        raise NotImplementedError


class Parking:
    """``on_requests`` gets connections with ``data``. It must ``answer``, ``hold``, ``expect`` or ``release`` each.

    ``expected_bytes_max``: of all requests over READ_BYTES_MAX, until their ``data`` is taken.
    """

    def __init__(self, first_head_s: float, idle_s: float, expected_bytes_max: int) -> None:
        self.on_requests: Callable[[list[Parked]], None] | None = None
        self._first_head_s, self._idle_s = first_head_s, idle_s
        self._loop = asyncio.get_running_loop()
        self._watched: dict[int, Parked] = {}
        self._read_first: list[Parked] = []
        """In the next pass. A small call that is about to be whole must not wait for a turn of all others."""
        self._unanswered: dict[Parked, None] = {}
        self._poll: select.epoll | None = None
        self._next_step: asyncio.Handle | None = None
        self._next_sweep: asyncio.Handle | None = None
        self._due_s = self._recounted_s = 0.0
        self._expected: set[Parked] = set()
        self._expected_bytes, self._expected_bytes_max = 0, expected_bytes_max
        """It only rises, until ``_recount``."""
        self._rest_bytes_left = REST_BYTES_PER_PASS_MAX

    def read(self, connections: Iterable[Parked]) -> None:
        """Those without data are watched until some comes."""
        with_data = []
        for connection in connections:
            if connection.is_held:
                self._hear_held(connection)
                continue
            if connection.answer:  # its client has not waited for it
                self._write([connection])
            if connection.descriptor < 0 or (connection.missing_bytes and not self._read_rest(connection)):
                continue
            try:
                connection.data = connection.data or os.read(connection.descriptor, READ_BYTES_MAX)
            except BlockingIOError:
                if connection.descriptor not in self._watched:
                    connection.deadline_s = self._loop.time() + self._first_head_s
                    self._watch(connection)
                    self._read_first.append(connection)
                continue
            except OSError:
                pass
            if connection.data:
                with_data.append(connection)
            else:
                self.end(connection)
        if with_data and self.on_requests is not None:
            self.on_requests(with_data)

    def expect(self, connection: Parked, missing_bytes: int) -> bool:
        """It is passed on again with the rest of its request. False: there is no room, or it has been too slow."""
        size_bytes, now_s = len(connection.data) + missing_bytes, self._loop.time()
        if self._expected_bytes + size_bytes > self._expected_bytes_max and now_s - self._recounted_s >= PAUSE_S:
            self._recount()
        if connection.missing_bytes:
            return False
        if size_bytes > READ_BYTES_MAX:
            if self._expected_bytes + size_bytes > self._expected_bytes_max:
                return False
            self._expected.add(connection)
            self._expected_bytes += size_bytes
        connection.missing_bytes, connection.deadline_s = missing_bytes, now_s + REST_WAIT_S
        if connection.descriptor not in self._watched:
            self._watch(connection)
        if size_bytes <= READ_BYTES_MAX:
            self._read_first.append(connection)
        return True

    def _recount(self) -> None:
        self._expected = {one for one in self._expected if one.data and one.descriptor >= 0}
        self._expected_bytes = sum([len(one.data) + one.missing_bytes for one in self._expected])
        self._recounted_s = self._loop.time()

    def _read_rest(self, connection: Parked) -> bool:
        """Returns whether the request is whole."""
        if self._rest_bytes_left <= 0 and len(connection.data) + connection.missing_bytes > READ_BYTES_MAX:
            return False
        try:
            more = os.read(connection.descriptor, connection.missing_bytes)
        except BlockingIOError:
            return False
        except OSError:
            more = b""
        if not more:
            self.end(connection)
        connection.data += more
        connection.missing_bytes -= len(more)
        self._rest_bytes_left -= max(0, len(connection.data) - READ_BYTES_MAX)  # all of it was copied
        return not connection.missing_bytes

    def _hear_held(self, connection: Parked) -> None:
        """A pipelined request stays in the socket."""
        if peer_has_closed(connection.descriptor):
            self.end(connection)
        else:
            self._unwatch(connection)

    def hold(self, connection: Parked) -> None:
        """While its request waits or runs, it is watched only for a hang-up."""
        connection.is_held, connection.deadline_s = True, inf
        if connection.descriptor not in self._watched:
            self._watch(connection)

    def answer_held(self, connections: Collection[Parked]) -> None:
        """Writes each one's ``answer`` at once."""
        self._write(connections)
        deadline_s = self._loop.time() + self._idle_s
        for one in connections:
            one.is_held, one.deadline_s = False, deadline_s
            if one.descriptor >= 0 and one.descriptor not in self._watched:
                self._watch(one)

    def add(self, connection: Parked) -> None:
        """Its ``data`` is sorted in the next pass."""
        connection.deadline_s = self._loop.time() + self._idle_s
        self._watch(connection)
        self._read_first.append(connection)
        self._wake()

    def answer(self, connections: list[Parked], answers: list[bytes], *, stay: bool) -> None:
        """In the next pass, or this one. They are watched from now on."""
        deadline_s, is_last = self._loop.time() + self._idle_s, not stay
        for one, answer in zip(connections, answers, strict=True):
            if one.descriptor < 0:
                continue
            one.data, one.answer, one.is_last, one.deadline_s = b"", answer, is_last, deadline_s
            self._unanswered[one], one.is_held = None, False
            if one.descriptor not in self._watched:
                self._watch(one)
        self._wake()

    def release(self, connection: Parked) -> None:
        """Before the event loop takes over, or it is closed."""
        connection.is_held = False
        self._unwatch(connection)
        self._write([connection])

    def drain(self) -> None:
        """For a shutdown: sorts the requests that have come, and ends the connections that have none to wait for."""
        self._read_first.clear()
        self.read([one for one in self._watched.values() if not one.is_held])
        for connection in [one for one in self._watched.values() if not one.is_held]:
            self.end(connection)

    def close(self) -> None:
        """Ends all that are watched."""
        for connection in list(self._watched.values()):
            self.end(connection)
        self._read_first.clear()
        self._unanswered.clear()
        self._recount()
        for timer in filter(None, (self._next_step, self._next_sweep)):
            timer.cancel()
        if self._poll is not None:
            self._loop.remove_reader(self._poll.fileno())
            self._poll.close()
        self._poll = self._next_step = self._next_sweep = None

    def _watch(self, connection: Parked) -> None:
        try:
            if self._poll is None:
                self._poll, self._next_sweep = select.epoll(), self._loop.call_later(SWEEP_S, self._sweep)
                self._wake()
            self._poll.register(connection.descriptor, select.EPOLLIN)
        except OSError:  # the kernel has no room for it
            self.end(connection)
        else:
            self._watched[connection.descriptor] = connection

    def _unwatch(self, connection: Parked) -> None:
        if self._poll is not None and self._watched.pop(connection.descriptor, None) is not None:
            self._poll.unregister(connection.descriptor)

    def end(self, connection: Parked) -> None:
        self.release(connection)
        connection.close()

    def _write(self, connections: Iterable[Parked]) -> None:
        """An answer fits the socket's buffer, unless the client does not read."""
        for connection in connections:
            if not (answer := connection.answer):
                continue
            connection.answer = b""
            try:
                if os.write(connection.descriptor, answer) == len(answer) and not connection.is_last:
                    continue
            except OSError:
                pass
            self.end(connection)

    def _wake(self) -> None:
        if self._next_step is None and self._poll is not None:
            self._loop.remove_reader(self._poll.fileno())
            self._next_step = self._loop.call_soon(self._read_ready, self._poll)

    def _read_ready(self, poll: select.epoll) -> None:
        began_s = time.monotonic()
        reads_max = LARGE_READS_MAX if self._rest_bytes_left < REST_BYTES_PER_PASS_MAX else READS_MAX
        ready = [self._watched[descriptor] for descriptor, _ in poll.poll(0, reads_max)]
        if self._read_first:
            ready = list(dict.fromkeys([one for one in self._read_first if one.descriptor in self._watched] + ready))
            self._read_first.clear()
        if not ready and not self._unanswered:
            self._next_step = None
            self._loop.add_reader(poll.fileno(), self._wake)
            return
        self._next_step = self._loop.call_soon(self._write_some, poll, len(ready) >= reads_max)
        self._rest_bytes_left = REST_BYTES_PER_PASS_MAX
        self.read(ready)
        self._charge(began_s)

    def _write_some(self, poll: select.epoll, has_more_to_read: bool) -> None:
        began_s, unanswered = time.monotonic(), self._unanswered
        finishes = 0 < len(unanswered) <= ANSWERS_MAX and not has_more_to_read and self._rest_bytes_left > 0
        oldest = list(islice(unanswered, ANSWERS_MAX))
        for connection in oldest:
            del unanswered[connection]
        self._write(oldest)
        pause_s = max(self._charge(began_s), PAUSE_S if finishes else 0)
        if pause_s > 0:
            self._next_step = self._loop.call_later(pause_s, self._read_ready, poll)
        else:
            self._read_ready(poll)

    def _charge(self, began_s: float) -> float:
        """Returns how long passes must pause to stay within their share."""
        now_s = time.monotonic()
        self._due_s = max(self._due_s, began_s - STEP_S_MAX) + min(now_s - began_s, STEP_S_MAX) / TIME_SHARE_MAX
        return self._due_s - now_s

    def _sweep(self) -> None:
        now_s, self._next_sweep = self._loop.time(), self._loop.call_later(SWEEP_S, self._sweep)
        for connection in [one for one in self._watched.values() if one.deadline_s <= now_s]:
            if connection.missing_bytes and self.on_requests is not None:
                self.on_requests([connection])
            else:
                self.end(connection)
        self._recount()
        if not self._watched:
            self.close()
