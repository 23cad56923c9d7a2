"""The limit of open files."""

from __future__ import annotations

import resource
from unittest.mock import Mock

import pytest

from shadowq.runtime.open_files import allow_open_files, connections_that_fit


def test_a_node_may_open_as_many_files_as_the_system_allows() -> None:
    before = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (before[1] - 1, before[1]))
    try:
        allow_open_files()
        assert resource.getrlimit(resource.RLIMIT_NOFILE) == (before[1], before[1])
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, before)


def test_macos_allows_less_than_its_hard_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    set_limit = Mock(side_effect=[ValueError("current limit exceeds maximum limit"), None])
    monkeypatch.setattr(resource, "getrlimit", lambda _: (256, resource.RLIM_INFINITY))
    monkeypatch.setattr(resource, "setrlimit", set_limit)
    allow_open_files()
    set_limit.assert_called_with(resource.RLIMIT_NOFILE, (10_240, resource.RLIM_INFINITY))


@pytest.mark.parametrize(
    ("limit", "ports", "fitting"),
    [(1024, 1, 512), (20_048, 3, 6000), (65_536, 3, 10_000), (resource.RLIM_INFINITY, 1, 10_000)],
)
def test_clients_cannot_use_up_the_open_files(monkeypatch, caplog, limit: int, ports: int, fitting: int) -> None:
    monkeypatch.setattr(resource, "getrlimit", lambda _: (limit, limit))
    assert connections_that_fit(10_000, ports) == fitting
    assert ("ulimit -n" in caplog.text) == (fitting < 10_000)
