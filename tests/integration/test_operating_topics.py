"""Topics together with the commands, backups, encryption, usage and disasters, with real processes."""

from __future__ import annotations

import json
import shutil
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from datetime import UTC, datetime
from functools import partial
from itertools import count
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from shadowq.admin import routes
from shadowq.client.admin import ClusterError
from shadowq_tools.backup.restore_plan import SHARDS_APART_MS_MAX
from shadowq_tools.cli import main
from shadowq_tools.cli.arguments import ATTENTION
from shadowq_tools.cli.recovery.sealed_lines import SealedLines
from shadowq_tools.local_cluster.cluster import LocalCluster
from shadowq_tools.local_cluster.commands import Commands
from tests.backups import Place, shadowq
from tests.topic_clients import QUEUE_ARN, TOPIC_ARN, Clients
from tests.waiting import wait_for, wait_for_caches

pytestmark = pytest.mark.slow

until = partial(wait_for, within_s=60)

REGIONS = ["near", "far", "lonely"]
RAW = {"RawMessageDelivery": "true"}
LONG = "n" * 256
BODIES = ["SECRET", "SECRET" * 1_000]


class Encrypting(Commands):
    def node(self, state: Any, member: Any, data_dir: Path) -> list[str]:
        return [*super().node(state, member, data_dir), f"--encryption-key-file={data_dir.parent / 'key'}"]


def encrypting_cluster(folder: Path) -> LocalCluster:
    (folder / "key").write_text("key-" * 8)
    return LocalCluster(folder / "data", regions=REGIONS, port=0, commands=Encrypting())


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    with encrypting_cluster(tmp_path_factory.mktemp("topics")) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def clients(cluster: LocalCluster) -> Clients:
    return Clients(cluster, "near")


def run(cluster: LocalCluster, line: str, status: int = 0) -> Any:
    return shadowq(*line.split(), "--data", cluster.data_dir, status=status)


def delivered(clients: Clients, topic: str, *queues: str) -> list[list[str]]:
    until(lambda: not clients.waiting(topic))
    return list(map(clients.bodies, queues))


def test_a_topic_s_tag_follows_an_operator_s_change(cluster: LocalCluster, clients: Clients) -> None:
    def tags() -> list[str]:
        return [tag["Value"] for tag in clients.sns.list_tags_for_resource(ResourceArn=arn)["Tags"]]

    arn = clients.sns.create_topic(Name="kept", Tags=[{"Key": "shadowq:history-seconds", "Value": "60"}])["TopicArn"]
    assert tags() == ["60"]
    for period, shown in ("1h", ["3600"]), ("default", []):
        run(cluster, f"history topic:kept --keep {period} --yes")
        wait_for_caches(cluster)
        assert tags() == shown
    clients.sns.delete_topic(TopicArn=arn)


def test_what_only_a_queue_can_do_is_refused(cluster: LocalCluster, clients: Clients, tmp_path: Path) -> None:
    clients.subscribe("plain", "plain")
    line = {"queue": "topic:plain", "id": "1", "number": 1, "body": "x", "attributes": {}}
    (tmp_path / "lines").write_text(json.dumps(line | dict.fromkeys(("group", "deduplication_id", "on_its_way_to"))))
    before = clients.sns.get_topic_attributes(TopicArn=f"{TOPIC_ARN}plain")["Attributes"]
    for command in (
        *("messages list T", "messages causes T", "messages send T x", "messages delete T --all"),
        *("messages copy plain --all --to T", "pause T", "unpause T", "shards T", "shards T --set 2", "consumers T"),
        "replay plain --into T",
    ):
        assert "topic:plain is a topic" in run(cluster, command.replace("T", "topic:plain"), status=1), command
    topic: Any = {"queue": "topic:plain"}
    for request in (
        routes.SET_MAX_RATE(topic | {"max_rate": 1}),
        routes.BRIDGE_IMPORT(topic, []),
        routes.BRIDGE_DIVERT({"queue": "plain"}, "topic:plain"),
        routes.CREATE_QUEUE({"name": "other"}, routes.queues.NewQueue(dead_letter_queue="topic:plain")),
    ):
        with pytest.raises(ClusterError, match="topic:plain is a topic"):
            cluster.admin.call(request)
    assert run(cluster, f"recover --import {tmp_path}/lines", ATTENTION) == {"sent": 0, "not_sent": 1}
    assert clients.sns.get_topic_attributes(TopicArn=f"{TOPIC_ARN}plain")["Attributes"] == before
    assert clients.bodies("plain") == []


