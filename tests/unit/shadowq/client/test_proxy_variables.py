"""An HTTP proxy from the environment is not used for loopback addresses, which would be the proxy's own."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing

import pytest

from shadowq import Client, ClientError
from shadowq_dev.testing import ShadowQ
from shadowq_tools.bridge.sqs.endpoint import Endpoint
from shadowq_tools.drills.workload import make_client
from tests.busy_managers import BusyManager, busy_managers


@pytest.fixture
def proxy(monkeypatch: pytest.MonkeyPatch) -> Iterator[BusyManager]:
    """It counts POST requests, and refuses CONNECT with status 501."""
    with busy_managers(1) as (server,):
        for name in ("grpc_proxy", "https_proxy", "http_proxy"):
            monkeypatch.setenv(name, server.url)
        for name in ("no_grpc_proxy", "no_proxy", "NO_PROXY"):
            monkeypatch.delenv(name, raising=False)
        yield server


@pytest.mark.parametrize("host", ["127.0.0.1", "localhost"])
async def test_grpc_reaches_loopback_directly(proxy: BusyManager, host: str) -> None:
    with ShadowQ() as dev:
        async with Client(dev.grpc.replace("127.0.0.1", host), patience_s=0) as client:
            await client.create_queue("q")


async def test_grpc_uses_the_proxy_for_other_hosts(proxy: BusyManager) -> None:
    async with Client("queues.invalid:9724", patience_s=0) as client:
        with pytest.raises(ClientError, match=r"proxy.* 501"):
            await client.create_queue("q")


def test_bridges_and_drills_reach_loopback_directly(proxy: BusyManager, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"):
        monkeypatch.setenv(name, "dummy")
    with busy_managers(1) as (manager,):
        for client in (Endpoint(manager.url)._connected(), make_client(manager.url)):
            with closing(client):
                client.list_queues()
    assert (manager.calls, proxy.calls) == (2, 0)
