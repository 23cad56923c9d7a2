"""What ShadowQ stores of a Django task. No database is involved.

Model: the message's body is the Call. Its progress is the Call too, with the attempts so far, because a status does
not show the body. Its result is the Outcome, which is stored by the same operation that deletes the message.
Times are Unix time in seconds.
"""

from __future__ import annotations

import base64
import json
import zlib
from traceback import format_exception
from typing import Any, Final, TypeVar

import msgspec
from msgspec.structs import asdict, replace

TEXT_BYTES_MAX: Final = 8 * 1024
"""ShadowQ's limit for progress, and for a result."""
TOO_LARGE: Final = "<arguments too large to show>"


class Call(msgspec.Struct, frozen=True):
    """``attempts``: (worker id, when it began) of each. ``trace``: the sender's."""

    id: str
    path: str
    args: list[Any]
    kwargs: dict[str, Any]
    queue_name: str
    priority: int
    run_after: float | None
    enqueued: float
    trace: dict[str, str] = {}
    attempts: list[tuple[str, float]] = []

    def body(self) -> str:
        return _json(self)

    def progress(self) -> str:
        text = _packed(self)
        return text if len(text) <= TEXT_BYTES_MAX else _packed(replace(self, args=[TOO_LARGE], kwargs={}))


class Outcome(msgspec.Struct, frozen=True):
    """``error``: the path of the exception's class, or "" after a success."""

    finished: float
    value: Any = None
    error: str = ""
    traceback: str = ""

    @classmethod
    def failure(cls, finished: float, error: BaseException) -> Outcome:
        path = f"{type(error).__module__}.{type(error).__qualname__}"
        outcome = cls(finished, None, path, "".join(format_exception(error)))
        while len(_packed(outcome)) > TEXT_BYTES_MAX:
            text, kept = outcome.traceback, len(outcome.traceback) // 3
            outcome = replace(outcome, traceback=f"{text[:kept]}\n[...]\n{text[-kept:]}")
        return outcome

    def result(self) -> str:
        """Raises ValueError if the value is too large."""
        text = _packed(self)
        if len(text) > TEXT_BYTES_MAX:
            raise ValueError(
                f"The task has run, but its return value takes {len(text)} bytes after compression. "
                f"ShadowQ keeps {TEXT_BYTES_MAX}: store the value elsewhere, and return where it is."
            )
        return text


Record = TypeVar("Record", Call, Outcome)


def decode(text: str, kind: type[Record]) -> Record:
    """Raises ValueError."""
    try:
        packed = len(text) <= TEXT_BYTES_MAX and not text.startswith("{")  # a whole body could unpack to 800 MB
        plain = zlib.decompress(base64.b85decode(text)) if packed else text
        return msgspec.convert(json.loads(plain), kind)
    except (ValueError, RecursionError, zlib.error, msgspec.ValidationError) as error:
        raise ValueError(f"not a record of a Django task: {error}") from None


def _json(record: Call | Outcome) -> str:
    """ASCII, since a message cannot have every character."""
    return json.dumps(asdict(record), separators=(",", ":"))


def _packed(record: Call | Outcome) -> str:
    text = _json(record)
    return text if len(text) <= TEXT_BYTES_MAX else base64.b85encode(zlib.compress(text.encode())).decode()
