"""``shadowq queues``, ``topics`` and the life cycle of ``keys``, on real processes that require signatures."""

import asyncio
import io
import json
import secrets
import sys
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from types import SimpleNamespace

import boto3
import pytest
from botocore.config import Config

from distribution_manager.coordination.etcd import EtcdCoordination
from distribution_manager.coordination.etcd_settings import EtcdSettings
from distribution_manager.core.etcd.records import access_key_key, token_digest
from distribution_manager.core.etcd.transactions import Remove, Transaction
from shadowq.admin import routes
from shadowq.client.admin import ClusterError
from shadowq_tools.cli.program import main
from shadowq_tools.local_cluster.cluster import LocalCluster
from tests.etcd_server import PATIENT
from tests.integration.tasks.client import Queue, bodies
from tests.integration.test_access import GuardedCommands, code_of
from tests.waiting import wait_for, wait_for_caches

until = partial(wait_for, within_s=20)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    data = tmp_path_factory.mktemp("managing")
    (data / "encryption").write_text(secrets.token_hex(32))
    with LocalCluster(data, regions=["near", "far"], port=0, commands=GuardedCommands()) as running:
        yield running


def client(cluster, key, service="sqs", region="near"):
    session = boto3.Session(key["AccessKeyId"], key["SecretAccessKey"], region_name="us-east-1")
    wait_for_caches(cluster)
    return session.client(service, endpoint_url=cluster.endpoints[region], config=Config(retries={"max_attempts": 0}))


@pytest.fixture(scope="module")
def aws(cluster):
    key = {"AccessKeyId": "ADMIN", "SecretAccessKey": "s" * 40}
    grants = [{"actions": ["*"], "queues": ["*"]}]
    cluster.admin.create_access_key({"access_key_id": "ADMIN", "user": "a", "secret": "s" * 40, "grants": grants})
    return SimpleNamespace(sqs=client(cluster, key), sns=client(cluster, key, "sns"))


class Terminal(io.StringIO):
    """Something happens while the question is on the screen."""

    def __init__(self, answer, meanwhile):
        super().__init__(answer)
        self.meanwhile = meanwhile

    def isatty(self):
        return True

    def readline(self):
        self.meanwhile()
        return super().readline()


@pytest.fixture
def shadowq(cluster, capsys, monkeypatch):
    def run(*arguments, answer=None, meanwhile=lambda: None, fails=False):
        monkeypatch.setattr(sys, "stdin", io.StringIO() if answer is None else Terminal(answer, meanwhile))
        link = f"127.0.0.1:{cluster.member('manager-near').ports['link']}"
        secret = [] if "--secret-file" in arguments else ["--secret-file", str(cluster.data_dir / "secret")]
        try:
            status = main([*map(str, arguments), "--manager", link, *secret])
        except SystemExit as misuse:
            status = misuse.code
        out, err = capsys.readouterr()
        assert bool(status) == fails, err
        return json.loads(out) if "--json" in arguments and not fails else out + err

    return run


def fill(queue, count, text="old"):
    for _ in range(count):
        queue.send(text)


def held(shadowq, queue):
    return [one["body"] for one in shadowq("messages", "list", queue.name, "--bodies", "--json")["messages"]]


def test_a_dead_letter_queue_of_any_name_follows_the_queue_that_it_was_made_for(shadowq):
    shadowq("queues", "create", "pay", "HistorySeconds=60", "--dead-letter-queue=unpaid")
    shadowq("queues", "change", "pay", "HistorySeconds=0", "AllowedRegions=near", "ShadowFactor=0")
    found = shadowq("queues", "show", "unpaid", "--json")["attributes"]
    assert (found["HistorySeconds"], found["AllowedRegions"], found["ShadowFactor"]) == ("0", "near", "0")
    assert "set it on pay" in shadowq("queues", "change", "unpaid", "AllowedRegions=", fails=True)


