"""The queue state machine: pure and deterministic. Begin with ``machine.py``."""

from shadow_nodes.core.machine.machine import Machine
from shadow_nodes.core.machine.rows import Kind

__all__ = ["Kind", "Machine"]
