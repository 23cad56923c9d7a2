"""Which nodes may join, and which may be forgotten. etcd is in memory, and nodes answer over real sockets."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest
from aiohttp import web

from distribution_manager.admin.cluster import node_registry
from distribution_manager.admin.cluster.node_registry import Nodes, RefusedError
from distribution_manager.coordination.memory_etcd import MemoryCoordination
from distribution_manager.core.etcd.records import (
    CLUSTER_VERSION_KEY,
    ClusterVersion,
    Drain,
    NodeRecord,
    ReplicaId,
    ShardRecord,
    UnreadableValueError,
    decode_record,
    encode_record,
    node_drain_key,
    node_key,
    region_drain_key,
)
from distribution_manager.core.etcd.transactions import KeyValue, Put, Transaction
from distribution_manager.core.metadata.etcd_cache import Directory
from distribution_manager.core.recovery.recovery_isolation import Recoveries
from distribution_manager.core.upgrade import Upgrade
from shadowq.net import name_resolution, peer_http
from shadowq.net.cluster_secret import ClusterSecret
from shadowq.net.name_resolution import Resolver
from shadowq.net.peer_http import PeerHttp
from shadowq.protocol.joining import IDENTITY_PATH, Announcement, Identity
from shadowq.protocol.node_messages import Welcome
from shadowq.protocol.versions import CLUSTER_IDS, NEWEST, OLDEST_DATA, OLDEST_PEER
from tests.dns_server import DnsServer
from tests.waiting import until

NODE = Identity(node="n1", region="r1", cluster="c", incarnation="i1", process_id=1)


class Place:
    """An address, and the identity of the node that answers there. None: it refuses the secret."""

    def __init__(self, identity: Identity | None) -> None:
        self.identity = identity
        self.address = ""
        self.elsewhere = ""
        self.garbage = b""
        self._runner: web.AppRunner | None = None

    async def open(self) -> None:
        app = web.Application()
        app.router.add_get(IDENTITY_PATH, self._answer)
        self._runner = web.AppRunner(app, access_log=None)
        await self._runner.setup()
        await web.TCPSite(self._runner, "127.0.0.1", 0).start()
        self.address = f"127.0.0.1:{self._runner.addresses[0][1]}"

    async def close(self) -> None:
        assert self._runner is not None
        await self._runner.cleanup()

    async def _answer(self, _: web.Request) -> web.Response:
        if self.identity is None:
            raise web.HTTPUnauthorized
        if self.elsewhere:
            raise web.HTTPFound(self.elsewhere)
        if self.garbage:
            return web.Response(body=self.garbage)
        return web.Response(body=msgspec.json.encode(self.identity))


class Bench:
    def __init__(self, dns: DnsServer, resolver: Resolver) -> None:
        self.dns = dns
        self.directory = Directory()
        self.directory.managers["m"] = SimpleNamespace(region="r0")
        self.linked: dict[str, Any] = {}
        links = SimpleNamespace(nodes=self.linked, managers={})
        core = SimpleNamespace(
            directory=self.directory, env=SimpleNamespace(links=links, me=SimpleNamespace(process_id=7))
        )
        core.env.directory, core.config = self.directory, SimpleNamespace(manager="m")
        core.upgrade = Upgrade(core.env)
        core.recoveries = Recoveries(core.env, core.upgrade)
        self.etcd = MemoryCoordination()
        self.introduced: list[tuple[str, str]] = []
        self.driver: Any = SimpleNamespace(core=core, introduce=lambda *node: self.introduced.append(node))
        self.nodes = Nodes(self.driver, self.etcd, PeerHttp(resolver, ClusterSecret(), None), "c")

    async def put(self, key: str, record: Any) -> None:
        await self.etcd.transact(Transaction([], [Put(key, encode_record(record))]))

    def greet(self, incarnation: str) -> None:
        """Node n1 is linked, and says which store it has."""
        self.linked["n1"] = SimpleNamespace(welcome=Welcome(OLDEST_DATA, "c", "n1", "r1", incarnation, 0))
        self.driver.on_greeted("n1")

    def holds(self, record: NodeRecord) -> bool:
        found = self.etcd.cluster.get(node_key(record.node))
        return found is not None and found.value == encode_record(record)

    async def record(self, node: str = "n1") -> NodeRecord | None:
        """The node's record in etcd. The directory learns it, too, as from a watch."""
        found = await self.etcd.get(node_key(node))
        if found is None:
            return None
        self.directory.learn(KeyValue(found.key, found.value, found.mod_revision))
        return decode_record(NodeRecord, found.key, found.value)


