"""``shadowq keys`` and the admin API behind it, at a manager in memory."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import closing
from http.client import HTTPConnection
from types import SimpleNamespace
from typing import Any

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer
from msgspec.structs import replace

from distribution_manager.access.secret_encryption import SecretCipher
from distribution_manager.admin.access_keys import AccessKeysApi
from distribution_manager.admin.backup_messages import Access
from distribution_manager.admin.route_dispatch import add_routes
from distribution_manager.core.etcd.records import AccessKeyRecord, decode_record, encode_record
from distribution_manager.core.etcd.transactions import Put, Transaction
from distribution_manager.core.metadata.key_changes import puts_for
from distribution_manager.core.metadata.revocations import names_against
from shadowq.admin import routes
from shadowq.client.admin import AdminClient, ClusterError
from shadowq.protocol import versions
from shadowq.text.terminal import FAILED
from shadowq_tools import cli
from shadowq_tools.backup.succession import revived, unrevoked
from tests.unit.distribution_manager.memory_manager import MemoryManager, start_memory_manager

SECRET = "s3cr3t-s3cr3t-s3cr3t"
KEY = {"access_key_id": "AKIA1", "user": "me", "secret": SECRET, "grants": [{"actions": ["*"], "queues": ["*"]}]}
CIPHER = SecretCipher(["0123456789abcdef" * 4])


@pytest.fixture
async def manager() -> AsyncIterator[MemoryManager]:
    made = await start_memory_manager()
    made.start()
    yield made
    await made.close()


async def serve(api: AccessKeysApi) -> TestServer:
    app = web.Application()
    add_routes(app, api)
    server = TestServer(app)
    await server.start_server()
    return server


@pytest.fixture
async def address(manager: MemoryManager) -> AsyncIterator[str]:
    server = await serve(AccessKeysApi(manager, CIPHER))
    yield f"{server.host}:{server.port}"
    await server.close()


async def test_a_request_can_be_repeated(manager: MemoryManager, address: str) -> None:
    """The answer may get lost. The client then asks the next manager."""
    client = AdminClient([f"http://{address}"])
    for _ in range(2):
        assert await asyncio.to_thread(client.create_access_key, KEY) == {"encrypted": True}
    with pytest.raises(ClusterError, match="another key has the id AKIA1"):
        await asyncio.to_thread(client.create_access_key, KEY | {"secret": SECRET[::-1]})
    record = manager.core.directory.access_keys["AKIA1"]
    assert (record.secret, CIPHER.open("AKIA1", record.sealed)) == ("", SECRET)


async def test_a_revocation_does_not_cover_a_later_key_of_the_same_id(manager: MemoryManager, address: str) -> None:
    client, directory = AdminClient([f"http://{address}"]), manager.core.directory
    manager.core.env.version = versions.NEWEST
    await asyncio.to_thread(client.create_access_key, KEY)
    assert await asyncio.to_thread(cli.main, ["keys", "revoke", "AKIA1", "--manager", address]) == 0
    manager.now_ms += 1
    await asyncio.to_thread(client.create_access_key, KEY | {"secret": SECRET[::-1]})
    (revoked,) = directory.revoked
    assert revoked not in names_against("keys/AKIA1", directory.access_keys["AKIA1"])


@pytest.mark.parametrize(
    ("arguments", "text"),
    [
        (["create", "a b", "--full-access"], "no access key was created: user: must be"),
        (["create", "me", "--allow=", "--account", "1"], "no access key was created: account: must be 12 digits"),
        (["create", "me", "--allow", "Fly:*"], "no access key was created: grants: 'Fly' is not an SQS action"),
        (["create", "me", "--allow=", "--bytes-per-second", "-1"], "no access key was created: bytes per second"),
        (["create", "me", "--allow=", "--requests-per-second", "-1"], "no access key was created: requests per second"),
        (["create", "me"], "say what the key may do"),
        (["create", "me", "--full-access", "--allow=*:a"], "say what the key may do"),
        (["revoke", "AKIA9"], "AKIA9 is not revoked: there is no such access key"),
    ],
)
async def test_mistakes_give_one_line(
    arguments: list[str], text: str, address: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert await asyncio.to_thread(cli.main, ["keys", *arguments, "--manager", address]) == FAILED
    printed = capsys.readouterr()
    assert printed.err.startswith(f"shadowq: {text}")
    assert printed.err.count("\n") == 1


@pytest.mark.parametrize(
    ("rights", "text"),
    [
        ({}, "Full access is"),
        ({"grants": [{"queues": ["a"]}]}, "Full access is"),
        ({"grants": [{"actions": ["SendMessage"]}]}, "Full access is"),
        ({"grants": [{"actions": ["*"], "queues": ["*"], "topic": []}]}, "unknown field `topic`"),
    ],
)
async def test_no_right_is_given_by_omission(manager: MemoryManager, address: str, rights: Any, text: str) -> None:
    key = {"access_key_id": "AKIA1", "user": "me", "secret": SECRET, **rights}
    with pytest.raises(ClusterError, match=text):
        await asyncio.to_thread(AdminClient([f"http://{address}"]).create_access_key, key)
    assert not manager.core.directory.access_keys


async def test_an_unreadable_key_does_not_hide_the_others(
    manager: MemoryManager, address: str, capsys: pytest.CaptureFixture[str]
) -> None:
    record = encode_record(AccessKeyRecord(access_key_id="AKIA2", user="me", secret=SECRET))
    manager.etcd.transact(Transaction([], [Put("keys/AKIA1", b"{"), Put("keys/AKIA2", record)]))
    assert await asyncio.to_thread(cli.main, ["keys", "list", "--manager", address]) == FAILED
    printed = capsys.readouterr()
    assert printed.out.startswith("AKIA2")
    assert "UNENCRYPTED" in printed.out
    assert SECRET not in printed.out
    assert "keys/AKIA1" in printed.err
    assert await asyncio.to_thread(cli.main, ["keys", "revoke", "AKIA9", "AKIA1", "--manager", address]) == FAILED
    assert capsys.readouterr().out == "revoked: AKIA1\n"
    assert await asyncio.to_thread(cli.main, ["keys", "list", "--manager", address]) == 0


KEYS_FILE: Any = SimpleNamespace(path="/etc/shadowq/keys", find="AKIA1".__eq__)


async def test_managers_with_a_keys_file_say_so(manager: MemoryManager) -> None:
    """A key in etcd would have no effect."""
    server = await serve(AccessKeysApi(manager, None, KEYS_FILE))
    client: Any = AdminClient([f"http://{server.host}:{server.port}"])
    with pytest.raises(ClusterError, match="add the key to /etc/shadowq/keys"):
        await asyncio.to_thread(client.create_access_key, KEY)
    await server.close()


async def test_a_key_that_stays_in_the_file_is_not_reported_as_revoked(manager: MemoryManager) -> None:
    manager.etcd.transact(Transaction([], [Put("keys/AKIA1", encode_record(KEY))]))
    server = await serve(AccessKeysApi(manager, None, KEYS_FILE))
    with pytest.raises(ClusterError, match="remove it from /etc/shadowq/keys"):
        await asyncio.to_thread(AdminClient([f"http://{server.host}:{server.port}"]).revoke_access_key, "AKIA1")
    await server.close()


async def test_grants_may_have_spaces_after_commas(manager: MemoryManager, address: str) -> None:
    arguments = ["keys", "create", "me", "--allow", "SendMessage, GetQueue*: jobs, mail-*", "--manager", address]
    assert await asyncio.to_thread(cli.main, arguments) == 0
    ((grant,),) = (record.grants for record in manager.core.directory.access_keys.values())
    assert (grant.actions, grant.queues) == (("SendMessage", "GetQueue*"), ("jobs", "mail-*"))


def test_grants_name_no_arns(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit):
        cli.main(["keys", "create", "me", "--allow", "SendMessage:arn:aws:sqs:*:*:jobs"])
    assert "no ARNs or URLs" in capsys.readouterr().err


def test_grants_need_both_parts(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit):
        cli.main(["keys", "create", "me", "--allow", "SendMessage"])
    assert "is not ACTIONS:QUEUES" in capsys.readouterr().err


async def test_an_abandoned_creation_is_dropped(manager: MemoryManager, address: str) -> None:
    """The manager stalls while it is sent and given up. Later, it could revive a key that was revoked meanwhile."""
    with closing(HTTPConnection(address)) as abandoned:
        abandoned.request("POST", routes.CREATE_KEY.path, json.dumps(KEY))
    await asyncio.to_thread(AdminClient([f"http://{address}"]).create_access_key, KEY | {"access_key_id": "AKIA2"})
    assert list(manager.core.directory.access_keys) == ["AKIA2"]


async def test_a_late_creation_revives_no_revoked_key(manager: MemoryManager, address: str) -> None:
    client, key = AdminClient([f"http://{address}"]), KEY | {"created_ms": 1}
    manager.core.env.version = versions.NEWEST
    await asyncio.to_thread(client.create_access_key, key)
    await asyncio.to_thread(client.revoke_access_key, "AKIA1")
    with pytest.raises(ClusterError, match="revoked"):
        await asyncio.to_thread(client.create_access_key, key)
    assert not manager.core.directory.access_keys


async def test_a_rotation_can_be_repeated_and_revokes_the_eternal_record(manager: MemoryManager, address: str) -> None:
    client, directory = AdminClient([f"http://{address}"]), manager.core.directory
    manager.core.env.version = versions.NEWEST
    await asyncio.to_thread(client.create_access_key, KEY)
    eternal = directory.access_keys["AKIA1"]
    request = routes.ROTATE_KEY({"id": "AKIA1", "overlap_s": 60}, {"access_key_id": "AKIA2", "secret": SECRET[::-1]})
    assert await asyncio.to_thread(client.call, request) == await asyncio.to_thread(client.call, request)
    old, new = directory.access_keys["AKIA1"], directory.access_keys["AKIA2"]
    assert (old.expires_ms - new.created_ms, new.expires_ms) == (60_000, 0)
    assert (CIPHER.open("AKIA1", old.sealed), CIPHER.open("AKIA2", new.sealed)) == (SECRET, SECRET[::-1])
    assert names_against("keys/AKIA1", eternal) & directory.revoked.keys()
    assert not names_against("keys/AKIA1", old) & directory.revoked.keys()
    assert eternal.created_ms <= directory.revocations["keys/AKIA1"] < old.created_ms, "what a second etcd is told"


async def test_a_revocation_covers_the_changes_that_etcd_has_lost(manager: MemoryManager, address: str) -> None:
    """etcd returns to a snapshot from before a change. The key is revoked there, and a backup has the later record."""
    client, directory = AdminClient([f"http://{address}"]), manager.core.directory
    manager.core.env.version = versions.NEWEST
    await asyncio.to_thread(client.create_access_key, KEY)
    put, *_ = puts_for(first := directory.access_keys["AKIA1"], replace(first, grants=()), first.created_ms + 1)
    backup = Access([decode_record(AccessKeyRecord, put.key, put.value)])
    await asyncio.to_thread(client.revoke_access_key, "AKIA1")
    assert not unrevoked(backup, directory.revoked.keys())
    assert unrevoked(Access.of({put.key: revived(backup.keys[0], first.created_ms + 2)}), directory.revoked.keys())
