"""Two managers listen at one port."""

from __future__ import annotations

import asyncio
import socket
import sys
from pathlib import Path

import pytest

from benchmarks.harness.client import SqsClient
from shadowq_tools.local_cluster.cluster import LocalCluster
from shadowq_tools.local_cluster.commands import Commands
from shadowq_tools.local_cluster.ports import free_ports
from shadowq_tools.local_cluster.processes import spawn
from shadowq_tools.local_cluster.state import Member
from tests.waiting import wait_for

pytestmark = pytest.mark.timeout(300)


@pytest.mark.long
def test_a_second_manager_gets_clients_and_queues_and_its_death_loses_nothing(tmp_path: Path) -> None:
    commands, sent = Commands(["--share-port"]), []
    with LocalCluster(tmp_path, regions=["a"], port=0, commands=commands) as cluster:

        async def send() -> None:
            """Over new connections."""
            async with SqsClient(cluster.endpoints["a"]) as client:
                urls = [await client.create_queue(name) for name in "abcd"]
                sent.extend(await asyncio.gather(*(client.send(url, "x") for url in urls * 10)))

        def owners() -> list[str]:
            asyncio.run(send())
            return [queue["owner"] for queue in cluster.admin.get("/admin/status")["queues"]]

        wait_for(cluster.is_upgraded, 60)
        assert owners() == ["manager-a"] * 4
        ports = {"client": cluster.member("manager-a").ports["client"], "link": free_ports(1)[0]}
        command = commands.manager(cluster.state, Member("twin", "manager", "a", ports), cluster.data_dir)
        with spawn(command, tmp_path / "twin.log", die_with_parent=True) as twin:
            try:
                wait_for(lambda: "twin" in owners(), 180)
            finally:
                twin.kill()
        wait_for(lambda: owners() == ["manager-a"] * 4, 30)
        assert sum(cluster.admin.shards(name)["shards"][0]["messages"] for name in "abcd") == len(sent)
        assert len({one["MessageId"][:18] for one in sent}) == 2, "an id begins with the session of its manager"


@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc/net")
def test_grpc_is_shared_too_but_only_by_managers_that_are_ready(tmp_path: Path) -> None:
    def listeners(port: int) -> int:
        rows = (row.split() for name in ("tcp", "tcp6") for row in Path("/proc/net", name).read_text().splitlines())
        return sum(row[1].endswith(f":{port:04X}") and row[3] == "0A" for row in rows)

    (grpc_port, link_port), log = free_ports(2), tmp_path / "twin.log"
    commands = Commands(["--share-port", f"--grpc-listen=127.0.0.1:{grpc_port}"])
    with (
        LocalCluster(tmp_path, regions=["a"], port=0, commands=commands) as cluster,
        socket.create_server(("127.0.0.1", 0)) as silent,
    ):
        ports = {"client": cluster.member("manager-a").ports["client"], "link": link_port}
        command = commands.manager(cluster.state, Member("twin", "manager", "a", ports), cluster.data_dir)
        for options, count in (([f"--etcd=127.0.0.1:{silent.getsockname()[1]}"], 1), ([], 2)):
            with spawn([*command, *options], log, die_with_parent=True) as twin:
                try:
                    wait_for(lambda count=count: log.read_text().count("serving clients on") == count, 60)
                    wait_for(lambda count=count: listeners(grpc_port) == count, 60)
                finally:
                    twin.terminate()
            assert twin.returncode == 0
