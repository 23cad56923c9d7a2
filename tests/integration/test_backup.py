"""Backups and restores of a real cluster, beside the original queues. tests/drills/test_backup.py loses a whole one."""

from __future__ import annotations

import json
import os
import secrets
import time
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from botocore.exceptions import ClientError
from msgspec.structs import replace

from distribution_manager.admin.backup_messages import BRIEF_BYTES_MAX, Mark, decode
from shadow_nodes.core.machine.tasks.timers import WORK_PER_ENTRY
from shadowq.admin import routes
from shadowq.client.admin import AdminClient, ClusterError
from shadowq.protocol.commands import Accept, Settle, decode_entry
from shadowq.protocol.moves import Move, Property, guarded, holds
from shadowq.telemetry.logs import time_text
from shadowq_tools.backup import shard_copier
from shadowq_tools.backup.create import read_catalog
from shadowq_tools.backup.repository import chunk_name, manifest_name, writing
from shadowq_tools.backup.restore_plan import SHARDS_APART_MS_MAX
from shadowq_tools.backup.shard_copier import ShardCopier
from shadowq_tools.cli.recovery.recover_import import import_files
from shadowq_tools.local_cluster.cluster import LocalCluster
from tests.backups import Place, s3_server, shadowq
from tests.integration.test_redrive import ARN, client
from tests.small_disks import small_disks
from tests.waiting import wait_for

pytestmark = pytest.mark.slow

until = partial(wait_for, within_s=60)


