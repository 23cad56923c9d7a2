"""Real etcd processes, proxies that can cut the network to them, and readers that check watches."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import aclosing, contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from distribution_manager.coordination import etcd_settings
from distribution_manager.coordination.etcd import EtcdCoordination
from distribution_manager.coordination.etcd_settings import EtcdSettings
from distribution_manager.coordination.interface import Coordination, CoordinationUnavailable
from distribution_manager.coordination.watch_cursor import WatchCursor
from distribution_manager.core.etcd.transactions import Change, Put, Snapshot, Transaction
from shadowq.protocol.errors import OutcomeUnknownError
from shadowq_tools.local_cluster.ports import free_ports
from tests.dns_server import DnsServer
from tests.etcd_server import PATIENT, WAIT_S, EmbeddedEtcd

POLL_S = 0.01


async def until(condition: Callable[[], object]) -> None:
    async with asyncio.timeout(WAIT_S):
        while not condition():  # noqa: ASYNC110 - other processes set no events
            await asyncio.sleep(POLL_S)


@contextmanager
def hasty(coordination: EtcdCoordination) -> Iterator[None]:
    """Calls time out after a second. Only calls that must fail, or that are repeated, may be so impatient."""
    usual = coordination._settings
    coordination._settings = coordination.connections.settings = replace(usual, call_timeout_s=1.0)
    try:
        yield
    finally:
        coordination._settings = coordination.connections.settings = usual


class CountedEtcd(EtcdCoordination):
    """``counts``: of the calls sent, the changes sent to each endpoint, errors, unknown outcomes, and sessions."""

    def __init__(self, settings: EtcdSettings) -> None:
        super().__init__(settings)
        self.counts = counts = Counter[str]()
        connections: Any = self.connections
        call, classified = connections._call, connections._classified

        def counted_call(connection: Any, *arguments: Any, changes: bool) -> Any:
            counts.update({"calls": 1, connection.endpoint: changes})
            return call(connection, *arguments, changes=changes)

        def counted_error(*arguments: Any, **options: Any) -> Any:
            error = classified(*arguments, **options)
            counts.update(errors=1, unknown_outcomes=isinstance(error, OutcomeUnknownError))
            return error

        connections._call, connections._classified = counted_call, counted_error
        self.on_session(lambda _: counts.update(sessions=1))


@pytest.fixture
def no_pings(monkeypatch: pytest.MonkeyPatch) -> None:
    """gRPC's own pings notice nothing while the test lasts."""
    monkeypatch.setattr(etcd_settings, "KEEPALIVE_INTERVAL_MS", 3_600_000)