def test_a_topic_is_placed_logged_and_replayed_like_a_queue(cluster: LocalCluster, clients: Clients) -> None:
    name = f"topic:{LONG}"
    clients.subscribe(LONG, "logged", **RAW)
    clients.subscribe(LONG, "gone")
    clients.publish(LONG, "a", Subject="about a")
    until(lambda: not clients.waiting(LONG))
    clients.sqs.delete_queue(QueueUrl=clients.url("gone"))
    assert run(cluster, f"promote {name} --to far")["primary"] == "node-far"
    for bodies, subject in ({}, None), ({"bodies": "1"}, "about a"):
        (record,) = (one for one in cluster.admin.read_log(name, bodies) if one.get("operation") == "publish")
        assert [(one["recipients"], one.get("subject")) for one in record["messages"]] == [
            (["gone", "logged"], subject)
        ]
    assert run(cluster, f"replay {name} --into logged")["messages"] == 1
    assert clients.bodies("logged") == ["a", "a"]
    (row,) = (one for one in cluster.admin.call(routes.QUEUES({"topics": True}))["queues"] if one["name"] == name)
    assert (row["subscriptions"], row["missing_subscribers"], row["depth"]) == (2, ["gone"], 0)
    assert not any(":" in one["name"] for one in cluster.admin.call(routes.QUEUES())["queues"])
    assert cluster.admin.call(routes.OWN_CONTENTS({"queues": ",".join([name] * 75)})) is not None


def test_copies_beyond_the_limits_of_a_send_are_imported(
    cluster: LocalCluster, clients: Clients, tmp_path: Path
) -> None:
    clients.sqs.create_queue(QueueName="imported")
    line = {"queue": "topic:gone", "on_its_way_to": "imported", "number": 1, "group": None, "deduplication_id": None}
    envelope, value = json.dumps({"Message": '"' * 2**20}), {"type": "String", "value": "v"}
    attributes = dict.fromkeys(["AWS.SNS.SMS.SenderID", *"abcdefghijk"], value)
    copies = [{"id": "1", "body": envelope, "attributes": {}}, {"id": "2", "body": "raw", "attributes": attributes}]
    (tmp_path / "lines").write_text("\n".join(json.dumps(line | one) for one in copies))
    assert main(["recover", "--import", str(tmp_path / "lines"), f"--data={cluster.data_dir}"]) == 0
    found = cluster.admin.call(routes.MESSAGES({"queue": "imported", "bodies": "1"}))["messages"]
    assert sorted((len(one["body"]), len(one["attributes"])) for one in found) == [(3, 12), (len(envelope), 0)]
    task = {"body": "x", "attributes": {"shadowq.reply-to": "other"}, "published": True}
    with pytest.raises(ClusterError, match="is no task"):
        cluster.admin.send_message("imported", "job", task)


def test_a_topic_is_deleted_under_load_and_loses_no_publish(cluster: LocalCluster, clients: Clients) -> None:
    queues, acknowledged = [f"late-{number}" for number in range(5)], []
    for queue in queues:
        clients.subscribe("late", queue, **RAW)
    not_found = clients.sns.exceptions.NotFoundException  # Threads that ask first would each get their own class.

    def publish(publisher: int) -> None:
        with suppress(not_found):
            for number in count():
                clients.publish("late", f"{publisher}-{number}".ljust(100_000))
                acknowledged.append(f"{publisher}-{number}")

    with ThreadPoolExecutor(3) as pool:
        publishing = [pool.submit(publish, number) for number in range(3)]
        try:
            until(lambda: len(acknowledged) > 20)
        finally:
            clients.sns.delete_topic(TopicArn=f"{TOPIC_ARN}late")
        assert [one.result() for one in publishing] == [None] * 3
    for queue in queues:
        found = clients.sqs.get_queue_attributes(QueueUrl=clients.url(queue), AttributeNames=["All"])["Attributes"]
        assert int(found["ApproximateNumberOfMessages"]) == len(acknowledged)


