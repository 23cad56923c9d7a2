"""The simulation imports these names from here."""

from shadowq.runtime.memory_limits import MemoryLimit, MemoryLimits

__all__ = ["MemoryLimit", "MemoryLimits"]
