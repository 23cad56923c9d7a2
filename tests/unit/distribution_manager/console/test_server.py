"""What the console's listener tells whom, over HTTP, at a manager in memory.

tests/integration/console/ has the browser.
"""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import AsyncIterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import aiohttp
import pytest
from aiohttp import web

from distribution_manager.admin.api import AdminApi
from distribution_manager.admin.monitoring.metrics import Metrics
from distribution_manager.admin.monitoring.readiness import ManagerHealth
from distribution_manager.config import ManagerConfig
from distribution_manager.console.server import POLICY, Console
from distribution_manager.core.etcd.records import ROLES, OperatorRecord, encode_record, operator_key, token_digest
from distribution_manager.core.etcd.transactions import Put, Remove, Transaction
from shadowq.admin import routes
from shadowq.net.certificates import Certificates
from shadowq.net.cluster_secret import ClusterSecret
from shadowq.net.name_resolution import Resolver
from shadowq.net.peer_http import PeerHttp
from shadowq.net.watched_files import WatchedFiles
from shadowq.protocol.addresses import Address
from shadowq.protocol.errors import ConfigError
from shadowq.version import VERSION
from tests.deployment.conftest import make_certificate
from tests.unit.distribution_manager.memory_manager import MemoryManager, start_memory_manager

SECRET = "correct horse battery staple"
OTHER_CONSOLE = "https://private.example.org"
LOOPBACK = Address("127.0.0.1", 0)


def config(**settings: Any) -> ManagerConfig:
    return ManagerConfig(name="private", region="private", cluster="private", etcd=(Address("etcd", 1),), **settings)


@dataclass
class Site:
    """It has an operator for each role, whose name and token are that of the role."""

    manager: MemoryManager
    secret: ClusterSecret
    client: aiohttp.ClientSession

    async def ask(self, proof: str, line: str = "GET /admin/regions", **headers: str) -> aiohttp.ClientResponse:
        response = await self.client.request(*line.split(), headers={"Authorization": f"Bearer {proof}", **headers})
        await response.read()
        return response

    async def ticket(self, role: str) -> str:
        return (await (await self.ask(role, "POST /session")).json())["ticket"]

    def add(self, role: Any, token: str) -> None:
        record = OperatorRecord(role=role, token_sha256=token_digest(token))
        self.manager.etcd.transact(Transaction([], [Put(operator_key(role), encode_record(record))]))


@pytest.fixture
async def site(tmp_path: Path) -> AsyncIterator[Site]:
    manager, secret, app = await start_memory_manager(), ClusterSecret(SECRET), web.Application()
    manager.start()
    peers, health = PeerHttp(Resolver(), secret, None), ManagerHealth(manager.core)
    AdminApi(manager.admin_context(peers), Metrics(manager), secret, dict, health).mount(app)
    make_certificate(tmp_path, "IP:127.0.0.1")
    files = {"console_tls_cert": tmp_path / "tls.crt", "console_tls_key": tmp_path / "tls.key"}
    console = Console(config(console_urls=(OTHER_CONSOLE,), **files), manager, secret, app)
    port = await console.start(LOOPBACK, Certificates(WatchedFiles()))
    connector = aiohttp.TCPConnector(ssl=ssl.create_default_context(cafile=tmp_path / "ca.crt"))
    jar = aiohttp.CookieJar(unsafe=True)
    async with aiohttp.ClientSession(f"https://127.0.0.1:{port}", connector=connector, cookie_jar=jar) as client:
        site = Site(manager, secret, client)
        for role in ROLES:
            site.add(role, role)
        yield site
    await console.stop()
    await manager.close()


async def test_a_stranger_is_told_nothing(site: Site) -> None:
    served = [f"{route.method} {route.path}" for route in routes.TABLE.values() if route.console]
    closed = [*served, "GET /metrics", "GET /healthz", "GET /link", "GET /..%2fconsole", "POST /session"]
    for line in ["GET /", "GET /app.js", *closed]:
        response = await site.ask("", line)
        assert response.status == (401 if line in closed else 200), line
        assert response.headers["Content-Security-Policy"] == POLICY
        told = f"{response.headers}{await response.text()}"
        assert "private" not in told
        assert VERSION not in told


async def test_only_a_token_gives_a_ticket_and_only_a_ticket_opens_the_api(site: Site) -> None:
    ticket = await site.ticket("look")
    assert (await site.ask(ticket)).status == 200
    (cookie,) = site.client.cookie_jar
    assert (cookie["httponly"], cookie["secure"]) == (True, True)
    forged = [ticket.replace("look", "administer"), ticket.replace(":1", ":2", 1), ticket[:-1] + "é", ticket[:-64]]
    for proof in ("", "look", SECRET, cookie.value, *forged):
        assert (await site.ask(proof)).status == 401, proof
    for proof in (SECRET, ticket):
        assert (await site.ask(proof, "POST /session")).status == 401
    assert (await site.ask("", "GET /")).headers["Content-Security-Policy"] == f"{POLICY} {OTHER_CONSOLE}"