@pytest.mark.parametrize(("stem", "ending"), [("kept", ""), ("ordered", ".fifo")])
def test_a_copy_for_a_deleted_queue_is_kept_and_redriven(
    cluster: LocalCluster, clients: Clients, stem: str, ending: str
) -> None:
    name, sqs, sns = stem + ending, clients.sqs, clients.sns
    sns.create_topic(Name=name, Attributes={"FifoTopic": "true"} if ending else {})
    create = partial(sqs.create_queue, QueueName=name, Attributes={"FifoQueue": "true"} if ending else {})
    url = create()["QueueUrl"]
    subscription = sns.subscribe(TopicArn=TOPIC_ARN + name, Protocol="sqs", Endpoint=QUEUE_ARN + name)
    sqs.delete_queue(QueueUrl=url)
    clients.publish(name, "a", **({"MessageGroupId": "g", "MessageDeduplicationId": "a"} if ending else {}))
    until(lambda: not clients.waiting(name))
    names = [one["name"] for one in cluster.admin.call(routes.QUEUES({}))["queues"]]
    (keeper,) = (one for one in names if one.startswith(f"shadowq-undelivered-{stem}-"))
    assert "QueueUrls" not in sqs.list_queues(QueueNamePrefix="shadowq-")
    with pytest.raises(sqs.exceptions.ClientError, match="AccessDenied"):
        sqs.receive_message(QueueUrl=clients.url(keeper))
    with pytest.raises(sqs.exceptions.ClientError, match="undeliverable"):
        sqs.create_queue(QueueName=keeper, Attributes={"FifoQueue": "true"} if ending else {})
    assert "its queue does not exist" in json.dumps(run(cluster, f"messages causes {keeper}"))
    create()
    run(cluster, f"messages redrive {keeper} --source {name}")
    assert until(lambda: clients.bodies(name)) == ["a"]
    sns.unsubscribe(SubscriptionArn=subscription["SubscriptionArn"])
    sns.delete_topic(TopicArn=TOPIC_ARN + name)
    until(lambda: keeper not in [one["name"] for one in cluster.admin.call(routes.QUEUES({}))["queues"]])


def test_a_policy_that_denies_everybody_is_removed(cluster: LocalCluster, clients: Clients) -> None:
    policy = json.dumps({"Statement": [{"Effect": "Deny", "Principal": "*", "Action": "*", "Resource": "*"}]})
    clients.sns.create_topic(Name="locked.fifo", Attributes={"FifoTopic": "true", "Policy": policy})
    assert json.loads(run(cluster, "policy topic:locked.fifo --remove")["policy"]) == json.loads(policy)
    wait_for_caches(cluster)
    assert cluster.admin.policy("topic:locked.fifo") is None


class Saved(NamedTuple):
    """``readable``: the nodes' files that had a word of the waiting copies, before and after a checkpoint."""

    restore: Callable[..., Any]
    readable: list[Path]


@pytest.fixture(scope="module")
def saved(cluster: LocalCluster, clients: Clients, tmp_path_factory: pytest.TempPathFactory) -> Saved:
    """A restore goes back to when the topic shop had delivered BODIES to shop-quick, but not to its other queues."""

    def readable() -> list[Path]:
        files = (path for path in cluster.data_dir.glob("node-*/**/*") if path.is_file())
        return [path for path in files if b"SECRET" in path.read_bytes()]

    place = Place(tmp_path_factory.mktemp("saved"), "--data", cluster.data_dir)
    clients.subscribe("shop", "shop-quick", **RAW)
    clients.subscribe("shop", "shop-stuck", only_in="lonely")
    clients.subscribe("shop", "outside", only_in="lonely")
    place.backup("create", "--place-region", "any")
    saved_s = time.time()
    cluster.kill("node-lonely")
    attributes = {"SECRET": {"DataType": "String", "StringValue": "SECRET"}}
    clients.publish("shop", *BODIES, Subject="SECRET", MessageAttributes=attributes)
    until(lambda: clients.waiting("shop") == {"shop-stuck": 2, "outside": 2})
    found = readable()
    for name in "node-near", "manager-near":  # The node writes a checkpoint, and the manager its usage.
        cluster.restart(name)
    found += readable()
    time.sleep(max(0.0, saved_s + SHARDS_APART_MS_MAX / 1000 - time.time()))
    moment = datetime.now(UTC).isoformat()
    cluster.restart("node-lonely")
    assert delivered(clients, "shop", "shop-quick", "shop-stuck", "outside") == [BODIES] * 3
    place.backup("create", "--place-region", "any")
    return Saved(partial(place.restore, "--at", moment), found)


def test_waiting_copies_are_encrypted(saved: Saved) -> None:
    assert saved.readable == []


def test_usage_counts_a_publish_once(cluster: LocalCluster, saved: Saved) -> None:
    rows = {row["queue"]: row for row in run(cluster, "usage --queue *shop* --by queue")}
    assert {name: row["sent"] for name, row in rows.items() if row["sent"]} == {"topic:shop": 2}
    assert rows["topic:shop"]["sent_bytes"] == len("".join(BODIES)) + 2 * len("SECRETStringSECRET")