@pytest.fixture
def resumptions(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """The revisions at which watches have resumed."""
    found: list[int] = []
    resume = WatchCursor.resume

    def noted(cursor: WatchCursor, revision: int) -> None:
        resume(cursor, revision)
        found.append(revision)

    monkeypatch.setattr(WatchCursor, "resume", noted)
    return found


class Proxy:
    """A TCP proxy before a server. Tests cut its connections, or block replies."""

    def __init__(self, port: int) -> None:
        self.replies_pass = True
        self.accepted = 0
        self._to = port
        self._server: asyncio.Server | None = None
        self._pumps: set[asyncio.Task[None]] = set()
        self._silent: set[asyncio.Task[None]] = set()
        (self.port,) = free_ports(1)

    @property
    def endpoint(self) -> str:
        return f"127.0.0.1:{self.port}"

    async def open(self) -> None:
        self.replies_pass = True
        self._server = await asyncio.start_server(self._accept, "127.0.0.1", self.port)

    def forget_old_connections(self) -> None:
        """New connections work. The open ones stay open but transfer nothing, as if a router had forgotten them."""
        self._silent |= self._pumps
        self.replies_pass = True

    async def cut(self) -> None:
        if self._server:
            self._server.close()
            self._server = None
        for pump in list(self._pumps):
            pump.cancel()
        await asyncio.gather(*self._pumps, return_exceptions=True)

    async def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.accepted += 1
        try:
            far_reader, far_writer = await asyncio.open_connection("127.0.0.1", self._to)
        except OSError:
            writer.close()
            return
        for source, target, replies in ((reader, far_writer, False), (far_reader, writer, True)):
            pump = asyncio.create_task(self._pump(source, target, replies))
            self._pumps.add(pump)
            pump.add_done_callback(self._pumps.discard)

    async def _pump(self, source: asyncio.StreamReader, target: asyncio.StreamWriter, replies: bool) -> None:
        with suppress(OSError):
            try:
                while data := await source.read(65536):
                    silent = asyncio.current_task() in self._silent
                    if not silent and (self.replies_pass or not replies):
                        target.write(data)
            finally:
                target.close()


class Follower:
    """Keeps a copy of all keys by a watch, as managers do. Fails if the watch leaves out or repeats a change."""

    def __init__(self, coordination: Coordination) -> None:
        self.snapshots = 0
        self.revision = 0
        self.known: dict[str, bytes] = {}
        self.changes: list[Change] = []
        self._coordination = coordination
        self.task = asyncio.create_task(self._follow())

    async def _follow(self) -> None:
        async with aclosing(self._coordination.watch()) as watch:
            async for item in watch:
                if isinstance(item, Snapshot):
                    self.snapshots += 1
                    self.revision = item.revision
                    self.known = {each.key: each.value for each in item.items}
                    continue
                assert item
                assert item[0].mod_revision > self.revision, "a change was repeated"
                assert [change.mod_revision for change in item] == sorted(change.mod_revision for change in item)
                self.revision = item[-1].mod_revision
                self.changes += item
                for change in item:
                    if change.value is None:
                        assert self.known.pop(change.key, None) is not None, (
                            "a change is missing: this key was never put"
                        )
                    else:
                        self.known[change.key] = change.value

    async def until(self, condition: Callable[[], object]) -> None:
        await until(lambda: self.task.done() or condition())
        if self.task.done():
            self.task.result()

    async def same_as(self, coordination: Coordination) -> None:
        """Waits until the copy equals the store."""
        stored = {item.key: item.value for item in (await coordination.list_prefix("")).items}
        await self.until(lambda: self.known == stored)


class Bench:
    """Creates the processes and connections of a test, and ends them after the test."""

    until = staticmethod(until)
    hasty = staticmethod(hasty)

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self._made: list[Any] = []

    def etcd(self, name: str = "etcd", **options: Any) -> EmbeddedEtcd:
        etcd = EmbeddedEtcd(self.folder / name, name=name, **options)

        async def kill() -> None:
            etcd.kill()

        self._made.append(kill)
        return etcd

    async def three_members(self) -> list[EmbeddedEtcd]:
        """Starts three members. Returns when the cluster serves requests."""
        ports = free_ports(6)
        cluster = {f"m{i}": ports[i] for i in range(3)}
        members = [
            self.etcd(name, peer_port=port, client_port=ports[3 + i], cluster=cluster, election_ms=500)
            for i, (name, port) in enumerate(cluster.items())
        ]
        for member in members:
            await member.start(wait=False)
        for member in members:
            await member.wait_serving()
        return members

    async def proxy(self, etcd: EmbeddedEtcd) -> Proxy:
        proxy = Proxy(etcd.client_port)
        await proxy.open()
        self._made.append(proxy.cut)
        return proxy

    async def dns(self) -> DnsServer:
        dns = DnsServer()
        await dns.start()

        async def stop() -> None:
            dns.stop()

        self._made.append(stop)
        return dns

    async def connect(self, *endpoints: str, **settings: Any) -> CountedEtcd:
        coordination = CountedEtcd(EtcdSettings("drill", endpoints, **PATIENT | settings))
        await coordination.start()
        self._made.append(coordination.close)
        return coordination

    async def until_serving(self, coordination: EtcdCoordination, *expected: bool) -> None:
        """Waits until ``members`` says this of each endpoint."""
        async with asyncio.timeout(WAIT_S):
            while list((await coordination.connections.members()).values()) != list(expected):  # noqa: ASYNC110 - as in until
                await asyncio.sleep(0.1)

    async def put(self, coordination: EtcdCoordination, key: str) -> int:
        """Repeats a put until it succeeds. Returns the revision."""
        async with asyncio.timeout(WAIT_S):
            while True:
                with hasty(coordination), suppress(OutcomeUnknownError, CoordinationUnavailable):
                    return (await coordination.transact(Transaction([], [Put(key, b"")]))).revision

    async def follow(self, coordination: Coordination) -> Follower:
        follower = Follower(coordination)

        async def end() -> None:
            follower.task.cancel()
            await asyncio.gather(follower.task, return_exceptions=True)

        self._made.append(end)
        await follower.until(lambda: follower.snapshots)
        return follower

    async def end(self) -> None:
        for end in reversed(self._made):
            await end()


@pytest.fixture
async def bench(tmp_path: Path) -> AsyncIterator[Bench]:
    bench = Bench(tmp_path)
    try:
        yield bench
    finally:
        await bench.end()
