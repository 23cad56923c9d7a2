"""What clients see when their only etcd is killed, frozen, cut off, compacted, emptied or restored."""

from __future__ import annotations

import asyncio
import itertools
import shutil
import subprocess
import time
from typing import TYPE_CHECKING, Any

import pytest

from distribution_manager.coordination import etcd_settings
from distribution_manager.coordination.etcd3_protobuf import etcd3, etcdrpc
from distribution_manager.coordination.interface import Coordination, CoordinationUnavailable
from distribution_manager.core.etcd.transactions import Put, Remove, Transaction
from shadowq.protocol.errors import OutcomeUnknownError
from shadowq_tools.local_cluster.embedded_etcd import find_etcd
from tests.etcd_server import PATIENT, WAIT_S

if TYPE_CHECKING:
    from .conftest import Bench
else:
    Bench = Any

pytestmark = pytest.mark.slow


def put(key: str, value: bytes = b"", *, leased: bool = False) -> Transaction:
    return Transaction([], [Put(key, value, leased)])


class Writers:
    """Puts unique values concurrently, and keeps the outcome of each."""

    def __init__(self, coordination: Coordination, count: int = 8) -> None:
        self.done: dict[bytes, int] = {}
        self.unknown: set[bytes] = set()
        self.rejected: set[bytes] = set()
        self._numbers = itertools.count()
        self._stop = False
        self._tasks = [asyncio.create_task(self._write(coordination, f"key{i}")) for i in range(count)]

    async def _write(self, coordination: Coordination, key: str) -> None:
        while not self._stop:
            value = b"%d" % next(self._numbers)
            try:
                self.done[value] = (await coordination.transact(put(key, value))).revision
            except OutcomeUnknownError:
                self.unknown.add(value)
            except CoordinationUnavailable:
                self.rejected.add(value)

    async def stop(self) -> None:
        self._stop = True
        await asyncio.gather(*self._tasks)


ETCD_THAT_LOSES_DATA = {"3.5.0", "3.5.1", "3.5.2"}


def etcd_version() -> str:
    output = subprocess.run([find_etcd(), "--version"], capture_output=True, text=True, check=True).stdout
    return output.split("etcd Version:", 1)[1].split()[0]


def history(port: int, last_revision: int) -> dict[bytes, int]:
    """The revision of every value that etcd has had, read without a watch."""
    with etcd3.client(port=port) as client:
        reads = (etcdrpc.RangeRequest(key=b"\0", range_end=b"\0", revision=r) for r in range(1, last_revision + 1))
        return {pair.value: pair.mod_revision for read in reads for pair in client.kvstub.Range(read, WAIT_S).kvs}


async def test_killed_and_restarted_under_load(bench: Bench, caplog: pytest.LogCaptureFixture) -> None:
    etcd = bench.etcd()
    await etcd.start()
    coordination = await bench.connect(etcd.endpoint)
    follower = await bench.follow(coordination)
    writers = Writers(coordination)
    for _ in range(3):
        answered = len(writers.done)
        await bench.until(lambda answered=answered: len(writers.done) > answered + 50)
        etcd.kill()
        lost = len(writers.rejected)
        with bench.hasty(coordination):
            await bench.until(lambda lost=lost: len(writers.rejected) > lost)
        await etcd.start()
    answered = len(writers.done)
    await bench.until(lambda: len(writers.done) > answered + 50)
    await writers.stop()
    await follower.same_as(coordination)

    if "has other changes at revision" in caplog.text and etcd_version() in ETCD_THAT_LOSES_DATA:
        # after a kill, these versions may lose acknowledged changes or apply them twice (etcd issue 13766): we can
        # only notice that, and read everything again
        assert follower.snapshots > 1
        return
    assert follower.snapshots == 1, "nothing was compacted, so one snapshot is enough"
    seen = [change.value for change in follower.changes]
    assert len(seen) == len(set(seen)), "a change was repeated"
    at = {change.value: change.mod_revision for change in follower.changes}
    stored = history(etcd.client_port, max(writers.done.values()))
    assert {v: at.get(v) for v in writers.done} == {v: stored.get(v) for v in writers.done}, "as in etcd's history"
    if etcd_version() not in ETCD_THAT_LOSES_DATA:  # a watch cannot notice the loss of a put that it has not yet seen
        assert writers.done.items() <= at.items(), "every successful put is seen, at its revision"
    assert dict(list(writers.done.items())[-50:]).items() <= at.items(), "and so is every put after the last kill"
    assert not writers.rejected & at.keys(), "a rejected put is never seen"
    assert at.keys() <= writers.done.keys() | writers.unknown
    assert writers.unknown, "the outcome of puts in flight at kill -9 is unknown"


