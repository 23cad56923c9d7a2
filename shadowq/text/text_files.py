"""The reader of all files that people write: settings, queues, keys, secrets, scenarios.

Model: a file is UTF-8, UTF-16 or UTF-32, with or without byte order marks, and with any line ends.
Invariant: the result is that of the same text in plain UTF-8, or a TextFileError that names the file and the cause. It
quotes no value that may be a secret. Records that programs write are not read here: they ignore unknown fields.
"""

from __future__ import annotations

import contextlib
import difflib
import itertools
import json
import re
import tomllib
import unicodedata
from collections.abc import Collection
from pathlib import Path
from typing import Any, Final, TypeVar

import msgspec
from msgspec import inspect

from shadowq.text.quoting import excerpt

T = TypeVar("T")

FILE_BYTES_MAX: Final = 16 * 1024 * 1024
BYTE_ORDER_MARK: Final = "\ufeff"

_PEM_BEGIN: Final = b"-----BEGIN"
_MARKS: Final = re.compile(f"^{BYTE_ORDER_MARK}+", re.MULTILINE)
"""Files that were joined have one at the start of each part."""
_COMMENT_LINES: Final = re.compile(rb"^(?:\xef\xbb\xbf)?[ \t]*(?:#|//)[^\r\n]*", re.MULTILINE)
_JSON_COMMENTS: Final = re.compile(r'("(?:[^"\\\n]|\\.)*")|(?:#|//).*|/\*(?s:.*?)(?:\*/|\Z)')
"""The group is a string, in which nothing begins a comment."""
_LOOK_ALIKES: Final = re.compile("[\u00a0\u200b\u2013\u2018\u2019\u201c-\u201e\u202f\ufeff]")
"""What word processors and web pages make of spaces, hyphens and quotes."""


class TextFileError(ValueError):
    """The contents of a file cannot be used. The message is one line, and begins with the file's name."""


def read_bytes(path: Path) -> bytes:
    """Raises OSError, TextFileError."""
    with path.open("rb") as file:
        return within_limit(file.read(FILE_BYTES_MAX + 1), path)


def within_limit(data: bytes, source: object) -> bytes:
    """Raises TextFileError."""
    if len(data) > FILE_BYTES_MAX:
        raise TextFileError(f"{source} is above the limit of {FILE_BYTES_MAX // 2**20} MiB")
    return data


def decode(data: bytes, source: object) -> str:
    """Without the byte order mark, and otherwise unchanged. ``source``: for messages. Raises TextFileError."""
    encoding = json.detect_encoding(data)  # by the mark, or by the zeros in the first characters
    try:
        text = data.decode(encoding)
    except UnicodeDecodeError as error:
        line = data[: error.start].decode(encoding, "replace").count("\n") + 1
        name = encoding.upper().removesuffix("-SIG")
        raise TextFileError(f"{source} is not {name} in line {line}: save it with the encoding UTF-8") from None
    if "\0" in text:
        raise TextFileError(f"{source} has NUL bytes: it is not text, or has several encodings. Save it as UTF-8")
    return text


def clean_text(data: bytes, source: object) -> str:
    """Without byte order marks, and with LF as the end of each line. Raises TextFileError."""
    return _MARKS.sub("", decode(data, source).replace("\r\n", "\n").replace("\r", "\n"))


def read_text(path: Path, *, has_comments: bool = False) -> str:
    """As ``clean_text``. Raises OSError, TextFileError.

    ``has_comments``: lines that begin with # or // mean nothing, so they may be in a code page such as Windows-1252.
    """
    data = read_bytes(path)
    if has_comments and json.detect_encoding(data).startswith("utf-8"):
        data = _COMMENT_LINES.sub(lambda line: line[0].decode(errors="replace").encode(), data)
    return clean_text(data, path)


def read_key_bytes(path: Path) -> bytes:
    """For keys and certificates: clean text in UTF-8, or else the bytes as they are. Raises OSError, TextFileError."""
    data = read_bytes(path)
    try:
        return clean_text(data, path).encode()
    except TextFileError:
        return data


def wrong_encoding(*files: str) -> str:
    """Why OpenSSL finds nothing in one of these PEM files, or "". It reads them itself, and knows only UTF-8."""
    for file in filter(None, files):
        with contextlib.suppress(OSError, ValueError):
            path = Path(file)
            if _PEM_BEGIN not in read_bytes(path) and _PEM_BEGIN in read_key_bytes(path):
                return f"{file} is UTF-16 or UTF-32: save it with the encoding UTF-8"
    return ""


def parse_toml(text: str, source: object) -> dict[str, Any]:
    """Raises TextFileError."""
    try:
        return tomllib.loads(text)
    except RecursionError:
        raise TextFileError(f"{source} is nested too deeply") from None
    except ValueError as error:
        line = re.search(r"at line (\d+)", str(error))
        hint = look_alike(text, int(line[1])) if line else ""
        raise TextFileError(f"{source} is not TOML, where strings need quotes: {excerpt(error)}{hint}") from None


