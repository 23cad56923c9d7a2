"""After a recovery, the lost members of etcd may return as an etcd of their own."""

from __future__ import annotations

import asyncio
import shutil
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

from distribution_manager.coordination import etcd_comparison
from distribution_manager.coordination.etcd import EtcdCoordination
from distribution_manager.coordination.etcd_settings import EtcdSettings
from distribution_manager.coordination.interface import CoordinationUnavailable
from distribution_manager.core.etcd.records import RECOVERY_KEY, RecoveryRecord, encode_record
from distribution_manager.core.etcd.transactions import Put, Transaction
from tests.etcd_server import EmbeddedEtcd
from tests.integration.coordination.test_security import enable_passwords
from tests.waiting import until


async def test_a_manager_moves_to_the_recovered_etcd_and_never_back(bench, tmp_path: Path) -> None:
    async with AsyncExitStack() as stack:
        lost, recovered = (EmbeddedEtcd(tmp_path / name, name=name) for name in ("lost", "recovered"))
        for member in lost, recovered:
            await member.start()
            stack.callback(member.kill)
        direct = await bench.connect(recovered.endpoint)
        await direct.transact(Transaction([], [Put(RECOVERY_KEY, encode_record(RecoveryRecord(number=5)))]))
        settings = EtcdSettings("drill", (lost.endpoint, recovered.endpoint), call_timeout_s=1.0)
        coordination = EtcdCoordination(settings, is_outdated=lambda: True)
        await coordination.start()
        stack.push_async_callback(coordination.close)
        follower = await bench.follow(coordination)
        await until(lambda: RECOVERY_KEY in follower.known)

        recovered.kill()
        for _ in range(2):
            with pytest.raises(CoordinationUnavailable):
                await coordination.get(RECOVERY_KEY)
        assert RECOVERY_KEY in follower.known
        assert not coordination.healthy
        await recovered.start()
        await bench.put(coordination, "later")
        assert await direct.get("later") is not None


@pytest.mark.parametrize("passwords", [False, True])
async def test_no_failover_leads_to_another_cluster_with_the_same_id(bench, monkeypatch, passwords: bool) -> None:
    monkeypatch.setattr(etcd_comparison, "COMPARISON_INTERVAL_S", 0.05)
    ours = bench.etcd("ours", arguments=["--bcrypt-cost=4"])
    await ours.start()
    if passwords:
        enable_passwords(ours.client_port)
    ours.kill()
    shutil.copytree(bench.folder / "ours", bench.folder / "copy")
    copy = bench.etcd("copy")
    await asyncio.gather(ours.start(), copy.start())
    second_way, other = await bench.proxy(ours), await bench.proxy(copy)
    await other.cut()
    credentials = {"user": "root", "password": "secret"} if passwords else {}
    coordination = await bench.connect(ours.endpoint, second_way.endpoint, other.endpoint, **credentials)
    await bench.put(coordination, "ours")
    await other.open()
    await until(lambda: coordination.foreign_endpoints)
    assert coordination.foreign_endpoints == [other.endpoint]

    ours.kill()
    with bench.hasty(coordination), pytest.raises(CoordinationUnavailable):
        await coordination.get("ours")
    await ours.start()
    copy.kill()
    await until(lambda: not coordination.foreign_endpoints)
    assert await coordination.get("ours") is not None
