"""Keeps the history of a node's replicas: it shares the disk among them, expires it, and copies what a new one lacks.

Model: the replicas that keep the most are trimmed to an even share of the budget. A replica that began with a snapshot
copies the log before that from its peers, newest first, while it serves.
Invariant: beyond BUDGET_BYTES_MIN, history leaves FREE_SHARE_MIN of the disk to live messages. Only the log that a copy
or a hold needs exceeds the budget. The file HOLDS has the holds, so that they outlast a restart.
"""

import asyncio
import logging
import random
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from http import HTTPStatus
from itertools import islice
from typing import NamedTuple

from aiohttp import web
from prometheus_client.core import GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from shadow_nodes.capacity.disk_and_cpu_meter import DiskSpace
from shadow_nodes.config import HISTORY_BYTES_DEFAULT_MAX, NodeSettings
from shadow_nodes.core import history
from shadow_nodes.core.history_holds import Leases
from shadow_nodes.core.machine.checkpoints.rows import queue_name
from shadow_nodes.core.memory_budget import even_share
from shadow_nodes.core.replica import Replica
from shadow_nodes.group_commit_driver import NodeDriver
from shadow_nodes.storage.data_directory import write_durably
from shadow_nodes.transfer.record_repair import with_crc, without_crc
from shadowq.net.peer_http import PeerHttp
from shadowq.protocol.answers import decode_msgpack
from shadowq.protocol.commands import encode
from shadowq.protocol.errors import DamagedError, NoRoomError, ProtocolError
from shadowq.protocol.history import Earlier, Search, Searched
from shadowq.protocol.limits import MIB, TROUBLED_SHARDS_MAX
from shadowq.protocol.node_messages import Position
from shadowq.runtime.slices import one_by_one

ROUND_SECONDS = 1.0
DISK_SHARE_DEFAULT, FREE_SHARE_MIN = 0.2, 0.2
BUDGET_BYTES_MIN = 256 * MIB
"""A disk that is merely well filled shrinks the budget no further. A nearly full one drops all history."""
UNSEEN_DISK_BUDGET_BYTES = 1024 * MIB
HELD_FREE_BYTES_MIN, HELD_BUDGETS_MAX = 1024 * MIB, 4
"""Holds leave this much free, or FREE_SHARE_MIN of a small disk. On an unseen one, they take so many budgets."""
HOLDS = "holds"
CHECKS_PER_PERIOD, CHECK_MS_MIN, CHECK_MS_MAX = 64, 5_000, 600_000
COPIES_MAX = 8
ANSWER_SECONDS_MAX = 20.0
REST_PER_WRITE = 3.0
"""After each write of copied history, the copy pauses for this many times as long."""
SEARCH_SECONDS_MAX, FINDS_MAX = 0.2, 20
"""A search answers after this time, or with this many entries, and its manager then asks for more."""
COMMIT_SECONDS_MAX, COMMIT_POLL_SECONDS = 1.0, 0.02
"""A search waits so long for the replica to learn that its last entry is committed."""
QUEUES_IN_METRICS_MAX = 1_000

log = logging.getLogger(__name__)


class _Check(NamedTuple):
    """A replica is looked at again at ``due_ms``, or when its ``rules`` change. ``is_short`` is for the alert."""

    due_ms: int
    rules: object
    horizon_ms: int
    is_short: bool


