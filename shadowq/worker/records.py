"""The fields of records, whichever library made them: dataclasses, attrs classes, Structs and Pydantic models."""

from __future__ import annotations

import dataclasses
from collections import deque
from collections.abc import Iterator
from functools import cached_property, lru_cache
from typing import Any

import msgspec

CLASSES_CACHED_MAX = 1024
ABSENT: Any = object()
"""The value of a field that a record does not have."""

UNSET_KEY = "shadowq.unset"
"""Lists the fields of a stored Pydantic model that have their default, and so are not in ``model_fields_set``."""


def is_model(kind: object) -> bool:
    return hasattr(kind, "__pydantic_root_model__")


@lru_cache(CLASSES_CACHED_MAX)
def field_names(kind: Any) -> tuple[str, ...] | None:
    """None if the class is no record."""
    if is_model(kind):
        return tuple(kind.model_fields)
    if dataclasses.is_dataclass(kind):
        return tuple(one.name for one in dataclasses.fields(kind))
    if hasattr(kind, "__attrs_attrs__"):
        return tuple(one.name for one in kind.__attrs_attrs__)
    return getattr(kind, "__struct_fields__", None)


def state_of(value: Any) -> dict[str, Any]:
    """Its fields, and any other attributes that were set on it."""
    kind: Any = type(value)
    own = getattr(value, "__dict__", {})
    state = {name: own[name] if name in own else getattr(value, name, ABSENT) for name in field_names(kind) or ()}
    for name in own.keys() - state.keys():
        if name != "__orig_class__" and not isinstance(getattr(kind, name, None), cached_property):
            state[name] = own[name]
    if is_model(kind):
        state |= value.__pydantic_private__ or {}
        state |= {"model_extra": value.model_extra, "model_fields_set": value.model_fields_set}
    return state


def parts_of(value: Any, stored: Any) -> Iterator[tuple[Any, Any]]:
    """For each key or index of the JSON ``stored``, the part of ``value`` that it stands for, or ABSENT."""
    kind: Any = type(value)
    if is_model(kind) and kind.__pydantic_root_model__:
        yield from parts_of(value.root, stored)
    elif isinstance(stored, list) and isinstance(value, list | tuple | set | frozenset | deque):
        yield from zip(range(len(stored)), value, strict=False)
    elif isinstance(stored, list) and isinstance(value, msgspec.Struct):
        items = [None] * (value.__struct_config__.tag is not None) + list(msgspec.structs.astuple(value))
        yield from zip(range(len(stored)), items + [ABSENT] * len(stored), strict=False)
    elif isinstance(stored, dict) and isinstance(value, dict):
        if value.keys() == stored.keys() or (len(value) < len(stored) and value.keys() <= stored.keys()):
            yield from ((key, value.get(key, ABSENT)) for key in stored)
        else:  # decoding has changed the keys, for example to numbers
            yield from zip(stored, value.values(), strict=False)
    elif isinstance(stored, dict) and field_names(kind) is not None:
        fields = _by_stored_key(value)
        yield from ((key, fields.get(key, ABSENT)) for key in stored)


def _by_stored_key(record: Any) -> dict[Any, Any]:
    kind: Any = type(record)
    if isinstance(record, msgspec.Struct):
        fields = dict(zip(kind.__struct_encode_fields__, msgspec.structs.astuple(record), strict=True))
        return {kind.__struct_config__.tag_field: None, **fields}
    if not is_model(kind):
        return {name: getattr(record, name, None) for name in field_names(kind) or ()}
    fields = {UNSET_KEY: None, **(record.model_extra or {})}
    for name, field in kind.model_fields.items():
        for key in (name, *getattr(field.validation_alias, "choices", [field.validation_alias])):
            if hasattr(key, "path"):
                fields.setdefault(key.path[0], None)
            else:
                fields[key] = vars(record).get(name)
    return fields


def dropped_field(value: object, stored: Any) -> str | None:
    """A field of the JSON ``stored``, at any depth, that is not in the ``value`` that was decoded from it."""
    pairs = [(value, stored)]
    for whole, data in pairs:
        if isinstance(whole, set | frozenset) and whole and isinstance(data, list):
            # A set has forgotten its order, so a stored item may be any of its members.
            for item in data:
                if all(dropped_field(member, item) is not None for member in whole):
                    return dropped_field(next(iter(whole)), item)
            continue
        for key, part in parts_of(whole, data):
            if part is ABSENT:
                return str(key)
            if isinstance(data[key], dict | list):
                pairs.append((part, data[key]))
    return None
