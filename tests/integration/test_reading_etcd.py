"""Clients get a 503 while a manager has not read etcd yet, or cannot read a value there. Both cases end.

So does the absence of queues that a restored etcd has lost: an operator puts them back.
"""

from __future__ import annotations

import shutil
import socket
import subprocess
import sys
import urllib.error
import urllib.request
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import boto3
import pytest
from botocore.config import Config
from botocore.exceptions import ClientError

from distribution_manager.coordination.interface import key_prefix
from shadowq.client.admin import ClusterError
from shadowq_tools.cli.arguments import ATTENTION
from shadowq_tools.local_cluster import status
from shadowq_tools.local_cluster.cluster import LocalCluster
from shadowq_tools.local_cluster.commands import Commands
from shadowq_tools.local_cluster.embedded_etcd import find_etcd
from shadowq_tools.local_cluster.state import read_secret
from tests.waiting import wait_for

pytestmark = pytest.mark.slow
REGIONS = ["near", "far"]
WAIT_S = 30.0
until = partial(wait_for, within_s=WAIT_S)
SLIP = '{"epoch": 3, "replicas": [{"node": "node-near"}]}'


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    data = tmp_path_factory.mktemp("reading")
    with LocalCluster(data, regions=REGIONS, port=0, commands=Commands(["--require-auth"])) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def pair(cluster: LocalCluster) -> tuple[str, str]:
    command = [sys.executable, "-m", "distribution_manager", "keys", "create", "me", "--full-access"]
    command += ["--data", str(cluster.data_dir)]
    words = subprocess.run(command, capture_output=True, text=True, check=True).stdout.split()
    return words[2], words[5]


def is_listening(url: str) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex((urlsplit(url).hostname, urlsplit(url).port)) == 0


def client(cluster: LocalCluster, region: str, pair: tuple[str, str]) -> Any:
    return boto3.client(
        "sqs",
        endpoint_url=cluster.endpoints[region],
        region_name="us-east-1",
        aws_access_key_id=pair[0],
        aws_secret_access_key=pair[1],
        config=Config(retries={"max_attempts": 0}, read_timeout=20),
    )


def refusal(call: Callable[..., Any], **arguments: Any) -> tuple[int, str, str]:
    """(status, code, message) of the error. (200, "", "") if the call succeeds."""
    try:
        call(**arguments)
    except ClientError as error:
        details = error.response["Error"]
        return error.response["ResponseMetadata"]["HTTPStatusCode"], details["Code"], details["Message"]
    return 200, "", ""


def succeeds(call: Callable[..., Any]) -> bool:
    return refusal(call)[0] == 200


def status_over_query(cluster: LocalCluster, region: str) -> int:
    try:
        with urllib.request.urlopen(f"{cluster.endpoints[region]}/?Action=ListQueues") as answer:
            return int(answer.status)
    except urllib.error.HTTPError as error:
        with error:
            return int(error.code)


def test_a_manager_that_has_not_read_etcd_yet(cluster: LocalCluster, pair: tuple[str, str]) -> None:
    near, far = client(cluster, "near", pair), client(cluster, "far", pair)
    until(lambda: refusal(near.list_queues)[0] == 200)
    url = near.create_queue(QueueName="before", Attributes={"ShadowFactor": "1"})["QueueUrl"]
    near.send_message(QueueUrl=url, MessageBody="1")
    cluster.kill("manager-far")
    cluster.freeze("etcd")  # etcd accepts connections but does not answer, like an etcd without its quorum
    cluster.launch("manager-far")
    until(lambda: is_listening(cluster.endpoints["far"]))  # The port for links and /healthz opens before it.
    for call, arguments in ((far.list_queues, {}), (far.get_queue_url, {"QueueName": "before"})):
        code, name, message = refusal(call, **arguments)
        assert (code, name) == (503, "ServiceUnavailable")
        assert "has not read etcd yet" in message
    assert status_over_query(cluster, "far") == 503
    link = f"http://127.0.0.1:{cluster.member('manager-far').ports['link']}"
    for path in ("/readyz", "/admin/status"):
        request = urllib.request.Request(link + path, headers=read_secret(cluster.data_dir).headers)
        with pytest.raises(urllib.error.HTTPError) as raised:
            urllib.request.urlopen(request)
        with raised.value as error:
            assert error.code == 503
            assert b"has not read etcd yet" in error.read()
    near.send_message(QueueUrl=url, MessageBody="this manager has read etcd before")
    cluster.resume("etcd")
    until(lambda: refusal(far.list_queues)[0] == 200)
    assert refusal(client(cluster, "far", ("SQKANOBODY", "x" * 40)).list_queues)[:2] == (403, "InvalidClientTokenId")
    assert status_over_query(cluster, "far") == 403


