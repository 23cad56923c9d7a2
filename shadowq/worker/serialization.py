"""A function's arguments and result as JSON, by its annotations.

Model: an argument that plain JSON cannot bring back is stored under its name with a suffix.
Invariants: a value arrives as it was given, or whoever gives or reads it gets an error. No part of a stored value is
dropped, unless the function declares it as removed.
"""

import contextlib
import hashlib
import inspect
import re
from annotationlib import Format
from collections.abc import Callable, Collection, Mapping, Sequence
from itertools import cycle
from types import GenericAlias
from typing import Any, get_type_hints

import msgspec

from shadowq.text.quoting import excerpt
from shadowq.v1.texts import NOT_TEXT
from shadowq.worker.codec import BAD_VALUE, TAGGED, Classes, Codec, unknown_field
from shadowq.worker.conversions import ArgumentError, choices_of, conversion_between
from shadowq.worker.handler import Mismatch
from shadowq.worker.jobs import Output, task_of
from shadowq.worker.tags import tagged, untagged
from shadowq.worker.task import Fail, ResultUnavailable, unstorable
from shadowq.worker.type_structure import classes_in_code, structure_of

SHAPE_DIGITS = 12

WITH_TAGS = ":tagged"
"""The suffix of an argument that has type tags."""
FUNCTIONS_OF = ":from"
"""The suffix of the functions whose outputs an argument takes, if only their own annotations can decode those."""
TEXTS_OF = ":results"
"""The suffix of the outputs as they were stored, if they must be decoded one by one. A worker adds them."""

_is_wrong_type = re.compile(r"Expected `[^`]+`, got `|[^:]+ has the type ").match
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
            found = [texts[task] for task in ([one] if isinstance(one, str) else one)]
            if name + FUNCTIONS_OF in arguments or any(text.startswith(TAGGED.decode()) for text in found):
                arguments[name + TEXTS_OF] = msgspec.Raw(json_text(found[0] if isinstance(one, str) else found))
            else:
                arguments[name] = msgspec.Raw(found[0] if isinstance(one, str) else f"[{','.join(found)}]")
        return Body(arguments)


