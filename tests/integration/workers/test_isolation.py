"""An application whose settings name another cluster, tested with the fixture."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import boto3
import pytest

from shadowq_dev.testing import ShadowQ

APPLICATION = """
import asyncio, os, boto3, celery, shadowq

URL, GRPC = os.environ["PRODUCTION"].split()
clients = [shadowq.Client(), shadowq.Client(GRPC)]
sqs = boto3.client("sqs", endpoint_url=URL)
tasks = celery.Celery(broker=URL.replace("http", "shadowq"))

def send():
    sqs.create_queue(QueueName="q")
    sqs.send_message(QueueUrl="q", MessageBody="x")
    tasks.send_task("x", queue="q")
    for client in (*clients, shadowq.Client()):
        asyncio.run(client.submit("q", "x"))
"""
TESTS = """
import subprocess, sys, pytest, application

@pytest.mark.parametrize("again", range(2))
def test_here(shadowq, again):
    application.send()
    assert len(shadowq.messages("q")) == 5

def test_in_a_child(shadowq):
    subprocess.run([sys.executable, "-c", "import application, sys; application.send(); sys.customized"], check=True)
    assert len(shadowq.messages("q")) == 5
"""


@pytest.mark.slow
def test_no_client_reaches_the_cluster_of_its_settings(shadowq: ShadowQ, tmp_path: Path) -> None:
    (tmp_path / "application.py").write_text(APPLICATION)
    (tmp_path / "test_application.py").write_text(TESTS)
    (tmp_path / "sitecustomize.py").write_text("import sys; sys.customized = True")
    environment = os.environ | {"PYTHONPATH": str(tmp_path), "PRODUCTION": f"{shadowq.url} {shadowq.grpc}"}
    subprocess.run([sys.executable, "-m", "pytest", "-q", "--tb=short"], cwd=tmp_path, env=environment, check=True)
    assert "QueueUrls" not in boto3.client("sqs").list_queues()
