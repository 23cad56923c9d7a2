"""Hooks and fixtures for all kinds of tests."""

from __future__ import annotations

import gc
import json
import logging
import os
import signal
import sys
import warnings
from collections.abc import Generator, Iterator
from pathlib import Path

import pytest

from shadowq_tools.local_cluster import cluster, processes
from tests.fork_server import ForkServers
from tests.gates import gates, is_case_of
from tests.postgres_server import ABSENT, PostgresServer, programs

FORK_SERVERS = pytest.StashKey[ForkServers]()


def pytest_configure() -> None:
    """A shell's background jobs ignore SIGINT, and so would the commands that tests interrupt."""
    if signal.getsignal(signal.SIGINT) == signal.SIG_IGN:
        signal.signal(signal.SIGINT, signal.default_int_handler)


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    """Long tests start their clusters' processes from scratch, as users do. The others fork them, on Linux."""
    if sys.platform != "linux":
        return
    stash = item.config.stash
    if FORK_SERVERS not in stash:
        stash[FORK_SERVERS] = ForkServers()
        item.config.add_cleanup(stash[FORK_SERVERS].close)
    cluster.spawn = processes.spawn if item.get_closest_marker("long") else stash[FORK_SERVERS].spawn


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--on-postgresql", action="store_true", help="all nodes of drills keep their stores in PostgreSQL")
    parser.addoption("--screenshots", metavar="DIR", help="the tests of the console keep a picture of every page there")
    parser.addoption("--list-markers", metavar="FILE", type=Path, help="write each test's markers there, as JSON")


def pytest_collection_finish(session: pytest.Session) -> None:
    if file := session.config.getoption("--list-markers"):
        file.write_text(json.dumps({one.nodeid: [mark.name for mark in one.iter_markers()] for one in session.items}))


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Modules and collected tests stay until the end: the garbage collector need not walk them again and again."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.collect()
        gc.freeze()
        gc.enable()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol() -> Generator[None, object, object]:
    """A command that runs in this process configures the root logger, which no later test may inherit."""
    root = logging.getLogger()
    level, handlers = root.level, root.handlers[:]
    try:
        return (yield)
    finally:
        root.setLevel(level)
        root.handlers[:] = handlers


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_teardown(item: pytest.Function, nextitem: pytest.Item | None) -> Generator[None]:
    """What a file has left unclosed fails its last test, and not whichever test the garbage collector interrupts.

    The survivors are frozen. Otherwise a full collection walks all that earlier files have left, and outlasts timeouts.
    """
    yield
    if nextitem is None or nextitem.path != item.path:
        with warnings.catch_warnings(record=True, action="always", category=ResourceWarning) as leaks:
            item.funcargs.clear()
            gc.collect()
        gc.freeze()
        if leaks:
            pytest.fail(f"this file has leaked: {[str(leak.message) for leak in leaks]}", pytrace=False)


def _is_required(item: pytest.Item) -> bool:
    if item.get_closest_marker("long"):
        return "TEST_REST" in os.environ
    return bool(os.environ.get("CI")) and any(is_case_of(item.nodeid, gate) for gate in gates())


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    if report.skipped and _is_required(item):
        report.outcome, report.longrepr = "failed", f"this test must run here (CONTRIBUTING.md): {report.longrepr}"
        vars(report).pop("wasxfail", None)  # or pytest would not count the failure
    return report


@pytest.fixture(scope="session")
def postgres() -> Iterator[PostgresServer]:
    """A server that tests share. They leave it running, with the settings that it had."""
    if programs() is None:
        pytest.skip(ABSENT)
    with PostgresServer() as server:
        yield server


@pytest.fixture
def primary() -> Iterator[PostgresServer]:
    """A PostgreSQL server for this test alone."""
    if programs() is None:
        pytest.skip(ABSENT)
    with PostgresServer() as server:
        yield server
