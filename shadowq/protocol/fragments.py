"""Reads the frames that managers of release 0.4 send in fragments, between which whole frames may pass.

Format: a frame that begins with MARK, which MessagePack never uses. A second byte says what it is. A fragment's bytes
follow. The receiver answers each fragment with ACK and its monotonic time: microseconds, in 8 bytes, little-endian.
Invariant: at most one frame is incomplete, of at most FRAME_BYTES_MAX.
"""

from __future__ import annotations

from shadowq.protocol.errors import ProtocolError
from shadowq.protocol.limits import FRAME_BYTES_MAX

MARK = b"\xc1"
MORE, LAST, ACK = MARK + b"\0", MARK + b"\1", MARK + b"\2"
_TIME_BYTES = 8


def acknowledgement(now_s: float) -> bytes:
    return ACK + round(now_s * 1e6).to_bytes(_TIME_BYTES, "little", signed=True)


class Reassembly:
    def __init__(self) -> None:
        self._frame = bytearray()

    def add(self, fragment: bytes) -> bytes | None:
        """Returns the frame that it completes. Raises ProtocolError."""
        if not fragment.startswith((MORE, LAST)):
            raise ProtocolError(f"not a frame or a fragment: it begins with {fragment[: len(MORE)].hex()}")
        if len(self._frame) + len(fragment) - len(MORE) > FRAME_BYTES_MAX:
            raise ProtocolError(f"a frame has at most {FRAME_BYTES_MAX} bytes")
        self._frame += memoryview(fragment)[len(MORE) :]
        if fragment.startswith(MORE):
            return None
        frame, self._frame = bytes(self._frame), bytearray()
        return frame
