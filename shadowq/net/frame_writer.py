"""The sending half of every link: messages go out in frames, without ever waiting.

Model: a frame carries a list of messages. It is handed to the transport at once.
Invariant: the bytes that wait for one peer are bounded. If more than ``waiting_bytes_max`` wait when a frame is to be
sent, the link is aborted, and its reader sees it closed.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Generic, TypeVar

from shadowq.net.link_socket import LinkSocket
from shadowq.protocol.limits import FRAME_BYTES_MAX, MIB

M = TypeVar("M")

WAITING_BYTES_MAX_DEFAULT = 32 * MIB
"""Bytes that may wait for a slow peer. With more, the link is dropped together with its backlog."""


class FrameWriter(Generic[M]):
    """Sends messages over one WebSocket. ``broken`` is the reason why the link has failed; "" while it works."""

    def __init__(
        self,
        socket: LinkSocket,
        encode: Callable[[list[M]], bytes],
        waiting_bytes_max: int = WAITING_BYTES_MAX_DEFAULT,
    ) -> None:
        self.broken = ""
        self._socket = socket
        self._transport = socket.transport
        self._encode = encode
        self._waiting_bytes_max = waiting_bytes_max

    @property
    def waiting_bytes(self) -> int:
        """Bytes given to the transport that the kernel has not taken yet."""
        return 0 if self.broken else self._transport.get_write_buffer_size()

    def send(self, messages: list[M]) -> None:
        """Sends messages at once: as one frame, or as several where one would be too large."""
        if self.broken:
            return
        try:
            frame = self._encode(messages)
        except Exception as error:
            self.abort(f"messages cannot be encoded: {error!r}")
            return
        if len(frame) <= FRAME_BYTES_MAX:
            self._write(frame)
        elif len(messages) == 1:
            self.abort(f"a message of {len(frame)} bytes does not fit a frame")
        else:
            middle = len(messages) // 2
            self.send(messages[:middle])
            self.send(messages[middle:])

    def _write(self, frame: bytes) -> None:
        if self._transport.is_closing():
            self.broken = "the connection was closed"
            return
        waiting = self._transport.get_write_buffer_size()
        if waiting > self._waiting_bytes_max:
            self.abort(f"{waiting} bytes wait for the peer, more than {self._waiting_bytes_max}")
            return
        self._socket.send(frame)

    def abort(self, reason: str) -> None:
        """Drops the link and its backlog. The link's reader sees a closed connection."""
        if not self.broken:
            self.broken = reason
            self._transport.abort()
