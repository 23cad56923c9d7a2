"""Frames that cannot be sent end their link, and nothing else."""

from __future__ import annotations

import pytest

from shadowq.net import frame_writer
from shadowq.net.frame_writer import STALL_SECONDS_MAX, FrameWriter
from shadowq.protocol.limits import MIB


class Socket:
    """A writer whose transport notes that it was aborted."""

    def __init__(self) -> None:
        self.transport = self
        self.aborted = False

    def get_write_buffer_size(self) -> int:
        return 0

    def abort(self) -> None:
        self.aborted = True

    def is_closing(self) -> bool:
        return self.aborted

    def send(self, frame: bytes) -> None:
        raise AssertionError("nothing can be sent")


def test_messages_that_cannot_be_encoded() -> None:
    def encode(messages: list[str]) -> bytes:
        return messages[0].encode()

    socket = Socket()
    link = FrameWriter(socket, encode)
    link.send(["\ud800"])
    assert socket.aborted
    assert "UnicodeEncodeError" in link.broken


class BackloggedSocket(Socket):
    waiting_bytes = 64 * MIB
    tls = False

    def get_extra_info(self, name: str) -> bool:
        return self.tls and name == "sslcontext"

    def get_write_buffer_size(self) -> int:
        return self.waiting_bytes

    def send(self, frame: bytes) -> None:
        self.waiting_bytes += len(frame)


@pytest.mark.parametrize("taken_bytes", [0, 1])
def test_only_a_link_without_progress_ends(taken_bytes: int, monkeypatch: pytest.MonkeyPatch) -> None:
    socket = BackloggedSocket()
    link = FrameWriter(socket, b"".join)
    for now_s in range(int(2 * STALL_SECONDS_MAX)):
        monkeypatch.setattr(frame_writer, "monotonic", lambda now_s=now_s: now_s)
        link.send([b"frame"])
        socket.waiting_bytes -= taken_bytes
    assert socket.aborted == (not taken_bytes)


def test_a_tls_link_hides_its_progress_and_ends_only_by_its_backlog(monkeypatch: pytest.MonkeyPatch) -> None:
    socket = BackloggedSocket()
    socket.tls = True
    link = FrameWriter(socket, b"".join)
    for now_s in range(int(2 * STALL_SECONDS_MAX)):
        monkeypatch.setattr(frame_writer, "monotonic", lambda now_s=now_s: now_s)
        link.send([b"frame"])
    assert not socket.aborted
    socket.waiting_bytes = frame_writer.WAITING_BYTES_MAX_DEFAULT + 1
    link.send([b"frame"])
    assert socket.aborted
