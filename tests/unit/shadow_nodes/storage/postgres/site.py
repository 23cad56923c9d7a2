"""A node's database and data directory, for tests."""

from __future__ import annotations

from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

from shadow_nodes.storage.postgres.location import NodeName
from shadow_nodes.storage.postgres.opening import open_or_replace
from shadow_nodes.storage.postgres.store import PostgresStore
from tests.postgres_server import USER, PostgresServer

NAME = NodeName("c", "n1")
DATABASE = "shared"


class Site(ExitStack):
    """It closes the stores that it has opened. All sites of a server use one database in turn: a new one takes long."""

    def __init__(self, server: PostgresServer, path_dir: Path) -> None:
        super().__init__()
        self.server = server
        self.path_dir = path_dir
        self.location = server.location(DATABASE)
        self.replaced: str | None = None
        if not server.sql(f"SELECT 1 FROM pg_database WHERE datname = '{DATABASE}'"):
            server.sql(f"CREATE DATABASE {DATABASE} OWNER {USER}")
        self.sql("DROP SCHEMA IF EXISTS shadowq, shadowq_corrupt_1 CASCADE")

    def open(self) -> PostgresStore:
        store, self.replaced = open_or_replace(self.location, NAME, self.path_dir)
        return self.enter_context(closing(store))

    def sql(self, text: str) -> list[Any]:
        return self.server.sql(text, DATABASE)
