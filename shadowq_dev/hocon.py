"""Reads HOCON, with the package ``zig-hocon``: it merges objects and substitutions as Java's library does.

Model: values are texts as they were written, so 000000000000 keeps its zeros. A field that is null is not there.
Source: https://github.com/lightbend/config/blob/main/HOCON.md
"""

from __future__ import annotations

import json
import os
import re
from collections.abc import Callable, Mapping
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final, TypeAlias

from zig_hocon import (
    ConfigException,
    ConfigFactory,
    ConfigSubstitutionException,
    ConfigTree,
    parse_bytes,
    parse_duration,
)

from shadowq.text.quoting import excerpt
from shadowq.text.text_files import look_alike
from shadowq_dev.hocon_includes import Includes

Value: TypeAlias = "str | list[object] | Object"
Object: TypeAlias = "dict[str, Value]"
Warn: TypeAlias = Callable[[str], None]

BOOLEANS: Final = {"true": True, "yes": True, "on": True, "false": False, "no": False, "off": False}
_NO_VALUE: Final = "<a substitution without a value>"


def read_hocon(
    text: str,
    folder: Path = Path(),
    warn: Warn = lambda _: None,
    *,
    defaults: Mapping[str, str] | None = None,
    needed: str = "",
) -> Object:
    """``folder``: of the file. ``defaults``: by path, for substitutions. Raises ValueError.

    A field at the top in which a substitution has no value is left out, with a warning, unless it is ``needed``.
    """
    with TemporaryDirectory() as scratch:
        includes = Includes(Path(scratch), warn)
        local, variables = includes.local(text, folder), {**(defaults or {}), **os.environ}
        try:
            try:
                return _parsed(local, scratch, variables)
            except ConfigSubstitutionException:
                unset = dict.fromkeys(re.findall(r"\$\{([\w.-]+)\}", local), _NO_VALUE)
                fields = _parsed(local, scratch, unset | variables)
                if _NO_VALUE in str(fields.get(needed)):
                    raise
        except ConfigException as error:
            raise ValueError(_explained(error, text, includes)) from None
    for name in [name for name, value in fields.items() if _NO_VALUE in str(value)]:
        warn(f"{excerpt(name)} has no effect: a substitution in it has no value")
        del fields[name]
    return fields


def _parsed(text: str, folder: str, variables: Mapping[str, str]) -> Object:
    tree = ConfigFactory.parse_string(text, basedir=folder, env=variables)
    return _as_written(tree, tree.as_dict())


def _as_written(tree: ConfigTree, fields: object, *path: str) -> Object:
    if not isinstance(fields, dict):
        raise ValueError("it is a list, and must have fields such as queues { ... }")
    found: Object = {}
    for name, value in fields.items():
        inner = (*path, json.dumps(name, ensure_ascii=False))
        if isinstance(value, dict):
            found[name] = _as_written(tree, value, *inner)
        elif value is not None:
            found[name] = value if isinstance(value, list | str) else tree.get_string(".".join(inner))
    return found


def _explained(error: ConfigException, text: str, includes: Includes) -> str:
    """The parser's names for errors are words that are run together."""
    what = re.sub("(?<=[a-z])(?=[A-Z])", " ", error.name or "NotHocon").lower()
    if not error.line:
        return what
    file, text = includes.originals.get(Path(error.file or "").name, (None, text))
    line = "".join(text.split("\n")[error.line - 1 : error.line]).strip()
    where = f"line {error.line}" + (f" of {file}" if file else "")
    return f"{where}: {what}" + (f": {excerpt(line, 80)}" if line else "") + look_alike(text, error.line)


def as_boolean(text: str) -> bool:
    """Raises ValueError."""
    if text.lower() not in BOOLEANS:
        raise ValueError(f"{excerpt(text)!r} is neither true nor false")
    return BOOLEANS[text.lower()]


def as_seconds(text: str) -> int:
    """Rounded down. A number without a unit is milliseconds. Raises ValueError."""
    try:
        return int(parse_duration(text).total_seconds())
    except (ConfigException, ValueError):
        raise ValueError(f"{excerpt(text)!r} is not a time such as 10 seconds") from None


def as_bytes(text: str) -> int:
    """Raises ValueError."""
    try:
        return int(parse_bytes(text))
    except (ConfigException, ValueError):
        raise ValueError(f"{excerpt(text)!r} is not a size such as 256 KiB") from None
