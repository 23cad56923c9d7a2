"""A node's history stays within its budget, except for what a reader holds."""

import asyncio
from types import SimpleNamespace

import pytest

from distribution_manager.admin.operation_log import log_reader
from distribution_manager.admin.operation_log.log_reader import IncompleteError, LogReader, holding
from shadow_nodes import history_retention
from shadow_nodes.capacity.disk_and_cpu_meter import DiskSpace
from shadow_nodes.core import history
from shadow_nodes.history_retention import HistoryRetention
from shadowq.now import Now
from shadowq.protocol.commands import EraseHistory, Upgrade
from shadowq.protocol.history import HOLD_MS_MAX
from shadowq.protocol.limits import MIB
from shadowq.protocol.versions import NEWEST
from shadowq_dev.cluster import _OwnLogs
from tests.unit.shadow_nodes.core.test_disk_nearly_full import BODY, NOW, OTHER, SHARD, Node

BUDGET_MESSAGES = 20
BUDGET = BUDGET_MESSAGES * (len(BODY) + 100)


class Rig(Node):
    """A node with its retention, which is also the driver of both."""

    def __init__(self, data):
        self.settings = SimpleNamespace(
            data=data, history_bytes=BUDGET, store=None, store_bytes_max=None, log_retained_bytes=None
        )
        self.disk, self.passed_ms = DiskSpace(1 << 39, 1 << 40), 0
        super().__init__()
        self.do(Upgrade(NEWEST))

    def start(self):
        super().start()
        self.retention = HistoryRetention(self, self.settings, None, lambda: self.disk)
        self.retention.start()

    def now(self):
        return Now(NOW.monotonic_ms + self.passed_ms, NOW.clock_ms + self.passed_ms)

    def query(self, function, *arguments):
        return function(*arguments)

    def settle(self):
        """Return the bytes that are kept after a few rounds."""
        for _ in range(4):
            self.retention.share_budget()
            self.write()
        return sum(map(history.size_bytes, self.core.replicas.values()))

    def reader(self):
        known = SimpleNamespace(replicas=[SimpleNamespace(node="a")])
        directory = SimpleNamespace(shards={SHARD: (known, 1)}, metadata=lambda _: "q")
        env = SimpleNamespace(links=SimpleNamespace(distance_ms=len), address=str)
        return LogReader(SimpleNamespace(directory=directory, env=env), _OwnLogs(self), SHARD)


@pytest.fixture
def node(tmp_path):
    return Rig(tmp_path)


async def interrupted(node):
    with pytest.raises(ConnectionResetError):
        async with holding(node.reader()):
            raise ConnectionResetError
    node.send(2 * BUDGET_MESSAGES)


@pytest.mark.parametrize("is_default", [False, True])
def test_idle_queues_come_down_to_the_budget_and_keep_most_of_it(node, monkeypatch, is_default):
    if is_default:
        node.settings.history_bytes = None
        monkeypatch.setattr(history_retention, "HISTORY_BYTES_DEFAULT_MAX", BUDGET)
    node.send(3 * BUDGET_MESSAGES)
    node.send(3 * BUDGET_MESSAGES, OTHER)
    assert 0.6 * BUDGET < node.settle() <= BUDGET
    assert min(node.log_start(), node.log_start(OTHER)) >= 2.5 * BUDGET_MESSAGES


def test_a_well_filled_disk_still_has_a_history(node):
    node.settings.history_bytes, node.disk = None, DiskSpace(1 << 36, 1 << 40)
    node.send(BUDGET_MESSAGES)
    node.settle()
    assert node.log_start() == 0


async def test_a_reader_keeps_its_range_but_no_more_and_no_longer(node):
    node.send(BUDGET_MESSAGES)
    async with holding(reader := node.reader()):
        node.send(100)
        node.settle()
        assert [one.entry.seq async for one in reader.between(0, 120)] == list(range(1, 121))
        reader.held_after = 90
        await reader.hold()
        node.settle()
        assert 20 <= node.log_start() <= 90 - 64
    assert node.settle() <= BUDGET


async def test_a_slow_reader_renews_its_hold(node, monkeypatch):
    monkeypatch.setattr(log_reader, "RENEWAL_SECONDS", 0)
    async with holding(node.reader()):
        for _ in range(3):
            node.send(BUDGET_MESSAGES)
            node.passed_ms += HOLD_MS_MAX - 1
            for _ in range(20):
                await asyncio.sleep(0)
            node.settle()
        assert node.log_start() == 0


async def test_the_hold_of_an_interrupted_reader_outlasts_a_restart_and_ends_by_itself(node):
    await interrupted(node)
    await node.retention._save_holds()
    node.passed_ms = HOLD_MS_MAX - 1
    node.start()
    assert node.settle() > 2 * BUDGET_MESSAGES * len(BODY)
    node.passed_ms += 1
    assert node.settle() <= BUDGET


async def test_a_hold_does_not_fill_the_disk(node):
    await interrupted(node)
    node.disk = DiskSpace(1_000 * MIB, 1 << 40)
    assert node.settle() <= BUDGET


async def test_a_hold_does_not_fill_a_database_whose_disk_is_unseen(node):
    node.settings.store = "postgresql://"
    await interrupted(node)
    assert node.settle() > BUDGET
    node.send(3 * BUDGET_MESSAGES)
    assert node.settle() < history_retention.HELD_BUDGETS_MAX * BUDGET


async def test_an_erasure_ends_a_hold_and_the_page_that_its_reader_has(node):
    node.send(5)
    async with holding(reader := node.reader()):
        entries = reader.between(0, 6)
        await anext(entries)
        node.do(EraseHistory())
        node.write()
        await reader.hold()
        with pytest.raises(IncompleteError, match="entries 2 to 7"):
            await anext(entries)
        node.core.expire_history(node.core.replicas[SHARD])
        node.settle()
        assert node.log_start() == 7


async def test_a_reader_that_accepts_gaps_reads_the_rest_and_says_so(node):
    node.send(2 * BUDGET_MESSAGES)
    node.settle()
    reader = node.reader()
    seqs = [one.entry.seq async for one in reader.between(0, 41, accepts_gaps=True)]
    assert 1 < seqs[0] == node.log_start() + 1
    assert seqs[-1] == 41
    assert reader.gap_until_ms == NOW.clock_ms + 1
