"""A manager fills the memory of a real node again and again. The node never takes more than its limit, has room again
once messages are deleted, and can start again with what it holds.
"""

from __future__ import annotations

import re
from pathlib import Path

import aiohttp
import pytest

from shadowq.protocol.commands import Command, Content, Entry, Operation, Purge, Send, Session, encode
from shadowq.protocol.limits import KIB, MIB
from shadowq.protocol.node_messages import Load, Ping, Pong
from shadowq.runtime.clock import Clock
from tests.drills.databases import Databases
from tests.unit.shadow_nodes.node_harness import LIFE, Manager, files_in
from tests.unit.shadow_nodes.test_process import Process, processes

__all__ = ["processes"]

pytestmark = pytest.mark.timeout(120)

MEMORY_MAX = 160 * MIB
"""Less than a setting may say, so that it is full soon."""
ROUNDS = 2
GROUP_ID = "g" * 4 * KIB
"""A node keeps group ids in memory, unlike contents. Such long ones stand for a dozen waiting messages."""

SMALL = """
import sys
import shadow_nodes.__main__ as program
from shadow_nodes import config
from shadow_nodes.capacity import memory_pressure

config.MEMORY_MAX_MIN = 0
"""
RUN = "sys.exit(program.main(sys.argv[1:]))"
WITHOUT_MEMORY_TO_START = """
memory_pressure.LOADING_RESERVE_FRACTION = 2.5
memory_pressure.LOADING_CHECK_SECONDS = 0.001
"""
WITHOUT_TIMERS = """
from shadow_nodes import server
server.LOAD_INTERVAL_SECONDS = server.SCARCE_INTERVAL_SECONDS = 3600
"""


class Owner:
    def __init__(self, manager: Manager) -> None:
        self._manager = manager
        self._seq = 0

    async def do(self, *commands: Command) -> Load:
        """Commits an entry, and returns the node's load after that."""
        self._seq += 1
        first = self._seq * 1000
        operations = [Operation(0, first + place, command) for place, command in enumerate(commands)]
        entry = encode(Entry(1, self._seq, Clock().now().clock_ms, [Session(LIFE, first)], operations))
        await self._manager.append(self._seq, entry, commit=self._seq)
        await self._manager.send(Ping(self._seq))
        return (await self._manager.take(Pong)).load


def start(data: Path, databases: Databases | None, changes: str = "") -> Process:
    store = databases.options(data) if databases else []
    return Process(data, program=SMALL + changes + RUN, more=("--memory-max", str(MEMORY_MAX), *store))


def resident_bytes_max(process: Process) -> int:
    found = re.search(r"VmHWM:\s+(\d+) kB", Path(f"/proc/{process.child.pid}/status").read_text())
    assert found is not None
    return int(found[1]) * KIB


@pytest.mark.slow
async def test_a_node_takes_no_more_memory_than_its_limit(
    processes: list[Process], tmp_path: Path, databases: Databases | None
) -> None:
    processes.append(start(tmp_path, databases))
    async with aiohttp.ClientSession() as session:
        manager = await Manager.connect(session, processes[0].port())
        await manager.fence()
        owner = Owner(manager)
        messages = [Send([Content(f"{number}", group_id=GROUP_ID)]) for number in range(100)]
        for number in range(ROUNDS):
            if number:
                load = await owner.do(Purge())
                while not load.has_room:
                    load = await owner.do()
            sends = 0
            while (load := await owner.do(*messages)).has_room:
                sends += len(messages)
            assert load.short_of == "memory"
            assert sends * len(GROUP_ID) > MEMORY_MAX // 16, "the memory was hardly used"
    assert resident_bytes_max(processes[0]) < MEMORY_MAX
    processes[0].child.kill()
    processes[0].end()

    stored = files_in(tmp_path)
    processes.append(start(tmp_path, databases, WITHOUT_MEMORY_TO_START))
    status, stderr = processes[1].end()
    assert (status, stderr.count("\n")) == (1, 1)
    assert "too little memory to load the store" in stderr
    assert files_in(tmp_path) == stored

    processes.append(start(tmp_path, databases))
    processes[2].port()
    assert resident_bytes_max(processes[2]) < MEMORY_MAX


async def test_a_node_notices_a_full_memory_however_fast_it_fills(
    processes: list[Process], tmp_path: Path, databases: Databases | None
) -> None:
    processes.append(start(tmp_path, databases, WITHOUT_TIMERS))
    async with aiohttp.ClientSession() as session:
        manager = await Manager.connect(session, processes[0].port())
        await manager.fence()
        owner, has_room = Owner(manager), True
        while has_room:
            has_room = (await owner.do(*[Send([Content("body", group_id=GROUP_ID)])] * 100)).has_room
            assert resident_bytes_max(processes[0]) < MEMORY_MAX
