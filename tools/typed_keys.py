"""A mypy plugin: ``answer.get("name")`` and ``"name" in answer`` are errors if the TypedDict has no such key.

mypy alone accepts both. A field of the admin API could then be renamed, and its readers would silently see nothing.
"""

from __future__ import annotations

from collections.abc import Callable

from mypy.plugin import MethodContext, Plugin
from mypy.plugins.default import DefaultPlugin
from mypy.typeops import try_getting_str_literals
from mypy.types import Type, TypedDictType


class TypedKeys(Plugin):
    def get_method_hook(self, fullname: str) -> Callable[[MethodContext], Type] | None:
        if fullname not in {"typing.Mapping.get", "typing.Mapping.__contains__"}:
            return None
        usual = DefaultPlugin(self.options).get_method_hook(fullname)

        def check(call: MethodContext) -> Type:
            if isinstance(call.type, TypedDictType) and call.args and call.args[0]:
                for key in try_getting_str_literals(call.args[0][0], call.arg_types[0][0]) or ():
                    if key not in call.type.items:
                        _fail(call, f'{call.type.fallback.type.name} has no key "{key}"')
            return usual(call) if usual else call.default_return_type

        return check


def _fail(call: MethodContext, text: str) -> None:
    """While mypy checks an ``in``, its watchers discard errors: it would try iteration next."""
    errors = call.api.msg.errors
    watchers, errors._watchers = errors._watchers, []
    call.api.fail(text, call.context)
    errors._watchers = watchers


def plugin(_version: str) -> type[Plugin]:
    return TypedKeys
