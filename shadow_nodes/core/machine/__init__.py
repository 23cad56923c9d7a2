"""The queue state machine: pure and deterministic. Begin with ``machine.py``."""

from shadow_nodes.core.machine.checkpoints.rows import Kind
from shadow_nodes.core.machine.machine import Machine

__all__ = ["Kind", "Machine"]