@pytest.mark.usefixtures("no_pings")
async def test_calls_to_a_frozen_etcd_time_out_and_work_again_afterwards(bench: Bench) -> None:
    etcd = bench.etcd()
    await etcd.start()
    coordination = await bench.connect(etcd.endpoint)
    coordination._probe._is_idle = lambda: True  # Otherwise a late probe may hold back the first call.
    await coordination.transact(put("a"))  # first: a watch cannot resume after an empty snapshot
    follower = await bench.follow(coordination)
    etcd.freeze()
    started_s = time.monotonic()
    with bench.hasty(coordination):
        with pytest.raises(OutcomeUnknownError):
            await coordination.transact(put("unknown"))
        with pytest.raises(CoordinationUnavailable):
            await coordination.transact(put("never"))
        with pytest.raises(CoordinationUnavailable):
            await coordination.get("a")
    assert time.monotonic() - started_s < PATIENT["call_timeout_s"], "each call has kept to its shorter timeout"
    assert not coordination.healthy
    etcd.thaw()
    await bench.until(lambda: coordination.healthy)
    await coordination.transact(put("b"))
    await follower.same_as(coordination)
    assert follower.snapshots == 1
    assert {"a", "b"} <= follower.known.keys() <= {"a", "b", "unknown"}


async def test_a_lost_reply_makes_the_outcome_unknown(bench: Bench) -> None:
    etcd = bench.etcd()
    await etcd.start()
    proxy = await bench.proxy(etcd)
    near, far = await bench.connect(etcd.endpoint), await bench.connect(proxy.endpoint)
    far._probe._is_idle = lambda: True  # Otherwise a late probe may hold back the call.
    await far.transact(put("a"))
    follower = await bench.follow(near)
    proxy.replies_pass = False
    unanswered = asyncio.create_task(far.transact(put("b")))
    await follower.until(lambda: "b" in follower.known)
    await proxy.cut()
    with pytest.raises(OutcomeUnknownError):
        await unanswered
    with bench.hasty(far), pytest.raises(CoordinationUnavailable):
        await far.transact(put("c"))
    await proxy.open()
    assert await far.get("c") is None
    assert far.counts["unknown_outcomes"] == 1


