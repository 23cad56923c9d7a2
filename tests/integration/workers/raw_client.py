"""A gRPC client that can do what no library does: leave a request unfinished, and never take a response."""

from __future__ import annotations

import socket
import struct
from typing import Self

from shadowq.protocol.addresses import parse_address

DATA, HEADERS, RESET, SETTINGS, PING = 0, 1, 3, 4, 6
END_STREAM = ACKNOWLEDGED = 1
END_HEADERS = INITIAL_WINDOW_SIZE = 4


def framed(message: bytes) -> bytes:
    return struct.pack("!xI", len(message)) + message


class RawClient:
    """Its HTTP/2 window is 0. ``answered``, ``ended``: the calls of which the server has sent headers, or the end."""

    def __init__(self, address: str) -> None:
        self.answered: set[int] = set()
        self.ended: set[int] = set()
        self._call = -1
        self._socket = socket.create_connection(parse_address(address), timeout=30)
        self._file = self._socket.makefile("rb")
        self._socket.sendall(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n")
        self._send(SETTINGS, 0, 0, struct.pack("!HI", INITIAL_WINDOW_SIZE, 0))
        self.read()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self._file.close()
        self._socket.close()

    def call(self, path: str, data: bytes, *, end: bool = True) -> int:
        self._call += 2
        headers = {":method": "POST", ":scheme": "http", ":path": path, ":authority": "a", "te": "trailers"}
        headers |= {"content-type": "application/grpc"}
        block = "".join(f"\0{len(name):c}{name}{len(value):c}{value}" for name, value in headers.items())
        self._send(HEADERS, END_HEADERS, self._call, block.encode("latin-1"))
        self._send(DATA, END_STREAM if end else 0, self._call, data)
        return self._call

    def wait_for_answer(self, call: int) -> None:
        while call not in self.answered | self.ended:
            self.read()

    def wait_for_end(self, call: int) -> None:
        while call not in self.ended:
            self.read()

    def read(self) -> None:
        size, kind, flags, call = struct.unpack("!IBBI", b"\0" + self._file.read(9))
        payload = self._file.read(size)
        if kind in (SETTINGS, PING) and not flags:
            self._send(kind, ACKNOWLEDGED, 0, payload if kind == PING else b"")
        elif kind in (HEADERS, RESET):
            (self.ended if kind == RESET or flags & END_STREAM else self.answered).add(call)

    def _send(self, kind: int, flags: int, call: int, payload: bytes) -> None:
        self._socket.sendall(struct.pack("!IBBI", len(payload), kind, flags, call)[1:] + payload)
