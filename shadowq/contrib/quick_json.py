"""Decodes JSON as the standard library does, in a fraction of its time."""

from __future__ import annotations

import json
from typing import Any

import msgspec


def loads(text: bytes | str) -> Any:
    """Raises ValueError."""
    try:
        return msgspec.json.decode(text)
    except (msgspec.DecodeError, UnicodeError):  # Python also writes NaN and lone surrogates
        return json.loads(text)