@pytest.mark.parametrize(
    "line", [b"POST /session", b"DELETE /session", b"GET /", b"GET /admin/keys", b"GET /%ff/../.."]
)
async def test_a_stranger_s_odd_bytes_break_nothing(site: Site, tmp_path: Path, line: bytes) -> None:
    url = (await site.ask("")).url
    tls = ssl.create_default_context(cafile=tmp_path / "ca.crt")
    reader, writer = await asyncio.open_connection(url.host, url.port, ssl=tls)
    odd = b'Authorization: Bearer \xff\r\nCookie: shadowq-private=\xff; a,"=;$b=\r\n'
    writer.write(line + b" HTTP/1.1\r\nHost: \xff\r\nConnection: close\r\n" + odd + b"\r\n")
    answer = await reader.read()
    writer.close()
    await writer.wait_closed()
    assert answer.split()[1] in {b"200", b"401"}
    assert b"private" not in answer


async def test_sessions_end(site: Site) -> None:
    tickets = {role: await site.ticket(role) for role in ROLES}

    async def alive() -> list[str]:
        return [role for role in ROLES if (await site.ask(tickets[role])).ok]

    assert await alive() == list(ROLES)
    await site.ask(tickets["look"], "DELETE /session")
    site.manager.etcd.transact(Transaction([], [Remove(operator_key("read"))]))
    site.add("operate", "another token")
    site.manager.now_ms += 1000 * config().console_session_s - 1
    assert await alive() == ["administer"]
    site.manager.now_ms += 1
    tickets["look"] = await site.ticket("look")
    assert await alive() == ["look"]


async def test_a_session_lasts_as_long_as_the_secret_that_signed_it(site: Site, tmp_path: Path) -> None:
    ticket = await site.ticket("look")
    for lines, status in ((f"a new {SECRET}\n{SECRET}", 200), (f"a new {SECRET}", 401)):
        (tmp_path / "secret").write_text(lines)
        site.secret.load(tmp_path / "secret")
        assert (await site.ask(ticket)).status == status


async def test_pages_of_other_sites_are_refused(site: Site) -> None:
    ticket = await site.ticket("operate")
    for headers in ({"Origin": f"{OTHER_CONSOLE}.evil.test"}, {"Origin": "null"}, {"Sec-Fetch-Site": "same-site"}):
        for line in ("POST /admin/drain?name=a", "OPTIONS /admin/drain", "POST /session", "DELETE /session"):
            response = await site.ask(ticket, line, **headers)
            assert (response.status, response.headers.get("Access-Control-Allow-Origin")) == (403, None)
    assert not site.manager.core.directory.drains
    response = await site.ask(ticket, Origin=OTHER_CONSOLE)
    assert (response.status, response.headers["Access-Control-Allow-Origin"]) == (200, OTHER_CONSOLE)


async def test_roles_and_the_log_are_those_of_the_admin_api(site: Site, caplog: pytest.LogCaptureFixture) -> None:
    for role, line, status in [
        ("look", "GET /admin/messages?queue=q&bodies=1", 403),
        ("read", "POST /admin/drain?name=a", 403),
        ("operate", "POST /admin/drain?name=a", 200),
        ("operate", "POST /admin/queues?name=q", 403),
        ("administer", "POST /admin/operators?name=eve", 405),
        ("administer", "POST /admin/upgrade", 404),
    ]:
        assert (await site.ask(await site.ticket(role), line)).status == status, line
    assert {"operator operate: signs in to the console", "operator operate: /admin/drain?name=a"} <= {*caplog.messages}


@pytest.mark.parametrize(
    ("settings", "text"),
    [
        ({"console_listen": LOOPBACK}, "needs secret-file"),
        ({"console_listen": Address("0.0.0.0", 1), "secret_file": Path(__file__)}, "unencrypted"),
        ({"console_urls": ("http://example.org",)}, "console-urls"),
        ({"console_urls": ("https://a; script-src *",)}, "console-urls"),
        ({"console_tls_key": Path(__file__)}, "both or neither"),
        ({"console_session_s": 0}, "console-session-s"),
    ],
)
def test_unsafe_settings_are_refused(settings: dict[str, Any], text: str) -> None:
    with pytest.raises(ConfigError, match=text):
        config(**settings)
