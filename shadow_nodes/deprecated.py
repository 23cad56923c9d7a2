"""A node's metrics of earlier releases: see shadowq/deprecated.py."""

from __future__ import annotations

from collections.abc import Callable

from shadow_nodes.core.node import NodeCore
from shadowq.deprecated import metric_help


def deprecated_gauges(core: NodeCore) -> dict[str, tuple[str, Callable[[], float]]]:
    """For NodeMetrics.add_gauge, by name without the prefix."""
    readers: dict[str, Callable[[], float]] = {
        "applied": lambda: sum(replica.committed.seq for replica in core.replicas.values()),
        "cpu": lambda: core.room.load.cpu,
        "memory_bytes": lambda: core.room.load.memory_bytes,
        "disk_free": lambda: core.room.load.disk_free,
        "write_limit_bytes_per_second": lambda: 0,  # it means that there is no limit
    }
    return {name: (metric_help(f"shadowq_node_{name}"), read) for name, read in readers.items()}
