"""The command lines of a local cluster's processes. Tests override them."""

from __future__ import annotations

import sys
from collections.abc import Iterable
from pathlib import Path

from shadowq.client.admin import ClusterError
from shadowq_tools.local_cluster.embedded_etcd import EmbeddedEtcdError, etcd_command
from shadowq_tools.local_cluster.plan import STREAM_PORTS
from shadowq_tools.local_cluster.ports import LOOPBACK
from shadowq_tools.local_cluster.state import SECRET_FILE, ClusterState, Member


class Commands:
    """Each command starts with the program's path. ``manager_settings`` are further arguments for every manager.

    ``trace_endpoint``: where managers and nodes send their spans.
    """

    def __init__(self, manager_settings: Iterable[str] = (), trace_endpoint: str | None = None) -> None:
        self._tracing = {} if trace_endpoint is None else {"trace-endpoint": trace_endpoint}
        self._manager_settings = tuple(manager_settings)

    def command(self, state: ClusterState, member: Member, data_dir: Path) -> list[str]:
        """Raises ClusterError."""
        match member.kind:
            case "etcd":
                return self.etcd(member, data_dir / "etcd")
            case "node":
                return self.node(state, member, data_dir)
            case "manager":
                return self.manager(state, member, data_dir)

    def etcd(self, member: Member, data_dir: Path) -> list[str]:
        try:
            return etcd_command("etcd", data_dir, f"http://{LOOPBACK}:{member.ports['client']}", member.ports["peer"])
        except EmbeddedEtcdError as error:
            raise ClusterError(str(error)) from error

    def node(self, state: ClusterState, member: Member, data_dir: Path) -> list[str]:
        options = {
            "node": member.name,
            "region": member.region,
            "cluster": state.cluster,
            "listen": f"{LOOPBACK}:{member.ports['link']}",
            "data": str(data_dir / member.name),
            "secret-file": str(data_dir / SECRET_FILE),
        }
        if member.joins:
            managers = (other for other in state.members.values() if other.kind == "manager")
            options["join"] = ",".join(f"{LOOPBACK}:{manager.ports['link']}" for manager in managers)
        return [sys.executable, "-m", "shadow_nodes", *_arguments(options | self._tracing)]

    def manager(self, state: ClusterState, member: Member, data_dir: Path) -> list[str]:
        etcd = state.members["etcd"]
        nodes = [
            other
            for other in state.members.values()
            if other.kind == "node" and other.region == member.region and not other.joins
        ]
        options = {
            "name": member.name,
            "region": member.region,
            "cluster": state.cluster,
            "listen": f"{LOOPBACK}:{member.ports['client']}",
            "link-listen": f"{LOOPBACK}:{member.ports['link']}",
            "etcd": f"{LOOPBACK}:{etcd.ports['client']}",
            "nodes": self.node_addresses(nodes),
            "secret-file": str(data_dir / SECRET_FILE),
        }
        options |= {f"{kind}-listen": f"{LOOPBACK}:{port}" for kind in STREAM_PORTS if (port := member.ports.get(kind))}
        if "console" in member.ports:
            options["console-urls"] = ",".join(state.consoles.values())
        settings = [*_arguments(options | self._tracing), *self._manager_settings]
        return [sys.executable, "-m", "distribution_manager", "manager", *settings]

    def node_addresses(self, nodes: Iterable[Member]) -> str:
        """The nodes' addresses for managers, comma-separated."""
        return ",".join(f"{LOOPBACK}:{node.ports['link']}" for node in nodes)


def _arguments(options: dict[str, str]) -> list[str]:
    return [part for name, value in options.items() for part in (f"--{name}", value)]