class Signature:
    def __init__(self, name: str, function: Callable[..., object], removed: Collection[str] = ()) -> None:
        self._name = name
        self._function = function
        self._types: dict[str, Any] | None = None
        self._codecs: dict[str, Codec] = {}
        self._removed = frozenset([removed] if isinstance(removed, str) else removed)
        self._signature = inspect.signature(function, annotation_format=Format.FORWARDREF)
        self._names = frozenset(self._signature.parameters)
        self._required = frozenset(name for name, one in self._signature.parameters.items() if one.default is one.empty)
        for one in self._signature.parameters.values():
            if one.kind not in (one.POSITIONAL_OR_KEYWORD, one.KEYWORD_ONLY):
                raise TypeError(
                    f"{name}(): a task's arguments are stored by name, so it cannot have *args, **kwargs or /"
                )
        for path in self._removed:
            if path in self._names or ("." in path and path.partition(".")[0] not in {*self._names, "return"}):
                raise ValueError(
                    f"{name}(): removed= takes former parameters, and former fields of a present parameter or of "
                    f"the result, such as 'order.note' or 'return.note'. {path!r} is neither"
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
                elif isinstance(value, (list, tuple)) and value and all(isinstance(one, Output) for one in value):
                    body.results[name] = [task_of(one, queue, group) for one in value]
                else:
                    data, has_tags = self._codec(name).encode(value)
                    body.arguments[name + WITH_TAGS if has_tags else name] = msgspec.Raw(data.removeprefix(TAGGED))
                if name in body.results and (functions := self._functions_needed(name, value)):
                    body.arguments[name + FUNCTIONS_OF] = msgspec.Raw(json_text(tagged(functions)))
            except BAD_VALUE as error:
                raise ArgumentError(f"{self._name}(): argument {name}: {error}") from None
        return body

    def _functions_needed(self, name: str, outputs: Any) -> object:
        """The names of the outputs' functions, in the same shape. None if the parameter's annotation will do."""
        functions: object
        if isinstance(outputs, Output):
            made, functions = [outputs._annotation], outputs._function
        elif isinstance(outputs, tuple):
            made = [GenericAlias(tuple, tuple(one._annotation for one in outputs))]
            functions = tuple(one._function for one in outputs)
        else:
            made = [GenericAlias(list, (one._annotation,)) for one in outputs]
            functions = [one._function for one in outputs]
        taken = self.types().get(name, Any)
        for one in made:
            if conversion := conversion_between(one, taken, tags=True):
                raise TypeError(f"{name}{conversion.place} {conversion.text}")
        return functions if any(conversion_between(one, taken, tags=False) for one in made) else None

    def arguments(self, text: str, others: Mapping[str, Signature] | None = None) -> dict[str, Any]:
        """``others``: the queue's functions. Raises Mismatch, and a plain Fail if the text is no function call."""
        found, name = {}, ""
        stored = read_body(text).arguments
        given = stored.keys() if self._names.issuperset(stored) else set(map(_parameter_of, stored)) - self._removed
        try:
            if not (self._names.issuperset(given) and self._required.issubset(given)):
                self._signature.bind(**dict.fromkeys(given))  # says what is wrong, but is too slow for every task
            for name in given:
                if name + TEXTS_OF in stored:
                    found[name] = self._outputs(name, stored, others or {})
                elif name + WITH_TAGS in stored:
                    found[name] = self._whole(name, self._codec(name), TAGGED + bytes(stored[name + WITH_TAGS]))
                else:
                    found[name] = self._whole(name, self._codec(name), bytes(stored.get(name, b"")))
        except BAD_VALUE as error:
            raise Mismatch(
                f"{self._name}(): {name and f'argument {name}: '}{error}", is_of_type=bool(_is_wrong_type(str(error)))
            ) from None
        return found

    def _whole(self, name: str, codec: Codec, data: bytes, classes: Classes = tuple) -> Any:
        value = codec.decode(data, classes)
        if (field := unknown_field(data, value, name, self._removed)) is not None:
            path = excerpt(repr(field))
            raise ValueError(f"this code lacks the field {path}. If it is obsolete, declare task(removed=[{path}])")
        return value

    def _outputs(self, name: str, stored: Mapping[str, msgspec.Raw], others: Mapping[str, Signature]) -> Any:
        """Decodes each result by itself, and then passes the whole as ``submit`` would."""
        texts, codec = msgspec.json.decode(stored[name + TEXTS_OF], type=str | list[str]), self._codec(name)

        def classes() -> list[Any]:
            return [self.types().get(name, Any), *(kind for one in others.values() for kind in one._classes())]

        if name + FUNCTIONS_OF in stored:
            functions = untagged(msgspec.json.decode(stored[name + FUNCTIONS_OF]))
            kind, names = type(functions), [functions] if isinstance(functions, str) else functions
            if not names or not others.keys() >= set(names):
                raise ValueError(f"this worker lacks a function among {excerpt(repr(names))}")
            codecs = [others[one]._codec("return") for one in names]
        elif isinstance(texts, str):
            codecs = [codec]
        else:
            choices = (one for one in choices_of(self.types().get(name, Any)) if one[0] in (list, tuple))
            kind, items = next(choices, (list, ()))
            codecs = [Codec(name, one) for one in items or [Any]]
        if isinstance(texts, str):
            value = self._whole(name, codecs[0], texts.encode(), classes)
        else:
            value = kind(self._whole(name, one, text.encode(), classes) for text, one in zip(texts, cycle(codecs)))
        codec.encode(value, tuple)
        return value

    def result_text(self, value: object) -> str:
        """Raises Unstorable."""
        try:
            return json_text(msgspec.Raw(self._codec("return").encode(value, self._classes)[0]))
        except BAD_VALUE as error:
            raise unstorable(error) from None

    def result(self, text: str) -> Any:
        """Raises ResultUnavailable."""
        try:
            return self._whole("return", self._codec("return"), text.encode() or b"null", self._classes)
        except BAD_VALUE as error:
            raise _OtherResult(f"{self._name}() does not return what this task has stored: {error}") from None

    def _classes(self) -> list[Any]:
        """Returns what a result without an annotation can be read as."""
        return [*self.types().values(), *classes_in_code(self._function)]

    def _codec(self, name: str) -> Codec:
        if name not in self._codecs:
            is_result = name == "return"
            self._codecs[name] = Codec("result" if is_result else name, self.types().get(name, Any), is_result)
        return self._codecs[name]


class _OtherResult(ResultUnavailable, TypeError):
    """Other code has stored the result, which does not fit the reader's annotation."""


def _parameter_of(key: str) -> str:
    name, colon, suffix = key.partition(":")
    return name if colon + suffix in (WITH_TAGS, FUNCTIONS_OF, TEXTS_OF) else key


def json_text(value: object) -> str:
    return NOT_TEXT.sub(lambda found: f"\\u{ord(found[0]):04x}", msgspec.json.encode(value).decode())


def read_body(text: str) -> Body:
    """Raises Fail."""
    try:
        return msgspec.json.decode(text, type=Body)
    except BAD_VALUE as error:
        raise Fail(f"the body is not a function call: {error}") from None
