"""This code continues with the data of each release: its cluster, queues, messages in flight, keys, log and backups."""

from __future__ import annotations

import json
import re
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import boto3
import pytest
from botocore.config import Config
from botocore.exceptions import ClientError

from shadowq.client.admin import ClusterError
from shadowq.protocol.versions import BOTH_WAYS, OLDEST_PEER
from shadowq_tools.cli import main
from shadowq_tools.local_cluster.cluster import LocalCluster
from shadowq_tools.local_cluster.commands import Commands
from shadowq_tools.local_cluster.state import ClusterState, Member
from tests import releases
from tests.backups import Place
from tests.drills.test_rolling_upgrade import MixedCommands
from tests.integration.test_releases import needs_history
from tests.releases import python_of, unpack
from tests.waiting import wait_for

pytestmark = [pytest.mark.slow, needs_history]

REGIONS = ["here", "there", "elsewhere"]
LONG_S, SHORT_S = 600, 8
ORDERS = 30


class GuardedCommands(Commands):
    """Managers that require signatures."""

    def manager(self, state: ClusterState, member: Member, data_dir: Path) -> list[str]:
        return [*super().manager(state, member, data_dir), "--require-auth"]


class Release:
    """The command line of a release, with one data directory."""

    def __init__(self, release: releases.Release, tree: Path, data: Path) -> None:
        self.data = data
        self._python = python_of(tree)
        unpack(release.commit, tree)

    def run(self, *arguments: str, timeout_s: int = 120, statuses: tuple[int, ...] = (0,)) -> str:
        command = [*self._python, "-m", "distribution_manager", *arguments, "--data", str(self.data)]
        done = subprocess.run(command, capture_output=True, text=True, timeout=timeout_s, check=False)
        assert done.returncode in statuses, done.stderr
        return done.stdout

    @contextmanager
    def running(self, *regions: str) -> Iterator[LocalCluster]:
        new = [] if self.data.exists() else ["--regions", ",".join(regions), "--port", "0"]
        self.run("up", *new, "--detach")
        try:
            yield LocalCluster.attach(self.data)
        finally:
            self.run("down")


def client(endpoint: str, key: str = "x", secret: str = "x") -> Any:
    return boto3.client(
        "sqs",
        endpoint_url=endpoint,
        region_name="us-east-1",
        aws_access_key_id=key,
        aws_secret_access_key=secret,
        config=Config(retries={"max_attempts": 3, "mode": "standard"}),
    )


def receive(sqs: Any, url: str, **parameters: Any) -> list[dict[str, Any]]:
    return list(sqs.receive_message(QueueUrl=url, MaxNumberOfMessages=10, **parameters).get("Messages", []))


def key_of(printed: str) -> tuple[str, str]:
    """(id, secret) of an access key, from the output of ``shadowq keys create``."""
    key, secret = (re.search(f"{name} = (.+)", printed) for name in ("aws_access_key_id", "aws_secret_access_key"))
    assert key is not None
    assert secret is not None
    return key[1], secret[1]


def bodies(messages: list[dict[str, Any]]) -> list[str]:
    return sorted(message["Body"] for message in messages)


