"""Everything that concerns a whole queue covers all its shards, in a real cluster. Kills: tests/drills/."""

from __future__ import annotations

import json
import time
from collections.abc import Iterator
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from botocore.exceptions import ClientError

from shadowq_tools.backup.restore_plan import SHARDS_APART_MS_MAX
from shadowq_tools.cli import main
from shadowq_tools.local_cluster.cluster import LocalCluster
from tests.backups import Place, shadowq
from tests.integration.test_redrive import ARN, client
from tests.waiting import wait_for

pytestmark = pytest.mark.long
both_kinds = pytest.mark.parametrize("kind", ["", ".fifo"])
FAST = {"FifoQueue": "true", "DeduplicationScope": "messageGroup", "FifoThroughputLimit": "perMessageGroupId"}
BODIES = [f"{number:02}" for number in range(20)]


class Site:
    def __init__(self, cluster: LocalCluster) -> None:
        self.cluster = cluster
        self.near, self.far = client(cluster, "near"), client(cluster, "far")

    def run(self, *arguments: object, status: int = 0) -> Any:
        return shadowq(*arguments, "--data", self.cluster.data_dir, status=status)

    def create(self, name: str, shards: int = 2, **more: str) -> str:
        self.near.create_queue(
            QueueName=name, Attributes={"Shards": str(shards), **more} | (FAST if "." in name else {})
        )
        return name

    def url(self, name: str) -> str:
        return str(self.near.get_queue_url(QueueName=name)["QueueUrl"])

    def fill(self, name: str) -> list[str]:
        """A batch from each region. Returns the ids."""
        ids = []
        for sqs, bodies in ((self.near, BODIES[:10]), (self.far, BODIES[10:])):
            entries = [{"Id": body, "MessageBody": body} for body in bodies]
            if "." in name:
                entries = [
                    one | {"MessageGroupId": "g" + one["Id"][1], "MessageDeduplicationId": one["Id"]} for one in entries
                ]
            ids += [
                one["MessageId"]
                for one in sqs.send_message_batch(QueueUrl=self.url(name), Entries=entries)["Successful"]
            ]
        assert all(self.held(name))
        return ids

    def held(self, name: str) -> list[int]:
        return [row["messages"] for row in self.run("shards", name)["shards"]]

    def receive(self, name: str, **more: Any) -> list[Any]:
        return list(
            self.near.receive_message(QueueUrl=self.url(name), MaxNumberOfMessages=10, **more).get("Messages", [])
        )

    def drain(self, name: str) -> list[str]:
        """The bodies, sorted. Checks the order within groups."""
        bodies = []
        while messages := self.receive(name):
            entries = [{"Id": one["MessageId"], "ReceiptHandle": one["ReceiptHandle"]} for one in messages]
            assert not self.far.delete_message_batch(QueueUrl=self.url(name), Entries=entries).get("Failed")
            bodies += [one["Body"] for one in messages]
        assert "." not in name or sorted(bodies, key=lambda body: body[1]) == sorted(
            bodies, key=lambda body: body[::-1]
        )
        return sorted(bodies)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    with LocalCluster(tmp_path_factory.mktemp("shards"), regions=["near", "far"], port=0) as running:
        wait_for(running.is_upgraded, 60)
        yield running


@pytest.fixture
def site(cluster: LocalCluster) -> Iterator[Site]:
    made = Site(cluster)
    yield made
    for url in made.near.list_queues().get("QueueUrls", []):
        made.near.delete_queue(QueueUrl=url)


def test_the_command_sets_and_shows_shards(site: Site) -> None:
    name = site.create("set", 1)
    assert [row["region"] for row in site.run("shards", name, "--set", 2)["shards"]] == ["near", "far"]
    wait_for(lambda: site.far.send_message(QueueUrl=site.url(name), MessageBody="x") and site.held(name)[1], 30)
    assert [row["state"] for row in site.run("shards", name, "--set", 1)["shards"]] == ["open", "closed"]
    count = sum(site.held(name))
    assert site.drain(name) == ["x"] * count
    wait_for(lambda: site.run("shards", name)["shards"][1]["state"] == "idle", 30)
    assert "from 1 to 32" in site.run("shards", name, "--set", "many", status=1)
    assert "no queue" in site.run("shards", "absent", status=1)


