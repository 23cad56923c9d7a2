"""Every feature of tasks, with boto3 in both protocols and the JavaScript SDK, while owner and primary are killed."""

from __future__ import annotations

import json
import subprocess
from collections.abc import Callable
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path
from typing import Any

import boto3
import botocore.session
import pytest
from botocore.config import Config

from shadowq_tools.local_cluster.cluster import LocalCluster
from tests import faults
from tests.integration.conformance.conftest import CLIENT_REGION, OWNER_REGION
from tests.integration.tasks.client import Queue
from tests.integration.tasks.stories import STORIES
from tests.unit.distribution_manager.frontends.sqs.query_model import write_query_model

from .conftest import Clients

pytestmark = pytest.mark.timeout(900)


class JavaScript:
    """Looks like a client of boto3."""

    def __init__(self, relay: subprocess.Popen[str]) -> None:
        self._relay = relay

    def __getattr__(self, name: str) -> Callable[..., Any]:
        def call(**parameters: Any) -> Any:
            print(json.dumps([name.title().replace("_", ""), parameters]), file=self._relay.stdin, flush=True)
            assert self._relay.stdout is not None
            return json.loads(self._relay.stdout.readline())

        return call


def boto(endpoint: str, models: Path | None = None) -> Any:
    """With the SDK's own checks of parameters, and without retries."""
    session = botocore.session.Session()
    session.set_credentials("tasks", "tasks")
    if models:
        write_query_model(models)
        session.set_config_variable("data_path", str(models))
    config = Config(region_name="us-east-1", retries={"max_attempts": 0})
    return boto3.session.Session(botocore_session=session).client("sqs", endpoint_url=endpoint, config=config)


@pytest.mark.slow
def test_tasks_outlive_owner_and_primary(clients: Clients, tmp_path: Path) -> None:
    program = str(clients.javascript() / "relay.mjs")
    with ExitStack() as stack:
        cluster = stack.enter_context(LocalCluster(tmp_path / "cluster", port=0))
        endpoint, pipe = cluster.endpoints[CLIENT_REGION], subprocess.PIPE
        relay = subprocess.Popen(
            ["node", program, endpoint], stdin=pipe, stdout=pipe, encoding="utf-8", env=clients.environment()
        )
        users = [JavaScript(stack.enter_context(relay))]
        users += [stack.enter_context(closing(boto(endpoint, models))) for models in (None, tmp_path)]
        creator = stack.enter_context(closing(boto(cluster.endpoints[OWNER_REGION])))
        made = []

        def new(user: Any, **attributes: Any) -> Queue:
            made.append(Queue(user, creator, PreferredPrimaryRegion=OWNER_REGION, **attributes))
            return made[-1]

        stories = [story(partial(new, user)) for story in STORIES for user in users]
        for story in stories:
            next(story)
        statuses = [faults.queue_status(cluster, queue.name) for queue in made]
        ((owner, primary),) = {(status["owner"], status["primary"]) for status in statuses}
        cluster.kill(owner, primary)
        for story in stories:
            assert list(story) == []
        faults.start_everything(cluster)
        assert faults.differing(faults.settled_digests(cluster, 3), 3) == []
