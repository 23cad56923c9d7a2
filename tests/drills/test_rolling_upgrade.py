"""The last release and this code side by side, under load: up, back, and up again. Then every message is checked."""

from __future__ import annotations

import contextlib
import shutil
from pathlib import Path

import pytest

from shadowq.client.admin import ClusterError
from shadowq.protocol.versions import NEWEST
from shadowq.version import VERSION
from shadowq_tools.cli import main
from shadowq_tools.drills.history import Recorder
from shadowq_tools.drills.workload import Workload, WorkloadConfig, make_client
from shadowq_tools.local_cluster.cluster import LocalCluster
from shadowq_tools.local_cluster.commands import Commands
from shadowq_tools.local_cluster.state import ClusterState, Member
from shadowq_tools.local_cluster.status import collect
from tests import faults
from tests.drills.databases import Databases
from tests.integration.test_releases import needs_history
from tests.judgement import check
from tests.proxies import running_proxy
from tests.releases import Release, load_releases, python_of, unpack
from tests.waiting import wait_for

pytestmark = [pytest.mark.timeout(300), needs_history]

REPLICAS = 3
DRAIN_TIMEOUT_S = 90.0
LOAD = {"senders_per_endpoint": 2, "receivers_per_endpoint": 2, "send_pause_s": 0.05}
NO_RETRIES = {"retries": {"total_max_attempts": 1}}
QUEUES = ("orders", "steps.fifo")
LAST = [one for one in load_releases() if one.commit][-1]


class MixedCommands(Commands):
    """``new``: the members that run this code. The others run the former release."""

    def __init__(self, former: Release, tree: Path) -> None:
        super().__init__()
        self._python = python_of(tree)
        self.new: set[str] = set()
        self.all_new = False
        unpack(former.commit, tree)

    def command(self, state: ClusterState, member: Member, data_dir: Path) -> list[str]:
        command = super().command(state, member, data_dir)
        new = self.all_new or member.name in self.new or member.kind == "etcd"
        return command if new else [*self._python, *command[1:]]


class Cluster:
    def __init__(self, path: Path, databases: Databases | None) -> None:
        self._commands = MixedCommands(LAST, path / "tree")
        self._databases = databases
        self.local = LocalCluster(path / "data", port=0, commands=self._commands)

    @property
    def processes(self) -> list[str]:
        return [name for name in self.local.names if name != "etcd"]

    def choose(self, *, new: bool) -> None:
        """With which release all processes start next."""
        self._commands.all_new = new

    def run(self, name: str, *, new: bool) -> None:
        """Restarts a process with this code or the former release. Waits until every queue has all its replicas."""
        (self._commands.new.add if new else self._commands.new.discard)(name)
        self.local.restart(name)
        wait_for(self._all_replicas_are_up, within_s=30, what=f"all replicas after a restart of {name}")

    def refill(self, name: str) -> None:
        """Starts a node with an empty directory. Waits until the others have filled it again."""
        self.local.kill(name)
        shutil.rmtree(self.local.data_dir / name)
        if self._databases:
            self._databases.sql(self.local.data_dir / name, "DROP SCHEMA shadowq CASCADE")
        self.local.launch(name)
        wait_for(self._all_replicas_are_up, within_s=30, what=f"all replicas after {name} was emptied")

    def _all_replicas_are_up(self) -> bool:
        replicas = [faults.queue_status(self.local, queue)["replicas"] for queue in QUEUES]
        return [replica["state"] for queue in replicas for replica in queue] == ["up"] * REPLICAS * len(QUEUES)

    def wait_for_version(self, version: str) -> None:
        """Waits until the managers see this version of every process."""

        def seen() -> bool:
            report = collect(self.local)
            return {process.get("version") for process in [*report["nodes"], *report["managers"]]} == {version}

        wait_for(seen, within_s=30, what=f"every process at {version}")