class Before:
    """The queues and messages that clients of a release have created."""

    def __init__(self, sqs: Any) -> None:
        self.dead = sqs.create_queue(QueueName="dead")["QueueUrl"]
        arn = sqs.get_queue_attributes(QueueUrl=self.dead, AttributeNames=["QueueArn"])["Attributes"]["QueueArn"]
        policy = json.dumps({"deadLetterTargetArn": arn, "maxReceiveCount": 1})
        self.fragile = sqs.create_queue(QueueName="fragile", Attributes={"RedrivePolicy": policy})["QueueUrl"]
        attributes = {"VisibilityTimeout": str(LONG_S)}
        self.orders = sqs.create_queue(QueueName="orders", Attributes=attributes, tags={"team": "billing"})["QueueUrl"]
        self.steps = sqs.create_queue(QueueName="steps.fifo", Attributes={"FifoQueue": "true"})["QueueUrl"]
        sqs.delete_queue(QueueUrl=sqs.create_queue(QueueName="gone")["QueueUrl"])

        sqs.send_message(QueueUrl=self.fragile, MessageBody="died")
        receive(sqs, self.fragile, VisibilityTimeout=0)
        assert receive(sqs, self.fragile) == [], "the message moves to the dead-letter queue"
        sqs.send_message(QueueUrl=self.orders, MessageBody="in flight")
        (self.in_flight,) = receive(sqs, self.orders)
        sqs.send_message(QueueUrl=self.orders, MessageBody="abandoned")
        (self.abandoned,) = receive(sqs, self.orders)
        assert self.abandoned["Body"] == "abandoned"
        for number in range(ORDERS):
            sqs.send_message(QueueUrl=self.orders, MessageBody=f"order {number}")
        sqs.send_message(QueueUrl=self.orders, MessageBody="delayed", DelaySeconds=LONG_S)
        self.first_step = step(sqs, self.steps, "one")
        step(sqs, self.steps, "two")


def step(sqs: Any, url: str, body: str) -> str:
    """Sends a FIFO message. Returns its sequence number, or that of the first message with this body."""
    sent = sqs.send_message(QueueUrl=url, MessageBody=body, MessageGroupId="g", MessageDeduplicationId=body)
    return str(sent["SequenceNumber"])


def sends(log: str) -> list[str]:
    """The message ids in the output of ``shadowq log --json``."""
    records = map(json.loads, log.splitlines())
    return [sent["id"] for record in records if record.get("operation") == "send" for sent in record["messages"]]


