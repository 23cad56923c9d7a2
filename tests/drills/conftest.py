"""With --on-postgresql, the drills run on the other store: see ``make test-postgresql``."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from shadowq_tools.local_cluster.commands import Commands
from shadowq_tools.local_cluster.state import ClusterState, Member
from tests.drills.databases import Databases
from tests.postgres_server import ABSENT, programs


@pytest.fixture(scope="session")
def databases(pytestconfig: pytest.Config) -> Iterator[Databases | None]:
    """None if the nodes have the embedded store."""
    wanted = pytestconfig.getoption("--on-postgresql")
    if wanted and programs() is None:
        pytest.skip(ABSENT)
    with Databases() as made:
        yield made if wanted else None


@pytest.fixture(scope="module", autouse=True)
def chosen_store(databases: Databases | None) -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        if databases:
            embedded = Commands.node

            def node(commands: Commands, state: ClusterState, member: Member, data_dir: Path) -> list[str]:
                return [*embedded(commands, state, member, data_dir), *databases.options(data_dir / member.name)]

            patch.setattr(Commands, "node", node)
        yield