@pytest.mark.slow
def test_up_back_and_up_again_under_load(tmp_path: Path, databases: Databases | None) -> None:
    cluster = Cluster(tmp_path, databases)
    with (
        cluster.local,
        contextlib.closing(Recorder(tmp_path / "history.jsonl")) as recorder,
        running_proxy(tmp_path, "--endpoints", ",".join(cluster.local.endpoints.values())) as proxy,
    ):
        cluster.wait_for_version(LAST.reported)
        client = make_client(cluster.local.endpoints["us-east-1"])
        client.create_queue(QueueName=QUEUES[0])
        client.create_queue(QueueName=QUEUES[1], Attributes={"FifoQueue": "true"})
        workload = Workload(WorkloadConfig({"proxy": proxy.url}, QUEUES, client_settings=NO_RETRIES, **LOAD), recorder)
        workload.start()
        try:
            for name in cluster.processes:
                cluster.run(name, new=True)
            cluster.wait_for_version(VERSION)
            cluster.refill("node-eu-west-1")
            for name in reversed(cluster.processes):
                cluster.run(name, new=False)
            cluster.wait_for_version(LAST.reported)
            first, *others = cluster.processes
            for name in others:
                cluster.run(name, new=True)
            admin = cluster.local.admin
            if LAST.cluster_version < NEWEST:
                with pytest.raises(ClusterError, match=f"{first} still runs release {LAST.reported}"):
                    admin.finish_upgrade()
            cluster.run(first, new=True)
            state = {
                "version": LAST.cluster_version,
                "newest": NEWEST,
                "obstacles": [],
                "shards_behind": 0,
                "refused": [],
            }
            assert admin.upgrade_state() == state
            wait_for(
                lambda: not admin.finish_upgrade()["shards_behind"], within_s=30, what="all shards at the new version"
            )
            drained = workload.drain(DRAIN_TIMEOUT_S)
        finally:
            workload.stop()
        verdict = check(recorder.history())
        print(verdict)
        assert verdict.verdict == "valid", f"{verdict}\n(history: {tmp_path}/history.jsonl)"
        assert drained
        found = faults.settled_digests(cluster.local, REPLICAS)
        assert not faults.differing(found, REPLICAS)


@pytest.mark.slow
def test_a_whole_cluster_goes_back_at_once(tmp_path: Path, databases: Databases | None) -> None:
    """Everything that the new release has written can be read by the former one, and by the new one again."""
    cluster = Cluster(tmp_path, databases)
    bodies = []
    for new in (False, True, False, True):
        cluster.choose(new=new)
        with cluster.local:
            client = make_client(cluster.local.endpoints["us-east-1"])
            for name, attributes in ((QUEUES[0], {}), (QUEUES[1], {"FifoQueue": "true"})):
                url = client.create_queue(QueueName=name, Attributes=attributes)["QueueUrl"]
                for number in range(20):
                    bodies.append(f"{name}/{len(bodies)}")
                    group = (
                        {"MessageGroupId": str(number % 3), "MessageDeduplicationId": bodies[-1]} if attributes else {}
                    )
                    client.send_message(QueueUrl=url, MessageBody=bodies[-1], **group)
                client.receive_message(QueueUrl=url, MaxNumberOfMessages=5, VisibilityTimeout=1)
    with cluster.local:
        client = make_client(cluster.local.endpoints["eu-west-1"])
        found: set[str] = set()

        def all_received() -> bool:
            for name in QUEUES:
                url = client.get_queue_url(QueueName=name)["QueueUrl"]
                for message in client.receive_message(QueueUrl=url, MaxNumberOfMessages=10).get("Messages", []):
                    found.add(message["Body"])
                    client.delete_message(QueueUrl=url, ReceiptHandle=message["ReceiptHandle"])
            return found == set(bodies)

        wait_for(all_received, within_s=60, what="every message of both releases")


@pytest.mark.long
@pytest.mark.parametrize("upgraded", ["manager", "node"])
def test_two_regions_are_lost_during_an_upgrade(upgraded: str, tmp_path: Path, databases: Databases | None) -> None:
    """The survivor has one process of each release. After the recovery, it can still go back."""
    cluster, region = Cluster(tmp_path, databases), "us-east-1"
    with cluster.local as local, contextlib.closing(make_client(local.endpoints[region])) as client:
        url = client.create_queue(QueueName=QUEUES[0])["QueueUrl"]
        client.send_message(QueueUrl=url, MessageBody="kept")
        wait_for(lambda: any(shard["messages"] for shard in local.ask(f"node-{region}", "/inspect")["shards"]), 30)
        cluster.choose(new=True)
        local.restart(f"{upgraded}-{region}")
        survivor = local.client(f"manager-{region}")
        wait_for(lambda: {node["state"] for node in survivor.get("/admin/status")["nodes"]} == {"up"}, 30)
        lost = [name for name in cluster.processes if not name.endswith(region)]
        local.kill(*lost)
        nodes = [name for name in lost if name.startswith("node")]
        assert main(["recover", "--data", str(local.data_dir), "--yes", "--without", *nodes]) == 0
        assert local.admin.upgrade_state()["version"] == LAST.cluster_version
        cluster.choose(new=False)
        local.restart(f"{upgraded}-{region}")
        wait_for(lambda: [node["state"] for node in local.admin.get("/admin/status")["nodes"]] == ["up"], 30)
        assert [one["Body"] for one in client.receive_message(QueueUrl=url, WaitTimeSeconds=5)["Messages"]] == ["kept"]
