"""Waiting in tests for what tells nobody that it has come about."""

from __future__ import annotations

import asyncio
import http.client
import json
import re
import time
from collections.abc import Callable
from contextlib import closing
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from shadowq_tools.local_cluster.cluster import LocalCluster

POLL_S = 0.05
CACHES_S = 60.0


def wait_for[T](
    holds: Callable[[], T], within_s: float, what: str = "what was waited for", *, poll_s: float = POLL_S
) -> T:
    """Asks other processes until the answer is true, and returns it; in vain, it fails the test."""
    deadline_s = time.monotonic() + within_s
    while not (found := holds()):
        assert time.monotonic() < deadline_s, f"not within {within_s:.0f} s: {what}"
        time.sleep(poll_s)
    return found


def wait_for_caches(cluster: LocalCluster | None) -> None:
    """Returns when every manager has seen all that etcd has now. They, and etcd's first member, must be running.

    None stands for ``shadowq dev``, which has one manager.
    """
    if cluster is None:
        return
    with closing(http.client.HTTPConnection("127.0.0.1", cluster.state.etcd[0].ports["client"], CACHES_S)) as etcd:
        etcd.request("POST", "/v3/kv/range", '{"key": "AA=="}')  # Any linearizable read names the revision.
        revision = int(json.load(etcd.getresponse())["header"]["revision"])

    def seen_by(manager: str) -> float:
        (seen,) = re.findall(rb"\nshadowq_etcd_revision (.+)", cluster.client(manager).get_bytes("/metrics"))
        return float(seen)

    managers = [manager.name for manager in cluster.state.managers]
    wait_for(lambda: min(map(seen_by, managers)) >= revision, CACHES_S, f"revision {revision} at every manager")


async def until(condition: Callable[[], object]) -> None:
    """Lets the loop run until it holds; the test's own time limit is the bound."""
    while not condition():  # noqa: ASYNC110 - conditions are of objects that know no events
        await asyncio.sleep(0.001)
