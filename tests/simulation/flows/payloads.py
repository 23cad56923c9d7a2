"""Large bodies under a memory limit, to scale: bodies, the limit and all bounds in bytes are SCALE times smaller.

Model: a node's memory is the payload that can be reached from its core, wherever the core keeps it. The store is disk.
"""

from __future__ import annotations

import gc
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from types import FunctionType, ModuleType
from unittest.mock import patch

import msgspec

from shadow_nodes.config import MEMORY_MAX_MIN
from shadowq.protocol.limits import KIB, MIB
from tests.simulation.cluster.faulty_store import FaultyStore
from tests.simulation.node_memory import NodeMemory

SCALE = 128
BODY_BYTES = MIB // SCALE
LIMIT_BYTES = MEMORY_MAX_MIN // SCALE
SCALED_BYTES_MIN = 256 * KIB
"""Smaller constants are not about payloads."""
SCALED_MODULES = (
    "shadow_nodes.core.",
    "shadow_nodes.capacity.memory_pressure",
    "distribution_manager.core.",
    "shadowq.protocol.",
)


@contextmanager
def scaled_bounds() -> Iterator[None]:
    with ExitStack() as patches:
        for module in [module for name, module in sys.modules.items() if name.startswith(SCALED_MODULES)]:
            for name, value in list(vars(module).items()):
                if "BYTES" in name and type(value) is int and value >= SCALED_BYTES_MIN:
                    patches.enter_context(patch.object(module, name, value // SCALE))
        yield


def payload_bytes(root: object) -> int:
    """The size of all texts and byte strings that could hold a body. Each counts once, however many refer to it."""
    seen, waiting, size_bytes = {id(root)}, [root], 0
    while waiting:
        holder = waiting.pop()
        # the collector does not look into structs that have gc=False
        parts = msgspec.structs.astuple(holder) if isinstance(holder, msgspec.Struct) else gc.get_referents(holder)
        for part in parts:
            if type(part) is int or id(part) in seen:
                continue
            seen.add(id(part))
            if isinstance(part, (str, bytes, bytearray)):
                size_bytes += len(part) if len(part) >= BODY_BYTES // 2 else 0
            elif not isinstance(part, (type, ModuleType, FunctionType, FaultyStore)):
                waiting.append(part)
    return size_bytes


class PayloadMemory(NodeMemory):
    def __init__(self) -> None:
        super().__init__()
        self.total_bytes = LIMIT_BYTES
        self._counted_bytes = 0

    def count(self) -> None:
        self._counted_bytes = payload_bytes(self.core)

    @property
    def used_bytes(self) -> int:
        return 0 if self.core is None else self._counted_bytes