def test_a_queue_is_created_with_its_dead_letter_queue_and_changed(cluster, aws, shadowq):
    create = "queues", "create", "jobs.fifo", "VisibilityTimeout=5", "--dead-letter-queue=jobs-dead.fifo"
    confined = "--tag=shadowq:allowed-regions=near", "--tag=team=a"
    assert "with the new queue jobs-dead.fifo" in shadowq(*create, *confined)
    assert shadowq(*create, *confined) == "jobs.fifo is ready\n"
    dead = shadowq("queues", "show", "jobs-dead.fifo", "--json")
    assert (dead["attributes"]["AllowedRegions"], dead["dead_letter_sources"]) == ("near", ["jobs.fifo"])

    schedule = 'Schedule.nightly={"cron": "0 3 * * *", "body": "private"}'
    assert "stored in etcd" in shadowq("queues", "change", "jobs.fifo", schedule, fails=True)
    shadowq("queues", "change", "jobs.fifo", "AllowedRegions=near,far")
    wait_for(lambda: shadowq("queues", "show", "jobs.fifo", "--json")["attributes"]["ShadowFactor"] == "1", 60)
    shadowq("queues", "change", "jobs.fifo", "MaxRate=7", "RedrivePolicy=", schedule, "--untag=team")
    url = aws.sqs.get_queue_url(QueueName="jobs.fifo")["QueueUrl"]
    found = aws.sqs.get_queue_attributes(QueueUrl=url, AttributeNames=["All"])["Attributes"]
    assert (found["MaxRate"], found["VisibilityTimeout"], "RedrivePolicy" in found) == ("7", "5", False)
    shown = shadowq("queues", "show", "jobs.fifo", "--bodies", "--json")
    assert shown["attributes"].items() <= found.items()
    assert ("private" in str(shown["attributes"]), "team" in shown["tags"]) == (True, False)
    assert "private" not in shadowq("queues", "show", "jobs.fifo") + str(
        shadowq("queues", "show", "jobs.fifo", "--json")
    )
    log = cluster.log_path("manager-near").read_text()
    assert ("MaxRate" in log, "private" in log) == (True, False)


@pytest.mark.parametrize(
    ("command", "error"),
    [
        ("queues create a/b", "a queue's name has 1 to 80"),
        ("queues create topic:a", "use shadowq topics"),
        ("queues create a VisibilityTimeout=-1 --dead-letter-queue=b", "VisibilityTimeout"),
        ("queues create a Shards=4 MaxShards=2 --dead-letter-queue=b", "Shards"),
        ("queues create a --dead-letter-queue=b.fifo", "same type"),
        ("queues create a --dead-letter-queue=a", "another queue"),
        ("queues create a --dead-letter-queue=b --receives-max=1001", "maxReceiveCount"),
        ("queues create plain --dead-letter-queue=b", "there is a queue plain already"),
        ("queues change plain Colour=red DelaySeconds=1", "Unknown Attribute Colour"),
        ("queues change plain DelaySeconds=1 DelaySeconds=2", "given twice"),
        ("queues change plain DelaySeconds", "is not NAME=VALUE"),
        ("queues change plain CopyTo=absent", "There is no queue absent"),
        ("queues change plain", "give an attribute or a tag"),
        ("queues change absent DelaySeconds=1", "there is no queue"),
        ("queues purge plain", "add --yes"),
        ("queues purge plain --resume=a:0:b:c", "--resume needs"),
        ("queues purge plain --resume=a:0:b", "the bound is not"),
        ("queues purge plain --resume=a:0", "the whole text"),
        ("queues purge plain --resume=a", "the whole text"),
        ("queues create a --dead-letter-queue=", "the name is empty"),
        ("topics subscribe plain plain --dead-letter-queue=", "the name is empty"),
        ("queues delete plain", "add --yes"),
        ("queues delete absent --yes", "there is no queue absent"),
        ("topics create a/b", "a topic's name has 1 to 256"),
        ("topics create a CopyTo=plain", "Unknown Attribute CopyTo"),
        ("topics change plain MaximumMessageSize=1", "not an integer between"),
        ("topics change plain Policy={", "Policy"),
        ("topics change plain --subscription=plain RawMessageDelivery=true", "is not subscribed"),
        ("topics subscribe plain absent", "there is no queue"),
        ("topics subscribe absent plain", "there is no topic 'absent'"),
        ('topics subscribe plain plain FilterPolicy={"a":1}', "FilterPolicy"),
        ("topics subscribe plain plain Raw=true", "Unknown Attribute Raw"),
        ("topics subscribe plain plain --dead-letter-queue=absent", "no queue absent"),
        ("topics test plain x --attribute=n:Number=five", "Could not cast"),
        ("topics delete plain", "add --yes"),
        ("keys create a --full-access --expires=2020-01-01", "has passed"),
        ("keys create a --full-access --expires=1960-01-01", "has passed"),
        ("keys create a --full-access --expires=99999999999d", "before the year 2200"),
        ("keys rotate ADMIN --overlap=400d", "longer than 366 days"),
        ("keys rotate ABSENT --overlap=1h", "no such access key"),
        ("keys change ADMIN", "say what the key may do"),
        ("keys change ADMIN --allow=Sing:a", "is not an SQS action"),
    ],
)
def test_bad_input_changes_nothing(cluster, aws, shadowq, command, error):
    def state():
        admin = cluster.client("manager-near")
        counts = [admin.call(routes.QUEUES({"topics": topics, "page": 9}))["matches"] for topics in (False, True)]
        keys = [(key["grants"], key["expires"]) for key in admin.access_keys()["keys"]]
        return counts, keys, [admin.call(routes.QUEUE_SETTINGS({"queue": name})) for name in ("plain", "topic:plain")]

    aws.sqs.create_queue(QueueName="plain")
    aws.sns.create_topic(Name="plain")
    before = state()
    assert error in shadowq(*command.split(), fails=True)
    assert state() == before


