from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from shadow_nodes.storage.postgres import store
from tests.postgres_server import PostgresServer
from tests.unit.shadow_nodes.storage.postgres.site import Site


@pytest.fixture
def site(postgres: PostgresServer, tmp_path: Path) -> Iterator[Site]:
    with Site(postgres, tmp_path / "data") as made:
        yield made


@pytest.fixture
def no_housekeeping(monkeypatch: pytest.MonkeyPatch) -> None:
    """The store uses its database only when the test calls it."""
    monkeypatch.setattr(store, "POLL_SECONDS", 3600)
