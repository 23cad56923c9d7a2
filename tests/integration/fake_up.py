"""The command ``shadowq`` with fakes for etcd, nodes and managers: ``fake_up.py up --data DIR ...``."""

from __future__ import annotations

import sys
from pathlib import Path

from shadowq_tools import cli
from shadowq_tools.local_cluster import cluster
from shadowq_tools.local_cluster.commands import Commands
from shadowq_tools.local_cluster.state import ClusterState, Member


class FakeCommands(Commands):
    def command(self, state: ClusterState, member: Member, data_dir: Path) -> list[str]:
        fake = Path(__file__).with_name("fake_member.py")
        return [sys.executable, "-I", "-S", str(fake), *(str(port) for port in member.ports.values())]


if __name__ == "__main__":
    setattr(cluster, "Commands", FakeCommands)  # noqa: B010 - mypy refuses a plain assignment to a class
    sys.exit(cli.main())
