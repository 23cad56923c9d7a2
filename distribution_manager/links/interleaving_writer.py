"""Runs an Interleaver on the event loop, for a link that this manager has dialled."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from math import inf

from distribution_manager.links.interleaving import Interleaver, M, Pacing
from shadowq.net.frame_writer import FrameWriter
from shadowq.net.link_socket import LinkSocket

TIMER_S_MIN = 0.001
"""uvloop would round less down to nothing, and spin."""


class InterleavingWriter(FrameWriter[M]):
    def __init__(
        self,
        socket: LinkSocket,
        encode: Callable[[list[M]], bytes],
        waiting_bytes_max: int,
        pacing: Pacing,
    ) -> None:
        super().__init__(socket, encode, waiting_bytes_max)
        self._interleaver = Interleaver(encode, self._write, pacing)
        self._loop = asyncio.get_running_loop()
        self._timer: asyncio.TimerHandle | None = None
        socket.on_fragment_ack = self._acknowledged

    def _send_frame(self, messages: list[M], frame: bytes) -> None:
        if self._interleaver.takes(messages, frame):
            self._advance()
        else:
            self._write(frame)

    def _acknowledged(self, arrived_s: float) -> None:
        self._interleaver.window.acknowledged(arrived_s, self._loop.time())
        self._advance()

    def _advance(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        now_s = self._loop.time()
        if not self.broken and (due_s := self._interleaver.advance(now_s)) < inf:
            self._timer = self._loop.call_later(max(TIMER_S_MIN, due_s - now_s), self._advance)
