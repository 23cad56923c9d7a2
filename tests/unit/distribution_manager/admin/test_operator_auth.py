"""Operators and their roles: ``shadowq operators`` and the admin API, at a manager in memory."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

from distribution_manager.admin.api import AdminApi
from distribution_manager.admin.monitoring.metrics import Metrics
from distribution_manager.admin.monitoring.readiness import ManagerHealth
from distribution_manager.core.etcd.records import operator_key
from distribution_manager.core.etcd.transactions import Put, Transaction
from distribution_manager.service.errors import QueueUnavailableError
from shadowq.client.admin import AdminClient, ClusterError
from shadowq.net.cluster_secret import ClusterSecret
from shadowq.net.name_resolution import Resolver
from shadowq.net.peer_http import PeerHttp
from shadowq.protocol.versions import NEWEST
from shadowq.text.terminal import FAILED
from shadowq_tools import cli
from tests.unit.distribution_manager.memory_manager import MemoryManager, start_memory_manager

SECRET = "correct horse battery staple"


class Shell:
    """Runs ``shadowq`` with a manager's address and a file that has a secret or a token."""

    def __init__(self, address: str, path_dir: Path, capsys: pytest.CaptureFixture[str]) -> None:
        self._address = address
        self._path_dir = path_dir
        self._capsys = capsys

    async def run(self, given: str, *arguments: str) -> tuple[int, str, str]:
        """The exit status, and what was printed."""
        file = self._path_dir / "secret"
        file.write_text(given)
        where = ["--manager", self._address, "--secret-file", str(file)]
        self._capsys.readouterr()
        status = await asyncio.to_thread(cli.main, [*arguments, *where])
        return status, *self._capsys.readouterr()


@pytest.fixture
async def manager() -> AsyncIterator[MemoryManager]:
    made = await start_memory_manager()
    made.start()
    yield made
    await made.close()


@pytest.fixture
async def shell(manager: MemoryManager, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> AsyncIterator[Shell]:
    await manager.queues.create_queue("orders", {}, {})
    app = web.Application()
    secret = ClusterSecret(SECRET)
    peers = PeerHttp(Resolver(), secret, None)
    health = ManagerHealth(manager.core)
    AdminApi(manager.admin_context(peers), Metrics(manager), secret, dict, health).mount(app)
    async with TestServer(app) as server:
        yield Shell(f"{server.host}:{server.port}", tmp_path, capsys)


async def added(shell: Shell, name: str, role: str) -> str:
    """The token of a new operator."""
    status, token, _ = await shell.run(SECRET, "operators", "add", name, "--role", role)
    assert status == 0
    return token.strip()


@pytest.mark.parametrize(
    ("arguments", "needed"),
    [
        (["log", "orders"], "look"),
        (["operators", "list"], "look"),
        (["log", "orders", "--bodies"], "read"),
        (["drain", "n1"], "operate"),
        (["forget", "n1"], "administer"),
        (["operators", "add", "eve", "--role", "administer"], "administer"),
    ],
)
async def test_each_role_includes_those_before_it(shell: Shell, arguments: list[str], needed: str) -> None:
    roles = ["look", "read", "operate", "administer"]
    for role in roles:
        _, _, error = await shell.run(await added(shell, role, role), *arguments)
        refused = f"operator {role} has the role {role}, and this needs {needed}" in error
        assert refused == (roles.index(role) < roles.index(needed)), error


async def test_a_manager_with_the_wrong_etcd_can_only_be_looked_at(manager: MemoryManager, shell: Shell) -> None:
    token = await added(shell, "ann", "administer")
    manager.core.etcd_split.isolated = "another etcd"
    manager.enter()
    manager.core.tick()
    for arguments in (["operators", "remove", "ann"], ["log", "orders", "--bodies"], ["drain", "n1"]):
        assert "another etcd" in (await shell.run(token, *arguments))[2]
    assert (await shell.run(token, "operators", "list"))[0] == 0
    with pytest.raises(QueueUnavailableError, match="another etcd"):
        manager.queues.check_ready()


async def test_the_log_says_who_changed_what(shell: Shell, caplog: pytest.LogCaptureFixture) -> None:
    token = await added(shell, "ann", "operate")
    await shell.run(token, "drain", "n1")
    assert "operator ann: /admin/drain?name=n1&undo=0" in caplog.messages


async def test_a_removed_operator_is_refused_at_once(shell: Shell) -> None:
    token = await added(shell, "ann", "look")
    status, listed, _ = await shell.run(token, "operators", "list")
    assert (status, listed.split()[:2]) == (0, ["ann", "look"])
    assert token not in listed
    assert (await shell.run(SECRET, "operators", "add", "ann"))[0] == FAILED
    assert (await shell.run(SECRET, "operators", "remove", "ann"))[:2] == (0, "removed: ann\n")
    status, _, error = await shell.run(token, "operators", "list")
    assert status == FAILED
    assert "secret or token is wrong or missing" in error


@pytest.mark.parametrize("name", ["", "a/b", "two words"])
async def test_every_operator_has_a_name_that_logs_can_show(shell: Shell, name: str) -> None:
    status, _, error = await shell.run(SECRET, "operators", "add", name, "--role", "administer")
    assert status == FAILED
    assert f"{name!r} is not a valid operator name" in error


async def test_a_late_request_revives_no_removed_operator(manager: MemoryManager, shell: Shell) -> None:
    manager.core.env.version = NEWEST
    client = AdminClient([f"http://{shell._address}"], secret=ClusterSecret(SECRET))
    record = {"role": "look", "token_sha256": "0" * 64}
    await asyncio.to_thread(client.add_operator, "ann", record)
    await asyncio.to_thread(client.remove_operator, "ann")
    with pytest.raises(ClusterError, match="new token"):
        await asyncio.to_thread(client.add_operator, "ann", record)
    await added(shell, "ann", "look")


async def test_the_name_of_an_unreadable_operator_is_free_once_it_is_removed(manager: MemoryManager, shell: Shell):
    manager.core.env.version = NEWEST
    await manager.queues._etcd.transact(Transaction([], [Put(operator_key("ann"), b"damaged")], [operator_key("ann")]))
    client = AdminClient([f"http://{shell._address}"], secret=ClusterSecret(SECRET))
    await asyncio.to_thread(client.remove_operator, "ann")
    assert manager.core.directory.revoked
    await added(shell, "ann", "look")