@both_kinds
def test_counts_and_purge(site: Site, kind: str) -> None:
    name = site.create(f"counted{kind}")
    site.fill(name)
    found = site.far.get_queue_attributes(QueueUrl=site.url(name), AttributeNames=["All"])["Attributes"]
    assert (found["ApproximateNumberOfMessages"], found["Shards"]) == ("20", "2")
    site.far.purge_queue(QueueUrl=site.url(name))
    assert site.held(name) == [0, 0]


def test_deduplication_attempts_and_statuses_find_their_shards(site: Site) -> None:
    name = site.create("found.fifo", 3, StatusRetentionSeconds="600")
    ids, url = site.fill(name), site.url(name)
    assert site.fill(name) == ids
    for message_id in ids[10:]:
        site.far.delete_message(QueueUrl=url, ReceiptHandle=f"cancel:{message_id}")
    statuses = site.near.get_queue_attributes(QueueUrl=url, AttributeNames=[f"Status.{one}" for one in ids[10:]])
    assert [json.loads(text)["state"] for text in statuses["Attributes"].values()] == ["cancelled"] * 10
    for attempt in "abc":
        first = site.receive(name, ReceiveRequestAttemptId=attempt)
        assert site.far.receive_message(QueueUrl=url, ReceiveRequestAttemptId=attempt)["Messages"] == first


@both_kinds
def test_dead_letters_and_redrive(site: Site, kind: str) -> None:
    dead = site.create(f"dead{kind}", 3)
    name = site.create(
        f"jobs{kind}", RedrivePolicy=json.dumps({"deadLetterTargetArn": ARN + dead, "maxReceiveCount": 1})
    )
    site.fill(name)
    wait_for(lambda: not site.receive(name, VisibilityTimeout=0) and not any(site.held(name)), 30)
    assert sum(site.held(dead)) == 20
    site.near.start_message_move_task(SourceArn=ARN + dead)
    wait_for(lambda: site.far.list_message_move_tasks(SourceArn=ARN + dead)["Results"][0]["Status"] == "COMPLETED", 30)
    assert site.drain(name) == BODIES


def test_a_redrive_empties_every_shard_of_a_standard_queue(site: Site) -> None:
    """Dead letters arrive only in shard 0, but clients may send to a dead-letter queue, too."""
    dead = site.create("spread")
    name = site.create("source", RedrivePolicy=json.dumps({"deadLetterTargetArn": ARN + dead, "maxReceiveCount": 5}))
    site.fill(dead)
    site.near.start_message_move_task(SourceArn=ARN + dead, DestinationArn=ARN + name)
    wait_for(lambda: site.far.list_message_move_tasks(SourceArn=ARN + dead)["Results"][0]["Status"] == "COMPLETED", 30)
    assert site.drain(name) == BODIES


@both_kinds
def test_copies_arrive_once_and_a_schedule_runs_in_one_shard(site: Site, kind: str) -> None:
    copies = site.create(f"copies{kind}", 3)
    site.fill(site.create(f"topic{kind}", CopyTo=copies))
    wait_for(lambda: sum(site.held(copies)) == 20, 30)
    assert site.drain(copies) == BODIES
    timed = site.create(f"timed{kind}", 3, **{"Schedule.often": json.dumps({"cron": "* * * * * *", "body": "x"})})
    wait_for(lambda: max(site.held(timed)) >= 2, 30)
    assert site.held(timed).count(0) == 2


@both_kinds
def test_browsing_moving_and_the_log(site: Site, kind: str, capsys: pytest.CaptureFixture[str]) -> None:
    name, copied, moved = (site.create(one + kind) for one in ("browsed", "copied", "moved"))
    ids = site.fill(name)
    assert main(["log", name, "--json", "--data", str(site.cluster.data_dir)]) == 0
    sends = [one for one in map(json.loads, capsys.readouterr().out.splitlines()) if one["operation"] == "send"]
    assert sorted(message["id"] for one in sends for message in one["messages"]) == sorted(ids)
    far_id = next(one["messages"][0]["id"] for one in sends if one["shard"])
    shown = site.run("messages", "show", name, far_id)
    assert (shown["message"]["shard"], len(shown["history"])) == (1, 1)
    site.run("messages", "copy", name, "--to", copied, "--all")
    site.run("messages", "move", name, "--to", moved, "--all")
    wait_for(lambda: not any(site.held(name)), 30)
    assert site.drain(copied) == site.drain(moved) == BODIES