async def test_a_watch_notices_a_silent_network(
    bench: Bench, resumptions: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    etcd = bench.etcd(arguments=["--grpc-keepalive-min-time=100ms"])
    await etcd.start()
    proxy, near = await bench.proxy(etcd), await bench.connect(etcd.endpoint)
    await near.transact(put("before"))
    monkeypatch.setattr(etcd_settings, "KEEPALIVE_INTERVAL_MS", 500)
    monkeypatch.setattr(etcd_settings, "KEEPALIVE_TIMEOUT_MS", 500)
    far = await bench.connect(proxy.endpoint)
    follower = await bench.follow(far)
    proxy.replies_pass = False
    await near.transact(put("during"))
    await bench.until(lambda: not far.healthy)
    resumptions.clear()  # A pause of this process may have outlasted a ping.
    proxy.forget_old_connections()
    await follower.same_as(near)
    assert follower.snapshots == 1
    assert len(resumptions) == 1


async def test_a_watch_that_was_cut_off_misses_nothing(bench: Bench, resumptions: list[int]) -> None:
    etcd = bench.etcd()
    await etcd.start()
    proxy = await bench.proxy(etcd)
    near, far = await bench.connect(etcd.endpoint), await bench.connect(proxy.endpoint)
    await near.transact(put("before"))
    follower = await bench.follow(far)
    for cut in range(3):
        await proxy.cut()
        for i in range(50):
            await near.transact(put(f"{cut}/{i}"))
            await near.transact(Transaction([], [Remove(f"{cut}/{i}")]))
        await proxy.open()
        await near.transact(put(f"after{cut}"))
        await follower.same_as(near)
    assert follower.snapshots == 1
    assert len(resumptions) >= 3
    assert len(follower.changes) == 3 * 101


async def test_compaction_during_a_cut_gives_a_new_snapshot(bench: Bench) -> None:
    etcd = bench.etcd()
    await etcd.start()
    proxy = await bench.proxy(etcd)
    near, far = await bench.connect(etcd.endpoint), await bench.connect(proxy.endpoint)
    await near.transact(put("a"))
    follower = await bench.follow(far)
    await proxy.cut()
    await near.transact(Transaction([], [Remove("a")]))
    revision = (await near.transact(put("b"))).revision
    client = etcd3.client(port=etcd.client_port, timeout=WAIT_S)
    client.kvstub.Compact(etcdrpc.CompactionRequest(revision=revision, physical=True), WAIT_S)
    client.close()
    await proxy.open()
    await follower.same_as(near)
    assert follower.snapshots == 2
    assert follower.changes == []
    await near.transact(put("c"))
    await follower.same_as(near)
    assert [change.key for change in follower.changes] == ["c"]


@pytest.mark.parametrize("restored", [False, True])
@pytest.mark.parametrize("caught_up", [False, True])
async def test_lost_or_restored_data_gives_a_new_snapshot_even_at_higher_revisions(
    bench: Bench, restored: bool, caught_up: bool
) -> None:
    etcd = bench.etcd()
    await etcd.start()
    proxy = await bench.proxy(etcd)
    far = await bench.connect(proxy.endpoint)
    near = await bench.connect(etcd.endpoint)
    await near.transact(put("old"))
    follower = await bench.follow(far)
    backup = bench.folder / "backup"
    if restored:
        await etcd.stop()
        shutil.copytree(etcd.data_dir, backup)
        await etcd.start()
    for i in range(10):
        await near.transact(put(f"lost{i}"))
    await follower.same_as(near)
    await proxy.cut()
    await etcd.stop()
    shutil.rmtree(etcd.data_dir)
    if restored:
        shutil.copytree(backup, etcd.data_dir)
    await etcd.start()
    for i in range(20 if caught_up else 1):
        revision = (await near.transact(put(f"new{i % 5}"))).revision
    assert (revision > follower.revision) == caught_up, "with a higher revision, only the changes show the difference"
    await proxy.open()
    await follower.until(lambda: "lost0" not in follower.known)
    await follower.same_as(near)
    assert ("old" in follower.known) == restored
    assert follower.snapshots == 2


async def test_a_lost_session_is_replaced_and_reported(bench: Bench) -> None:
    etcd, ttl_s = bench.etcd(), etcd_settings.SESSION_TTL_S
    await etcd.start()
    proxy = await bench.proxy(etcd)
    near, far = await bench.connect(etcd.endpoint), await bench.connect(proxy.endpoint, session_ttl_s=ttl_s)
    sessions: list[int] = []
    far.on_session(sessions.append)
    await far.transact(put("registered", leased=True))
    follower = await bench.follow(near)
    await proxy.cut()
    await follower.until(lambda: "registered" not in follower.known)
    await proxy.open()
    await bench.until(lambda: len(sessions) == 2)
    await far.transact(put("registered", leased=True))
    await follower.until(lambda: "registered" in follower.known)
    assert far.session == sessions[1] != sessions[0]
    kept_s = time.monotonic()
    await bench.until(lambda: time.monotonic() - kept_s > ttl_s + 1)  # etcd ends leases twice a second.
    assert "registered" in follower.known
    assert len(sessions) == 2


async def test_a_transaction_with_a_lost_lease_uses_the_next_one(bench: Bench) -> None:
    etcd = bench.etcd()
    await etcd.start()
    coordination = await bench.connect(etcd.endpoint)
    await coordination.transact(put("a", leased=True))
    first = coordination.session
    client = etcd3.client(port=etcd.client_port, timeout=WAIT_S)
    client.revoke_lease(first)
    client.close()
    await coordination.transact(put("a", leased=True))
    assert coordination.session != first
    await coordination.close()


async def test_starting_without_etcd_waits_for_it(bench: Bench) -> None:
    etcd = bench.etcd()
    await etcd.start()
    etcd.kill()
    coordination = await bench.connect(etcd.endpoint)
    follower = asyncio.create_task(bench.follow(coordination))
    with bench.hasty(coordination), pytest.raises(CoordinationUnavailable):
        await coordination.transact(put("a", leased=True))
    await etcd.start()
    # gRPC decides when to reconnect, which may be after the call's timeout
    await bench.until(lambda: coordination.session is not None)
    await coordination.transact(put("a", leased=True))
    await (await follower).same_as(coordination)
