"""Shared fixtures: a DNS server for the test, a resolver that asks it, and an empty home for commands."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from hypothesis import HealthCheck, settings

from shadowq.net.name_resolution import Resolver
from shadowq_tools.cli.cluster_selection import CONTEXT_VARIABLE, VARIABLES
from tests.dns_server import DnsServer

# Hypothesis behaves as it does in CI. Otherwise an example fails after 200 ms, and each run tries other examples.
settings.register_profile(
    "gate", deadline=None, derandomize=True, database=None, suppress_health_check=[HealthCheck.too_slow]
)
settings.load_profile("gate")


@pytest.fixture
async def dns() -> AsyncIterator[DnsServer]:
    server = DnsServer()
    yield server
    server.stop()


@pytest.fixture
async def resolver(dns: DnsServer) -> AsyncIterator[Resolver]:
    resolver = Resolver([await dns.start()])
    yield resolver
    await resolver.close()


@pytest.fixture(autouse=True)
def home(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Path:
    """Commands see neither the contexts nor the variables of whoever runs the tests."""
    for variable in (CONTEXT_VARIABLE, *VARIABLES.values()):
        monkeypatch.delenv(variable, raising=False)
    home = tmp_path / "home"
    monkeypatch.setenv("XDG_CONFIG_HOME", str(home))
    return home
