"""The cases. They also run with the library of 0.5.0, so what came later is imported by the case that needs it."""

import importlib

from benchmarks.features.case import CASES

__all__ = ["CASES"]

# They run in this order. Django's settings stay in the process, so the integrations come last.
for _module in ("messages", "tasks", "repairs", "history", "topics", "operations", "integrations"):
    importlib.import_module(f"{__name__}.{_module}")
