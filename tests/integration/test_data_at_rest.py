"""Damage, scrubbing and encryption as an operator meets them, with real processes."""

from __future__ import annotations

import json
import os
import re
import subprocess
import time
from pathlib import Path
from typing import Any
from urllib.request import urlopen

import pytest

from shadowq_tools import cli
from shadowq_tools.drills.workload import make_client
from shadowq_tools.local_cluster.cluster import LocalCluster
from shadowq_tools.local_cluster.commands import Commands
from tests.backups import Place
from tests.histories import Operator, consume, moment
from tests.integration.tasks.client import Queue
from tests.simulation.cluster.bit_rot import flip
from tests.waiting import wait_for

pytestmark = pytest.mark.slow

WAIT_S = 120
NODES = ["node-a", "node-b"]
OLD, NEW = "old-" * 8, "new-" * 8


class Site(Commands):
    """``settings``: further arguments, by the kind of process."""

    def __init__(self, path: Path, capsys: pytest.CaptureFixture[str], regions: str = "ab") -> None:
        super().__init__()
        self.settings: dict[str, list[str]] = {}
        self.cluster = LocalCluster(path / "data", regions=list(regions), port=0, commands=self)
        self._capsys = capsys

    def command(self, state: Any, member: Any, data_dir: Path) -> list[str]:
        return [*super().command(state, member, data_dir), *self.settings.get(member.kind, ())]

    def run(self, *words: object) -> tuple[int, str]:
        self._capsys.readouterr()
        status = cli.main([*map(str, words), "--data", str(self.cluster.data_dir)])
        printed, problems = self._capsys.readouterr()
        print(problems)  # for the report of a failure
        return status, printed

    def restart(self, *names: str) -> None:
        for name in names:
            self.cluster.restart(name)

    def metrics(self, node: str) -> dict[str, float]:
        with urlopen(f"http://127.0.0.1:{self.cluster.member(node).ports['link']}/metrics") as page:
            found = re.findall(r"^shadowq_node_(\w+) (.+)", page.read().decode(), re.MULTILINE)
        return {name: float(value) for name, value in found}

    def places(self, name: str, text: str) -> list[tuple[Path, int]]:
        files = (path for path in (self.cluster.data_dir / name).rglob("*") if path.is_file())
        return [(path, at) for path in files if (at := path.read_bytes().find(text.encode())) >= 0]


def receive_all(sqs: Any, url: str) -> list[str]:
    bodies = []
    while messages := sqs.receive_message(
        QueueUrl=url, MaxNumberOfMessages=10, WaitTimeSeconds=3, VisibilityTimeout=2
    ).get("Messages"):
        for one in messages:
            bodies.append(one["Body"].rstrip("."))
            sqs.delete_message(QueueUrl=url, ReceiptHandle=one["ReceiptHandle"])
    return bodies


