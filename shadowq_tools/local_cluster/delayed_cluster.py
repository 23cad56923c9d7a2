"""A local cluster with network delays between its regions. All links between its processes go through a relay.

Model: a LocalCluster and a relay process (relay.py), which starts before the managers and stops after them.
Connections of clients and to etcd are not delayed. So a client at its own region's manager measures only the time that
the cluster itself takes.
"""

from __future__ import annotations

import signal
import subprocess
import sys
import time
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Final

from shadowq.client.admin import ClusterError
from shadowq_tools.local_cluster import ports
from shadowq_tools.local_cluster.cluster import KILL_TIMEOUT_S, STOP_TIMEOUT_S, LocalCluster
from shadowq_tools.local_cluster.commands import Commands
from shadowq_tools.local_cluster.processes import POLL_S, spawn
from shadowq_tools.local_cluster.relay import REREAD_S, RelayedLink, RelayPlan, Target, write_plan
from shadowq_tools.local_cluster.state import ClusterState, Member

START_TIMEOUT_S: Final = 20.0
LOG_FILE: Final = "relay.log"


class _RelayedCommands(Commands):
    """Nodes and managers advertise the relay's ports."""

    def __init__(self, manager_settings: Iterable[str]) -> None:
        super().__init__(manager_settings)
        self.relay_ports: dict[str, int] = {}
        """Name of a process -> its port at the relay."""

    def node_addresses(self, nodes: Iterable[Member]) -> str:
        return ",".join(f"{ports.LOOPBACK}:{self.relay_ports[node.name]}" for node in nodes)

    def manager(self, state: ClusterState, member: Member, data_dir: Path) -> list[str]:
        advertised = f"{ports.LOOPBACK}:{self.relay_ports[member.name]}"
        return [*super().manager(state, member, data_dir), "--advertise-link", advertised]


class RelayedCluster(LocalCluster):
    """``links`` has the delays between regions, by ``relay.link_name``. ``set_links`` changes them at any time."""

    def __init__(
        self,
        data_dir: Path,
        links: Mapping[str, RelayedLink],
        *,
        regions: Iterable[str],
        port: int | None = 0,
        manager_settings: Iterable[str] = (),
        streams: bool = False,
    ) -> None:
        self._relayed_commands = _RelayedCommands(manager_settings)
        self._links = dict(links)
        self._targets: list[Target] = []
        self._relay: subprocess.Popen[bytes] | None = None
        super().__init__(data_dir, regions=regions, port=port, commands=self._relayed_commands, streams=streams)

    def set_links(self, links: Mapping[str, RelayedLink]) -> None:
        """Applies to open connections too. Returns when the relay has read the new links."""
        self._links = dict(links)
        write_plan(self.data_dir, RelayPlan(self._targets, self._links))
        time.sleep(2 * REREAD_S)

    def _prepare(self) -> None:
        super()._prepare()
        members = [member for member in self.state.members.values() if member.kind != "etcd"]
        taken = frozenset(port for member in self.state.members.values() for port in member.ports.values())
        relay_ports = ports.free_ports(len(members), taken)
        self._targets = [
            Target(member.name, member.region, port, member.ports["link"])
            for member, port in zip(members, relay_ports, strict=True)
        ]
        self._relayed_commands.relay_ports = {target.name: target.listen for target in self._targets}
        write_plan(self.data_dir, RelayPlan(self._targets, self._links))
        self._start_relay()

    def _start_relay(self) -> None:
        path = self.data_dir / "logs" / LOG_FILE
        command = [sys.executable, "-m", "shadowq_tools.local_cluster.relay", str(self.data_dir)]
        self._relay = spawn(command, path, die_with_parent=True)
        deadline = time.monotonic() + START_TIMEOUT_S
        while any(ports.is_free(target.listen) for target in self._targets):
            if self._relay.poll() is not None or time.monotonic() >= deadline:
                self._stop_relay()
                raise ClusterError(f"the relay does not start: look into {path}")
            time.sleep(POLL_S)

    def stop(self, timeout_s: float = STOP_TIMEOUT_S) -> None:
        try:
            super().stop(timeout_s)
        finally:
            self._stop_relay()

    def _stop_relay(self) -> None:
        if self._relay is not None:
            self._relay.send_signal(signal.SIGKILL)
            self._relay.wait(KILL_TIMEOUT_S)
            self._relay = None
