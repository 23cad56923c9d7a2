"""Endpoints and worker processes for the tests of Celery and Django."""

from __future__ import annotations

import contextlib
import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest
from opentelemetry.sdk.trace import TracerProvider

from shadowq.contrib.queues import Queues
from shadowq.contrib.sqs_client import Address, RefusedError, SqsClient
from shadowq_dev.testing import ShadowQ
from shadowq_tools.local_cluster.cluster import LocalCluster
from shadowq_tools.local_cluster.commands import Commands
from tests.certificates import certify, make_authority
from tests.otlp_receiver import receiving
from tests.waiting import wait_for

ROOT = Path(__file__).parents[3]
WAIT_S = 90
KEYS = [
    {
        "access_key_id": "ALL",
        "user": "all",
        "secret": "all/secret+0123456789",
        "grants": [{"actions": ["*"], "queues": ["*"]}],
    },
    {
        "access_key_id": "SENDER",
        "user": "sender",
        "secret": "sender-secret-0123456789",
        "grants": [{"actions": ["SendMessage", "GetQueueAttributes"], "queues": ["celery", "default"]}],
    },
]
ALL, SENDER = "ALL:all%2Fsecret%2B0123456789", "SENDER:sender-secret-0123456789"


class Workers:
    """Starts processes, and reads the journal of their tasks (apps/journal.py)."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        (folder / "journal").touch()

    def start(self, name: str, arguments: list[str], settings: object, **variables: str) -> subprocess.Popen[bytes]:
        variables |= {"JOURNAL": str(self.folder), "WORKER": name, "SETTINGS": json.dumps(settings)}
        with (self.folder / f"{name}.log").open("wb") as log:
            command = [sys.executable, "-u", "-m", *arguments]
            self.processes[name] = subprocess.Popen(
                command, env=os.environ | variables, cwd=ROOT, stdout=log, stderr=log, process_group=0
            )
        return self.processes[name]

    def log(self, name: str) -> str:
        return (self.folder / f"{name}.log").read_text()

    def kill(self, name: str) -> None:
        process = self.processes[name]
        if process.returncode is None:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()

    def journal(self) -> list[list[str]]:
        """[text, worker] of each line."""
        return [line.split() for line in (self.folder / "journal").read_text().splitlines()]

    def who_ran(self, text: object) -> list[str]:
        return [worker for noted, worker in self.journal() if noted == str(text)]

    def wait_for_runs(self, text: object, count: int = 1) -> list[str]:
        wait_for(lambda: len(self.who_ran(text)) >= count, WAIT_S, f"run {count} of {text}")
        return self.who_ran(text)

    def release(self, name: str) -> None:
        (self.folder / name).touch()


def queues_at(url: str) -> Queues:
    return Queues(SqsClient(Address.parse(url)), {})


def is_empty(queues: Queues, queue: str) -> bool:
    names = (f"ApproximateNumberOfMessages{which}" for which in ("", "NotVisible", "Delayed"))
    return set(queues.attributes(queue, *names).values()) == {"0"}


def dead_letters(dev: ShadowQ, queue: str) -> list[str]:
    """The last error of each, in order."""
    if not queues_at(dev.url.replace("http", "shadowq")).managers.call("ListQueues", QueueNamePrefix=f"{queue}-dead"):
        return []
    told = (message["MessageAttributes"]["shadowq.failure"]["StringValue"] for message in dev.messages(f"{queue}-dead"))
    return sorted(json.loads(text)["failures"][-1]["error"] for text in told)


def redrive(url: str, queue: str) -> None:
    queues = queues_at(url)
    queues.managers.call("StartMessageMoveTask", SourceArn=queues.attributes(f"{queue}-dead", "QueueArn")["QueueArn"])


def forbidden(*actions: str) -> contextlib.AbstractContextManager[object]:
    """Calls of this process are refused as if its key lacked these actions."""
    call = SqsClient.call

    def checked(client: SqsClient, action: str, **request: Any) -> object:
        if action in actions:
            raise RefusedError(f"no {action}", "AccessDeniedException", 403)
        return call(client, action, **request)

    return patch.object(SqsClient, "call", checked)


def url_of(cluster: LocalCluster, key: str = ALL) -> str:
    """For the fixture ``cluster``."""
    first, *others = (endpoint.removeprefix("http://") for endpoint in cluster.endpoints.values())
    authority = cluster.data_dir.parent / "ca.pem"
    return ";".join([f"shadowqs://{key}@{first}?ssl_ca_certs={authority}", *(f"shadowqs://{one}" for one in others)])


@contextlib.contextmanager
def one_trace(folder: Path) -> Iterator[tuple[str, int]]:
    """Gives the URL of a cluster and the id of the current trace. In the end, the trace must show a message's way."""
    with (
        receiving() as spans,
        LocalCluster(folder / "one", regions=["one"], port=0, commands=Commands(trace_endpoint=spans.url)) as traced,
        TracerProvider().get_tracer("test").start_as_current_span("view") as view,
    ):
        trace_id, wanted = view.get_span_context().trace_id, {"SendMessage", "write", "deliver"}
        yield traced.endpoints["one"].replace("http", "shadowq"), trace_id
        wait_for(lambda: wanted <= {span.name for span in spans.trace(f"{trace_id:032x}")}, WAIT_S)


@pytest.fixture
def dev() -> Iterator[ShadowQ]:
    with ShadowQ() as running:
        yield running


@pytest.fixture
def url(dev: ShadowQ) -> str:
    return dev.url.replace("http://", "shadowq://")


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[LocalCluster]:
    """Three regions, with TLS and access keys."""
    make_authority(tmp_path)
    certify(tmp_path, "managers")
    (tmp_path / "keys.json").write_text(json.dumps(KEYS))
    files = {"keys-file": "keys.json", "tls-cert": "managers.pem", "tls-key": "managers.key"}
    settings = ["--require-auth", *(f"--{name}={tmp_path / file}" for name, file in files.items())]
    with LocalCluster(tmp_path / "cluster", port=0, commands=Commands(settings)) as running:
        yield running


@pytest.fixture
def workers(tmp_path: Path) -> Iterator[Workers]:
    started = Workers(tmp_path)
    yield started
    for name in started.processes:
        started.kill(name)
        print(f"--- {name}\n{started.log(name)[-4000:]}")
