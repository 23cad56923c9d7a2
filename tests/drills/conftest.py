"""With --on-postgresql, the drills run unchanged on the other store: see ``make test-postgresql``."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path

import pytest

from distribution_manager.devcluster.commands import Commands
from distribution_manager.devcluster.state import ClusterState, Member
from tests.postgres_server import options_for


@pytest.fixture(scope="module", autouse=True)
def chosen_store(request: pytest.FixtureRequest) -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        if request.config.getoption("--on-postgresql"):
            server, embedded = request.getfixturevalue("postgres"), Commands.node
            databases: dict[Path, str] = defaultdict(server.new_database)

            def node(commands: Commands, state: ClusterState, member: Member, data_dir: Path) -> list[str]:
                location = server.location(databases[data_dir / member.name])
                return [*embedded(commands, state, member, data_dir), *options_for(location)]

            patch.setattr(Commands, "node", node)
        yield
