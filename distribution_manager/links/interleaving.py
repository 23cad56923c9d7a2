"""Lets small messages overtake the large ones of other shards on a link: see docs/design/link-interleaving.md.

Model: a large frame waits here, and leaves in fragments (fragment_window.py). Later messages wait behind it, in order.
Only small ones of another *stream* pass. There is no I/O here, and no clock.
Invariants: nothing is dropped. A stream keeps its order. An unlisted message overtakes none, and only pulses
overtake it. Overtakers get half of the link at most.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum
from itertools import groupby, islice
from math import inf
from typing import Generic, TypeVar

from distribution_manager.core.cluster.link_credit import LinkEstimate
from distribution_manager.core.cluster.manager_messages import Forward, ManagerPing, ManagerPulse, WhoOwns, Withdraw
from distribution_manager.links.fragment_window import FRAGMENTS_PER_WINDOW, FragmentWindow
from shadowq.protocol.fragments import LAST, MORE
from shadowq.protocol.limits import KIB, MIB
from shadowq.protocol.node_messages import Confirm, Inspect, Ping, Pulse, RememberAges, ShardTraffic

M = TypeVar("M")
Pacing = Callable[[float], LinkEstimate | None]
"""None unless a frame of so many bytes should wait here now."""

PACED_FRAME_BYTES_MIN = 4 * KIB
OVERTAKING_BYTES, OVERTAKING_SHARE = 32 * KIB, 0.45
"""So much overtakes in a row, or this share of the paced frame and of the window. Each fragment renews its own size."""
SEARCHED_MAX = 256
WAITING_BYTES_MAX = 32 * MIB
"""With more, all are handed to the transport, which has its own bounds."""


class _Order(Enum):
    BARRIER, GIVES_WAY, READ_INDEX, AT_ONCE = range(4)


def _stream_of(message: object) -> str | _Order:
    """Pings wait like the work: they measure its delay, and return its credit. A late pulse would mean a fault."""
    if isinstance(message, ShardTraffic | Forward | Withdraw):
        return message.shard
    if isinstance(message, Pulse | ManagerPulse):
        return _Order.AT_ONCE
    if isinstance(message, Ping | ManagerPing | Inspect | RememberAges | WhoOwns):
        return _Order.GIVES_WAY
    return _Order.READ_INDEX if isinstance(message, Confirm) else _Order.BARRIER


@dataclass(eq=False, slots=True)
class _Waiting:
    stream: str | _Order
    frame: bytes
    sent_bytes: int = 0


class Interleaver(Generic[M]):
    """``write`` sends a frame."""

    def __init__(self, encode: Callable[[list[M]], bytes], write: Callable[[bytes], None], pacing: Pacing) -> None:
        self.window = FragmentWindow()
        self._encode, self._write, self._pacing = encode, write, pacing
        self._waiting: deque[_Waiting] = deque()
        self._waiting_bytes = 0
        self._overtaking_bytes: float = OVERTAKING_BYTES

    def takes(self, messages: list[M], frame: bytes) -> bool:
        """If so, call ``advance``. Otherwise, write their ``frame``."""
        if not self._waiting:
            if len(frame) < PACED_FRAME_BYTES_MIN or (link := self._pacing(len(frame))) is None:
                return False
            self.window.start_from(link)
        for stream, group in groupby(messages, _stream_of):
            some = list(group)
            encoded = frame if len(some) == len(messages) else self._encode(some)
            if stream is _Order.AT_ONCE:
                self._write(encoded)
            else:
                self._waiting.append(_Waiting(stream, encoded))
                self._waiting_bytes += len(encoded)
        return True

    def advance(self, now_s: float) -> float:
        """Writes what is due. Returns when to call it again, unless an acknowledgement comes before."""
        if self._waiting_bytes > WAITING_BYTES_MAX or (link := self._pacing(inf)) is None:
            self._flush(now_s)
        else:
            self.window.link = link
        self._overtake()
        while self._waiting and self.window.due_s <= now_s:
            self._send_fragment(self.window.fragment_bytes, now_s)
        return self.window.due_s if self._waiting else inf

    def _overtake(self) -> None:
        blocked: set[str | _Order] = {_Order.GIVES_WAY}
        for one in list(islice(self._waiting, SEARCHED_MAX)):
            if one.stream is _Order.BARRIER:
                break
            is_paced = one.sent_bytes or (len(blocked) == 1 and len(one.frame) >= PACED_FRAME_BYTES_MIN)  # it is next
            if is_paced or one.stream in blocked or len(one.frame) > self._overtaking_bytes:
                blocked.add(one.stream)
            else:
                self._overtaking_bytes -= len(one.frame)
                self._write(self._remove(one))

    def _send_fragment(self, bytes_max: int, now_s: float) -> None:
        first = self._waiting[0]
        part = memoryview(first.frame)[first.sent_bytes : first.sent_bytes + bytes_max]
        first.sent_bytes += len(part)
        if is_last := first.sent_bytes == len(first.frame):
            self._remove(first)
        in_a_row = max(OVERTAKING_BYTES, OVERTAKING_SHARE * min(len(first.frame), FRAGMENTS_PER_WINDOW * bytes_max))
        self._overtaking_bytes = min(in_a_row, self._overtaking_bytes + len(part))
        self.window.sent(len(part), now_s)
        self._write((LAST if is_last else MORE) + part)

    def _flush(self, now_s: float) -> None:
        while self._waiting:
            if self._waiting[0].sent_bytes:
                self._send_fragment(len(self._waiting[0].frame), now_s)
            else:
                self._write(self._remove(self._waiting[0]))

    def _remove(self, one: _Waiting) -> bytes:
        self._waiting.remove(one)
        self._waiting_bytes -= len(one.frame)
        return one.frame