def test_status_metrics_and_promotion(site: Site, capsys: pytest.CaptureFixture[str]) -> None:
    name = site.create("seen")
    site.fill(name)
    main(["status", "--data", str(site.cluster.data_dir)])
    assert "seen/1" in capsys.readouterr().out
    series = b'shadowq_queue_messages{queue="seen",shard="1",state="ready"} 10'
    wait_for(lambda: series in site.cluster.client("manager-far").get_bytes("/metrics"), 30)
    assert [row["depth"] for row in site.cluster.admin.get("/admin/activity")["queues"]] == [20]
    assert site.run("why", name, "--shard", 1)["owner"] == "manager-far"
    assert site.run("promote", name, "--shard", 1, "--to", "near")["owner"] == "manager-near"
    assert site.drain(name) == BODIES


def test_backup_and_restore(site: Site, tmp_path: Path) -> None:
    place = Place(tmp_path, "--data", site.cluster.data_dir)
    for name in ("saved", "saved.fifo"):
        site.fill(site.create(name))
    place.backup("create")
    place.restore("--suffix", "2")
    site.fill("saved2.fifo")  # all are duplicates
    for name in ("saved2", "saved2.fifo"):
        rows = site.run("shards", name, "--set", 2)["shards"]
        assert sorted(row["region"] for row in rows) == ["far", "near"]
        assert site.drain(name) == BODIES


def test_a_point_in_time_before_one_shard_was_drained_and_another_was_added(site: Site, tmp_path: Path) -> None:
    place, name = Place(tmp_path, "--data", site.cluster.data_dir), site.create("then")
    site.fill(name)
    place.backup("create")
    time.sleep(2 * SHARDS_APART_MS_MAX / 1000)  # the logs' times must tell before from after
    then = datetime.now(UTC).isoformat()
    time.sleep(SHARDS_APART_MS_MAX / 1000)
    for count in (3, 1):
        site.run("shards", name, "--set", count)
    site.drain(name)
    wait_for(lambda: site.run("shards", name)["shards"][1]["state"] == "idle", 30)
    place.backup("create")
    place.restore("--at", then, "--suffix", "2")
    assert wait_for(lambda: None not in (held := site.held("then2")) and held, 30) == [10, 10, 0]
    assert site.drain("then2") == BODIES


def test_a_size_in_bytes_holds_in_a_restored_queue(site: Site, tmp_path: Path) -> None:
    place, name, body = Place(tmp_path, "--data", site.cluster.data_dir), site.create("heavy", 1), "é" * 300_000
    site.near.send_message(QueueUrl=site.url(name), MessageBody=body)
    assert site.run("shards", name, "--bytes", 1 << 20)["shards"][0]["bytes"] == 600_000
    place.backup("create")
    place.restore("--queue", name, "--suffix", "2")
    for full in (name, "heavy2"):
        with pytest.raises(ClientError, match="The queue is full"):
            site.near.send_message(QueueUrl=site.url(full), MessageBody=body)
    assert site.drain("heavy2") == [body]
    site.near.send_message(QueueUrl=site.url("heavy2"), MessageBody=body)


def test_a_full_queue_grows_then_refuses_or_evicts(site: Site) -> None:
    dead = site.create("evicted", 1)
    name = site.create("small", 1, RedrivePolicy=json.dumps({"deadLetterTargetArn": ARN + dead, "maxReceiveCount": 5}))
    site.run("shards", name, "--max", 2, "--size", 10)

    def is_taken(body: str) -> bool:
        try:
            return bool(site.near.send_message(QueueUrl=site.url(name), MessageBody=body))
        except ClientError as error:
            return "The queue is full" not in str(error) and pytest.fail(str(error))

    for body in BODIES:
        wait_for(partial(is_taken, body), 30)
    assert not is_taken("more")
    assert [limit["kind"] for limit in site.run("why", name)["limits"]] == ["queue-full"]
    site.run("shards", name, "--on-full", "dead-letter")
    assert is_taken("more")
    assert wait_for(lambda: site.drain(dead), 30) == BODIES[:1]
    assert site.drain(name) == [*BODIES[1:], "more"]
