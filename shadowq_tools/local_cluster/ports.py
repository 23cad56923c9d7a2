"""Loopback ports for local clusters.

Model: ports are chosen below the range from which the kernel takes ports for outgoing connections. So no client
connection can take the port of a killed process before the process is started again.
"""

from __future__ import annotations

import random
import socket
from typing import Final

LOOPBACK: Final = "127.0.0.1"
PORT_RANGE: Final = range(20_000, 32_000)
ATTEMPTS: Final = 1_000


def is_free(port: int) -> bool:
    with socket.socket() as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind((LOOPBACK, port))
        except OSError:
            return False
    return True


def free_ports(count: int, avoid: frozenset[int] = frozenset()) -> list[int]:
    """Different free ports that are not in ``avoid``. Raises OSError if there are not enough."""
    chosen: list[int] = []
    for _ in range(ATTEMPTS):
        if len(chosen) == count:
            return chosen
        port = random.choice(PORT_RANGE)
        if port not in avoid and port not in chosen and is_free(port):
            chosen.append(port)
    raise OSError(f"no {count} free ports on {LOOPBACK}")


def free_run(count: int) -> int:
    """The first of ``count`` consecutive free ports. Raises OSError if there are none."""
    for _ in range(ATTEMPTS):
        first = random.choice(PORT_RANGE[:-count])
        if all(is_free(first + offset) for offset in range(count)):
            return first
    raise OSError(f"no {count} free ports in a row on {LOOPBACK}")