def test_a_scrub_repairs_and_names_what_is_lost(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    site = Site(tmp_path, capsys)
    with site.cluster as cluster:
        sqs = make_client(cluster.endpoints["a"])
        fifo = {"FifoQueue": "true", "ContentBasedDeduplication": "true", "ShadowFactor": "1"}
        url, bodies = (
            sqs.create_queue(QueueName="q.fifo", Attributes=fifo)["QueueUrl"],
            [f"body-{n:02}" for n in range(5)],
        )
        sent = [sqs.send_message(QueueUrl=url, MessageBody=one.ljust(1_000, "."), MessageGroupId="g") for one in bodies]
        site.restart(*NODES)  # they make a checkpoint, and forget the bodies
        for node, number in ("node-a", 0), ("node-b", 1), ("node-a", 2), ("node-b", 2):
            flip(*site.places(node, bodies[number])[0])
        began_s = time.time()
        assert site.run("scrub")[0] == 3
        wait_for(lambda: sent[2]["MessageId"] in site.run("doctor")[1], WAIT_S)
        wait_for(lambda: not any(site.metrics(node)["damaged_records"] for node in NODES), WAIT_S)
        for node in json.loads(site.run("scrub", "--status", "--json")[1])["nodes"]:
            found = site.metrics(node["node"])
            assert found["repairs_total"] == node["repaired"] > 0
            assert (found["unrepairable_messages"], found["scrub_overdue"]) == (1, 0)
            assert 0 < found["scrub_age_seconds"] <= time.time() - began_s
        assert receive_all(sqs, url) == bodies[:2]
        assert "damaged on every replica" in site.run("messages", "export", "q.fifo")[1]
        assert site.run("messages", "delete", "q.fifo", "--id", sent[2]["MessageId"])[0] == 0
        assert receive_all(sqs, url) == bodies[3:]
        wait_for(lambda: site.run("scrub")[0] == 0, WAIT_S)


def test_after_a_crash_an_overwritten_message_is_lost_alone(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    site, bodies = Site(tmp_path, capsys, "a"), [f"body-{n}" for n in range(3)]
    with site.cluster as cluster:
        sqs = make_client(cluster.endpoints["a"])
        url = sqs.create_queue(QueueName="q")["QueueUrl"]
        sent = [sqs.send_message(QueueUrl=url, MessageBody=one.ljust(1_000, ".")) for one in bodies]
        sqs.send_message(QueueUrl=url, MessageBody="tiny-body")  # a checkpoint copies it into the database
        wait_for(lambda: any("store.db" in path.name for path, _ in site.places("node-a", "tiny-body")), WAIT_S)
        sqs.send_message(QueueUrl=url, MessageBody="last")  # it waits for the end of that write
        cluster.kill("node-a")
        ((path, at),) = site.places("node-a", bodies[1])
        for offset in range(50):
            flip(path, at + offset)
        site.restart("node-a")
        assert site.run("scrub")[0] == 3
        wait_for(lambda: sent[1]["MessageId"] in site.run("doctor")[1], WAIT_S)
        assert set(receive_all(sqs, url)) == {bodies[0], bodies[2], "tiny-body", "last"}


def test_history_that_is_dropped_for_damage_is_reported(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    site = Site(tmp_path, capsys, "a")
    with site.cluster as cluster:
        sqs, you = make_client(cluster.endpoints["a"]), Operator(cluster)
        place = Place(tmp_path, "--data", cluster.data_dir)
        queue, copy, since = Queue(sqs), Queue(sqs), moment()
        queue.send("old-body".ljust(1_000, "."))
        consume(queue, 1)
        queue.send("waits")
        site.restart("node-a")
        for path, at in site.places("node-a", "old-body"):
            for offset in range(50):
                flip(path, at + offset)
        site.run("scrub")
        wait_for(lambda: you.result("history", queue.name)["horizon_ms"], WAIT_S)
        assert site.metrics("node-a")["damaged_histories"] == 1
        for words in ["doctor"], ["scrub", "--status"]:
            assert f"has dropped the history of {queue.name}" in site.run(*words)[1]
        for words in ["undo", queue.name], ["replay", queue.name, "--into", copy.name], ["trace", "old-body"]:
            assert f"the history of {queue.name} begins at" in you.fails(*words, "--since", since)
        place.backup("create")
        assert "no backup has the log" in place.restore("--queue", queue.name, "--as", "old", "--at", since, status=1)
        assert [one["Body"] for one in consume(queue, 1)] == ["waits"]


def test_a_new_cluster_encrypts_its_first_message(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    site, key = Site(tmp_path, capsys, "a"), tmp_path / "key"
    key.write_text(NEW)
    site.settings = {"node": [f"--encryption-key-file={key}"]}
    with site.cluster as cluster:
        sqs = make_client(cluster.endpoints["a"])
        sqs.send_message(QueueUrl=sqs.create_queue(QueueName="q")["QueueUrl"], MessageBody="SECRET")
        assert not site.places("node-a", "SECRET")
        assert any((cluster.data_dir / "node-a").glob("segment-*")), "the first format cannot change its key"


def test_a_running_cluster_gets_a_key_and_then_another(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    site, key = Site(tmp_path, capsys), tmp_path / "key"
    with site.cluster as cluster:
        sqs = make_client(cluster.endpoints["a"])
        schedule = {"Schedule.s": json.dumps({"cron": "0 0 1 1 *", "body": "SECRET-first"})}
        url = sqs.create_queue(QueueName="q", Attributes=schedule)["QueueUrl"]
        sqs.send_message(QueueUrl=url, MessageBody="SECRET")
        created = json.loads(site.run("keys", "create", "shop", "--full-access", "--json")[1])
        sqs = make_client(cluster.endpoints["a"], key=(created["AccessKeyId"], created["SecretAccessKey"]))
        assert "Messages are not encrypted on node-a" in site.run("doctor")[1]
        site.settings = {
            "node": [f"--encryption-key-file={key}"],
            "manager": ["--require-auth", f"--key-encryption-file={key}"],
        }
        for keys, restarted in ([OLD], NODES), ([NEW, OLD], []):
            key.write_text("\n".join(keys))
            site.restart(*restarted, "manager-a", "manager-b")
            assert site.run("encryption")[0] == 3
            wait_for(lambda: site.run("encryption", "--rewrite")[0] == 0, WAIT_S)
        schedule = {"Schedule.s": schedule["Schedule.s"].replace("first", "second")}
        sqs.set_queue_attributes(QueueUrl=url, Attributes=schedule)
        cluster.kill("node-a", "manager-a")
        assert not site.places("node-a", "SECRET") + site.places("", "SECRET-second")
        key.write_text(OLD)
        for name in "node-a", "manager-a":
            command = site.command(cluster.state, cluster.member(name), cluster.data_dir)
            ended = subprocess.run(command, capture_output=True, text=True, check=False, timeout=WAIT_S)
            assert ended.returncode == 1
            assert "no data was changed" in ended.stderr.splitlines()[-1]
        assert "the key file is not in use" in site.run("encryption")[1]
        cluster.freeze("etcd")
        cluster.launch("manager-a")
        log = cluster.log_path("manager-a")
        start = len(log.read_text())
        wait_for(lambda: "etcd has not answered yet" in log.read_text()[start:], WAIT_S)
        cluster.resume("etcd")
        wait_for(lambda: cluster.exit_status("manager-a") == 1, WAIT_S)
        assert "no data was changed" in log.read_text().splitlines()[-1]
        key.write_text(NEW)
        site.restart("node-a", "manager-a")
        assert "SECRET-second" in str(sqs.get_queue_attributes(QueueUrl=url, AttributeNames=["Schedule.s"]))
        assert receive_all(sqs, url) == ["SECRET"]


def test_short_and_missing_files_need_no_operator(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """In the end, the two rebuilt stores are the quorum."""
    site = Site(tmp_path, capsys, "abc")
    with site.cluster as cluster:
        sqs = make_client(cluster.endpoints["a"])
        url = sqs.create_queue(QueueName="q", Attributes={"ShadowFactor": "2"})["QueueUrl"]
        for node, pattern, kept in ("node-a", "segment-*", "is kept"), ("node-b", "store.db", "is empty"):
            sqs.send_message(QueueUrl=url, MessageBody=node)
            assert site.run("status", "--wait-s", WAIT_S)[0] == 0  # The quorum may not have included this node.
            cluster.kill(node)
            path = max((cluster.data_dir / node).glob(pattern))
            path.unlink() if pattern == "store.db" else os.truncate(path, 8_192)
            site.restart(node)
            assert kept in cluster.client(node).get("/healthz")["store_replaced"]
            assert site.run("status", "--wait-s", WAIT_S)[0] == 0
        cluster.kill("node-c")
        assert sorted(receive_all(sqs, url)) == NODES


def test_salvaged_messages_are_imported_once_and_in_order(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    site, file = Site(tmp_path, capsys), tmp_path / "salvaged.jsonl"
    attributes = {
        "raw": {"DataType": "Binary.x", "BinaryValue": b"\0\xff"},
        "n": {"DataType": "Number", "StringValue": "1"},
    }
    with site.cluster as cluster:
        sqs = make_client(cluster.endpoints["a"])
        fifo = {"FifoQueue": "true", "ContentBasedDeduplication": "true", "ShadowFactor": "1"}
        old, new = (sqs.create_queue(QueueName=name, Attributes=fifo)["QueueUrl"] for name in ("old.fifo", "new.fifo"))
        for body in "abcdef":
            sqs.send_message(QueueUrl=old, MessageBody=body, MessageGroupId="g", MessageAttributes=attributes)
        cluster.kill("node-a")
        status, lines = site.run("recover", "--salvage", cluster.data_dir / "node-a")
        assert status == 0
        site.restart("node-a")
        wait_for(lambda: site.run("status", "--wait-s", WAIT_S)[0] == 0, WAIT_S)  # the import waits for no quorum
        file.write_text(lines + "{")
        assert site.run("recover", "--import", file)[0] == 1
        file.write_text(lines.replace("old.fifo", "new.fifo") + lines.replace("old.fifo", "gone.fifo"), "utf-8-sig")
        for _ in range(2):
            assert site.run("recover", "--import", file, file) == (3, "messages sent: 6; not sent: 6\n")
        found = sqs.receive_message(QueueUrl=new, MaxNumberOfMessages=10, MessageAttributeNames=["All"])["Messages"]
        assert [(one["Body"], one["MessageAttributes"]) for one in found] == [(body, attributes) for body in "abcdef"]

        url = sqs.create_queue(QueueName="tasks", Attributes={"StatusRetentionSeconds": "600"})["QueueUrl"]
        tasks = [one | {"queue": "tasks", "attributes": {}} for one in map(json.loads, lines.splitlines())]
        for task, after in zip(tasks[1:], [*(one["id"] for one in tasks[:4]), "unknown"], strict=True):
            task["attributes"] = {"shadowq.after": {"type": "String", "value": after}}
        file.write_text("\n".join(map(json.dumps, reversed(tasks))))
        assert site.run("recover", "--import", file) == (3, "messages sent: 5; not sent: 1\n")
        assert receive_all(sqs, url) == [*"abcde"]
