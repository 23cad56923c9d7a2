"""Nodes and bad peers: copies whose reader is slow or disappears, and clients without a certificate."""

from __future__ import annotations

import shutil
import ssl
import subprocess
from collections.abc import Callable
from pathlib import Path

import aiohttp
import pytest

from shadow_nodes.server import NodeServer
from shadow_nodes.storage.memory import MemoryStore
from shadow_nodes.transfer import catch_up_routes
from shadow_nodes.transfer.catch_up_routes import ReplicaRoutes
from shadowq.net.certificates import client_tls
from shadowq.protocol.node_messages import Appended, Learn, Ping, Pong, Token
from tests.unit.shadow_nodes.node_harness import SHARD, Manager, append, sends_entry, until


@pytest.fixture
def routes(monkeypatch: pytest.MonkeyPatch) -> list[ReplicaRoutes]:
    """The ReplicaRoutes of every node that is started later."""
    made: list[ReplicaRoutes] = []
    add_to = ReplicaRoutes.add_to

    def remember(self: ReplicaRoutes, app: aiohttp.web.Application) -> None:
        made.append(self)
        add_to(self, app)

    monkeypatch.setattr(ReplicaRoutes, "add_to", remember)
    return made


async def with_a_large_checkpoint(server: NodeServer, manager: Manager) -> None:
    """Gives the node a checkpoint of about 24 MB, more than socket buffers can hold."""
    await manager.fence()
    for seq in range(1, 4):
        await manager.append(seq, sends_entry(seq, operations=110, messages=10, body="x" * 7_000), commit=seq - 1)
    await manager.send(append(4, commit=3), Ping(1))
    await manager.take(Pong)
    assert server.core.replicas[SHARD].checkpoint.seq > 0


@pytest.mark.slow
async def test_a_copy_whose_reader_stops_delays_nobody_and_ends(
    start_node, connect, session, routes, monkeypatch
) -> None:
    server = await start_node(MemoryStore("a"))
    manager = await connect(server)
    await with_a_large_checkpoint(server, manager)
    url = f"http://127.0.0.1:{server.port}/replica/{SHARD}/snapshot"
    async with session.get(url) as response:
        assert (response.status, routes[0].snapshots) == (200, 1)
        assert await manager.append(4, sends_entry(4), commit=3) == 4
        assert routes[0].snapshots == 1, "the copy is still open"
    await until(lambda: routes[0].snapshots == 0)
    monkeypatch.setattr(catch_up_routes, "CHUNK_TAKEN_SECONDS_MAX", 0.5)
    response = await session.get(url)
    await until(lambda: routes[0].snapshots == 0)
    with pytest.raises(aiohttp.ClientPayloadError):
        await response.read()


async def test_an_aborted_copy_leaves_nothing_behind(start_node, connect, session, routes, caplog) -> None:
    """Not even an error in the log: a node that has read all may close before the stream's last bytes, too."""
    server = await start_node(MemoryStore("a"))
    await with_a_large_checkpoint(server, await connect(server))
    response = await session.get(f"http://127.0.0.1:{server.port}/replica/{SHARD}/snapshot")
    response.close()
    await until(lambda: routes[0].snapshots == 0)
    await session.get(f"http://127.0.0.1:{server.port}/healthz")
    assert "Error handling request" not in caplog.text


async def test_the_number_of_concurrent_snapshots_is_bounded(start_node, connect, session, routes, monkeypatch) -> None:
    monkeypatch.setattr(catch_up_routes, "SNAPSHOTS_MAX", 1)
    server = await start_node(MemoryStore("a"))
    await with_a_large_checkpoint(server, await connect(server))
    url = f"http://127.0.0.1:{server.port}/replica/{SHARD}/snapshot"
    first = await session.get(url)
    async with session.get(url) as second:
        assert second.status == 503
    first.close()
    await until(lambda: routes[0].snapshots == 0)


# --- TLS -----------------------------------------------------------------------------------------------------------


@pytest.fixture(scope="module")
def certificates(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """``ca.pem``, and ``node.pem`` for localhost and 127.0.0.1, which it has signed."""
    if shutil.which("openssl") is None:
        pytest.skip("makes its certificates with openssl")
    directory = tmp_path_factory.mktemp("tls")

    def openssl(*arguments: str) -> None:
        subprocess.run(["openssl", *arguments], cwd=directory, check=True, capture_output=True)

    (directory / "ext").write_text("subjectAltName=DNS:localhost,IP:127.0.0.1\n")
    key = ("-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-nodes")
    openssl("req", "-x509", *key, "-keyout", "ca.key", "-out", "ca.pem", "-days", "2", "-subj", "/CN=ca")
    openssl("req", *key, "-keyout", "node.key", "-out", "node.csr", "-subj", "/CN=node")
    by_ca = ("-CA", "ca.pem", "-CAkey", "ca.key", "-CAcreateserial", "-days", "2", "-extfile", "ext")
    openssl("x509", "-req", "-in", "node.csr", "-out", "node.pem", *by_ca)
    return directory


@pytest.fixture
def secure(certificates: Path) -> dict[str, Path]:
    ca = certificates / "ca.pem"
    pair = {"tls_cert": certificates / "node.pem", "tls_key": certificates / "node.key"}
    return {**pair, "tls_ca": ca, "tls_client_ca": ca}


async def secure_link(session: aiohttp.ClientSession, server: NodeServer) -> Manager:
    files = map(str, (server.settings.tls_ca, server.settings.tls_cert, server.settings.tls_key))
    socket = await session.ws_connect(f"wss://localhost:{server.port}/link", ssl=client_tls(*files))
    manager = Manager(socket)
    await manager.hello()
    return manager


async def test_nodes_copy_over_mutual_tls(start_node: Callable, session, secure) -> None:
    source = await start_node(MemoryStore("a"), **secure)
    target = await start_node(MemoryStore("b"), "b", **secure)
    to_source, to_target = await secure_link(session, source), await secure_link(session, target)
    await to_source.fence()
    await to_source.append(1, sends_entry(1))
    await to_source.send(append(2, commit=1), Ping(1))
    await to_source.take(Pong)
    await to_target.fence()
    await to_target.send(Learn(SHARD, Token(1, 11), f"localhost:{source.port}"))
    await to_target.take(Appended, lambda answer: answer.seq == 1)


async def test_a_client_without_a_certificate_is_refused(start_node, session, secure) -> None:
    server = await start_node(MemoryStore("a"), **secure)
    context = ssl.create_default_context(cafile=str(secure["tls_ca"]))
    with pytest.raises(aiohttp.ClientError):
        async with session.get(f"https://localhost:{server.port}/healthz", ssl=context) as response:
            await response.read()