@pytest.fixture
async def bench(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Bench]:
    monkeypatch.setattr(name_resolution, "TTL_SECONDS_MIN", 0.01)
    monkeypatch.setattr(name_resolution, "TTL_SECONDS_MAX", 0.01)
    dns = DnsServer()
    resolver = Resolver([await dns.start()])
    bench = Bench(dns, resolver)
    await bench.etcd.start()
    yield bench
    await bench.etcd.close()
    await resolver.close()
    dns.stop()


@pytest.fixture
async def place() -> AsyncIterator[Place]:
    place = Place(NODE)
    await place.open()
    yield place
    await place.close()


@pytest.fixture
async def second() -> AsyncIterator[Place]:
    place = Place(NODE)
    await place.open()
    yield place
    await place.close()


async def test_a_node_that_answers_at_its_address_is_registered(bench: Bench, place: Place) -> None:
    announcement = Announcement(identity=NODE, address=place.address)
    assert await bench.nodes.join(announcement)
    assert await bench.record() == NodeRecord(
        node="n1", region="r1", address=place.address, incarnation="i1", encrypts=False
    )
    assert not await bench.nodes.join(announcement), "nothing to change"


async def test_a_node_may_change_its_address_and_its_store(bench: Bench, place: Place, second: Place) -> None:
    """This works while the old address answers, because it is the same process."""
    await bench.nodes.join(Announcement(identity=NODE, address=place.address))
    await bench.record()
    assert await bench.nodes.join(Announcement(identity=NODE, address=second.address))
    place.identity = second.identity = changed = msgspec.structs.replace(NODE, incarnation="i2", process_id=2)
    await bench.record()
    assert await bench.nodes.join(Announcement(identity=changed, address=second.address))
    record = await bench.record()
    assert record is not None
    assert (record.address, record.incarnation) == (second.address, "i2")


@pytest.mark.parametrize(
    ("wrong", "reason"),
    [
        ({"cluster": "d"}, "this is cluster c, not d"),
        ({"node": "a/b"}, "'a/b' is not the name of a node"),
        ({"region": ""}, "'' is not the name of a region"),
        ({"process_id": 2}, "is node n1 of"),
    ],
)
async def test_a_wrong_identity_is_refused(bench: Bench, place: Place, wrong: dict[str, Any], reason: str) -> None:
    claimed = msgspec.structs.replace(NODE, **wrong)
    with pytest.raises(RefusedError, match=reason):
        await bench.nodes.join(Announcement(identity=claimed, address=place.address))
    assert await bench.record() is None


@pytest.mark.parametrize("address", ["0.0.0.0:7600", "nowhere", "a..b:1", "127.0.0.1:1"])
async def test_an_address_where_no_node_answers(bench: Bench, address: str) -> None:
    with pytest.raises(RefusedError, match="advertise"):
        await bench.nodes.join(Announcement(identity=NODE, address=address))


@pytest.mark.parametrize("garbage", [b'{"node":"\xff"}', b'{"x":' + b"[" * 100_000], ids=["no UTF-8", "deep"])
async def test_an_answer_that_is_no_identity(bench: Bench, place: Place, garbage: bytes) -> None:
    place.garbage = garbage
    with pytest.raises(RefusedError, match="cannot reach the node"):
        await bench.nodes.join(Announcement(identity=NODE, address=place.address))


async def test_redirects_are_not_followed(bench: Bench, place: Place, second: Place) -> None:
    """Otherwise a joining node could make a manager call any URL."""
    place.elsewhere = f"http://{second.address}{IDENTITY_PATH}"
    with pytest.raises(RefusedError, match="it answers 302"):
        await bench.nodes.join(Announcement(identity=NODE, address=place.address))


