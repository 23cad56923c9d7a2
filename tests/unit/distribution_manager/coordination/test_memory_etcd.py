"""The store in memory: its clock, leases, compaction, lost data, lost requests and replies."""

from __future__ import annotations

import pytest

from distribution_manager.coordination.interface import CoordinationUnavailable
from distribution_manager.core.etcd.transactions import Change, Put, Remove, Snapshot, Transaction
from shadowq.protocol.errors import OutcomeUnknownError
from tests.simulation.cluster.faulty_etcd import FaultyCoordination, FaultyEtcd, InterruptibleWatch

LEASED = Transaction([], [Put("leased", b"", leased=True)])


def put(key: str, value: bytes = b"") -> Transaction:
    return Transaction([], [Put(key, value)])


def test_a_lease_expires_by_the_callers_clock() -> None:
    cluster = FaultyEtcd()
    lease = cluster.grant(5_000, now_ms=1_000)
    cluster.transact(LEASED, lease)
    cluster.tick(5_999)
    assert cluster.keep_alive(lease, 5_999)
    cluster.tick(10_998)
    assert cluster.get("leased")
    cluster.tick(10_999)
    assert cluster.get("leased") is None
    assert not cluster.keep_alive(lease, 11_000)
    with pytest.raises(CoordinationUnavailable):
        cluster.transact(LEASED, lease)


def test_a_lease_may_expire_late_or_early() -> None:
    cluster = FaultyEtcd()
    lease = cluster.grant(1_000, now_ms=0)
    cluster.expiry_delay_ms = 500
    cluster.tick(1_499)
    assert cluster.has_lease(lease)
    cluster.expire(lease)
    assert not cluster.has_lease(lease)


def test_leases_get_their_full_time_again_after_an_outage() -> None:
    cluster = FaultyEtcd()
    lease = cluster.grant(1_000, now_ms=0)
    cluster.set_available(False)
    cluster.tick(9_000)
    cluster.set_available(True, now_ms=9_000)
    cluster.tick(9_999)
    assert cluster.has_lease(lease)
    cluster.tick(10_000)
    assert not cluster.has_lease(lease)


def test_a_key_belongs_to_its_latest_lease() -> None:
    cluster = FaultyEtcd()
    old, new = cluster.grant(1_000, 0), cluster.grant(1_000, 0)
    cluster.transact(LEASED, old)
    cluster.transact(LEASED, new)
    cluster.expire(old)
    assert cluster.get("leased")
    cluster.expire(new)
    assert cluster.get("leased") is None


def test_an_unavailable_store_executes_nothing() -> None:
    cluster = FaultyEtcd()
    cluster.set_available(False)
    with pytest.raises(CoordinationUnavailable):
        cluster.transact(put("a"))
    cluster.set_available(True)
    assert cluster.get("a") is None


def test_lost_requests_and_replies_look_the_same() -> None:
    cluster = FaultyEtcd()
    cluster.requests_to_lose = 1
    with pytest.raises(OutcomeUnknownError):
        cluster.transact(put("a"))
    assert cluster.get("a") is None
    cluster.replies_to_lose = 1
    with pytest.raises(OutcomeUnknownError):
        cluster.transact(put("a"))
    assert cluster.get("a")


def test_an_interrupted_watch_continues_unless_its_changes_are_compacted() -> None:
    cluster = FaultyEtcd()
    watch = InterruptibleWatch(cluster)
    assert watch.step() == Snapshot(1, [])
    watch.interrupted = True
    cluster.transact(put("a"))
    cluster.transact(Transaction([], [Remove("a")]))
    assert watch.step() is None
    watch.interrupted = False
    assert watch.step() == [Change("a", b"", 2), Change("a", None, 3)]
    assert watch.step() is None
    cluster.compact()
    assert watch.step() is None, "the watch had read all changes"
    watch.interrupted = True
    cluster.transact(put("b"))
    cluster.compact()
    watch.interrupted = False
    snapshot = watch.step()
    assert isinstance(snapshot, Snapshot)
    assert [item.key for item in snapshot.items] == ["b"]


def test_a_restored_backup_gives_watches_a_snapshot_even_at_the_same_revision() -> None:
    cluster = FaultyEtcd()
    lease = cluster.grant(1_000, 0)
    cluster.transact(LEASED, lease)
    backup = cluster.backup()
    watch = InterruptibleWatch(cluster)
    cluster.transact(put("lost"))
    watch.step()
    cluster.restore(backup)
    cluster.transact(put("other"))
    snapshot = watch.step()
    assert isinstance(snapshot, Snapshot)
    assert [item.key for item in snapshot.items] == ["leased", "other"]
    cluster.expire(lease)
    assert cluster.get("leased") is None
    cluster.restore(None)
    assert watch.step() == Snapshot(1, [])


async def test_a_lost_session_is_replaced_when_possible() -> None:
    cluster = FaultyEtcd()
    coordination = FaultyCoordination(cluster)
    sessions: list[int] = []
    coordination.on_session(sessions.append)
    cluster.set_available(False)
    await coordination.start()
    assert coordination.session is None
    with pytest.raises(CoordinationUnavailable):
        await coordination.transact(LEASED)
    assert not coordination.healthy
    cluster.set_available(True)
    first = coordination.session
    assert first is not None
    await coordination.transact(LEASED)
    cluster.expire(first)
    assert coordination.session not in (None, first)
    assert await coordination.get("leased") is None
    assert sessions == [first, coordination.session]
    await coordination.close()