@pytest.mark.parametrize("command", ["queues purge", "messages delete --all", "messages move --all --to=elsewhere"])
def test_messages_that_arrive_during_the_question_stay(aws, shadowq, command):
    aws.sqs.create_queue(QueueName="elsewhere")
    queue = Queue(aws.sqs, Shards=2)
    fill(queue, 7)
    assert "nothing has changed" in shadowq(*command.split(), queue.name, answer="no\n", fails=True)
    said = shadowq(*command.split(), queue.name, answer="yes\n", meanwhile=lambda: fill(queue, 9, "new"))
    assert said.startswith("7 of ")
    assert "Cluster at 127.0.0.1:" in said
    assert held(shadowq, queue) == ["new"] * 9


def test_messages_that_begin_to_match_during_the_question_do_not_raise_the_number(aws, shadowq):
    queue = Queue(aws.sqs)
    fill(queue, 5)
    taken = queue.wait_for(5)

    def release(messages):
        for one in messages:
            aws.sqs.change_message_visibility(
                QueueUrl=queue.url, ReceiptHandle=one["ReceiptHandle"], VisibilityTimeout=0
            )

    release(taken[:2])
    shadowq("messages", "delete", queue.name, "--all", answer="yes\n", meanwhile=lambda: release(taken[2:]))
    assert len(held(shadowq, queue)) == 3


@pytest.mark.parametrize("command", ["queues purge", "queues delete", "messages delete --all"])
def test_a_new_queue_of_the_same_name_is_spared(aws, shadowq, command):
    queue = Queue(aws.sqs)
    fill(queue, 2)

    def replace():
        aws.sqs.delete_queue(QueueUrl=queue.url)
        aws.sqs.create_queue(QueueName=queue.name)
        queue.send("new")

    said = shadowq(*command.split(), queue.name, answer="yes\n", meanwhile=replace, fails=True)
    assert "it was deleted and created again" in said
    assert held(shadowq, queue) == ["new"]


def test_a_queue_is_deleted_only_with_the_messages_that_were_counted(cluster, aws, shadowq):
    queue = Queue(aws.sqs)
    said = shadowq("queues", "delete", queue.name, answer="yes\n", meanwhile=lambda: queue.send("new"), fails=True)
    assert "has new messages" in said
    assert "with its 1 message." in shadowq("queues", "delete", queue.name, answer="yes\n")
    wait_for_caches(cluster)
    assert "NonExistentQueue" in code_of(aws.sqs.get_queue_url, QueueName=queue.name)


def test_a_topic_is_deleted_only_with_the_subscriptions_that_were_named(aws, shadowq):
    queue, arn = Queue(aws.sqs), aws.sns.create_topic(Name="late")["TopicArn"]
    endpoint = shadowq("queues", "show", queue.name, "--json")["arn"]

    def subscribe():
        aws.sns.subscribe(TopicArn=arn, Protocol="sqs", Endpoint=endpoint)

    said = shadowq("topics", "delete", "late", answer="yes\n", meanwhile=subscribe, fails=True)
    assert f"is not deleted: {queue.name}" in said
    assert f"its subscriptions: {queue.name}" in shadowq("topics", "delete", "late", answer="yes\n")
    assert shadowq("topics", "list", "--search=late") == "no topic matches\n"


