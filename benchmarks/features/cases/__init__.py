"""The cases. They also run with the library of 0.5.0, so what came later is imported by the case that needs it."""

from benchmarks.features.case import CASES
from benchmarks.features.cases import history, integrations, messages, operations, repairs, tasks, topics

__all__ = ["CASES", "history", "integrations", "messages", "operations", "repairs", "tasks", "topics"]
