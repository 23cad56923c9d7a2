"""A function's arguments and result as JSON, by its annotations.

Invariant: whatever is encoded has been decoded once, and has lost no field or number. So a wrong value is an error
for whoever made it.
"""

from __future__ import annotations

import contextlib
import inspect
import math
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NoReturn, get_type_hints

import msgspec

from shadowq.text.quoting import excerpt
from shadowq.v1.texts import NOT_TEXT
from shadowq.worker.jobs import MISUSE, Job, Output, task_of
from shadowq.worker.task import Fail, unstorable

_BAD_VALUE = (TypeError, ValueError, RecursionError, msgspec.MsgspecError)
_UNRESOLVED = "an annotation is needed at run time, but {}. Define or import it at module level, without TYPE_CHECKING"


class Body(msgspec.Struct, omit_defaults=True, forbid_unknown_fields=True):
    """``results``: the arguments that are the result of a task, or a list of results. These are the tasks' ids."""

    arguments: dict[str, msgspec.Raw] = {}
    results: dict[str, str | list[str]] = {}

    @property
    def parents(self) -> list[str]:
        return sorted({task for one in self.results.values() for task in ([one] if isinstance(one, str) else one)})

    def filled(self, texts: Mapping[str, str]) -> Body:
        """``texts``: the result of each parent."""
        arguments = dict(self.arguments)
        for name, one in self.results.items():
            arguments[name] = msgspec.Raw(
                texts[one] if isinstance(one, str) else f"[{','.join(texts[task] for task in one)}]"
            )
        return Body(arguments)


class Signature:
    def __init__(self, name: str, function: Callable[..., object]) -> None:
        self._name = name
        self._function = function
        self._types: dict[str, Any] | None = None
        self._signature = inspect.signature(function)
        for one in self._signature.parameters.values():
            if one.kind not in (one.POSITIONAL_OR_KEYWORD, one.KEYWORD_ONLY):
                raise TypeError(
                    f"{name}(): a task's arguments are stored by name, so it cannot have *args, **kwargs or /"
                )

    def types(self) -> dict[str, Any]:
        """Not at once: annotations may name classes that come later in their module. Raises TypeError."""
        if self._types is None:
            try:
                types = get_type_hints(self._function, include_extras=True)
                for one in types.values():
                    with contextlib.suppress(TypeError):  # an unsupported type matters only if a value is given
                        msgspec.json.Decoder(one)  # resolves the annotations of its fields
                self._types = types
            except (NameError, AttributeError, SyntaxError) as error:
                raise TypeError(f"{self._name}(): {_UNRESOLVED.format(error)}") from None
        return self._types

    def body(self, args: Sequence[object], kwargs: Mapping[str, object], queue: str = "", group: str = "") -> Body:
        """``queue``, ``group``: of the new task. Raises TypeError."""
        try:
            given = self._signature.bind(*args, **kwargs).arguments
        except TypeError as error:
            raise TypeError(f"{self._name}(): {error}") from None
        body = Body()
        if given:
            self.types()
        for name, value in given.items():
            try:
                if isinstance(value, Output):
                    body.results[name] = task_of(value, queue, group)
                elif isinstance(value, list | tuple) and value and all(isinstance(one, Output) for one in value):
                    body.results[name] = [task_of(one, queue, group) for one in value]
                else:
                    body.arguments[name] = self._encode(name, value)
            except _BAD_VALUE as error:
                raise TypeError(f"{self._name}(): argument {name}: {error}") from None
        return body

    def arguments(self, text: str) -> dict[str, Any]:
        """Raises Fail."""
        found, where = {}, ""
        given = read_body(text).arguments
        try:
            self._signature.bind(**given)
            for name, data in given.items():
                where = f"argument {name}: "
                found[name] = self._decode(name, data)
        except _BAD_VALUE as error:
            raise Fail(f"{self._name}(): {where}{error}") from None
        return found

    def result_text(self, value: object) -> str:
        """Raises Fail."""
        try:
            return json_text(self._encode("return", value))
        except _BAD_VALUE as error:
            raise unstorable(error) from None

    def result(self, text: str) -> Any:
        """Raises TypeError."""
        try:
            return self._decode("return", text or "null")
        except _BAD_VALUE as error:
            raise TypeError(f"{self._name}() does not return what this task has stored: {error}") from None

    def _encode(self, name: str, value: object) -> msgspec.Raw:
        if any(isinstance(one, Job) for one in (value[:1] if isinstance(value, list | tuple) else [value])):
            raise TypeError("a Job cannot be stored: use job.output for its result in a later step, or job.id")
        data = msgspec.json.encode(value, enc_hook=_refuse)
        if b"null" in data:
            _check_kept(plain := _plain(value), plain)
        if msgspec.json.encode(decoded := self._decode(name, data)) != data:
            _check_kept(_plain(value), _plain(decoded))
        return msgspec.Raw(data)

    def _decode(self, name: str, data: msgspec.Raw | bytes | str) -> Any:
        return msgspec.json.decode(data, type=self.types().get(name, Any))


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


def _refuse(value: object) -> NoReturn:
    raise TypeError(MISUSE if isinstance(value, Output) else f"the type {type(value).__name__} is unsupported")


def json_text(value: object) -> str:
    return NOT_TEXT.sub(lambda found: f"\\u{ord(found[0]):04x}", msgspec.json.encode(value).decode())


def read_body(text: str) -> Body:
    """Raises Fail."""
    try:
        return msgspec.json.decode(text, type=Body)
    except _BAD_VALUE as error:
        raise Fail(f"the body is not a function call: {error}") from None
