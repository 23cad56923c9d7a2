"""Frames that cannot be sent end their link, and nothing else."""

from __future__ import annotations

from shadowq.net.frame_writer import FrameWriter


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
