"""Former import paths. Each gives the very module of its successor, so that no class or state exists twice."""

from __future__ import annotations

import sys
from importlib import import_module
from importlib.machinery import ModuleSpec
from importlib.util import find_spec
from types import ModuleType

from shadowq.deprecated import MODULES


class MovedModules:
    """A finder and loader for ``sys.meta_path``."""

    def find_spec(self, name: str, *_: object) -> ModuleSpec | None:
        for former, present in MODULES.items():
            if name == former or name.startswith(f"{former}."):
                successor = present + name.removeprefix(former)
                return find_spec(successor) and ModuleSpec(name, self, loader_state=successor)  # type: ignore[arg-type]
        return None

    def create_module(self, spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        assert module.__spec__ is not None
        sys.modules[module.__name__] = import_module(module.__spec__.loader_state)
