"""Processes of a local cluster whose Unix clocks are wrong, by libfaketime (Debian's package faketime)."""

from __future__ import annotations

from pathlib import Path

from shadowq_tools.local_cluster.commands import Commands
from shadowq_tools.local_cluster.state import ClusterState, Member

LIBRARIES = sorted(Path("/usr/lib").glob("*/faketime/libfaketimeMT.so.1"))
"""Empty if it is not installed."""


class FakeClocks(Commands):
    """Each process reads from a file by how many seconds its Unix clock is wrong."""

    def __init__(self, path: Path) -> None:
        super().__init__()
        self._path = path

    def set(self, name: str, seconds: int) -> None:
        (self._path / f"{name}.clock").write_text(f"{seconds:+d}\n")

    def command(self, state: ClusterState, member: Member, data_dir: Path) -> list[str]:
        command = super().command(state, member, data_dir)
        if member.kind == "etcd" or not LIBRARIES:
            return command
        self.set(member.name, 0)
        settings = {
            "LD_PRELOAD": LIBRARIES[0],
            "FAKETIME_TIMESTAMP_FILE": self._path / f"{member.name}.clock",
            "FAKETIME_CACHE_DURATION": 1,
            "DONT_FAKE_MONOTONIC": 1,
            "NO_FAKE_STAT": 1,
            "FAKETIME_FORCE_MONOTONIC_FIX": 0,  # without this line, nodes on PostgreSQL took a minute to start
        }
        return ["/usr/bin/env", *(f"{name}={value}" for name, value in settings.items()), *command]
