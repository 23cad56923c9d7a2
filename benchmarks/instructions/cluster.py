"""Starts a manager and a node in each region by their real command lines, on virtual loops, with etcd in memory.

The measure must run on other commits too, so the imports below are all that it knows of the product's inside.
"""

from __future__ import annotations

import asyncio
import json
import sys
from collections.abc import Callable, Coroutine
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import uvloop

from benchmarks.harness.network import REGIONS
from benchmarks.instructions.virtual import Loop, Runner, World
from distribution_manager import manager_process
from distribution_manager.coordination.memory_etcd import MemoryCluster, MemoryCoordination
from shadowq.runtime import cpu_meter
from shadowq_tools.cli import main

CLIENT_PORTS = {region: 9000 + number for number, region in enumerate(REGIONS)}
KEY, SECRET = "AKIABENCHMARK0000000", "s" * 40


class _Etcd(MemoryCoordination):
    """Adds what only the real etcd's client has."""

    session = 1
    foreign_endpoints = ()
    resolver = SimpleNamespace(stale=0)

    def on_session(self, callback: Callable[[int], object]) -> None:
        callback(self.session)

    def beside(self, _: str) -> MemoryCoordination:
        return _Etcd()

    async def database_bytes(self) -> int:
        return 0


def start_cluster(world: World, folder: Path, as_manager: Runner, as_node: Runner) -> None:
    """The processes begin to run when the world does."""
    etcd = MemoryCluster()
    manager_process.EtcdCoordination = lambda *_: _Etcd(etcd)  # type: ignore[attr-defined, misc, assignment]
    cpu_meter.busy_seconds = float  # The real one asks the kernel how long this thread has waited.
    asyncio.run = lambda wait_for_etcd: wait_for_etcd.close()  # type: ignore[assignment, misc]
    grants = [{"actions": ["*"], "queues": ["*"]}]
    keys = json.dumps([{"access_key_id": KEY, "secret": SECRET, "user": "bench", "grants": grants}])
    for name, text in {"keys": keys, "secret": SECRET, "node-key": "0123456789abcdef" * 4}.items():
        (folder / name).touch(0o600)
        (folder / name).write_text(text)
    for region, port in CLIENT_PORTS.items():
        common = [f"--region={region}", f"--secret-file={folder}/secret", "--log-level=warning"]
        node = f"127.0.0.1:{port + 100}"
        place = [f"--node=node-{region}", f"--listen={node}", f"--data={folder}/{region}"]
        _start(Loop(world, region, as_node), ["node", *common, *place, f"--encryption-key-file={folder}/node-key"])
        place = [f"--name=manager-{region}", f"--listen=127.0.0.1:{port}", f"--link-listen=127.0.0.1:{port + 200}"]
        peers = [f"--nodes={node}", "--etcd=127.0.0.1:1"]
        access = ["--require-auth", f"--keys-file={folder}/keys"]
        _start(Loop(world, region, as_manager), ["manager", *common, *place, *access, *peers])


def _start(loop: Loop, arguments: list[str]) -> None:
    def run_later(program: Coroutine[Any, Any, Any]) -> bool:
        task = loop.create_task(program)
        _programs.append(task)
        task.add_done_callback(lambda _: sys.exit(f"a {arguments[0]} has ended: {task.result()}"))
        return True

    uvloop.run = run_later  # type: ignore[assignment]
    if main(arguments):
        sys.exit(f"a {arguments[0]} cannot start")


_programs: list[asyncio.Task[Any]] = []
"""A loop holds no task that only waits."""
