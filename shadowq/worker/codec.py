"""One value as JSON, by one annotation.

Invariant: whatever is encoded has been decoded once and compared with the original. A difference is returned if msgspec
alone makes it and loses no field or number, because programs rely on those conversions. So is the loss of a time zone's
rules, which leaves the moment as it is. Any other is an error.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import partial
from typing import Any

import msgspec

from shadowq.text.quoting import excerpt
from shadowq.worker.conversions import Conversion, conversion_of
from shadowq.worker.jobs import MISUSE, Job, Output
from shadowq.worker.pydantic_models import adapter_of, dump, is_pydantic, load
from shadowq.worker.records import dropped_field
from shadowq.worker.type_structure import kinds_in

BAD_VALUE = (TypeError, ValueError, RecursionError, msgspec.MsgspecError)
"""What a Codec raises for a value or an annotation that it cannot handle."""


class Codec:
    def __init__(self, name: str, annotation: Any) -> None:
        self._name = name
        self._annotation = annotation
        self.decode: Callable[[msgspec.Raw | bytes | str], Any]
        try:
            self.decode = msgspec.json.Decoder(annotation, dec_hook=_load_other).decode
        except TypeError:
            # msgspec cannot choose between a model and the other members of a union, but Pydantic can.
            if not any(map(is_pydantic, kinds_in([annotation]))):
                raise
            adapter = adapter_of.__wrapped__(annotation)
            self.decode = lambda data: load(adapter, msgspec.json.decode(data))

    def __reduce__(self) -> tuple[object, ...]:
        """A Job refers to its codec and can be copied, but a decoder cannot."""
        return Codec, (self._name, self._annotation)

    def encode(self, value: object) -> tuple[bytes, Conversion | None]:
        """A model's defaults are stored, since the worker's may differ. But they need not pass its validation."""
        try:
            return self._checked(value, _encode)
        except BAD_VALUE:
            return self._checked(value, _encode_sparse)

    def _checked(self, value: object, encode: Callable[[object], bytes]) -> tuple[bytes, Conversion | None]:
        if isinstance(value[0] if isinstance(value, (list, tuple)) and value else value, Job):
            raise TypeError("a Job cannot be stored: use job.output for its result in a later step, or job.id")
        data = encode(value)
        if b"null" in data:
            _check_kept(plain := _plain(value), plain)
        decoded = self.decode(data)
        if conversion := conversion_of(value, decoded):
            try:
                msgspec.json.decode(msgspec.json.encode(value), type=self._annotation)
            except BAD_VALUE:
                if not conversion.is_of_time_zone:
                    raise TypeError(f"{self._name}{conversion.place} {conversion.text}") from None
            if encode(decoded) != data:
                _check_kept(_plain(value), _plain(decoded))
        return data, conversion


def unknown_field(data: msgspec.Raw, decoded: object) -> str | None:
    """A field that decoding has dropped."""
    try:
        if msgspec.Raw(_encode(decoded)) == data:
            return None
    except BAD_VALUE:  # __post_init__ may put anything into a field
        pass
    return dropped_field(decoded, _decode_keys(data))


def _plain(value: object) -> object:
    return msgspec.to_builtins(value, enc_hook=repr)


def _check_kept(given: object, kept: object) -> None:
    """msgspec writes null for infinity and NaN, and skips the fields that a type lacks."""
    if isinstance(given, float) and not math.isfinite(given):
        raise ValueError(f"JSON has no number {given}")
    if isinstance(given, dict) and isinstance(kept, dict):
        for key, value in given.items():
            if isinstance(key, str) and key not in kept:
                raise TypeError(f"the field {excerpt(repr(key))} would be lost: the annotated type lacks it")
            _check_kept(value, kept.get(key))
    elif isinstance(given, list | tuple) and isinstance(kept, list | tuple):
        for pair in zip(given, kept, strict=False):
            _check_kept(*pair)


def _dump_other(value: object, *, sparse: bool = False) -> object:
    if is_pydantic(type(value)):
        return dump(value, sparse=sparse)
    raise TypeError(MISUSE if isinstance(value, Output) else f"the type {type(value).__name__} is unsupported")


def _load_other(kind: Any, stored: object) -> object:
    """msgspec checks that the result is an instance of ``kind``."""
    return load(adapter_of(kind), stored) if is_pydantic(kind) else stored


_encode = msgspec.json.Encoder(enc_hook=_dump_other).encode
_encode_sparse = msgspec.json.Encoder(enc_hook=partial(_dump_other, sparse=True)).encode
_decode_keys = msgspec.json.Decoder(float_hook=str).decode
"""Leaves fractions as text, because a Decimal can be too large for a float."""
