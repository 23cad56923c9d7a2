"""Hooks and fixtures for all kinds of tests."""

from __future__ import annotations

import gc
from collections.abc import Generator, Iterator

import pytest

from tests.postgres_server import ABSENT, PostgresServer, programs

SERIAL_DIRECTORIES = ("tests/drills/", "tests/conformance/clients/")
"""Each drill puts load on a cluster. The clients' tests share installations."""


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--on-postgresql", action="store_true", help="all nodes of drills keep their stores in PostgreSQL")
    parser.addoption("--screenshots", metavar="DIR", help="the tests of the console keep a picture of every page there")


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


def pytest_itemcollected(item: pytest.Item) -> None:
    """With ``--dist loadgroup``, one worker runs all tests of a file, or of a serial directory."""
    if item.config.getoption("loadgroup", False):
        file = item.nodeid.partition("::")[0]
        item.add_marker(pytest.mark.xdist_group(next(filter(file.startswith, SERIAL_DIRECTORIES), file)))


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