async def test_a_long_answer_is_refused(bench: Bench, place: Place, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(peer_http, "ANSWER_BYTES_MAX", 20)
    with pytest.raises(RefusedError, match="more than 20 bytes"):
        await bench.nodes.join(Announcement(identity=NODE, address=place.address))


async def test_a_node_with_another_secret(bench: Bench, place: Place) -> None:
    place.identity = None
    with pytest.raises(RefusedError, match=r"answers 401.*both have the same secret"):
        await bench.nodes.join(Announcement(identity=NODE, address=place.address))


async def test_a_name_that_another_process_has(bench: Bench, place: Place, second: Place) -> None:
    await bench.nodes.join(Announcement(identity=NODE, address=place.address))
    await bench.record()
    second.identity = other = msgspec.structs.replace(NODE, process_id=2)
    with pytest.raises(RefusedError, match="has the name n1: give another with --node"):
        await bench.nodes.join(Announcement(identity=other, address=second.address))
    place.identity = None
    assert await bench.nodes.join(Announcement(identity=other, address=second.address)), "the first process has ended"


async def test_a_node_keeps_its_region(bench: Bench, place: Place) -> None:
    await bench.nodes.join(Announcement(identity=NODE, address=place.address))
    await bench.record()
    moved = msgspec.structs.replace(NODE, region="r2")
    with pytest.raises(RefusedError, match="belongs to region r1, and a node cannot change its region"):
        await bench.nodes.join(Announcement(identity=moved, address=place.address))


async def test_a_node_that_this_manager_has_not_seen_yet_keeps_its_region(bench: Bench, place: Place) -> None:
    """The manager reads etcd, because its own copy may be older."""
    await bench.nodes.join(Announcement(identity=NODE, address=place.address))
    with pytest.raises(RefusedError, match="cannot change its region"):
        await bench.nodes.join(Announcement(identity=msgspec.structs.replace(NODE, region="r2"), address=place.address))


async def test_a_service_name_introduces_each_of_its_targets(bench: Bench, place: Place, second: Place) -> None:
    second.identity = msgspec.structs.replace(NODE, node="n2")
    bench.dns.srv("_nodes._tcp.test", 1, int(place.address.split(":")[1]), "a.test")
    bench.dns.a("a.test", "127.0.0.1")
    introducing = asyncio.create_task(bench.nodes.introduce("_nodes._tcp.test"))
    await until(lambda: len(bench.introduced) == 1)
    bench.dns.srv("_nodes._tcp.test", 1, int(second.address.split(":")[1]), "b.test")
    bench.dns.a("b.test", "127.0.0.1")
    await until(lambda: len(bench.introduced) == 2)
    introducing.cancel()
    assert [(node, address.partition(":")[0]) for node, address in bench.introduced] == [
        ("n1", "a.test"),
        ("n2", "b.test"),
    ]


async def test_no_node_is_dialled_before_the_version_is_known(bench: Bench, monkeypatch) -> None:
    """An old node would act on the version in our Hello."""

    async def identity_at(address: str) -> Identity:
        return msgspec.structs.replace(NODE, node=address, has_logs=address == "used")

    monkeypatch.setattr(bench.nodes, "_identity_at", identity_at)
    own = bench.directory.managers.pop("m")
    tasks = [asyncio.create_task(bench.nodes._introduce(address)) for address in ("empty", "used")]
    await asyncio.sleep(0.1)
    assert bench.introduced == []
    bench.directory.managers["m"] = own
    await until(lambda: len(bench.introduced) == 2)
    for task in tasks:
        task.cancel()


async def test_an_introduced_node_is_registered_whenever_its_store_is_another(bench: Bench, place: Place) -> None:
    introducing = asyncio.create_task(bench.nodes.introduce(place.address))
    await until(lambda: len(bench.introduced) == 1)
    assert await bench.record() is None, "the node is not linked yet"
    for incarnation in ("i1", "i2"):
        bench.greet(incarnation)
        expected = NodeRecord(node="n1", region="r1", address=place.address, incarnation=incarnation, encrypts=False)
        await until(lambda expected=expected: bench.holds(expected))
    introducing.cancel()


async def test_introducing_a_node_does_not_overwrite_an_unreadable_record(
    bench: Bench, place: Place, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """This holds even before the directory has seen the record."""
    monkeypatch.setattr(node_registry, "REGISTRATION_SECONDS", 0.001)
    await bench.etcd.transact(Transaction([], [Put(node_key("n1"), b"{")]))
    reads: list[str] = []
    get = bench.etcd.get

    async def counted(key: str) -> KeyValue | None:
        reads.append(key)
        return await get(key)

    monkeypatch.setattr(bench.etcd, "get", counted)
    bench.greet("i2")
    introducing = asyncio.create_task(bench.nodes.introduce(place.address))
    await until(lambda: len(reads) > 2)
    found = await get(node_key("n1"))
    assert found is not None
    assert found.value == b"{"
    assert caplog.text == ""
    await bench.put(
        node_key("n1"), NodeRecord(node="n1", region="r1", address=place.address, incarnation="i1", encrypts=False)
    )
    await until(
        lambda: bench.holds(NodeRecord(node="n1", region="r1", address=place.address, incarnation="i2", encrypts=False))
    )
    introducing.cancel()


async def test_unreadable_records_are_neither_overwritten_nor_ignored(bench: Bench, place: Place) -> None:
    await bench.etcd.transact(Transaction([], [Put(node_key("n1"), b"{")]))
    with pytest.raises(UnreadableValueError, match="nodes/n1"):
        await bench.nodes.join(Announcement(identity=NODE, address=place.address))
    found = await bench.etcd.get(node_key("n1"))
    assert found is not None
    assert found.value == b"{"
    await bench.put(
        node_key("n1"), NodeRecord(node="n1", region="r1", address=place.address, incarnation="i1", encrypts=False)
    )
    await bench.etcd.transact(Transaction([], [Put("shards/q/0", b"{")]))
    with pytest.raises(UnreadableValueError, match="shards/q/0"):
        await bench.nodes.forget("n1")
    assert await bench.record() is not None


async def test_a_node_can_be_forgotten_once_it_is_stopped_and_holds_no_replica(bench: Bench, place: Place) -> None:
    with pytest.raises(RefusedError, match="there is no node 'n1'"):
        await bench.nodes.forget("n1")
    await bench.nodes.join(Announcement(identity=NODE, address=place.address))
    bench.linked["n1"] = object()
    with pytest.raises(RefusedError, match="is running: stop it first"):
        await bench.nodes.forget("n1")
    bench.linked.clear()
    for number in range(4):
        await bench.put(f"shards/q{number}/0", ShardRecord(replicas=(ReplicaId(node="n1", incarnation="i1"),)))
    with pytest.raises(RefusedError, match=r"holds replicas of 4 queues \(q0, q1, q2, ...\)"):
        await bench.nodes.forget("n1")
    for number in range(4):
        await bench.put(f"shards/q{number}/0", ShardRecord(replicas=(ReplicaId(node="n2", incarnation="i1"),)))
    await bench.put(node_drain_key("n1"), Drain(since_ms=1))
    await bench.nodes.forget("n1")
    assert await bench.record() is None
    assert await bench.etcd.get(node_drain_key("n1")) is None


async def test_the_drain_of_a_region_ends_when_its_last_node_is_forgotten(bench: Bench) -> None:
    """Otherwise the region would be drained when it is added again."""
    for node in ("n1", "n2"):
        await bench.put(node_key(node), NodeRecord(node=node, region="r1", address="", incarnation="i1"))
        await bench.record(node)
    await bench.put(region_drain_key("r1"), Drain(since_ms=1))
    await bench.nodes.forget("n1")
    assert await bench.etcd.get(region_drain_key("r1")) is not None
    del bench.directory.nodes["n1"]
    bench.directory.managers["just-killed"] = SimpleNamespace(region="r1")
    await bench.nodes.forget("n2")
    assert await bench.etcd.get(region_drain_key("r1")) is None


@pytest.mark.parametrize("new", [True, False])
async def test_a_node_that_comes_before_any_manager_does_not_make_a_new_cluster_look_old(
    bench: Bench, place: Place, new: bool
) -> None:
    if not new:
        await bench.put(node_key("old"), NodeRecord(node="old", region="r2", address="old:1", incarnation="i"))
    await bench.nodes.join(Announcement(identity=NODE, address=place.address))
    await bench.nodes.begin_cluster()
    assert (await bench.etcd.get(CLUSTER_VERSION_KEY) is not None) == new


@pytest.mark.parametrize("joins", [False, True])
@pytest.mark.parametrize(
    ("has_logs", "shards_version", "version"),
    [(False, 0, NEWEST), (True, 0, OLDEST_PEER), (True, OLDEST_PEER, OLDEST_PEER), (True, NEWEST, NEWEST)],
)
async def test_an_empty_etcd_finishes_no_upgrade(bench, place, *, joins, has_logs, shards_version, version) -> None:
    place.identity = msgspec.structs.replace(NODE, has_logs=has_logs, shards_version=shards_version)
    if joins:
        await bench.nodes.join(Announcement(identity=place.identity, address=place.address))
    else:
        await Nodes(bench.driver, bench.etcd, bench.nodes._peers, "c", [place.address]).begin_cluster()
    assert (await bench.etcd.get(CLUSTER_VERSION_KEY)).value == encode_record(
        ClusterVersion(version=version, cluster_id=7 * (version >= CLUSTER_IDS))
    )


async def test_a_manager_without_nodes_waits_for_the_first_to_join(bench: Bench, place: Place) -> None:
    bench.directory.managers.clear()
    waiting = asyncio.create_task(bench.nodes.wait_for_first_join())
    await bench.nodes.join(Announcement(identity=NODE, address=place.address))
    assert not waiting.done()
    await bench.record()
    await waiting