class Queues:
    """An SQS client that knows queues by name."""

    def __init__(self, cluster: LocalCluster) -> None:
        self.sqs = client(cluster, "near")

    def call(self, action: str, name: str, **more: Any) -> Any:
        return getattr(self.sqs, action)(QueueUrl=self.sqs.get_queue_url(QueueName=name)["QueueUrl"], **more)

    def names(self) -> list[str]:
        return [url.rpartition("/")[2] for url in self.sqs.list_queues().get("QueueUrls", [])]

    def create(self, name: str, *bodies: str, **attributes: str) -> None:
        self.sqs.create_queue(QueueName=name, Attributes={"ShadowFactor": "1", **attributes})
        self.send(name, *bodies)

    def send(self, name: str, *bodies: str) -> None:
        for body in bodies:
            self.call("send_message", name, MessageBody=body)

    def fill(self, name: str, count: int) -> None:
        for _ in range(count // 10):
            entries = [{"Id": str(place), "MessageBody": secrets.token_hex(1000)} for place in range(10)]
            self.call("send_message_batch", name, Entries=entries)

    def receive(self, name: str, timeout_s: int = 600) -> list[Any]:
        found = self.call("receive_message", name, MaxNumberOfMessages=10, VisibilityTimeout=timeout_s)
        return list(found.get("Messages", []))

    def bodies(self, name: str) -> list[str]:
        return [message["Body"] for message in self.receive(name)]

    def attributes(self, name: str) -> Any:
        return self.call("get_queue_attributes", name, AttributeNames=["All"])["Attributes"]

    def prepare_dead_letter(self) -> None:
        """The next receive from ``jobs`` moves its message to ``dead``."""
        self.create("dead")
        policy = json.dumps({"deadLetterTargetArn": f"{ARN}dead", "maxReceiveCount": 1})
        self.create("jobs", "poison", RedrivePolicy=policy)
        self.receive("jobs", 0)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    with LocalCluster(tmp_path_factory.mktemp("backup"), regions=["near", "far"], port=0) as cluster:
        yield cluster


@pytest.fixture
def queues(cluster: LocalCluster) -> Iterator[Queues]:
    queues = Queues(cluster)
    yield queues
    for name in queues.names():
        queues.call("delete_queue", name)


@pytest.fixture
def place(cluster: LocalCluster, tmp_path: Path) -> Place:
    return Place(tmp_path, "--data", cluster.data_dir)


def held(cluster: LocalCluster, name: str) -> int:
    """With the outbox. -1 if no replica answers, as before the queue's first use."""
    (queue,) = cluster.admin.get("/admin/status", {"queue": name})["queues"]
    return int(max(queue["replicas"], key=lambda replica: replica["applied_seq"] or 0).get("messages", -1))


def before_posts(patch: pytest.MonkeyPatch, act: Callable[[str, bytes], object]) -> None:
    post = AdminClient.post_bytes

    def posted(admin: AdminClient, path: str, query: Any, body: bytes, **more: Any) -> bytes:
        act(path, body)
        return post(admin, path, query, body, **more)

    patch.setattr(AdminClient, "post_bytes", posted)


def test_a_deleted_queue_is_back_with_order_and_deduplication_but_old_receipts_are_void(
    queues: Queues, place: Place
) -> None:
    def send(body: str) -> str:
        return str(queues.call("send_message", "q.fifo", MessageBody=body, MessageGroupId=body[0])["MessageId"])

    queues.create("q.fifo", FifoQueue="true", ContentBasedDeduplication="true")
    queues.call("tag_queue", "q.fifo", Tags={"team": "shop"})
    send("deleted")
    send("flying")
    deleted, flying = queues.receive("q.fifo")
    queues.call("delete_message", "q.fifo", ReceiptHandle=deleted["ReceiptHandle"])
    ids = [send("waits 1"), send("waits 2")]
    place.backup("create")
    assert "there is a queue q.fifo already" in place.restore("--queue", "q.fifo", status=1)
    assert "full restore needs an empty cluster" in place.restore(status=1)
    assert "only for a FIFO queue" in place.restore("--as", "q", status=1)
    queues.call("delete_queue", "q.fifo")
    assert (place.restore("--dry-run")["queues"], queues.names()) == ({"q.fifo": 3}, [])

    assert place.restore()["queues"] == {"q.fifo": 3}
    assert send("deleted") == deleted["MessageId"]
    with pytest.raises(ClientError, match="ReceiptHandleIsInvalid"):
        queues.call("delete_message", "q.fifo", ReceiptHandle=flying["ReceiptHandle"])
    assert [message["MessageId"] for message in queues.receive("q.fifo")] == ids
    assert queues.call("list_queue_tags", "q.fifo")["Tags"] == {"team": "shop"}
    assert place.backup("create")["messages"] == 3
    assert place.restore("--suffix=-again")["queues"] == {"q-again.fifo": 3}


def test_backups_go_on_when_all_queues_are_replaced_and_the_last_one_before_stays(queues: Queues, place: Place) -> None:
    round_ = partial(place.backup, "run", "--every-s", 0, "--keep-last", 1, "--keep-daily", 1)
    queues.create("trial", "x")
    round_()
    queues.call("delete_queue", "trial")
    round_()
    assert place.restore(status=3)["warnings"] == ["backup 2 has no queues: try --backup 1"]
    queues.create("payments", "y")
    round_()
    round_()
    saved = [one["queues"] for one in place.backup("list")]
    assert (saved[0], saved[-1]) == ({"trial": 1}, {"payments": 1})
    assert 2 not in place.repository.numbers()
    assert "restore it with --backup 1" in place.restore("--queue", "trial", status=1)


def test_a_queue_leaves_its_allowed_regions_only_with_consent(
    cluster: LocalCluster, queues: Queues, place: Place
) -> None:
    round_ = partial(place.backup, "run", "--every-s", 0, "--keep-last", 1, "--keep-daily", 1)
    queues.create("free", "x")
    queues.create("bound", "SECRET", AllowedRegions="near,far")
    for more in (), ("--place-region", "elsewhere"):
        done = round_(*more, status=3)
        assert done["warnings"][0].startswith("queue bound is left out")
        assert done["notes"][1].startswith("backups kept")
    repository, record = place.repository, cluster.admin.call(routes.BACKUP_RECORD())
    assert not any(b"SECRET" in repository.read(chunk_name(chunk)) for chunk in repository.chunks())
    assert (record["good_ms"], "--place-region" in record["problem"]) == (repository.manifest(2).unix_ms, True)
    assert "bound is left out" in place.restore("--suffix=2", "--dry-run", status=3)["warnings"][0]
    for region in "far", "any":
        assert place.backup("create", "--place-region", region)["queues"] == {"bound": 1, "free": 1}
    place.restore("--queue", "bound", "--as", "again")
    assert set(queues.attributes("again")["AllowedRegions"].split(",")) == {"near", "far"}
    for _ in range(2):
        round_(status=3)
    assert 4 in place.repository.numbers(), "pruning keeps the last backup that has the queue"
    assert "--queue bound --backup 4" in "".join(place.restore("--suffix=2", "--dry-run", status=3)["warnings"])


@pytest.mark.parametrize("witness", ["cluster", "backup", "backup that leaves it out"])
def test_no_restore_puts_a_queue_into_a_region_that_was_forbidden_since(
    cluster: LocalCluster, queues: Queues, place: Place, witness: str
) -> None:
    queues.create("q", "x")
    place.backup("create")
    queues.call("set_queue_attributes", "q", Attributes={"AllowedRegions": "far", "ShadowFactor": "0"})
    if witness != "cluster":
        region, status = ("far", 0) if witness == "backup" else ("near", 3)
        place.backup("create", "--place-region", region, status=status)
        queues.call("delete_queue", "q")
    assert place.restore("--backup", 1, "--as", "old")["queues"] == {"old": 1}
    (restored,) = cluster.admin.get("/admin/status", {"queue": "old"})["queues"]
    assert [one["node"] for one in restored["replicas"]] == ["node-far"]
    assert (queues.attributes("old")["AllowedRegions"], queues.bodies("old")) == ("far", ["x"])


def has(place: Place, text: bytes) -> bool:
    """Whether the newest backup, with all others pruned, has the text."""
    place.backup("prune", "--keep-last", 1)
    return any(text in place.repository.read(chunk_name(chunk)) for chunk in place.repository.chunks())


@pytest.mark.parametrize("ending", ["--erase", "--keep=none", "--keep=1s"])
def test_a_new_backup_lacks_what_has_left_the_history(
    cluster: LocalCluster, queues: Queues, place: Place, ending: str
) -> None:
    """The manager that got the message confirms no later operation, so the shard still keeps that result."""

    def backed_up_without_it() -> bool:
        return place.backup("create") and not has(place, b"SECRET")

    queues.create("q")
    place.backup("create")
    queues.send("q", "SECRET")
    far, url = client(cluster, "far"), queues.sqs.get_queue_url(QueueName="q")["QueueUrl"]
    (message,) = far.receive_message(QueueUrl=url, WaitTimeSeconds=20)["Messages"]
    queues.call("delete_message", "q", ReceiptHandle=message["ReceiptHandle"])
    queues.send("q", "waits")
    assert not backed_up_without_it()
    shadowq("history", "q", ending, "--yes", *place.cluster)
    assert until(backed_up_without_it) if ending == "--keep=1s" else backed_up_without_it()
    until(lambda: place.backup("create")["written_bytes"] < 2_000)
    assert (place.restore("--as", "old")["queues"], queues.bodies("old")) == ({"old": 1}, ["waits"])


def test_a_dry_run_counts_messages_and_missed_deadlines(
    cluster: LocalCluster, queues: Queues, place: Place, monkeypatch: pytest.MonkeyPatch
) -> None:
    now_s = int(time.time())
    queues.create("q", "plain")
    for hours in 1, 3:
        deadline = {"shadowq.expires-at": {"DataType": "String", "StringValue": str(now_s + hours * 3_600)}}
        queues.call("send_message", "q", MessageBody="offer", MessageAttributes=deadline)
    place.backup("create")
    later = replace(read_catalog(cluster.admin), unix_ms=1000 * (now_s + 2 * 3_600))
    monkeypatch.setattr("shadowq_tools.backup.restore.read_catalog", lambda _: later)
    shown = place.restore("--as", "old", "--dry-run")
    assert (shown["queues"], shown["expired"], shown["estimated"]) == ({"old": 3}, {"old": 1}, [])
    monkeypatch.setattr("shadowq_tools.backup.forecast.REBUILT_BYTES_MAX", 0)
    shown = place.restore("--as", "old", "--dry-run")
    assert (shown["queues"], shown["expired"], shown["estimated"]) == ({"old": 3}, {}, ["old"])


def test_a_new_backup_lacks_the_statuses_of_a_long_erasure(queues: Queues, place: Place) -> None:
    queues.create("q", StatusRetentionSeconds="600")
    for batch in range(WORK_PER_ENTRY // 4):
        names = [{"shadowq.name": {"DataType": "String", "StringValue": f"SECRET-{batch}-{one}"}} for one in range(10)]
        entries = [{"Id": str(at), "MessageBody": "x", "MessageAttributes": one} for at, one in enumerate(names)]
        queues.call("send_message_batch", "q", Entries=entries)
    shadowq("messages", "delete", "q", "--all", "--yes", *place.cluster)
    place.backup("create")
    assert has(place, b"SECRET")
    shadowq("history", "q", "--erase", "--yes", *place.cluster)
    place.backup("create")
    assert not has(place, b"SECRET")


@pytest.mark.parametrize("witness", ["cluster", "backup"])
def test_an_earlier_backup_brings_no_erased_history_back(queues: Queues, place: Place, witness: str) -> None:
    queues.create("q")
    place.backup("create")
    queues.send("q", "SECRET")
    queues.call("delete_message", "q", ReceiptHandle=queues.receive("q")[0]["ReceiptHandle"])
    place.backup("create")
    shadowq("history", "q", "--erase", "--yes", *place.cluster)
    if witness == "backup":
        place.backup("create")
        queues.call("delete_queue", "q")
    for name, more, is_there in ("a", (), False), ("b", ("--without", "protection"), True):
        done = place.restore("--backup", 2, "--as", name, *more)
        assert done["restricted"] == ({} if is_there else {name: ["history"]})
        queues.attributes(name)  # its first use
        assert (shadowq("history", name, *place.cluster)["horizon_ms"] == 0) is is_there


@pytest.mark.parametrize("witness", ["cluster", "backup", "pruned backup", "backup after --at"])
def test_a_restore_gives_no_right_back(queues: Queues, place: Place, witness: str) -> None:
    def rights(name: str) -> set[str]:
        return queues.attributes(name).keys() & {"Policy", "CopyTo"}

    queues.create("reader")
    queues.create("q", CopyTo="reader")
    queues.call("add_permission", "q", Label="partner", AWSAccountIds=["1" * 12], Actions=["ReceiveMessage"])
    when = ("--backup", place.backup("create")["backup"])
    if witness == "backup after --at":
        time.sleep(0.3 + SHARDS_APART_MS_MAX / 1000)  # The backup's snapshot must be older than that time.
        when = ("--at", datetime.now(UTC).isoformat())
        time.sleep(0.3)
    queues.call("remove_permission", "q", Label="partner")
    queues.call("set_queue_attributes", "q", Attributes={"CopyTo": ""})
    if witness != "cluster":
        place.backup("create")
        queues.call("delete_queue", "q")
    if witness == "pruned backup":
        for _ in range(2):
            place.backup("create")
        for number in 2, 3:
            (place.path / manifest_name(number)).unlink()
    for more in ("--dry-run",), ():
        assert place.restore(*when, "--suffix=2", *more)["restricted"] == {"q2": ["CopyTo", "Policy"]}
    assert place.restore(*when, "--suffix=3", "--without", "protection")["restricted"] == {}
    assert (rights("q2"), rights("q3")) == (set(), {"Policy", "CopyTo"})


def test_a_restore_links_no_queue_to_one_that_has_left_its_regions(queues: Queues, place: Place) -> None:
    queues.create("mail", AllowedRegions="near,far")
    queues.create("q", AllowedRegions="near,far", CopyTo="mail")
    place.backup("create", "--place-region", "any")
    for name in "q", "mail":
        queues.call("delete_queue", name)
    queues.create("mail")
    assert "add --without regions" in place.restore("--queue", "q", status=1)
    assert place.restore("--queue", "q", "--without", "regions")["queues"] == {"q": 0}


def test_a_damaged_later_backup_is_skipped_only_with_consent(queues: Queues, place: Place) -> None:
    queues.create("q", "x")
    for _ in range(2):
        place.backup("create")
    (place.path / manifest_name(2)).write_bytes(b"damaged")
    for what in ("--only-keys",), ("--as", "old"):
        assert "consent with --skip-damaged" in place.restore("--backup", 1, *what, status=1)
    assert queues.names() == ["q"]
    done = place.restore("--backup", 1, "--as", "old", "--skip-damaged", status=3)
    assert (done["queues"], "00000002 is damaged" in done["warnings"][0]) == ({"old": 1}, True)


def test_a_queue_knows_its_former_ids_after_restores_but_its_copy_does_not(
    cluster: LocalCluster, queues: Queues, place: Place
) -> None:
    queues.create("q", "x")
    ids = []
    for _ in range(2):
        place.backup("create")
        ids.append(read_catalog(cluster.admin).queues[0].queue_id)
        queues.call("delete_queue", "q")
        place.restore("--queue", "q")
    place.restore("--as", "q-copy")
    assert [one.former_ids for one in read_catalog(cluster.admin).queues] == [tuple(ids), ()]


def test_revocations_outlast_restores_unless_they_are_named(cluster: LocalCluster, place: Place) -> None:
    admin, data = cluster.admin, ("--data", cluster.data_dir)
    key = shadowq("keys", "create", "contractor", "--allow", "*:*", *data)["AccessKeyId"]
    admin.add_operator("ann", {"role": "look", "token_sha256": "0" * 64})
    place.backup("create")
    admin.revoke_access_key(key)
    admin.remove_operator("ann")
    done = place.restore("--only-keys")
    assert (done["access_records"], done["revoked"]) == (0, [key, "ann"])
    admin.add_operator("ann", {"role": "look", "token_sha256": "1" * 64})
    for more in ("--dry-run",), ():
        assert place.restore("--only-keys", "--revive", key, *more)["access_records"] == 1
    place.backup("create")
    place.backup("create")
    assert place.repository.manifest(3).access.credentials().keys() == {f"keys/{key}", "operators/ann"}
    admin.revoke_access_key(key)
    admin.remove_operator("ann")


def test_small_queues_share_requests_and_unchanged_ones_need_no_others(queues, place, monkeypatch):
    names, requests, send = [f"q{number}" for number in range(8)], [], AdminClient._open

    def counted(admin, url, request):
        requests.append((request.path.partition("?")[0], "brief" in request.query, request.query.get("shard")))
        return send(admin, url, request)

    def backup():
        requests.clear()
        assert not place.backup("create")["warnings"]
        return Counter(path for path, _, _ in requests)

    for name in names:
        queues.create(name, name)
    backup()
    monkeypatch.setattr(AdminClient, "_open", counted)
    until(lambda: backup().keys().isdisjoint([routes.BACKUP_MARK.path, routes.BACKUP_COPY.path]))
    assert sum(path == routes.BACKUP_MARKS.path for path, _, _ in requests) == 2, "one for each round"
    large = "x" * (BRIEF_BYTES_MAX + 1)
    queues.send("q0", large)
    queues.send("q1", "small")
    backup()
    unlimited = {shard for path, is_brief, shard in requests if path == routes.BACKUP_COPY.path and not is_brief}
    assert len(unlimited) == 1
    place.restore("--suffix=-2")
    expected = [["q0", large], ["q1", "small"], *([name] for name in names[2:])]
    assert [queues.bodies(f"{name}-2") for name in names] == expected


def test_a_sealed_queue_can_be_copied(cluster: LocalCluster, queues: Queues) -> None:
    """Without etcd, a deletion seals the queue and gets no further."""
    queues.create("q", "x")
    (queue,), url = read_catalog(cluster.admin).queues, queues.sqs.get_queue_url(QueueName="q")["QueueUrl"]

    def is_sealed() -> bool:
        try:
            queues.sqs.get_queue_attributes(QueueUrl=url, AttributeNames=["All"])
        except queues.sqs.exceptions.QueueDoesNotExist:
            return True
        return False

    def marked() -> Mark | None:
        with suppress(ClusterError):
            return decode(cluster.admin.call(routes.BACKUP_MARK({"shard": queue.home})), Mark)
        return None

    with ThreadPoolExecutor() as pool:
        cluster.freeze("etcd")
        try:
            pool.submit(queues.sqs.delete_queue, QueueUrl=url)
            until(is_sealed)
            mark = until(marked)
        finally:
            cluster.resume("etcd")
    until(lambda: not queues.names())
    assert (mark.deleted, mark.messages, len(mark.nodes)) == (False, 1, 1)


def test_a_source_of_copies_is_not_restored_before_its_subscribers(queues: Queues, place: Place) -> None:
    queues.create("mail")
    queues.create("orders", CopyTo="mail")
    place.backup("create")
    for name in "orders", "mail":
        queues.call("delete_queue", name)
    assert "would drop its copies for mail" in place.restore("--queue", "orders", status=1)
    for name in "mail", "orders":
        place.restore("--queue", name)


def test_an_import_keeps_delays_and_trace_headers(cluster: LocalCluster, queues: Queues, tmp_path: Path) -> None:
    queues.create("q")
    line = {"queue": "q", "number": 1, "attributes": {}, "group": None, "deduplication_id": None, "on_its_way_to": None}
    later, task = time_text(time.time() + 600), {"shadowq.delay-seconds": {"type": "Number", "value": "86400"}}
    lines = [
        {"id": "1", "body": "later", "state": "delayed", "until": later},
        {"id": "2", "body": "task", "state": "delayed", "until": later, "attributes": task},
        {"id": "3", "body": "due", "state": "waiting", "attributes": task, "trace_header": "Root=1-2-3"},
    ]
    (tmp_path / "lines").write_text("\n".join(json.dumps(line | one) for one in lines))
    assert import_files(cluster.admin, [tmp_path / "lines"]) == (3, 0)
    found = queues.call("receive_message", "q", MaxNumberOfMessages=10, AttributeNames=["AWSTraceHeader"])["Messages"]
    assert [(one["Body"], one["Attributes"]) for one in found] == [("due", {"AWSTraceHeader": "Root=1-2-3"})]
    assert queues.attributes("q")["ApproximateNumberOfMessagesDelayed"] == "2"


@pytest.mark.long
def test_times_of_tasks_that_have_come_since_the_backup_count(queues: Queues, place: Place) -> None:
    queues.create("dead")
    queues.create("jobs", RedrivePolicy=json.dumps({"deadLetterTargetArn": f"{ARN}dead", "maxReceiveCount": 1}))
    soon = {"DataType": "Number", "StringValue": str(int(time.time()) + 15)}
    for option in ("expires-at", "delay-until"):
        queues.call("send_message", "jobs", MessageBody=option, MessageAttributes={f"shadowq.{option}": soon})
    assert place.backup("create")["queues"] == {"dead": 0, "jobs": 2}
    until(lambda: queues.bodies("dead"))
    place.restore("--suffix=-2")
    assert queues.bodies("jobs-2") == ["delay-until"]
    assert (until(lambda: queues.bodies("dead-2")), queues.bodies("dead")) == (["expires-at"], [])


def test_a_restored_task_keeps_what_its_send_has_promised(queues: Queues, place: Place) -> None:
    def send(queue: str, body: str, **options: str) -> str:
        named = {f"shadowq.{name.replace('_', '-')}": text for name, text in options.items()}
        typed = {name: {"DataType": "String", "StringValue": text} for name, text in named.items()}
        return str(queues.call("send_message", queue, MessageBody=body, MessageAttributes=typed)["MessageId"])

    def status(queue: str, task: str) -> Any:
        found = queues.call("get_queue_attributes", queue, AttributeNames=[f"Status.{task}"])
        return json.loads(found["Attributes"][f"Status.{task}"])

    queues.create("q", StatusRetentionSeconds="600")
    queues.create("events")
    queues.create("q.fifo", FifoQueue="true", ContentBasedDeduplication="true")
    for body in "abc":
        queues.call("send_message", "q.fifo", MessageBody=body, MessageGroupId="g")
    done = send("q", "done", name="done")
    queues.call("delete_message", "q", ReceiptHandle=queues.receive("q")[0]["ReceiptHandle"])
    charge = send("q", "charge", unique_key="17", reply_to="events")
    send("q", "ship", after=charge)
    send("q", "urgent", priority="5")
    reminder = send("q", "reminder", name="reminder", delay_seconds="86400")
    send("q", "offer", name="offer", after=reminder, expires_at=str(deadline_s := int(time.time()) + 10))
    harmful = send("q", "harmful")
    shadowq("messages", "delete", "q", "--id", harmful, "--yes", *place.cluster)
    place.backup("create")
    restored = place.restore("--suffix=-2")["queues"]
    assert (restored["q-2.fifo"], restored["events-2"]) == (3, 0)
    again = send("q-2", "again", unique_key="17")
    time.sleep(max(0, deadline_s + 1 - time.time()))
    ready = {one["Body"]: one["ReceiptHandle"] for one in queues.receive("q-2")}
    queues.call("delete_message", "q-2", ReceiptHandle=ready["charge"])
    fifo = queues.call("receive_message", "q-2.fifo", MaxNumberOfMessages=10, AttributeNames=["All"])["Messages"]
    kept = {
        Property.GROUP: {one["Attributes"]["MessageGroupId"] for one in fifo} == {"g"},
        Property.PRIORITY: next(iter(ready)) == "urgent",
        Property.CANCELLATION: status("q-2", harmful)["state"] == "cancelled" and "harmful" not in ready,
        Property.ORDER: [one["Body"] for one in fifo] == list("abc"),
        Property.DEPENDENCIES: "ship" not in ready and queues.bodies("q-2") == ["ship"],
        Property.DUE_TIME: status("q-2", reminder) == status("q", reminder) and "reminder" not in ready,
        Property.DEADLINE: status("q-2", "offer").get("reason") == "deadline",
        Property.UNIQUE_KEY: again == charge,
        Property.NAME: status("q-2", "reminder").get("messageId") == reminder,
        Property.COMPLETION_EVENT: charge in until(lambda: queues.bodies("events") + queues.bodies("events-2"))[0],
        Property.OUTCOME: status("q-2", done) == status("q", done),
    }
    assert kept == {one: holds(Move.RESTORE, one) for one in Property if one not in guarded(Move.RESTORE)}


def test_a_point_in_time_has_the_messages_and_attributes_of_then(queues: Queues, place: Place) -> None:
    queues.create("q", "first")
    queues.create("shop-celery-results", "result", HistorySeconds="0")
    place.backup("create")
    queues.send("q", "second")
    time.sleep(0.3 + SHARDS_APART_MS_MAX / 1000)  # after a checkpoint, the backup has a snapshot and not the whole log
    then = datetime.now(UTC).isoformat()
    time.sleep(0.3)
    queues.call("purge_queue", "q")
    queues.call("set_queue_attributes", "q", Attributes={"VisibilityTimeout": "7"})
    queues.call("set_queue_attributes", "shop-celery-results", Attributes={"VisibilityTimeout": "7"})
    queues.create("younger")
    assert "run shadowq backup create first" in place.restore("--at", then, status=1)
    place.backup("create")
    assert place.backup("prune", "--keep-last", 1)["removed"] == [1]
    restored = place.restore("--at", then, "--suffix=-then", status=3)
    assert restored["queues"] == {"q-then": 2, "shop-celery-results-then": 1}
    assert queues.bodies("shop-celery-results-then") == ["result"]
    assert (queues.bodies("q-then"), queues.bodies("q")) == (["first", "second"], [])
    assert queues.attributes("q-then")["VisibilityTimeout"] == "30"


def test_an_idle_queue_without_history_does_not_stop_a_restore_to_a_time(queues: Queues, place: Place) -> None:
    queues.create("q", "first", HistorySeconds="0")
    time.sleep(0.3 + SHARDS_APART_MS_MAX / 1000)  # The snapshot must be older than the time.
    then = datetime.now(UTC).isoformat()
    place.backup("create")
    assert place.restore("--at", then, "--as", "old")["queues"] == {"old": 1}


@pytest.mark.parametrize("early", ["jobs", "dead"])
def test_a_dead_letter_that_moves_between_the_copies_of_its_two_queues_is_there_once(
    cluster: LocalCluster, queues: Queues, place: Place, monkeypatch: pytest.MonkeyPatch, early: str
) -> None:
    queues.prepare_dead_letter()
    early_id = cluster.admin.get("/admin/status", {"queue": early})["queues"][0]["id"]
    catch_up, moved = ShardCopier.catch_up, []

    def in_turn(copier: ShardCopier) -> None:
        is_last_round, is_early = copier.copy is not None, copier.shard.startswith(early_id)
        until(lambda: moved or is_early or not is_last_round)
        catch_up(copier)
        if is_last_round and is_early:
            queues.receive("jobs")
            moved.append(until(lambda: held(cluster, "jobs") == 0))

    monkeypatch.setattr(ShardCopier, "catch_up_briefly", lambda *_: False)  # so each asks for its mark in its turn
    monkeypatch.setattr(ShardCopier, "catch_up", in_turn)
    assert place.backup("create")["messages"] == {"jobs": 2, "dead": 0}[early], "the copies alone are wrong"
    place.restore("--suffix=-2")
    assert queues.bodies("jobs-2") == []
    until(lambda: held(cluster, "jobs-2") == 0)
    assert (queues.bodies("dead-2"), queues.bodies("dead")) == (["poison"], ["poison"])


def end_before(place: Place, *kinds: type) -> None:
    """Makes the second backup one whose logs end just before these commands. The first has earlier snapshots."""
    repository = place.repository
    manifest = repository.manifest(2)
    for shard, copy in manifest.shards.items():
        for item in reversed([item for piece in copy.log for item in repository.entries(piece)]):
            if any(isinstance(operation.command, kinds) for operation in decode_entry(item.data).operations):
                manifest.shards[shard] = replace(copy, cut_seq=item.seq - 1)
    with writing(repository) as writer:
        writer.commit(manifest)


def test_a_dead_letter_in_an_outbox_is_there_once_after_an_interrupted_restore(
    cluster: LocalCluster, queues: Queues, place: Place, monkeypatch: pytest.MonkeyPatch
) -> None:
    def interrupt(path: str, body: bytes) -> None:
        if path == routes.RESTORE_PUBLISH.path and b"jobs-2" not in body:
            until(lambda: "jobs-2" in queues.names())
            raise KeyboardInterrupt

    queues.prepare_dead_letter()
    queues.attributes("dead")  # its first use
    place.backup("create")
    queues.receive("jobs")
    until(lambda: held(cluster, "jobs") == 0)
    place.backup("create")
    end_before(place, Settle)
    with monkeypatch.context() as patch:
        before_posts(patch, interrupt)
        assert "rerun the command" in place.restore("--suffix=-2", status=1)
    assert (queues.names(), queues.bodies("jobs-2"), held(cluster, "jobs-2")) == (["dead", "jobs", "jobs-2"], [], 1)
    done = place.restore("--suffix=-2")
    assert (done["queues"], done["restored_before"]) == ({"dead-2": 1}, ["jobs-2"])
    until(lambda: held(cluster, "jobs-2") == 0)
    assert queues.bodies("dead-2") == ["poison"]
    until(lambda: cluster.client("node-far").get("/healthz")["shards"] == 4)

    end_before(place, Settle, Accept)
    place.restore("--queue", "jobs", "--as", "alone")
    assert until(lambda: queues.bodies("alone")) == ["poison"]
    assert "RedrivePolicy" not in queues.attributes("alone")
    assert queues.bodies("dead") == ["poison"]


def test_tasks_are_restored_and_copies_go_only_to_subscribers_that_are_restored_too(
    cluster: LocalCluster, queues: Queues, place: Place
) -> None:
    queues.create("live")
    queues.create("our-audit", MaxInFlight="1")
    queues.create("our-orders", CopyTo="live,our-audit", KeepOriginals="false")
    queues.attributes("our-orders")  # its first use
    place.backup("create")
    queues.send("our-orders", "before")
    until(lambda: held(cluster, "our-audit") == 1 and held(cluster, "our-orders") == 0)
    place.backup("create")
    end_before(place, Settle)
    assert place.restore("--queue", "our-*", "--suffix=2", "--anywhere")["queues"] == {
        "our-audit2": 1,
        "our-orders2": 1,  # It is stored once for both subscribers.
    }
    queues.send("our-orders2", "after")
    until(lambda: held(cluster, "our-audit2") == 2 and held(cluster, "our-orders2") == 0)
    assert (queues.bodies("our-audit2"), held(cluster, "our-audit"), held(cluster, "live")) == (["before"], 1, 1)
    assert place.restore("--queue", "our-orders", "--as", "alone")["queues"] == {"alone": 0}, "its copy is dropped"


def test_damage_a_wrong_key_and_a_wrong_version_change_nothing(
    cluster: LocalCluster, queues: Queues, place: Place
) -> None:
    queues.create("a", "x")
    queues.create("b", "y")
    place.backup("create")
    etcd = cluster.admin.get_bytes("/admin/backup/catalog").partition(b"version")[2]
    for path, stored in place.files().items():
        path.write_bytes(stored[:-3] + bytes([stored[-3] ^ 1]) + stored[-2:])
        assert f"{path} is damaged" in place.restore("--suffix=-2", status=1)
        assert f"{path} is damaged" in place.backup("check", status=1)
        path.write_bytes(stored)
    manifest = place.repository.manifest(1)
    (place.path / chunk_name(min(manifest.chunks()))).unlink()
    assert "is missing, so nothing is restored" in place.restore("--suffix=-2", status=1)
    place.backup("create")
    place.restore("--suffix=-2", "--dry-run")

    with writing(place.repository) as writer:
        writer.commit(replace(manifest, number=3, version=99, release="9.0"))
    files = place.files()
    commands = (place.restore, partial(place.backup, "create"), partial(place.backup, "prune", "--keep-last", 1))
    assert all("use release 9.0" in command(status=1) for command in commands)
    place.key_file.write_text("k" * 32)
    assert all("another key: correct --key-file" in command(status=1) for command in commands)
    assert place.files() == files
    assert cluster.admin.get_bytes("/admin/backup/catalog").partition(b"version")[2] == etcd


def test_a_full_target_is_left_as_it_was(queues: Queues, place: Place) -> None:
    queues.create("a", "x")
    with small_disks(place.path):
        place.backup("create")
        files, space = place.files(), os.statvfs(place.path)
        with (place.path / "other").open("wb") as other:
            os.posix_fallocate(other.fileno(), 0, space.f_bavail * space.f_frsize - 65536)
        queues.send("a", "fits")
        queues.create("b", secrets.token_hex(100_000))
        assert "(No space left on device): free space" in place.backup("create", status=1)
        (place.path / "other").unlink()
        assert place.files() == files


def test_a_bucket_and_one_that_refuses(queues: Queues, place: Place) -> None:
    queues.create("q", "first")
    with s3_server() as s3:
        place.in_bucket("s3://saved/live", s3.meta.endpoint_url)
        assert "create the bucket" in place.backup("create", status=1)
        s3.create_bucket(Bucket="saved")
        place.backup("create")
        queues.send("q", "second")
        objects = s3.list_objects_v2(Bucket="saved")["Contents"]
        deny = {"Effect": "Deny", "Principal": "*", "Action": "s3:PutObject"}
        policy = {"Version": "2012-10-17", "Statement": [deny | {"Resource": "arn:aws:s3:::saved/live/backups/*"}]}
        s3.put_bucket_policy(Bucket="saved", Policy=json.dumps(policy))
        assert "check that the credentials may" in place.backup("create", status=1)
        assert s3.list_objects_v2(Bucket="saved")["Contents"] == objects
        s3.delete_bucket_policy(Bucket="saved")
        place.backup("create")
        assert [one["messages"] for one in place.backup("list")] == [1, 2]
        place.backup("prune", "--keep-last", 1)
        assert place.backup("check")["intact"] == [2]
        place.restore("--as", "copy")
    assert queues.bodies("copy") == ["first", "second"]


@pytest.mark.long
def test_a_long_log_gives_way_to_a_snapshot_and_times_before_it_stay_in_reach(
    queues: Queues, place: Place, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(shard_copier, "LOG_BYTES_MIN", 0)
    queues.create("q")
    too_early = datetime.now(UTC).isoformat()
    queues.fill("q", 1_100)
    place.backup("create")
    time.sleep(SHARDS_APART_MS_MAX / 1000 + 0.5)
    then = datetime.now(UTC).isoformat()
    time.sleep(0.5)
    queues.fill("q", 1_500)
    place.backup("create")
    assert place.backup("create")["written_bytes"] < 2_000
    snapshots = [len(copy.snapshots) for one in (1, 2, 3) for copy in place.repository.manifest(one).shards.values()]
    assert snapshots == [1, 2, 1]
    assert "choose a backup with --backup" in place.restore("--at", too_early, "--as", "then", status=1)
    assert place.restore("--at", then, "--as", "then")["queues"] == {"then": 1_100}
    place.backup("prune", "--keep-last", 1)
    assert place.restore("--as", "now")["queues"] == {"now": 2_600}


@pytest.mark.long
def test_processes_die_during_restores_and_backups(
    cluster: LocalCluster, queues: Queues, place: Place, monkeypatch: pytest.MonkeyPatch
) -> None:
    def kill_at_second_step(name: str, steps: list[str], path: str, _: bytes) -> None:
        steps.append(path)
        if path == routes.RESTORE_LOAD.path and steps.count(path) == 2:
            cluster.kill(name)

    queues.create("q")
    queues.fill("q", 1_100)
    place.backup("create")
    with monkeypatch.context() as patch:
        before_posts(patch, partial(kill_at_second_step, "node-far", []))
        assert "node-far does not answer" in place.restore("--as", "copy", status=1)
    unfinished, stale = place.backup("create", status=3)["warnings"]
    assert "queue copy is left out" in unfinished
    assert "queue q is only saved as of" in stale
    assert "--anywhere" in place.restore("--as", "copy", status=1)
    cluster.restart("node-far")
    assert shadowq("restore", "--abort", *place.cluster) == {"aborted": ["copy"]}
    until(lambda: [cluster.client(node).get("/healthz")["shards"] for node in ("node-near", "node-far")] == [1, 1])
    with monkeypatch.context() as patch:
        before_posts(patch, partial(kill_at_second_step, "manager-near", []))
        assert place.restore("--as", "copy", status=3)["queues"] == {"copy": 1_100}
    cluster.restart("manager-near")
    assert queues.attributes("copy")["ApproximateNumberOfMessages"] == "1100"
