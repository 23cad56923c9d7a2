"""The cases. They also run with the last release's library, so what came later is imported where it is needed."""

import importlib

from benchmarks.features.case import CASES

__all__ = ["CASES"]

# They run in this order. Django's settings stay in the process, so the integrations come last.
for _module in ("messages", "tasks", "repairs", "history", "topics", "operations", "integrations"):
    importlib.import_module(f"{__name__}.{_module}")