def parse_json(text: str, source: object) -> Any:
    """A field that comes twice is refused: the first would have no effect. Raises TextFileError."""

    def check_names(pairs: list[tuple[str, Any]]) -> None:
        seen: set[str] = set()
        for name, _ in pairs:
            if name in seen:
                raise TextFileError(f"{source} has the field {excerpt(name)!r} twice in one object")
            seen.add(name)

    try:
        json.loads(text, object_pairs_hook=check_names)  # it knows line numbers; msgspec is stricter
        return msgspec.json.decode(text)
    except RecursionError:
        raise TextFileError(f"{source} is nested too deeply") from None
    except TextFileError:
        raise
    except (ValueError, msgspec.MsgspecError) as error:
        hint = _json_hint(error) if isinstance(error, json.JSONDecodeError) else ""
        raise TextFileError(f"{source} is not JSON: {error}{hint}") from None


def _json_hint(error: json.JSONDecodeError) -> str:
    before, rest = error.doc[: error.pos].rstrip(), error.doc[error.pos :]
    if not (before or rest):
        return "; the file is empty"
    if rest.startswith(("//", "/*", "#")):
        return "; JSON has no comments"
    if before.endswith(",") and rest.startswith(("]", "}")):
        return "; remove the comma before it"
    return look_alike(error.doc, error.lineno)


def read_json(path: Path, kind: type[T], *, if_blank: T | None = None) -> T:
    """``if_blank``: the meaning of a file without text, if it has one. Raises OSError, TextFileError."""
    text = read_text(path)
    if if_blank is not None and not text.strip():
        return if_blank
    return convert(parse_json(text, path), kind, path)


def intact_records(path: Path, former: Collection[T]) -> list[T]:
    """Returns those of the ``former`` records that an invalid JSON file still has, unchanged and outside comments.

    A file that cannot be opened says nothing about them, so all are returned.
    """
    try:
        text = read_key_bytes(path).decode(errors="replace") if former else ""
    except (OSError, TextFileError):
        return list(former)
    text, found, kinds = _JSON_COMMENTS.sub(r"\1", text), set[bytes](), set(map(type, former))
    for start, kind in itertools.product(re.finditer(r'\{\s*"', text), kinds):
        with contextlib.suppress(ValueError, RecursionError):
            value, _ = json.JSONDecoder().raw_decode(text, start.start())
            found.add(msgspec.json.encode(convert(value, kind, path)))
    return [record for record in former if msgspec.json.encode(record) in found]


def convert(value: object, kind: type[T], source: object) -> T:
    """As ``msgspec.convert``, but no field may be unknown. Raises TextFileError."""
    _check_fields(value, inspect.type_info(kind), source, "$")
    try:
        return msgspec.convert(value, kind)
    except msgspec.ValidationError as error:
        raise TextFileError(f"{source}: {excerpt(error)}") from None


def _check_fields(value: object, kind: inspect.Type, source: object, place: str) -> None:
    """Values of a wrong type are left to msgspec."""
    match kind, value:
        case inspect.StructType(fields=fields), dict():
            known = {field.encode_name: field.type for field in fields}
            for name, inner in value.items():
                if name not in known:
                    hint = suggestion(name, known)
                    raise TextFileError(f"{source}: unknown field {excerpt(name)!r} at `{place}`: {hint}")
                _check_fields(inner, known[name], source, f"{place}.{name}")
        case inspect.DictType(value_type=inner_kind), dict():
            for name, inner in value.items():
                _check_fields(inner, inner_kind, source, f"{place}.{excerpt(name)}")
        case inspect.CollectionType(item_type=inner_kind), list():
            for index, inner in enumerate(value):
                _check_fields(inner, inner_kind, source, f"{place}[{index}]")
        case inspect.LiteralType(values=values), str():
            _check_choice(value, [str(one) for one in values], source, place)
        case inspect.EnumType(cls=members), str():
            _check_choice(value, [str(one.value) for one in members], source, place)
        case inspect.UnionType(types=kinds), _:
            for one in kinds:
                _check_fields(value, one, source, place)


def _check_choice(value: object, known: list[str], source: object, place: str) -> None:
    if value not in known:
        hint = suggestion(str(value), known)
        raise TextFileError(f"{source}: unknown value {excerpt(value)!r} at `{place}`: {hint}")


def nearest(name: str, known: Collection[str]) -> str | None:
    """The known name that was probably meant, whatever the letter case."""
    lowered = {one.lower(): one for one in known}
    close = difflib.get_close_matches(excerpt(name).lower(), lowered, n=1)
    return lowered[close[0]] if close else None


def suggestion(name: str, known: Collection[str]) -> str:
    """The end of a message about an unknown name."""
    close = nearest(name, known)
    return f"did you mean {close}?" if close else f"there are {', '.join(known)}"


def look_alike(text: str, line: int) -> str:
    """The end of a message about a syntax error, if its line has marks of copying and pasting. Otherwise ""."""
    written = "".join(text.split("\n", line)[line - 1 : line])
    if written.startswith("```"):
        return "; remove the lines with ```, which are Markdown"
    found = _LOOK_ALIKES.search(written)
    return f"; the line has a {unicodedata.name(found[0]).lower()} (U+{ord(found[0]):04X})" if found else ""
