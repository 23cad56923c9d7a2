"""The contract tests run with the store in memory, and with a real etcd process, one per test session."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator

import pytest

from distribution_manager.coordination.etcd import EtcdCoordination
from distribution_manager.coordination.etcd_settings import EtcdSettings
from distribution_manager.coordination.interface import Coordination
from distribution_manager.coordination.memory_etcd import MemoryCluster, MemoryCoordination
from tests.etcd_server import PATIENT, EmbeddedEtcd
from tests.simulation.cluster.faulty_etcd import FaultyCoordination, FaultyEtcd

clusters = (f"contract-{number}" for number in itertools.count(1))

Make = Callable[[], Awaitable[Coordination]]


@pytest.fixture(scope="session")
def etcd(tmp_path_factory: pytest.TempPathFactory) -> Iterator[EmbeddedEtcd]:
    server = EmbeddedEtcd(tmp_path_factory.mktemp("etcd") / "data")
    asyncio.run(server.start())
    yield server
    asyncio.run(server.stop())


@pytest.fixture(params=["memory", "faulty", "etcd"])
async def make(request: pytest.FixtureRequest, etcd: EmbeddedEtcd) -> AsyncIterator[Make]:
    """A function that connects another manager to the same cluster, which is empty at first."""
    made: list[Coordination] = []
    if request.param == "memory":
        shared = MemoryCluster()
        new: Callable[[], Coordination] = lambda: MemoryCoordination(shared)  # noqa: E731
    elif request.param == "faulty":
        faulty = FaultyEtcd()
        new = lambda: FaultyCoordination(faulty)  # noqa: E731
    else:
        settings = EtcdSettings(next(clusters), (etcd.endpoint,), **PATIENT)
        new = lambda: EtcdCoordination(settings)  # noqa: E731

    async def make() -> Coordination:
        coordination = new()
        made.append(coordination)
        await coordination.start()
        return coordination

    yield make
    for coordination in made:
        await coordination.close()
