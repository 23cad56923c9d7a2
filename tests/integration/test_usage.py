"""``shadowq usage`` and ``shadowq top`` with real processes, which are stopped and killed."""

from __future__ import annotations

import json
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from botocore.exceptions import ClientError

from shadowq_tools.cli import main
from shadowq_tools.local_cluster.cluster import LocalCluster
from shadowq_tools.local_cluster.commands import Commands
from shadowq_tools.local_cluster.state import ClusterState, Member
from tests.integration.test_redrive import client, until

Shadowq = Callable[[str], str]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    with LocalCluster(tmp_path_factory.mktemp("usage"), regions=["near", "far"], port=0) as cluster:
        yield cluster


@pytest.fixture
def shadowq(cluster: LocalCluster, capsys: pytest.CaptureFixture[str]) -> Shadowq:
    def run(command: str) -> str:
        main([*command.split(), "--data", str(cluster.data_dir)])
        return capsys.readouterr().out

    return run


def test_top_joins_the_requests_at_one_manager_and_the_depth_at_another(
    cluster: LocalCluster, shadowq: Shadowq
) -> None:
    near, far = client(cluster, "near"), client(cluster, "far")
    for name in ("idle", "busy"):
        url = near.create_queue(QueueName=name)["QueueUrl"]
        near.send_message(QueueUrl=url, MessageBody="x")
    with ThreadPoolExecutor() as pool:
        reports = [pool.submit(shadowq, "top"), pool.submit(cluster.admin.get, "/admin/activity")]
        while not all(report.done() for report in reports):
            far.send_message(QueueUrl=url, MessageBody="x")
    busy, idle = (line.split() for line in str(reports[0].result()).splitlines()[-2:])
    assert idle[:8] == ["idle", "0", "0", "0", "0", "-", "1", "0"]
    assert (busy[0], busy[1]) == ("busy", busy[3])
    assert min(float(busy[column]) for column in (3, 5, 6)) > 0
    assert reports[1].result(), "two may watch at a time"


def test_the_counts_of_all_managers_add_up_and_survive_restarts(cluster: LocalCluster, shadowq: Shadowq) -> None:
    near, far = client(cluster, "near"), client(cluster, "far")
    url = near.create_queue(QueueName="orders")["QueueUrl"]
    attributes = {"a": {"DataType": "String", "StringValue": "b"}}
    near.send_message(QueueUrl=url, MessageBody="é", MessageAttributes=attributes)
    bodies = ["123", "4567", "\0"]
    far.send_message_batch(QueueUrl=url, Entries=[{"Id": str(n), "MessageBody": body} for n, body in enumerate(bodies)])
    first, second, _ = far.receive_message(QueueUrl=url, MaxNumberOfMessages=10)["Messages"]
    near.delete_message(QueueUrl=url, ReceiptHandle=first["ReceiptHandle"])
    entries = [{"Id": "a", "ReceiptHandle": second["ReceiptHandle"]}, {"Id": "b", "ReceiptHandle": "wrong"}]
    far.delete_message_batch(QueueUrl=url, Entries=entries)
    with pytest.raises(ClientError):
        near.send_message(QueueUrl=url, MessageBody="\0")
    for region in cluster.regions:
        cluster.restart(f"manager-{region}")
    assert shadowq("usage --queue ord* --by queue --csv").splitlines() == [
        "queue,operations,failed,sent,received,deleted,sent_bytes,received_bytes",
        "orders,6,1,3,3,2,17,17",
    ]
    assert shadowq("usage --queue orders").split()[-8:] == ["total", "6", "1", "3", "3", "2", "17", "17"]
    hours = json.loads(shadowq("usage --by hour --json"))
    assert json.loads(shadowq(f"usage --by hour --json --since {hours[0]['hour']}")) == hours
    assert json.loads(shadowq(f"usage --by hour --json --until {hours[0]['hour']}")) == []


@pytest.mark.long
def test_counts_are_exact_after_a_killed_owner_and_a_frozen_etcd(cluster: LocalCluster, shadowq: Shadowq) -> None:
    near, far = client(cluster, "near"), client(cluster, "far")
    url = near.create_queue(QueueName="drill")["QueueUrl"]

    def saved() -> int:
        return sum(row["sent"] for row in json.loads(shadowq("usage --queue drill --json") or "[]"))

    def send(count: int) -> None:
        for _ in range(count):
            far.send_message(QueueUrl=url, MessageBody="x")

    near.send_message(QueueUrl=url, MessageBody="x")
    assert cluster.admin.promote("drill", "near")["owner"] == "manager-near"
    until(lambda: saved() == 1)
    with ThreadPoolExecutor() as pool:
        sending = pool.map(send, [200] * 4)
        send(20)
        cluster.kill("manager-near")
        list(sending)
    cluster.freeze("etcd")
    send(20)
    until(lambda: b"shadowq_usage_unsaved 1" in cluster.client("manager-far").get_bytes("/metrics"))
    send(20)
    cluster.resume("etcd")
    until(lambda: saved() >= 861)
    cluster.restart("manager-near")
    cluster.restart("manager-far")
    assert saved() == 861


@pytest.mark.long
def test_doctor_names_a_manager_that_finds_etcd_too_large(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    class LittleRoom(Commands):
        def command(self, state: ClusterState, member: Member, data_dir: Path) -> list[str]:
            more = ["--usage-etcd-bytes-max", "1000"] if member.name.startswith("manager") else []
            return super().command(state, member, data_dir) + more

    with LocalCluster(tmp_path, regions=["one"], port=0, commands=LittleRoom()) as small:
        client(small, "one").list_queues()
        until(lambda: small.admin.checkup()["usage_problem"])
        assert (main(["doctor", "--data", str(tmp_path)]), main(["usage", "--data", str(tmp_path)])) == (3, 0)
    printed = capsys.readouterr()
    assert "manager-one: usage is not saved: etcd's database has" in printed.out
    assert "no usage is recorded" in printed.out
    assert "the latest usage is not saved yet" in printed.err


@pytest.mark.long
@pytest.mark.skipif(shutil.which("tmux") is None, reason="tmux is not installed")
def test_top_in_a_terminal_takes_keys_and_outlives_the_managers(cluster: LocalCluster, tmp_path: Path) -> None:
    def tmux(*arguments: str) -> str:
        return subprocess.check_output(["tmux", "-S", "socket", *arguments], cwd=tmp_path, text=True)

    def shows(text: str) -> bool:
        return text in tmux("capture-pane", "-p")

    tmux("new", "-d", f"{sys.executable} -m distribution_manager top --data {cluster.data_dir}; echo ended $?; cat")
    try:
        until(lambda: shows("node-far"))
        tmux("send-keys", "d")
        until(lambda: shows("sorted by depth"))
        cluster.kill("manager-near", "manager-far")
        until(lambda: shows("s OLD: no manager answers"))
        cluster.restart("manager-far")
        until(lambda: shows("per second"))
        tmux("send-keys", "q")
        until(lambda: shows("ended 0"))
    finally:
        tmux("kill-server")