def test_a_test_publish_foretells_a_real_one(aws, shadowq):
    queues = {name: Queue(aws.sqs, name=f"news-{name}") for name in ("all", "big", "closed", "gone", "red")}
    shadowq("topics", "create", "news", "DisplayName=News", "--tag=team=a")
    filters = {"big": {"size": [{"numeric": [">", 5]}]}, "red": {"size": [7], "colour": ["red"]}}
    for name, queue in queues.items():
        policy = f"FilterPolicy={json.dumps(filters.get(name, {}))}"
        shadowq("topics", "subscribe", "news", queue.name, policy, "RawMessageDelivery=true")
    deny = {"Effect": "Deny", "Principal": "*", "Action": "sqs:SendMessage", "Resource": "*"}
    shadowq("queues", "change", "news-closed", f"Policy={json.dumps({'Version': '2012-10-17', 'Statement': [deny]})}")
    shadowq("queues", "delete", "news-gone", "--yes")
    test = "topics", "test", "news", "test", "--attribute=size:Number=7", "--attribute=colour=blue"
    assert {one["queue"]: one["reason"] for one in shadowq(*test, "--json")["subscriptions"]} == {
        "news-all": None,
        "news-big": None,
        "news-closed": "its queue's policy does not allow the topic",
        "news-gone": "its queue does not exist",
        "news-red": 'its filter asks for {"colour":["red"]}',
    }
    arn = shadowq("topics", "show", "news", "--json")["arn"]
    attributes = {"size": {"DataType": "Number", "StringValue": "7"}}
    aws.sns.publish(TopicArn=arn, Message="real", MessageAttributes=attributes)
    assert bodies(queues["all"].wait_for(1)) == bodies(queues["big"].wait_for(1)) == ["real"]
    assert held(shadowq, queues["red"]) == held(shadowq, queues["closed"]) == []

    shadowq("topics", "change", "news", "--subscription=news-red", "FilterPolicy=")
    shadowq("topics", "unsubscribe", "news", "news-gone", answer="yes\n")
    assert shadowq(*test).split().count("yes") == 3
    shadowq("topics", "change", "news", 'ArchivePolicy={"MessageRetentionPeriod": 1}')
    assert "ArchivePolicy" in shadowq("topics", "delete", "news", "--yes", fails=True)
    shadowq("topics", "change", "news", "ArchivePolicy=")
    assert aws.sns.get_topic_attributes(TopicArn=arn)["Attributes"]["DisplayName"] == "News"
    assert "news-all, news-big, news-closed, news-red" in shadowq("topics", "delete", "news", "--yes")
    assert "news" not in shadowq("topics", "list")


def test_only_an_administrator_changes_who_gets_messages(cluster, aws, shadowq, tmp_path):
    token, queue = secrets.token_hex(32), Queue(aws.sqs)
    cluster.client("manager-near").add_operator("olga", {"role": "operate", "token_sha256": token_digest(token)})
    (tmp_path / "token").write_text(token)
    for command in (
        f"queues change {queue.name} Policy=",
        f"topics subscribe a {queue.name}",
        "keys change A --full-access",
    ):
        assert "needs administer" in shadowq(*command.split(), "--secret-file", tmp_path / "token", fails=True)


def row(shadowq, key):
    return next(one for one in shadowq("keys", "list", "--json") if one["access_key_id"] == key["AccessKeyId"])


def test_a_key_is_rotated_changed_and_seen_in_use(cluster, aws, shadowq):
    queue = Queue(aws.sqs)
    old = shadowq("keys", "create", "shop", "--allow=SendMessage:*", "--expires=90d", "--connections-max=9", "--json")
    assert row(shadowq, old)["last_used"] is None
    new = shadowq("keys", "rotate", old["AccessKeyId"], "--overlap=1h", "--json")
    assert "already replaced" in shadowq("keys", "rotate", old["AccessKeyId"], "--overlap=1h", fails=True)
    before, after = row(shadowq, old), row(shadowq, new)
    assert (after["user"], after["grants"], after["connections_max"]) == ("shop", before["grants"], 9)
    assert (before["successor"], before["expires"] < after["expires"]) == (new["AccessKeyId"], True)
    senders = [client(cluster, key, region="far") for key in (old, new)]
    assert [code_of(one.send_message, QueueUrl=queue.url, MessageBody="x") for one in senders] == ["", ""]
    shadowq("keys", "change", new["AccessKeyId"], "--allow=SendMessage:other", "--expires=never")
    wait_for_caches(cluster)
    assert code_of(senders[1].send_message, QueueUrl=queue.url, MessageBody="x") == "AccessDenied"
    assert (row(shadowq, new)["expires"], row(shadowq, new)["created"]) == (None, after["created"])
    until(lambda: row(shadowq, old)["last_used"])


