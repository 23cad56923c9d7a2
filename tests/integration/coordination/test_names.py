"""etcd endpoints in DNS: real etcd processes, and a DNS server whose records change."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import pytest

from distribution_manager.coordination.interface import CoordinationUnavailable
from shadowq.net import name_resolution
from shadowq_tools.local_cluster.ports import free_ports
from tests.etcd_server import EmbeddedEtcd

if TYPE_CHECKING:
    from .conftest import Bench
else:
    Bench = Any

SERVICE = "_etcd-client._tcp.example.org"


@pytest.fixture(autouse=True)
def quick(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(name_resolution, "TTL_SECONDS_MIN", 0.05)


async def test_members_of_an_srv_record_that_do_not_answer(bench: Bench) -> None:
    """The SRV record names four targets: one never existed, one is killed during a watch, two remain."""
    members = await bench.three_members()
    dns = await bench.dns()
    (unused,) = free_ports(1)
    dns.srv(SERVICE, 1, unused, "etcd-0.example.org")
    for priority, member in enumerate(members, start=2):
        dns.srv(SERVICE, priority, member.client_port, f"etcd-{priority}.example.org")
        dns.a(f"etcd-{priority}.example.org", "127.0.0.1")
    dns.a("etcd-0.example.org", "127.0.0.1")

    coordination = await bench.connect(SERVICE, nameservers=(dns.address,))
    follower = await bench.follow(coordination)
    await bench.put(coordination, "one")
    members[0].kill()
    await bench.put(coordination, "two")
    await follower.same_as(coordination)
    assert set(follower.known) == {"one", "two"}


async def test_etcd_moves_to_another_port_in_dns(bench: Bench) -> None:
    """The same store has another port. The watch continues there without a gap."""
    etcd = bench.etcd()
    await etcd.start()
    dns = await bench.dns()
    dns.srv(SERVICE, 1, etcd.client_port, "etcd.example.org", ttl=0)
    dns.a("etcd.example.org", "127.0.0.1", ttl=0)
    coordination = await bench.connect(SERVICE, nameservers=(dns.address,))
    await bench.put(coordination, "before")
    follower = await bench.follow(coordination)

    proxy = await bench.proxy(etcd)
    used = proxy.accepted
    dns.remove(SERVICE)
    dns.srv(SERVICE, 1, proxy.port, "etcd.example.org", ttl=0)
    await bench.until(lambda: proxy.accepted > used)
    await bench.put(coordination, "after")
    await follower.same_as(coordination)
    assert set(follower.known) == {"before", "after"}
    assert follower.snapshots == 1


async def test_etcd_is_used_while_dns_fails(bench: Bench) -> None:
    etcd = bench.etcd()
    await etcd.start()
    dns = await bench.dns()
    dns.a("etcd.example.org", "127.0.0.1", ttl=0)
    coordination = await bench.connect(f"etcd.example.org:{etcd.client_port}", nameservers=(dns.address,))
    follower = await bench.follow(coordination)
    dns.failing.add("etcd.example.org")
    asked = len(dns.questions)
    await bench.until(lambda: len(dns.questions) > asked + 4)
    await bench.put(coordination, "without dns")
    await etcd.stop()
    await etcd.start()
    await bench.put(coordination, "after a restart, without dns")
    await follower.same_as(coordination)


async def test_etcd_gets_its_dns_records_later(bench: Bench, caplog: pytest.LogCaptureFixture) -> None:
    """A manager that starts before the DNS records exist waits for them."""
    etcd: EmbeddedEtcd = bench.etcd()
    await etcd.start()
    dns = await bench.dns()
    coordination = await bench.connect(SERVICE, nameservers=(dns.address,))
    with (
        bench.hasty(coordination),
        pytest.raises(CoordinationUnavailable, match="DNS has no address for any endpoint yet"),
    ):
        await coordination.get("x")
    dns.srv(SERVICE, 1, etcd.client_port, "etcd.example.org")
    dns.a("etcd.example.org", "127.0.0.1")
    await bench.put(coordination, "found")
    assert "_etcd-client._tcp.example.org has no address" in caplog.text
