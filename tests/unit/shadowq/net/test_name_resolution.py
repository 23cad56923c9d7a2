"""Name resolution, against a DNS server that the test runs."""

from __future__ import annotations

import asyncio
import logging
import socket
from typing import Any

import pytest

from shadowq.net import name_resolution
from shadowq.net.name_resolution import Endpoint, Resolver
from shadowq.protocol.errors import ProtocolError
from tests.dns_server import DnsServer
from tests.waiting import until


async def test_answers_are_cached_for_their_ttl(resolver: Resolver, dns: DnsServer, monkeypatch: Any) -> None:
    dns.a("n1.test", "127.0.0.2", ttl=60)
    dns.a("n1.test", "127.0.0.3", ttl=30)
    found = await resolver.resolve("n1.test:7")
    assert sorted(found, key=str) == [Endpoint("127.0.0.2", 7, "n1.test"), Endpoint("127.0.0.3", 7, "n1.test")]
    asked = len(dns.questions)
    await resolver.resolve("n1.test:7")
    assert len(dns.questions) == asked, "answered from the cache"
    later = asyncio.get_running_loop().time() + 31
    monkeypatch.setattr(name_resolution, "_now", lambda: later)
    await resolver.resolve("n1.test:7")
    await until(lambda: len(dns.questions) > asked)


async def test_a_forgotten_name_is_queried_again_in_the_background(resolver: Resolver, dns: DnsServer) -> None:
    dns.a("n1.test", "127.0.0.2")
    await resolver.resolve("n1.test:7")
    dns.records.clear()
    dns.a("n1.test", "127.0.0.9")
    resolver.forget("n1.test:7")
    assert [endpoint.ip for endpoint in await resolver.resolve("n1.test:7")] == ["127.0.0.2"], "without waiting"
    await until(lambda: not resolver._queries)
    assert [endpoint.ip for endpoint in await resolver.resolve("n1.test:7")] == ["127.0.0.9"]


async def test_targets_of_a_service_come_by_priority(resolver: Resolver, dns: DnsServer) -> None:
    service = "_shadowq._tcp.test"
    dns.srv(service, 20, 7002, "b.test")
    dns.srv(service, 10, 7001, "a.test")
    dns.srv(service, 5, 7000, "gone.test")
    dns.a("a.test", "127.0.0.2")
    dns.a("b.test", "127.0.0.3")
    assert await resolver.resolve(service) == [
        Endpoint("127.0.0.2", 7001, "a.test"),
        Endpoint("127.0.0.3", 7002, "b.test"),
    ]


async def test_targets_of_one_priority_come_by_weight(resolver: Resolver, dns: DnsServer) -> None:
    service = "_shadowq._tcp.test"
    dns.srv(service, 1, 1, "a.test", weight=1)
    dns.srv(service, 1, 2, "b.test", weight=9)
    dns.a("a.test", "127.0.0.2")
    dns.a("b.test", "127.0.0.3")
    first = 0
    for _ in range(100):
        resolver._answers.clear()
        first += (await resolver.resolve(service))[0].port == 2
    assert 70 < first <= 100


@pytest.mark.parametrize(
    ("address", "endpoints"),
    [
        ("10.1.2.3:5", [Endpoint("10.1.2.3", 5, "10.1.2.3")]),
        ("[::1]:5", [Endpoint("::1", 5, "::1")]),
        ("localhost:5", [Endpoint("127.0.0.1", 5, "localhost"), Endpoint("::1", 5, "localhost")]),
    ],
)
async def test_literal_addresses_need_no_dns(
    resolver: Resolver, dns: DnsServer, address: str, endpoints: list[Endpoint]
) -> None:
    assert await resolver.resolve(address) == endpoints
    assert dns.questions == []


async def test_a_name_unknown_to_dns_is_looked_up_by_the_system(
    resolver: Resolver, dns: DnsServer, monkeypatch: Any
) -> None:
    async def from_hosts_file(host: str, *_: Any, **__: Any) -> list[Any]:
        assert host == "in-hosts-file"
        return [(socket.AF_INET, socket.SOCK_STREAM, 6, "", ("127.0.0.4", 0))]

    monkeypatch.setattr(name_resolution, "_getaddrinfo", from_hosts_file)
    assert await resolver.resolve("in-hosts-file:1") == [Endpoint("127.0.0.4", 1, "in-hosts-file")]
    assert ("in-hosts-file", "A") in dns.questions


@pytest.mark.parametrize("host", ["a..b", "x" * 64 + ".test", "é" * 100], ids=["empty", "long", "not ASCII"])
async def test_invalid_host_names_raise_oserror(resolver: Resolver, host: str) -> None:
    """An SRV record, or a node that joins, may contain such a name."""
    with pytest.raises(OSError, match="is not a host name"):
        await resolver.resolve(f"{host}:1")


async def test_the_records_of_an_answer_are_bounded(resolver: Resolver, dns: DnsServer) -> None:
    for number in range(1, 101):
        dns.a("n1.test", f"127.0.0.{number}")
    assert len(await resolver.resolve("n1.test:1")) == name_resolution.RECORDS_MAX