class HistoryRetention(Collector):
    def __init__(
        self, driver: NodeDriver, settings: NodeSettings, peers: PeerHttp, disk_space: Callable[[], DiskSpace]
    ) -> None:
        self._driver, self._core, self._settings = driver, driver.core, settings
        self._peers, self._disk_space = peers, disk_space
        self._checks: dict[Replica, _Check] = {}
        self._kept_bytes = self._budget_bytes = 0
        self._saved_holds = encode({})

    def add_to(self, app: web.Application) -> None:
        app.router.add_post("/replica/{queue}/{shard}/search", self._search)
        app.router.add_post("/replica/{queue}/{shard}/earlier", self._earlier)

    # --- budget and expiry -----------------------------------------------------------------------------------------

    def start(self) -> None:
        """Call it before the node takes entries."""
        with suppress(OSError, ProtocolError):
            self._saved_holds = (self._settings.data / HOLDS).read_bytes()
            self._core.holds.leases = decode_msgpack(self._saved_holds, Leases)
        self.share_budget()

    async def _save_holds(self) -> None:
        if (holds := encode(self._core.holds.leases)) != self._saved_holds:
            with suppress(OSError):  # Readers renew their holds after a restart, too.
                await asyncio.to_thread(write_durably, self._settings.data / HOLDS, holds)
                self._saved_holds = holds

    async def run(self) -> None:
        while True:
            self._driver.guard(self.share_budget)
            await self._save_holds()
            checks, self._checks = self._checks, dict(self._checks)
            async for replica in one_by_one(list(self._core.replicas.values())):
                if not (replica.installing or replica.quarantined):
                    with suppress(DamagedError):
                        self._driver.query(self._check, replica, checks.pop(replica, None))
            for gone in checks:
                del self._checks[gone]
            lacking = [one.shard for one in self._checks if one.lacks_history]
            self._core.lacking = tuple(random.sample(lacking, min(len(lacking), TROUBLED_SHARDS_MAX)))
            self._driver.wake()
            await asyncio.sleep(ROUND_SECONDS)

    def share_budget(self) -> None:
        settings, disk = self._settings, self._disk_space()
        sizes = list(map(history.size_bytes, self._core.replicas.values()))
        self._kept_bytes, budget = sum(sizes), settings.history_bytes
        free_bytes_min, holds = int(FREE_SHARE_MIN * disk.total), self._core.holds
        if settings.store is None or settings.store_bytes_max:
            budget = min(HISTORY_BYTES_DEFAULT_MAX, int(DISK_SHARE_DEFAULT * disk.total)) if budget is None else budget
            holds.have_room = disk.free > min(HELD_FREE_BYTES_MIN, free_bytes_min)
        else:  # A database without a bound does not tell how large its disk is.
            budget = UNSEEN_DISK_BUDGET_BYTES if budget is None else budget
            holds.have_room = self._kept_bytes < HELD_BUDGETS_MAX * budget
        holds.review(self._driver.now().clock_ms)
        self._budget_bytes = min(budget, max(BUDGET_BYTES_MIN, self._kept_bytes + disk.free - free_bytes_min))
        spare_bytes = max(0, self._budget_bytes - self._kept_bytes)
        share_bytes = even_share(sizes, self._budget_bytes, max(sizes, default=0) + spare_bytes)
        self._core.share_log(min(share_bytes, settings.log_retained_bytes or sys.maxsize))

    def _check(self, replica: Replica, last: _Check | None) -> None:
        now_ms, retained = self._driver.now().clock_ms, replica.retained
        period_ms = history.period_ms(replica, self._core.config.history_ms)
        erased_seq = history.erased_seq(replica)
        rules = period_ms, erased_seq, replica.log, retained.was_cut, retained.may_lack, retained.held_after
        if last is not None and last.rules == rules and 0 < last.due_ms - now_ms <= CHECK_MS_MAX:
            return
        self._core.expire_history(replica)
        since_ms = history.kept_since_ms(replica)
        if replica.log.start.seq <= retained.expired_seq:
            retained.was_cut = retained.may_lack = False
        elif since_ms <= now_ms - period_ms:
            retained.was_cut = False
            if retained.may_lack:
                retained.may_lack = since_ms > history.needed_since_ms(replica, now_ms - period_ms)
        is_short = retained.was_cut and bool(replica.machine.settings.history_ms)
        wait_ms = CHECK_MS_MIN if retained.was_cut else period_ms // CHECKS_PER_PERIOD
        due_ms = now_ms + min(max(wait_ms, CHECK_MS_MIN), CHECK_MS_MAX)
        self._checks[replica] = _Check(due_ms, rules, since_ms and max(since_ms, now_ms - period_ms), is_short)

    def collect(self) -> Iterator[Metric]:
        yield GaugeMetricFamily("shadowq_node_history_bytes", "The log entries that are kept", self._kept_bytes)
        yield GaugeMetricFamily("shadowq_node_history_budget_bytes", "What they may take now", self._budget_bytes)
        text = "The Unix time since which this node has the history of a queue; 0 or absent while it has all of it"
        starts = GaugeMetricFamily("shadowq_node_history_start_seconds", text, labels=["queue", "shard"])
        text = "1: this node keeps less than the queue's HistorySeconds or ArchivePolicy asks for"
        shorts = GaugeMetricFamily("shadowq_node_history_short", text, labels=["queue", "shard"])
        shown = [one for one in list(self._checks.items()) if one[1].horizon_ms or one[0].machine.settings.history_ms]
        for replica, check in sorted(shown, key=lambda one: not one[1].is_short)[:QUEUES_IN_METRICS_MAX]:
            labels = [queue_name(replica.machine.queue), replica.shard.partition("/")[2]]
            starts.add_metric(labels, check.horizon_ms / 1000)
            shorts.add_metric(labels, check.is_short)
        yield from (starts, shorts)

    # --- copies ----------------------------------------------------------------------------------------------------

    async def copy_missing(self) -> None:
        named = self._core.history_peers
        while True:
            batch = [(shard, named.pop(shard)) for shard in list(islice(named, COPIES_MAX))]
            wanted = [(self._core.replicas[shard], peers) for shard, peers in batch if shard in self._core.replicas]
            await asyncio.gather(*(self._copy(*one) for one in wanted))
            await asyncio.sleep(0 if named else ROUND_SECONDS)

    async def _copy(self, replica: Replica, addresses: dict[str, str]) -> None:
        """The replica lacks nothing once it has its share, or has asked all its peers."""
        retained, is_complete = replica.retained, True
        for node, address in addresses.items():
            try:
                while retained.may_lack and retained.has_room and await self._copy_page(replica, address):
                    pass
            except (OSError, ValueError, ProtocolError, NoRoomError, DamagedError) as error:
                log.info("the history of shard %s is not copied from %s for now: %s", replica.shard, node, error)
                is_complete = False
        if is_complete and retained.may_lack:
            retained.may_lack, retained.was_cut = False, True
        elif not is_complete:
            await asyncio.sleep(ROUND_SECONDS)

    async def _copy_page(self, replica: Replica, address: str) -> bool:
        """Return whether the peer may have more."""
        index, position, path = replica.log, replica.log.start, f"/replica/{replica.shard}/earlier"
        status, body = await self._peers.ask(address, "POST", path, ANSWER_SECONDS_MAX, body=encode(position))
        if status not in (HTTPStatus.OK, HTTPStatus.NO_CONTENT):
            raise ProtocolError(f"it answers with status {status}")
        earlier = decode_msgpack(without_crc(body), Earlier) if status == HTTPStatus.OK else None
        if not (earlier := earlier and history.without_expired(earlier, replica.retained.expired_seq)):
            return False
        stored: list[bool] = []

        def write() -> Iterator[None]:
            stored.append(self._core.store.prepend(replica.shard, position, earlier))
            yield

        seconds = await self._driver.between_writes(write())
        if not (any(stored) and replica.log is index and index.start == position):
            return False
        replica.retained.prepend(earlier)
        await asyncio.sleep(REST_PER_WRITE * (seconds or 0))
        return True

    # --- routes ----------------------------------------------------------------------------------------------------

    def _replica(self, request: web.Request) -> Replica:
        replica = self._core.replicas.get(f"{request.match_info['queue']}/{request.match_info['shard']}")
        if replica is None:
            raise web.HTTPNotFound(text="this node has no replica of the shard\n")
        if replica.installing or not replica.has_machine:
            raise web.HTTPServiceUnavailable(text="this replica cannot be read now\n")
        return replica

    async def _earlier(self, request: web.Request) -> web.Response:
        position = decode_msgpack(await request.read(), Position)
        earlier = self._driver.query(history.read_earlier, self._replica(request), position)
        return web.Response(body=with_crc(encode(earlier))) if earlier else web.Response(status=HTTPStatus.NO_CONTENT)

    async def _search(self, request: web.Request) -> web.Response:
        asked = decode_msgpack(await request.read(), Search)
        until_s = time.monotonic() + COMMIT_SECONDS_MAX
        while (replica := self._replica(request)).durable_seq < asked.up_to_seq:
            if time.monotonic() >= until_s:
                raise web.HTTPServiceUnavailable(text="this replica is behind\n")
            await asyncio.sleep(COMMIT_POLL_SECONDS)
        until_s = time.monotonic() + SEARCH_SECONDS_MAX
        horizon_ms = self._driver.query(self._core.horizon_ms, replica) or 0
        steps, seqs, first_seq = history.search(replica, asked), list[int](), 0
        while step := self._driver.query(next, steps, None):
            seqs, up_to_seq = seqs + step[0], step[1]
            first_seq = first_seq or up_to_seq
            is_enough = up_to_seq < first_seq and (len(seqs) >= FINDS_MAX or time.monotonic() >= until_s)
            if is_enough or not up_to_seq:
                return web.Response(body=encode(Searched(seqs, up_to_seq, horizon_ms)))
            await asyncio.sleep(0)
            if self._replica(request) is not replica:
                break
        raise web.HTTPServiceUnavailable(text="the replica was replaced during the search\n")