def test_a_renamed_topic_writes_only_to_renamed_queues(clients: Clients, saved: Saved) -> None:
    restore = saved.restore
    assert "only for a topic" in restore("--queue", "outside", "--as", "topic:outside", status=1)
    assert "not a topic's name" in restore("--queue", "topic:shop", "--suffix", LONG, status=1)
    (warning,) = restore("--queue", "topic:shop", "--as", "alone", status=ATTENTION)["warnings"]
    assert warning.endswith("subscribers outside, shop-quick, shop-stuck: copies that waited are not restored")
    assert (clients.subscriptions("alone"), clients.waiting("alone")) == ({}, {})
    restore("--queue", "*shop*", "--suffix", "2", status=ATTENTION)
    assert clients.subscriptions("shop2").keys() == {"shop-quick2", "shop-stuck2"}
    clients.publish("shop2", "later")
    assert delivered(clients, "shop2", "shop-quick2", "shop-stuck2") == [[*BODIES, "later"]] * 2
    assert delivered(clients, "shop", "shop-quick", "shop-stuck", "outside") == [[]] * 3


def test_a_restore_brings_each_copy_back_once(clients: Clients, saved: Saved) -> None:
    subscriptions = clients.subscriptions("shop")
    for queue in subscriptions:
        clients.sqs.delete_queue(QueueUrl=clients.url(queue))
    clients.sns.delete_topic(TopicArn=f"{TOPIC_ARN}shop")
    saved.restore(*(f"--queue={name}" for name in ("topic:shop", *subscriptions)))
    assert clients.subscriptions("shop") == subscriptions
    assert delivered(clients, "shop", *subscriptions) == [BODIES] * 3


def test_a_topic_outlives_a_restored_etcd_and_then_its_quorum(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    with encrypting_cluster(tmp_path) as cluster:
        clients, etcd = Clients(cluster, "near"), cluster.data_dir / "etcd"
        clients.subscribe("older", "quick", **RAW)
        clients.subscribe("older", "stuck", only_in="lonely")
        cluster.kill("etcd")
        shutil.copytree(etcd, tmp_path / "etcd")
        cluster.restart("etcd")
        tags = {"shadowq:shadow-factor": "1", "shadowq:allowed-regions": "near,far", "shadowq:allowed-exports": "*"}
        clients.sns.create_topic(Name="newer", Tags=[{"Key": key, "Value": text} for key, text in tags.items()])
        clients.subscribe("newer", "quick", **RAW)
        clients.subscribe("newer", "stuck", only_in="lonely")
        clients.sns.unsubscribe(SubscriptionArn=clients.subscriptions("older")["stuck"]["SubscriptionArn"])
        cluster.kill("node-lonely")
        clients.publish("newer", "a", "b")
        until(lambda: clients.waiting("newer") == {"stuck": 2})

        cluster.kill("etcd")
        shutil.rmtree(etcd)
        shutil.copytree(tmp_path / "etcd", etcd)
        cluster.restart("etcd")
        until(cluster.admin.unlisted)
        assert run(cluster, "restored --put-back topic:newer --as later") == {"put_back": ["topic:later"]}
        until(lambda: clients.subscriptions("older").keys() == {"quick"})
        clients.publish("later", "c")
        until(lambda: clients.waiting("later") == {"stuck": 3})

        cluster.kill("node-far", "manager-far")
        main(["recover", f"--salvage={cluster.data_dir}/node-far", f"--encryption-key-file={tmp_path}/key"])
        printed = capsys.readouterr().out
        assert "Notification" not in printed
        opened = map(SealedLines(tmp_path / "key").opened, printed.splitlines())
        lines = [one for one in opened if one["on_its_way_to"] == "stuck"]
        assert [json.loads(one["body"])["Message"] for one in lines] == [*"abc"]
        cluster.restart("node-lonely")
        until(lambda: [node["state"] for node in cluster.admin.call(routes.STATUS())["nodes"]].count("up") == 2)
        run(cluster, "recover --yes --without node-far")
        clients.publish("later", "d")
        quick, stuck = delivered(clients, "later", "quick", "stuck")
        # A copy in transit may reach its queue before the recovery, which sends it again: docs/design/recovery.md.
        assert (quick, sorted(set(stuck)), stuck.count("d")) == ([*"abcd"], [*"abcd"], 1)
        assert max(map(stuck.count, stuck)) <= 2