def test_an_unreadable_value_stops_one_queue_until_it_is_corrected(
    cluster: LocalCluster, pair: tuple[str, str]
) -> None:
    etcdctl = [
        str(find_etcd().with_name("etcdctl")),
        "--endpoints",
        f"127.0.0.1:{cluster.member('etcd').ports['client']}",
    ]

    def put(key: str, value: str) -> None:
        subprocess.run([*etcdctl, "put", key, value], capture_output=True, check=True)

    near = client(cluster, "near", pair)
    until(lambda: refusal(near.list_queues)[0] == 200)
    urls = [near.create_queue(QueueName=name, Attributes={"ShadowFactor": "1"})["QueueUrl"] for name in ("one", "two")]
    near.send_message(QueueUrl=urls[0], MessageBody="kept")
    queue_id = next(
        row["id"] for row in cluster.client("manager-near").get("/admin/status")["queues"] if row["name"] == "one"
    )
    key = f"{key_prefix(cluster.state.cluster)}shards/{queue_id}/0"
    right = subprocess.run([*etcdctl, "get", key, "--print-value-only"], capture_output=True, text=True, check=True)

    put(key, SLIP)
    until(lambda: cluster.client("manager-near").get("/admin/status")["unreadable"])
    assert refusal(near.send_message, QueueUrl=urls[0], MessageBody="its owner lives") == (200, "", "")
    assert key in status.render(status.collect(cluster))
    with pytest.raises(ClusterError, match=f"shards/{queue_id}/0 .* correct it first"):
        cluster.admin.promote("one", "far")
    for name in ("manager-near", "manager-far"):
        cluster.restart(name)
        assert cluster.log_path(name).read_text().count(f"etcdctl put {key}") == 2, (
            "once before and once after the restart"
        )
    until(lambda: refusal(near.send_message, QueueUrl=urls[1], MessageBody="x")[0] == 200)
    code, _, message = refusal(near.send_message, QueueUrl=urls[0], MessageBody="x")
    assert code == 503
    assert f"shards/{queue_id}/0" in message
    put(key, right.stdout.strip())
    until(lambda: refusal(near.send_message, QueueUrl=urls[0], MessageBody="x")[0] == 200)
    found = near.receive_message(QueueUrl=urls[0], MaxNumberOfMessages=10, WaitTimeSeconds=5)["Messages"]
    assert "kept" in [message["Body"] for message in found]


def test_a_restored_etcd_costs_neither_queues_nor_attributes(
    cluster: LocalCluster, pair: tuple[str, str], tmp_path: Path
) -> None:
    def restored(*words: str) -> tuple[int, str]:
        command = [sys.executable, "-m", "distribution_manager", "restored", *words, "--data", str(cluster.data_dir)]
        done = subprocess.run(command, capture_output=True, text=True, check=False)
        return done.returncode, done.stdout

    def known(manager: str) -> set[str]:
        return {queue["name"] for queue in cluster.client(manager).get("/admin/status")["queues"]}

    etcd, urls = cluster.data_dir / "etcd", {}
    cluster.kill("etcd")
    shutil.copytree(etcd, tmp_path / "backup")
    cluster.launch("etcd")
    clients = {region: client(cluster, region, pair) for region in REGIONS}
    older = clients["near"].get_queue_url(QueueName="one")["QueueUrl"]

    def change(name: str, value: str) -> Callable[[], Any]:
        return partial(clients["near"].set_queue_attributes, QueueUrl=older, Attributes={name: value})

    def attributes() -> dict[str, str]:
        answer = clients["near"].get_queue_attributes(QueueUrl=older, AttributeNames=["All"])
        return dict(answer["Attributes"])

    until(lambda: succeeds(change("MessageRetentionPeriod", "1209600")))
    for region, sqs in clients.items():
        create = partial(sqs.create_queue, QueueName=f"since-{region}", Attributes={"ShadowFactor": "1"})
        until(partial(succeeds, create))
        urls[region] = create()["QueueUrl"]
        sqs.send_message(QueueUrl=urls[region], MessageBody="kept")
    # each manager learns of the other's queue by its watch
    until(lambda: all({"since-near", "since-far"} <= known(f"manager-{region}") for region in REGIONS))
    cluster.kill("etcd")
    shutil.rmtree(etcd)
    shutil.copytree(tmp_path / "backup", etcd)
    cluster.launch("etcd")
    until(lambda: succeeds(change("VisibilityTimeout", "77")))  # not on top of the former record
    until(lambda: attributes()["VisibilityTimeout"] == "77")
    assert attributes()["MessageRetentionPeriod"] == "1209600"
    until(lambda: cluster.client("manager-near").get("/admin/status")["unlisted"] == 2)
    assert "etcd lacks: 2" in status.render(status.collect(cluster))
    status_code, table = restored()
    assert (status_code, [line.split()[0] for line in table.splitlines()[1:3]]) == (
        ATTENTION,
        ["since-far", "since-near"],
    )
    assert restored("--put-back", "since-*") == (0, "queues put back: 2\n")
    for region, sqs in clients.items():
        found = sqs.receive_message(QueueUrl=urls[region], WaitTimeSeconds=5)["Messages"]
        assert [message["Body"] for message in found] == ["kept"]