async def test_an_expired_answer_is_used_until_there_is_a_new_one(
    resolver: Resolver, dns: DnsServer, monkeypatch: Any
) -> None:
    async def nothing(*_: Any, **__: Any) -> list[Any]:
        raise socket.gaierror(-2, "Name or service not known")

    monkeypatch.setattr(name_resolution, "_getaddrinfo", nothing)
    dns.a("n1.test", "127.0.0.2")
    found = await resolver.resolve("n1.test:7")
    dns.records.clear()
    resolver.forget("n1.test:7")
    assert await resolver.resolve("n1.test:7") == found
    await until(lambda: not resolver._queries)
    assert await resolver.resolve("n1.test:7") == found
    with pytest.raises(OSError, match="not known"):
        await resolver.resolve("never-seen.test:7")


@pytest.mark.parametrize("address", ["", "host", "host:0", "_half", "_a b._tcp.test"])
async def test_malformed_addresses_are_refused(resolver: Resolver, address: str) -> None:
    with pytest.raises(ProtocolError, match=r"is not|cannot be connected to"):
        await resolver.resolve(address)


async def test_a_silent_dns_server_does_not_delay_known_names(resolver: Resolver, dns: DnsServer) -> None:
    dns.a("n1.test", "127.0.0.2")
    found = await resolver.resolve("n1.test:7")
    dns.silent = True
    resolver.forget("n1.test:7")
    async with asyncio.timeout(0.5):
        assert await resolver.resolve("n1.test:7") == found


async def test_ipv4_comes_before_ipv6(resolver: Resolver, dns: DnsServer) -> None:
    dns.a("n1.test", "127.0.0.2", "::2")
    assert [endpoint.ip for endpoint in await resolver.resolve("n1.test:7")] == ["127.0.0.2", "::2"]


async def test_a_truncated_answer_is_asked_for_over_tcp(resolver: Resolver, dns: DnsServer) -> None:
    dns.a("n1.test", "127.0.0.2")
    dns.truncating = True
    assert [endpoint.ip for endpoint in await resolver.resolve("n1.test:7")] == ["127.0.0.2"]
    assert dns.over_tcp


async def test_failed_endpoints_come_last(resolver: Resolver, dns: DnsServer, monkeypatch: Any) -> None:
    dns.srv("_shadowq._tcp.test", 1, 1, "a.test")
    dns.srv("_shadowq._tcp.test", 2, 2, "b.test")
    dns.a("a.test", "127.0.0.2")
    dns.a("b.test", "127.0.0.3")
    first, second = await resolver.resolve("_shadowq._tcp.test")
    resolver.failed(first)
    assert await resolver.resolve("_shadowq._tcp.test") == [second, first]
    resolver.failed(second)
    assert await resolver.resolve("_shadowq._tcp.test") == [first, second], "all have failed, so their order stays"
    resolver.answered(second)
    assert await resolver.resolve("_shadowq._tcp.test") == [second, first]
    later = asyncio.get_running_loop().time() + name_resolution.FAILED_SECONDS
    monkeypatch.setattr(name_resolution, "_now", lambda: later)
    assert await resolver.resolve("_shadowq._tcp.test") == [first, second], "the failures are too old to matter"


async def test_records_stay_while_dns_fails(resolver: Resolver, dns: DnsServer, caplog: Any) -> None:
    """SERVFAIL is not an answer: endpoints must not vanish because one query failed."""
    caplog.set_level(logging.INFO)
    dns.srv("_shadowq._tcp.test", 1, 1, "a.test")
    dns.srv("_shadowq._tcp.test", 2, 2, "b.test")
    dns.a("a.test", "127.0.0.2")
    dns.a("b.test", "127.0.0.3")
    before = await resolver.resolve("_shadowq._tcp.test")
    dns.failing.add("a.test")
    assert await resolver.resolve_again("_shadowq._tcp.test") == before
    assert resolver.stale
    assert "DNS does not answer, using its last answer for a.test A" in caplog.text
    dns.failing.clear()
    assert await resolver.resolve_again("_shadowq._tcp.test") == before
    assert not resolver.stale
    assert "DNS answers again for a.test A" in caplog.text
    dns.remove("a.test")
    assert await resolver.resolve_again("_shadowq._tcp.test") == before[1:], "'no such record' is an answer"


async def test_waiting_for_the_answer_after_the_ttl(resolver: Resolver, dns: DnsServer, monkeypatch: Any) -> None:
    monkeypatch.setattr(name_resolution, "TTL_SECONDS_MIN", 0.01)
    dns.a("n1.test", "127.0.0.2", ttl=0)
    await resolver.resolve("n1.test:7")
    dns.remove("n1.test")
    dns.a("n1.test", "127.0.0.3", ttl=0)
    assert [endpoint.ip for endpoint in await resolver.resolve_after_expiry("n1.test:7")] == ["127.0.0.3"]


async def test_targets_are_host_and_port_with_the_ttl(resolver: Resolver, dns: DnsServer) -> None:
    dns.srv("_shadowq._tcp.test", 1, 1, "a.test", ttl=9)
    dns.srv("_shadowq._tcp.test", 2, 2, "b.test", ttl=7)
    assert await resolver.targets("_shadowq._tcp.test") == (["a.test:1", "b.test:2"], 7)
    assert (await resolver.targets("n1.test:7"))[0] == ["n1.test:7"]
