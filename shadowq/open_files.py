"""How many files this process may have open: each connection is one, besides those of a node's store."""

from __future__ import annotations

import resource
from contextlib import suppress


def allow_open_files() -> None:
    """Raises the soft limit, which is often 1024, to the hard limit. The soft one only protects programs that use
    ``select``.
    """
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    with suppress(OSError, ValueError):  # some systems allow less than they say
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