@pytest.mark.parametrize("former", releases.with_commits(), ids=lambda one: one.version)
def test_queues_messages_keys_the_log_and_backups_survive_an_upgrade(
    former: releases.Release, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    release = Release(former, tmp_path / "tree", tmp_path / "data")
    place = Place(tmp_path, "--data", release.data) if former.cluster_version > 1 else None
    with release.running(*REGIONS) as old:
        endpoints = old.endpoints
        before = Before(client(endpoints["here"]))
        full_access = ["--full-access"] if former.cluster_version > 5 else []
        every_queue = release.run("keys", "create", "operator", *full_access)
        one_queue = release.run("keys", "create", "billing", "--allow", "*:orders")
        logged = sends(release.run("log", "orders", "--json"))
        if place:
            release.run("backup", "create", *place.options)
        client(endpoints["here"]).change_message_visibility(
            QueueUrl=before.orders, ReceiptHandle=before.abandoned["ReceiptHandle"], VisibilityTimeout=SHORT_S
        )

    with LocalCluster(release.data, commands=GuardedCommands()) as cluster:
        assert cluster.endpoints == endpoints
        assert cluster.admin.upgrade_state()["version"] == OLDEST_PEER
        wait_for(lambda: not cluster.admin.upgrade_state()["shards_behind"], within_s=30, what="the idle shards")
        sqs = client(endpoints["there"], *key_of(every_queue))
        urls = sqs.list_queues()["QueueUrls"]
        assert sorted(url.rpartition("/")[2] for url in urls) == ["dead", "fragile", "orders", "steps.fifo"]
        assert sqs.list_queue_tags(QueueUrl=before.orders)["Tags"] == {"team": "billing"}

        assert bodies(receive(sqs, before.dead)) == ["died"]
        found: list[str] = []

        def all_orders() -> bool:
            found.extend(bodies(receive(sqs, before.orders)))
            return len(found) > ORDERS

        wait_for(all_orders, within_s=60, what="the orders, and the one whose receiver went away")
        assert sorted(found) == sorted(["abandoned", *(f"order {number}" for number in range(ORDERS))])
        sqs.delete_message(QueueUrl=before.orders, ReceiptHandle=before.in_flight["ReceiptHandle"])
        counts = ["ApproximateNumberOfMessagesNotVisible", "ApproximateNumberOfMessagesDelayed"]
        left = sqs.get_queue_attributes(QueueUrl=before.orders, AttributeNames=counts)["Attributes"]
        assert [int(left[name]) for name in counts] == [ORDERS + 1, 1]

        assert step(sqs, before.steps, "one") == before.first_step, "the second send is a duplicate of the first"
        assert [message["Body"] for message in receive(sqs, before.steps)] == ["one", "two"]

        billing = client(endpoints["elsewhere"], *key_of(one_queue))
        billing.send_message(QueueUrl=before.orders, MessageBody="more")
        with pytest.raises(ClientError, match="AccessDenied"):
            billing.send_message(QueueUrl=before.fragile, MessageBody="more")

        wait_for(lambda: not cluster.admin.finish_upgrade()["shards_behind"], within_s=30, what="the upgrade")
        billing.send_message(QueueUrl=before.orders, MessageBody="by the new rules")
        capsys.readouterr()
        assert main(["log", "orders", "--json", "--data", str(release.data)]) == 0
        assert logged[0] == before.in_flight["MessageId"]
        assert sends(capsys.readouterr().out)[: len(logged)] == logged
        if place:
            place.restore("--queue", "steps.fifo", "--as", "restored.fifo")
            restored = receive(sqs, sqs.get_queue_url(QueueName="restored.fifo")["QueueUrl"], WaitTimeSeconds=5)
            assert [message["Body"] for message in restored] == ["one", "two"]


def test_an_older_release_and_this_one_refuse_each_other(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """A manager and a node are upgraded by mistake, and taken back. After a full stop, an old pair returns."""
    former = next(one for one in releases.load_releases() if one.cluster_version == OLDEST_PEER - 1)
    commands = MixedCommands(former, tmp_path / "tree")
    cluster = LocalCluster(tmp_path / "data", regions=REGIONS, port=0, commands=commands)

    def start(name: str, *, new: bool) -> None:
        cluster.kill(name)
        commands.all_new = new
        cluster.launch(name)

    def wait_for_both_ways(*names: str) -> None:
        for log in (cluster.data_dir / "logs" / f"{name}.log" for name in names):
            wait_for(lambda log=log: BOTH_WAYS in log.read_text(), within_s=30, what=f"both ways in {log.name}")

    with cluster:
        url = client(cluster.endpoints["here"]).create_queue(QueueName="orders")["QueueUrl"]
        client(cluster.endpoints["here"]).send_message(QueueUrl=url, MessageBody="before")
        start("manager-here", new=True)
        start("node-here", new=True)
        wait_for_both_ways("manager-here", "node-here", "manager-there", "node-there")
        with pytest.raises(ClientError, match=BOTH_WAYS):
            client(cluster.endpoints["here"]).send_message(QueueUrl=url, MessageBody="refused")
        with pytest.raises(ClusterError, match=BOTH_WAYS):
            cluster.client("manager-here").finish_upgrade()
        where = ["--manager", f"127.0.0.1:{cluster.member('manager-here').ports['link']}"]
        for command in ("doctor", "status", "upgrade"):
            main([command, *where, "--secret-file", str(cluster.data_dir / "secret")])
            assert BOTH_WAYS in " ".join("".join(capsys.readouterr()).split()), command
        client(cluster.endpoints["there"]).send_message(QueueUrl=url, MessageBody="beside")
        for name in ("node-here", "manager-here"):
            start(name, new=False)
        cluster.wait_ready(["node-here", "manager-here"])
        assert cluster.client("manager-here").upgrade_state()["version"] == former.cluster_version
    commands.all_new = True
    with cluster:
        for name in ("manager-elsewhere", "node-elsewhere"):
            start(name, new=False)
        wait_for_both_ways("manager-elsewhere")
        assert bodies(receive(client(cluster.endpoints["here"]), url, WaitTimeSeconds=10)) == ["before", "beside"]
