"""``shadowq dev`` as a process, with a client that knows nothing of it."""

from __future__ import annotations

import os
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any
from urllib.request import urlopen

import boto3
import pytest

from shadowq.text.terminal import FAILED, MISUSED
from shadowq_tools.local_cluster.ports import free_ports
from tests.waiting import wait_for

pytestmark = pytest.mark.slow

COMMAND = (sys.executable, "-m", "distribution_manager", "dev")
ANY_PORT = ("--listen", "127.0.0.1:0")
AS_SCRIPTS_DO = ("sh", "-c", 'trap "" INT; exec "$@"', "sh")
"""Starts a command as a script does with ``command &``: it then ignores SIGINT."""
STOP_SECONDS_MAX = 30


@contextmanager
def running(*options: str, start: tuple[str, ...] = ()) -> Iterator[tuple[subprocess.Popen[str], str]]:
    """The process, and its URL as it prints it."""
    command = [*start, *COMMAND, *ANY_PORT, *options]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        try:
            yield process, next(word for word in process.stdout.readline().split() if word.startswith("http://"))
        finally:
            process.kill()


def client(url: str, region: str = "eu-north-1") -> Any:
    key = {"aws_access_key_id": "anyone", "aws_secret_access_key": "anything"}
    return closing(boto3.client("sqs", endpoint_url=url, region_name=region, **key))


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_it_serves_anyone_until_a_signal(number: signal.Signals) -> None:
    with running() as (process, url), client(url) as sqs:
        queue = sqs.create_queue(QueueName="orders")["QueueUrl"]
        assert queue.startswith(url)
        sqs.send_message(QueueUrl=queue, MessageBody="one book")
        (message,) = sqs.receive_message(QueueUrl=queue, WaitTimeSeconds=5)["Messages"]
        assert message["Body"] == "one book"
        process.send_signal(number)
        assert process.wait() == 0


def test_a_script_can_stop_it() -> None:
    with running(start=AS_SCRIPTS_DO) as (process, _):
        process.terminate()
        assert process.wait(STOP_SECONDS_MAX) == 0


def test_it_serves_though_nobody_reads_what_it_prints() -> None:
    (port,) = free_ports(1)
    unread, output = os.pipe()
    os.close(unread)
    with subprocess.Popen([*COMMAND, "--listen", f"127.0.0.1:{port}"], stdout=output) as process:
        os.close(output)
        try:
            wait_for(lambda: is_healthy(port) or process.poll() is not None, STOP_SECONDS_MAX, "it answers")
            assert is_healthy(port)
        finally:
            process.kill()


def is_healthy(port: int) -> bool:
    try:
        with urlopen(f"http://127.0.0.1:{port}/health") as answer:
            return bool(answer.status == 200)
    except OSError:
        return False


def test_arns_have_the_region_and_the_account() -> None:
    with running("--arn-region", "eu-west-3", "--account-id", "123456789012") as (_, url), client(url) as sqs:
        queue = sqs.create_queue(QueueName="orders")["QueueUrl"]
        found = sqs.get_queue_attributes(QueueUrl=queue, AttributeNames=["QueueArn"])
    assert found["Attributes"]["QueueArn"] == "arn:aws:sqs:eu-west-3:123456789012:orders"


def test_a_port_that_is_taken_gives_one_line() -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        done = subprocess.run([*COMMAND, "--listen", f"127.0.0.1:{port}"], capture_output=True, text=True, check=False)
    assert (done.returncode, done.stdout) == (FAILED, "")
    (line,) = done.stderr.splitlines()
    assert f"listen: cannot listen on 127.0.0.1:{port}: Address already in use; stop what uses the port, or" in line


@pytest.mark.parametrize(
    ("options", "status", "what"),
    [
        (["--listn", "x"], MISUSED, "shadowq dev: unrecognized arguments: --listn x"),
        (["--listen", "9324"], FAILED, "shadowq: listen: '9324' is not host:port"),
        (["--account-id", "me"], FAILED, "shadowq: account-id: 'me' is not 12 digits"),
        (["--arn-region", "../x"], FAILED, "shadowq: arn-region: '../x' is not a region"),
        (["--queues", "none.toml"], FAILED, "shadowq: queues: cannot read none.toml: No such file"),
    ],
)
def test_a_wrong_option_gives_one_line(options: list[str], status: int, what: str) -> None:
    done = subprocess.run([*COMMAND, *options], capture_output=True, text=True, check=False)
    assert done.returncode == status
    (line,) = done.stderr.splitlines()
    assert line.startswith(what)


def test_settings_also_come_from_variables_and_a_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "queues.toml").write_text("[orders]")
    file = tmp_path / "shadowq.toml"
    file.write_text(f'queues = "{tmp_path}/queues.toml"\naccount-id = "123456789012"\narn-region = "eu-west-3"')
    monkeypatch.setenv("SHADOWQ_CONFIG", str(file))
    monkeypatch.setenv("SHADOWQ_ARN_REGION", "eu-west-2")
    with running("--arn-region", "eu-west-1") as (_, url), client(url) as sqs:
        (queue,) = sqs.list_queues()["QueueUrls"]
        found = sqs.get_queue_attributes(QueueUrl=queue, AttributeNames=["QueueArn"])
    assert found["Attributes"]["QueueArn"] == "arn:aws:sqs:eu-west-1:123456789012:orders"


def test_acknowledged_messages_outlive_the_process(tmp_path: Path) -> None:
    data = ("--data", str(tmp_path / "data"))
    for expected in ([], ["one book"]):
        with running(*data) as (process, url), client(url) as sqs:
            queue = sqs.create_queue(QueueName="orders")["QueueUrl"]
            received = sqs.receive_message(QueueUrl=queue, VisibilityTimeout=0).get("Messages", [])
            assert [message["Body"] for message in received] == expected
            sqs.send_message(QueueUrl=queue, MessageBody="one book")
            second = subprocess.run([*COMMAND, *ANY_PORT, *data], capture_output=True, text=True, check=False)
            process.send_signal(signal.SIGKILL)
    assert second.returncode == FAILED
    (line,) = second.stderr.splitlines()
    assert f"is in use by process {process.pid}" in line
