"""Loopback ports for local clusters.

Model: ports are chosen below the range from which the kernel takes ports for outgoing connections. So no client
connection can take the port of a killed process before the process is started again.

A chosen port stays unbound until its process has started, and again while that process is down. So the chooser also
reserves it, by locking that byte of a file that all of the user's processes share. The locks end with their process.
"""

from __future__ import annotations

import contextlib
import fcntl
import functools
import os
import secrets
import socket
from collections import deque
from collections.abc import Iterable
from pathlib import Path
from typing import Final

LOOPBACK: Final = "127.0.0.1"
PORT_RANGE: Final = range(20_000, 32_000)
ATTEMPTS: Final = 1_000
RESERVED_PORTS_MAX: Final = 500
"""For each process. Beyond that, its oldest reservation ends, so that a long test run does not use up the range."""
LOCK_DIRECTORY: Final = Path("/tmp")
"""Not TMPDIR, which differs between processes that compete for the same ports."""

_reserved: Final[deque[int]] = deque()


def is_free(port: int) -> bool:
    with socket.socket() as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind((LOOPBACK, port))
        except OSError:
            return False
    return True


@functools.cache
def _lock_file() -> int | None:
    with contextlib.suppress(OSError):  # a cluster also starts without that directory
        path = LOCK_DIRECTORY / f"shadowq-ports-{os.getuid()}.lock"
        return os.open(path, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o600)
    return None


def _try_lock(port: int, operation: int) -> bool:
    """False if another process holds the port's lock."""
    try:
        if (file := _lock_file()) is not None:
            fcntl.lockf(file, operation, 1, port)
    except OSError as error:
        return not isinstance(error, BlockingIOError | PermissionError)  # else the file system has no locks
    return True


def reserve(port: int) -> bool:
    """Keeps later choices, of any process, off this port. False if it is reserved already."""
    if port in _reserved or not _try_lock(port, fcntl.LOCK_EX | fcntl.LOCK_NB):
        return False
    _reserved.append(port)
    if len(_reserved) > RESERVED_PORTS_MAX:
        _try_lock(_reserved.popleft(), fcntl.LOCK_UN)
    return True


def free_ports(count: int, avoid: frozenset[int] = frozenset()) -> list[int]:
    """Different free ports that are not in ``avoid``. Raises OSError if there are not enough."""
    chosen: list[int] = []
    start = secrets.randbelow(len(PORT_RANGE))
    for port in (*PORT_RANGE[start:], *PORT_RANGE[:start]):
        if len(chosen) == count:
            return chosen
        if port not in avoid and port not in chosen and reserve(port) and is_free(port):
            chosen.append(port)
    raise OSError(f"no {count} free ports on {LOOPBACK}")


def free_run(count: int, also_above: Iterable[int] = ()) -> int:
    """The first of ``count`` consecutive free ports. Raises OSError if there are none.

    The ports that are higher by each number in ``also_above`` are free too.
    """
    offsets = [above + place for above in (0, *also_above) for place in range(count)]
    for _ in range(ATTEMPTS):
        first = secrets.choice(PORT_RANGE[:-count])
        ports = [first + offset for offset in offsets]
        if not any(port in _reserved for port in ports) and all(reserve(port) and is_free(port) for port in ports):
            return first
    raise OSError(f"no {count} free ports in a row on {LOOPBACK}")
