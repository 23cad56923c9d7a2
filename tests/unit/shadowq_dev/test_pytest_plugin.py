"""The plugin in a project that only has ShadowQ installed."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

TEST = """
import boto3

def test_orders(shadowq):
    sqs = boto3.client("sqs")
    queue = sqs.get_queue_url(QueueName="orders")["QueueUrl"]
    sqs.send_message(QueueUrl=queue, MessageBody="one book")
    assert [message["Body"] for message in shadowq.messages("orders")] == ["one book"]
"""


@pytest.mark.slow
def test_pytest_finds_the_fixture_and_the_declared_queues(tmp_path: Path) -> None:
    (tmp_path / "pytest.ini").write_text("[pytest]\nshadowq_queues = queues.toml\n")
    (tmp_path / "queues.toml").write_text("[orders]")
    (tmp_path / "test_orders.py").write_text(TEST)
    command = [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout
