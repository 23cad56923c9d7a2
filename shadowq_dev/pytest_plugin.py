"""The pytest fixture ``shadowq``. pytest finds it by itself once ShadowQ is installed (pyproject.toml, ``pytest11``).

Every pytest run imports this module, so it imports ShadowQ only when a test needs it.
"""

from __future__ import annotations

import os
from collections.abc import Generator, Iterator
from importlib import import_module
from typing import TYPE_CHECKING

import pytest

if TYPE_CHECKING:
    from shadowq_dev.testing import ShadowQ


QUEUES = "shadowq_queues"
SEPARATE_REGIONS = "shadowq_separate_regions"
REDIRECT = "shadowq_redirect"
_REMEDY = f"Correct them, or create their queues and topics, for example with the option {QUEUES}."
_HAS_FIXTURE = pytest.StashKey[bool]()
_reported: set[str] = set()
"""These rows have failed a test. They must not fail the later tests of the same database."""


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addini(QUEUES, "files with queues and topics to create for each test with the shadowq fixture", type="paths")
    parser.addini(SEPARATE_REGIONS, "isolate queues by region and account", type="bool")
    parser.addini(REDIRECT, "also redirect clients with an explicit endpoint to the fixture", "bool", default=True)


@pytest.fixture
def shadowq(monkeypatch: pytest.MonkeyPatch, pytestconfig: pytest.Config) -> Iterator[ShadowQ]:
    """ShadowQ for this test alone. The clients of this process and its children use it without further settings."""
    from shadowq_dev.declared_queues import joined  # noqa: PLC0415
    from shadowq_dev.queue_file import read_queue_file  # noqa: PLC0415
    from shadowq_dev.settings import ANY_PORT, Settings  # noqa: PLC0415
    from shadowq_dev.testing import ShadowQ  # noqa: PLC0415

    queues = joined(*map(read_queue_file, pytestconfig.getini(QUEUES)))
    separate = pytestconfig.getini(SEPARATE_REGIONS)
    with ShadowQ(Settings(listen=ANY_PORT, queues=queues, separate_regions=separate)) as running:
        for name, value in running.environment.items():
            monkeypatch.setenv(name, value)
        if pytestconfig.getini(REDIRECT):
            _redirect(monkeypatch, running)
        monkeypatch.delenv("SHADOWQ_OUTBOX", raising=False)  # It may name the developer's own database.
        with running.relaying():
            pytestconfig.stash[_HAS_FIXTURE] = True
            yield running
            del pytestconfig.stash[_HAS_FIXTURE]


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item: pytest.Item) -> Generator[None]:
    """The rows are checked before a fixture can remove the database, or a test case of Django can undo them."""
    __tracebackhide__ = True
    if _HAS_FIXTURE in item.config.stash and (add := getattr(getattr(item, "instance", None), "addCleanup", None)):
        add(_require_sent_rows)
    yield
    if _HAS_FIXTURE in item.config.stash:
        _require_sent_rows()


def _require_sent_rows() -> None:
    unsent = import_module("shadowq.outbox.rows").unsent_in_test()
    problems = sorted({problem for row_id, problem in unsent.items() if row_id not in _reported})
    _reported.update(unsent)
    if problems:
        lines = "The test has committed messages that cannot leave the outbox.", *problems, _REMEDY
        pytest.fail("\n".join(lines), pytrace=False)


def _redirect(monkeypatch: pytest.MonkeyPatch, running: ShadowQ) -> None:
    from shadowq.client.redirect import GRPC_REDIRECT, SQS_REDIRECT  # noqa: PLC0415
    from shadowq_dev.children.sitecustomize import DIRECTORY, redirected  # noqa: PLC0415

    address = running.url.removeprefix("http://")
    monkeypatch.setenv(GRPC_REDIRECT, running.environment["SHADOWQ_GRPC"])
    monkeypatch.setenv(SQS_REDIRECT, address)
    monkeypatch.setenv("AWS_IGNORE_CONFIGURED_ENDPOINT_URLS", "false")
    monkeypatch.setenv("SHADOWQ_MANAGER", address)  # or operators' commands would use the developer's context
    monkeypatch.delenv("SHADOWQ_CONTEXT", raising=False)
    monkeypatch.setenv("PYTHONPATH", DIRECTORY, prepend=os.pathsep)
    try:
        endpoint = import_module("botocore.endpoint").Endpoint
    except ImportError:
        return
    monkeypatch.setattr(endpoint, "make_request", redirected(endpoint.make_request))
