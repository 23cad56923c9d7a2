"""The queue service while a manager has not read etcd yet, cannot read a value there, or finds a former one."""

from __future__ import annotations

from collections.abc import AsyncIterator

import pytest

from distribution_manager.access.access_control import AccessControl
from distribution_manager.access.principals import INTERNAL
from distribution_manager.admin.monitoring.metrics import Metrics
from distribution_manager.core.etcd.records import (
    NodeRecord,
    QueueMetadata,
    ReplicaId,
    ShardRecord,
    UnreadableValueError,
    encode_record,
    meta_key,
    node_key,
    queue_key,
    shard_record_key,
)
from distribution_manager.core.etcd.transactions import Put, Transaction
from distribution_manager.core.manager import CoreConfig
from distribution_manager.core.manager_messages import Verdict
from distribution_manager.core.metadata.redrive_tasks import redrive_key
from distribution_manager.driver import ManagerDriver
from distribution_manager.links.settings import LinkSettings
from distribution_manager.links.web_sockets import WebSocketLinks
from distribution_manager.service.errors import QueueUnavailableError
from distribution_manager.service.queue_service import QueueService
from shadowq.net.name_resolution import Resolver
from shadowq.protocol.commands import Configure, Settings
from shadowq.protocol.versions import OLDEST_PEER
from tests.simulation.cluster.faulty_etcd import FaultyCoordination, FaultyEtcd
from tests.unit.distribution_manager.memory_manager import start_memory_manager
from tests.waiting import until

QUEUE = QueueMetadata(queue_id=f"{7:016x}", name="orders", shadow_factor=0)
RECORDS = {
    queue_key(QUEUE.name): QUEUE.queue_id.encode(),
    meta_key(QUEUE.queue_id): encode_record(QUEUE),
    shard_record_key(QUEUE.shard(0)): encode_record(ShardRecord(replicas=(ReplicaId(node="n", incarnation="n1"),))),
    node_key("n"): encode_record(NodeRecord(node="n", region="here", address="127.0.0.1:1", incarnation="n1")),
}


def held(bench: Bench, key: str) -> bytes:
    found = bench.etcd.get(key)
    assert found is not None
    return found.value


class Bench:
    def __init__(self) -> None:
        self.etcd = FaultyEtcd()
        self.put(RECORDS)
        self.coordination = FaultyCoordination(self.etcd)
        links = WebSocketLinks(LinkSettings(), Resolver())
        self.driver = ManagerDriver(CoreConfig("m1", 1, "here"), "c1", self.coordination, links)
        self.driver.core.upgrade.learn(OLDEST_PEER)
        self.directory = self.driver.core.directory
        self.queues = QueueService(self.driver, self.coordination, AccessControl("r", "0" * 12, enforced=False))

    def put(self, records: dict[str, bytes]) -> int:
        return self.etcd.transact(Transaction([], [Put(key, value) for key, value in records.items()])).revision


@pytest.fixture
async def bench() -> AsyncIterator[Bench]:
    bench = Bench()
    await bench.coordination.start()
    yield bench
    await bench.driver.close()
    await bench.coordination.close()


async def test_before_etcd_is_read_no_queue_counts_as_missing(bench: Bench) -> None:
    bench.etcd.set_available(False, 0)
    bench.driver.start()
    with pytest.raises(QueueUnavailableError, match="has not read etcd yet"):
        bench.queues.check_ready()
    bench.etcd.set_available(True, 0)
    await until(lambda: bench.directory.synchronized)
    bench.etcd.set_available(False, 0)
    bench.queues.check_ready()
    assert await bench.queues.find_queue("orders") == QUEUE, "no message operation needs etcd"


@pytest.mark.parametrize("key", [queue_key(QUEUE.name), meta_key(QUEUE.queue_id)])
async def test_an_unreadable_queue_is_neither_missing_nor_created_again(
    bench: Bench, key: str, caplog: pytest.LogCaptureFixture
) -> None:
    revision = bench.put({key: b"{"})
    bench.driver.start()
    await until(lambda: bench.directory.synchronized)
    with pytest.raises(UnreadableValueError, match=key):
        await bench.queues.find_queue("orders")
    with pytest.raises(UnreadableValueError, match=key):
        await bench.queues.read_queue("orders")
    with pytest.raises(UnreadableValueError, match=key):
        await bench.queues.create_queue("orders", {"ShadowFactor": "0"}, {})
    with pytest.raises(UnreadableValueError, match=key):
        bench.queues.list_queues()
    assert list(bench.queues.queue_names()) == ["orders"]
    assert bench.etcd.revision == revision, "nothing was written"
    (line,) = [record.getMessage() for record in caplog.records if record.levelname == "ERROR"]
    assert key in line
    assert f"etcdctl get /shadowq/c1/{key} --rev={revision - 1}" in line, "the command that finds the old value"
    assert b"shadowq_etcd_keys_unreadable 1.0" in await Metrics(bench.driver).text()
    bench.put({key: RECORDS[key]})
    await until(lambda: not bench.directory.unreadable)
    assert await bench.queues.find_queue("orders") == QUEUE


async def test_if_no_owner_can_be_found_the_error_names_the_unreadable_record(bench: Bench) -> None:
    bench.put({shard_record_key(QUEUE.shard(0)): b"{"})
    bench.driver.start()
    await until(lambda: bench.directory.synchronized)
    with pytest.raises(UnreadableValueError, match="shards/"):
        bench.queues._raise_failure(Verdict.EXPIRED, QUEUE, QUEUE.shard(0))
    with pytest.raises(UnreadableValueError, match="shards/"):
        await bench.queues.delete_queue(QUEUE, INTERNAL)
    assert not bench.driver.core.router.open_requests, "the queue was not sealed"


async def test_unreadable_move_tasks(bench: Bench) -> None:
    bench.put({redrive_key(QUEUE.queue_id): b"{"})
    with pytest.raises(UnreadableValueError, match="moves/"):
        await bench.queues.list_redrives(QUEUE)
    with pytest.raises(UnreadableValueError, match="moves/"):
        await bench.queues.cancel_redrive(QUEUE, "1")


async def test_a_former_record_in_a_restored_etcd_is_not_changed() -> None:
    """P9: with its retention period, messages might expire. The queue's log says which record is the newest."""
    manager = await start_memory_manager()
    manager.core.env.version = OLDEST_PEER
    queue = await manager.queues.create_queue("orders", {"ShadowFactor": "0"}, {})
    await manager.submit(queue.shard(0), Configure(Settings(version=queue.version + 1, retention_ms=1_209_600_000)))
    with pytest.raises(QueueUnavailableError, match="an outdated record of queue orders"):
        await manager.queues.change_queue(queue, INTERNAL, {"DelaySeconds": "7"})
    with pytest.raises(QueueUnavailableError, match="an outdated record of queue orders"):
        await manager.queues.create_queue("orders", {"MessageRetentionPeriod": "1209600"}, {})
    assert manager.find("orders") == queue
    assert manager.machine(queue.shard(0)).settings.retention_ms == 1_209_600_000
    await manager.close()
