"""A plugin that keeps Alembic's autogenerate from dropping or altering the outbox's tables, which no model describes.

Every program that imports Alembic beside ShadowQ runs this file, through the entry point in pyproject.toml. So it must
stay cheap. The entry point's name matches the plugins that Alembic turns on by default.
"""

from collections.abc import Iterator
from importlib import import_module
from types import ModuleType
from typing import Any, Self


class _Plugin(ModuleType):
    """The first releases of Alembic with plugins iterate over an entry point, and later ones want a module."""

    def __iter__(self) -> Iterator[Self]:
        yield self

    def setup(self, plugin: Any) -> None:
        first = import_module("alembic.util").DispatchPriority.FIRST
        plugin.add_autogenerate_comparator(_hide_tables, "autogenerate", priority=first)


def _hide_tables(context: Any, _: object) -> None:
    def includes(thing: object, name: str, kind: str, reflected: bool, other: object) -> bool:
        is_hidden = kind == "table" and name in tables and (reflected or other is not None)
        return not is_hidden and own_filters(thing, name, kind, reflected, other)

    tables, own_filters = import_module("shadowq.outbox.schema").TABLES, context.run_object_filters
    context.run_object_filters = includes


PLUGIN = _Plugin(__name__)
