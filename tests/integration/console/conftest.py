"""Three distant regions of real processes, and headless browsers. Run these tests by ``make test-console``."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import boto3
import pytest

from distribution_manager.core.etcd.records import ROLES, token_digest
from shadowq_tools.local_cluster.cluster import LocalCluster
from shadowq_tools.local_cluster.relayed_cluster import RelayedCluster
from tests import faults
from tests.distant_regions import links_on_a_line
from tests.integration.conformance.conftest import make_client
from tests.integration.console.firefox import FirefoxVisitor, running_firefox
from tests.integration.console.visitor import AXE, HOME, NAMES, OTHER, PLACES_MS, WIDTHS, Visitor, token

CHROMIUM_OPTIONS = [
    *("--disable-background-networking", "--disable-component-update", "--disable-breakpad"),
    *("--disable-gpu", "--disable-quic", "--font-render-hinting=none"),
]


def installed(*names: str) -> str:
    program = next(filter(None, map(shutil.which, names)), None)
    if program is None or not AXE.exists():
        pytest.skip(f"needs {names[0]} on the PATH, and axe-core, which make test-console installs")
    return program


@pytest.fixture(scope="module")
def browser() -> Iterator[Any]:
    """Not for the whole session: while Playwright runs, no other event loop can."""
    api = pytest.importorskip("playwright.sync_api", reason="make test-console installs Playwright")
    options = {"executable_path": installed("chromium", "chromium-browser", "google-chrome"), "args": CHROMIUM_OPTIONS}
    with api.sync_playwright() as playwright, closing(playwright.chromium.launch(**options)) as started:
        yield started


@pytest.fixture(scope="module")
def cluster(
    browser: Any, tmp_path_factory: pytest.TempPathFactory, request: pytest.FixtureRequest
) -> Iterator[LocalCluster]:
    """A module may give its managers MANAGER_SETTINGS."""
    folder, links = tmp_path_factory.mktemp("console"), links_on_a_line(PLACES_MS)
    settings = getattr(request.module, "MANAGER_SETTINGS", ())
    with RelayedCluster(folder, links, regions=PLACES_MS, streams=True, manager_settings=settings) as cluster:
        for role in ROLES:
            cluster.admin.add_operator(NAMES[role], {"role": role, "token_sha256": token_digest(token(role))})
        yield cluster


@pytest.fixture(scope="module")
def sqs(cluster: LocalCluster) -> Iterator[Any]:
    with closing(make_client(boto3.session.Session(), cluster.endpoints[OTHER])) as client:
        yield client


@pytest.fixture
def you(browser: Any, cluster: LocalCluster, request: pytest.FixtureRequest) -> Iterator[Visitor]:
    faults.start_everything(cluster)
    folder = request.config.getoption("--screenshots")
    size = {"viewport": {"width": WIDTHS[-1], "height": 850}}
    with closing(browser.new_context(**size)) as context:
        visitor = Visitor(context.new_page(), cluster.state.consoles, folder)
        yield visitor
        assert visitor.wrong == []


@pytest.fixture
def you_in_firefox(cluster: LocalCluster, tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[FirefoxVisitor]:
    program, folder = installed("firefox-esr", "firefox"), request.config.getoption("--screenshots")
    with running_firefox(program, tmp_path, cluster.state.consoles[HOME], folder) as visitor:
        yield visitor