def test_the_rotation_of_an_expired_key_promises_no_overlap(shadowq):
    key = shadowq("keys", "create", "late", "--full-access", "--expires=5s", "--json")
    until(lambda: row(shadowq, key)["expired"])
    said = shadowq("keys", "rotate", key["AccessKeyId"], "--overlap=1h", "--expires=1d")
    assert "the old key has EXPIRED" in said


async def lose_records(cluster, keys):
    port = cluster.member("etcd").ports["client"]
    etcd = EtcdCoordination(EtcdSettings(cluster.state.cluster, (f"127.0.0.1:{port}",), **PATIENT))
    await etcd.start()
    try:
        await etcd.transact(Transaction([], [Remove(access_key_key(key)) for key in keys]))
    finally:
        await etcd.close()


def test_no_restore_undoes_a_rotation_or_a_narrowing(cluster, shadowq, tmp_path):
    made = [shadowq("keys", "create", "app", "--allow=SendMessage:a", "--json")["AccessKeyId"] for _ in range(4)]
    rotated, narrowed, ending, widened = made
    (tmp_path / "key").write_text(secrets.token_hex(32))
    place = tmp_path / "backups", "--key-file", tmp_path / "key"
    shadowq("backup", "create", *place, "--place-region=any")
    shadowq("keys", "rotate", rotated, "--overlap=1h")
    shadowq("keys", "change", narrowed, "--allow=SendMessage:b")
    shadowq("keys", "change", ending, "--expires=1d")
    shadowq("keys", "change", widened, "--allow=SendMessage:a,b")
    asyncio.run(lose_records(cluster, made))
    wait_for_caches(cluster)
    restored = shadowq("restore", *place, "--only-keys", "--json")
    assert (restored["access_records"], set(restored["revoked"])) == (1, {rotated, narrowed, ending})


@pytest.mark.parametrize("name", ["arn:aws:sqs:us-east-1:000000000000:billing", "billing audit"])
def test_the_route_refuses_a_grant_that_allows_nothing(cluster, aws, name):
    grants = [{"actions": ["*"], "queues": [name]}]
    with pytest.raises(ClusterError, match="write names of queues"):
        cluster.admin.create_access_key({"access_key_id": "NEW", "user": "a", "secret": "s" * 40, "grants": grants})
    with pytest.raises(ClusterError, match="write names of queues"):
        cluster.admin.call(routes.CHANGE_KEY({"id": "ADMIN"}, {"grants": grants}))
    assert cluster.admin.access_keys()["checked"] is True


def test_a_list_has_all_pages(aws, shadowq):
    names = [f"many-{number:02}" for number in range(27)]
    for name in names:
        aws.sqs.create_queue(QueueName=name)
    assert [row["name"] for row in shadowq("queues", "list", "--search=many", "--json")["queues"]] == names
    assert len(shadowq("queues", "list", "--search=many").splitlines()) == 1 + len(names)


def test_a_key_expires_at_every_manager_without_etcd(cluster, aws, shadowq):
    queue, key = Queue(aws.sqs), shadowq("keys", "create", "guest", "--full-access", "--json")
    clients = [client(cluster, key, region=region) for region in ("near", "far")]
    with ThreadPoolExecutor() as pool:
        poll = pool.submit(code_of, clients[0].receive_message, QueueUrl=queue.url, WaitTimeSeconds=20)
        shadowq("keys", "change", key["AccessKeyId"], "--expires=5s")
        far = cluster.client("manager-far")
        wait_for_caches(cluster)
        assert any(one["expires"] for one in far.access_keys()["keys"] if one["user"] == "guest")
        cluster.freeze("etcd")
        try:
            assert poll.result() == "ExpiredToken"
            assert [code_of(one.list_queues) for one in clients] == ["ExpiredToken"] * 2
        finally:
            cluster.resume("etcd")
