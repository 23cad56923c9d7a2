"""A function's arguments and result as JSON, by its annotations.

Invariant: a value arrives as it was given, or whoever gave it is told: by an error, a warning or a line in the log.
"""

from __future__ import annotations

import contextlib
import hashlib
import inspect
import logging
import re
import sys
import warnings
from collections.abc import Callable, Mapping, Sequence
from types import GenericAlias
from typing import Any, get_type_hints

import msgspec

from shadowq.text.quoting import excerpt
from shadowq.v1.texts import NOT_TEXT
from shadowq.worker.codec import BAD_VALUE, Codec, unknown_field
from shadowq.worker.conversions import Conversion, ConversionWarning, conversion_between
from shadowq.worker.handler import Mismatch
from shadowq.worker.jobs import Output, task_of, type_of
from shadowq.worker.task import Fail, unstorable
from shadowq.worker.type_structure import structure_of

log = logging.getLogger("shadowq.worker")

SHAPE_DIGITS = 12
LOGGED_PLACES_MAX = 100
"""For each function. A recursive type has any number of places."""

_is_wrong_type = re.compile(r"Expected `[^`]+`, got `").match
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
        self._codecs: dict[str, Codec] = {}
        self._logged_places: set[str] = set()
        self._signature = inspect.signature(function)
        self._names = frozenset(self._signature.parameters)
        self._required = frozenset(name for name, one in self._signature.parameters.items() if one.default is one.empty)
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

    def shape(self) -> str:
        """A hash of the parameters and of their types' structure, the same in every process. Raises TypeError."""
        structure = structure_of({name: self.types().get(name, Any) for name in self._names})
        return hashlib.sha256(structure.encode()).hexdigest()[:SHAPE_DIGITS]

    def result_type(self) -> Any:
        """Any, if it is not known."""
        try:
            return self.types().get("return", Any)
        except TypeError:
            return Any

    def body(self, args: Sequence[object], kwargs: Mapping[str, object], queue: str = "", group: str = "") -> Body:
        """``queue``, ``group``: of the new task. Raises TypeError, and warns with ConversionWarning."""
        try:
            given = self._signature.bind(*args, **kwargs).arguments
        except TypeError as error:
            raise TypeError(f"{self._name}(): {error}") from None
        body, converted = Body(), []
        if given:
            self.types()
        for name, value in given.items():
            try:
                if isinstance(value, Output):
                    body.results[name] = task_of(value, queue, group)
                    conversion = conversion_between(type_of(value), self.types().get(name, Any))
                elif isinstance(value, (list, tuple)) and value and all(isinstance(one, Output) for one in value):
                    body.results[name] = [task_of(one, queue, group) for one in value]
                    conversion = _conversion_of_outputs(value, self.types().get(name, Any))
                else:
                    data, conversion = self._codec(name).encode(value)
                    body.arguments[name] = msgspec.Raw(data)
            except BAD_VALUE as error:
                raise TypeError(f"{self._name}(): argument {name}: {error}") from None
            if conversion:
                converted.append(f"{self._name}(): argument {name}{conversion.place} {conversion.text}")
        for text in converted:
            _warn_caller(text)
        return body

    def arguments(self, text: str, *, ignore_unknown_fields: bool = False) -> dict[str, Any]:
        """Raises Mismatch, and a plain Fail if the text is no function call."""
        found, name = {}, ""
        given = read_body(text).arguments
        try:
            if not (self._names.issuperset(given) and self._required.issubset(given)):
                self._signature.bind(**given)  # says what is wrong, but is too slow for every task
            for name, data in given.items():
                found[name] = self._codec(name).decode(data)
            for name, data in () if ignore_unknown_fields else given.items():
                if (field := unknown_field(data, found[name])) is not None:
                    problem = f"this worker's type lacks the field {excerpt(repr(field))}"
                    raise Mismatch(f"{self._name}(): argument {name}: {problem}", only_unknown_fields=True)
        except BAD_VALUE as error:
            raise Mismatch(
                f"{self._name}(): {name and f'argument {name}: '}{error}", is_of_type=bool(_is_wrong_type(str(error)))
            ) from None
        return found

    def result_text(self, value: object) -> str:
        """Raises Unstorable. A conversion is logged: a warning could be made an error, and fail a task that has run."""
        try:
            data, conversion = self._codec("return").encode(value)
            text = json_text(msgspec.Raw(data))
        except BAD_VALUE as error:
            raise unstorable(error) from None
        if conversion and conversion.place not in self._logged_places and len(self._logged_places) < LOGGED_PLACES_MAX:
            self._logged_places.add(conversion.place)
            log.warning("%s(): result%s %s", self._name, *conversion)
        return text

    def result(self, text: str) -> Any:
        """Raises TypeError."""
        try:
            return self._codec("return").decode(text or "null")
        except BAD_VALUE as error:
            raise TypeError(f"{self._name}() does not return what this task has stored: {error}") from None

    def _codec(self, name: str) -> Codec:
        if name not in self._codecs:
            self._codecs[name] = Codec("result" if name == "return" else name, self.types().get(name, Any))
        return self._codecs[name]


def _conversion_of_outputs(outputs: Sequence[Output], annotation: Any) -> Conversion | None:
    if isinstance(outputs, tuple):
        return conversion_between(GenericAlias(tuple, tuple(map(type_of, outputs))), annotation)
    each = (conversion_between(GenericAlias(list, type_of(one)), annotation) for one in outputs)
    return next(filter(None, each), None)


def _warn_caller(text: str) -> None:
    """Points at the first line outside this package."""
    level, frame = 1, sys._getframe()
    while frame.f_back and frame.f_globals.get("__package__") == __package__:
        level, frame = level + 1, frame.f_back
    warnings.warn(text, ConversionWarning, stacklevel=level)


def json_text(value: object) -> str:
    return NOT_TEXT.sub(lambda found: f"\\u{ord(found[0]):04x}", msgspec.json.encode(value).decode())


def read_body(text: str) -> Body:
    """Raises Fail."""
    try:
        return msgspec.json.decode(text, type=Body)
    except BAD_VALUE as error:
        raise Fail(f"the body is not a function call: {error}") from None
