"""``shadowq up`` and ``shadowq dev --data`` work without Linux's own calls and /proc, and sync as macOS needs."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import pytest

from shadow_nodes.storage.database.sqlite_files import connect
from shadow_nodes.storage.log.segments import SEGMENTS
from shadowq_tools.local_cluster.cluster import LocalCluster
from tests.unit.shadowq_dev.test_program import client, running

pytestmark = [pytest.mark.skipif(sys.platform != "linux", reason="it disguises Linux")]


@contextmanager
def started(command: str, data: Path) -> Iterator[str]:
    if command == "dev":
        with running(f"--data={data}") as (_, url):
            yield url
        return
    shadowq = [sys.executable, "-m", "distribution_manager"]
    try:
        subprocess.run([*shadowq, "up", "--detach", "--port=0", f"--data={data}"], check=True)
        subprocess.run([*shadowq, "status", f"--data={data}"], check=True)
        yield next(iter(LocalCluster.attach(data).endpoints.values()))
    finally:
        subprocess.run([*shadowq, "down", f"--data={data}"], check=True)


@pytest.mark.parametrize("command", ["dev", pytest.param("up", marks=pytest.mark.long)])
def test_a_message_outlives_a_restart(command: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    data, syncs = tmp_path / "data", tmp_path / "syncs"
    monkeypatch.setenv("PYTHONPATH", str(Path(__file__).with_name("like_macos")))
    monkeypatch.setenv("FULL_SYNCS", str(syncs))
    with started(command, data) as url, client(url) as sqs:
        queue = sqs.create_queue(QueueName="orders")["QueueUrl"]
        assert str(data) in syncs.read_text()
        syncs.write_text("")
        sqs.send_message(QueueUrl=queue, MessageBody="one book")
        if command == "up":  # in shadowq dev, SQLite syncs
            assert any(Path(line).match(SEGMENTS) for line in syncs.read_text().splitlines())
    with started(command, data) as url, client(url) as sqs:
        assert sqs.receive_message(QueueUrl=queue, WaitTimeSeconds=20)["Messages"][0]["Body"] == "one book"
    assert not [log for log in data.rglob("*.log") if "Traceback" in log.read_text()]


def test_sqlite_is_told_to_sync_fully(tmp_path: Path) -> None:
    (tmp_path / "store").touch()
    with closing(connect(tmp_path / "store", writing=True)) as database:
        assert database.execute("PRAGMA fullfsync").fetchone() == (1,)
