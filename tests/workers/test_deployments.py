"""Old and new code on one queue."""

from __future__ import annotations

import asyncio
import subprocess
import sys

import boto3
import pytest

from shadowq import BlockingClient, Client, ClientError, Worker
from shadowq_dev.testing import ShadowQ

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("shadowq")]

old, new = Worker(), Worker()
former = old.queue("q", max_rate=500).task("former", cron="0 0 29 2 *")(lambda: 1)
added = new.queue("q", max_rate=900).task("added", cron="0 0 29 2 *", attempts=9)(lambda: 2)


async def test_an_old_worker_that_restarts_undoes_nothing(caplog: pytest.LogCaptureFixture) -> None:
    await old.drain()
    await new.drain()
    newest = BlockingClient().attributes("q")
    assert (newest["MaxRate"], "Schedule.function-former" in newest) == ("900", False)
    await old.drain()
    assert BlockingClient().attributes("q") == newest | {"Functions": "added,former"}
    assert "of newer code. To roll back" in caplog.text


@pytest.mark.long
async def test_a_rollback_is_declared() -> None:
    await old.drain()
    before = BlockingClient().attributes("q")
    await new.drain()
    await asyncio.to_thread(
        subprocess.check_call, [sys.executable, "-m", "shadowq.worker", f"{__name__}:old", "--declare"]
    )
    assert BlockingClient().attributes("q") == before
    await new.drain()
    assert BlockingClient().attributes("q")["MaxRate"] == "900"


async def test_an_unknown_function_is_refused_before_it_is_stored(shadowq: ShadowQ) -> None:
    await old.drain()
    with pytest.raises(ClientError, match=r"Queue q has no function 'added'.*declared: former"):
        added.submit()
    sqs, attributes = boto3.client("sqs"), {"function": {"DataType": "String", "StringValue": "form"}}
    with pytest.raises(sqs.exceptions.ClientError, match="has no function 'form'"):
        sqs.send_message(QueueUrl="q", MessageBody="{}", MessageAttributes=attributes)
    assert shadowq.messages("q") == []


async def test_an_old_worker_costs_a_new_function_no_attempt(
    shadowq: ShadowQ, caplog: pytest.LogCaptureFixture
) -> None:
    await old.drain()
    await new.drain()
    job = added.submit()
    assert await old.drain() == []
    assert "lacks the function 'added'" in caplog.text
    shadowq.advance(60)
    await new.drain()
    assert (job.result(), job.status().attempts, job.status().failures) == (2, 1, ())


async def test_a_queue_with_too_many_functions_to_list_accepts_any() -> None:
    await old.drain()
    queue = Worker().queue("q")
    functions = [queue.task(f"{number:070}")(lambda: None) for number in range(60)]
    async with Client() as client:
        await queue.declare(client)
    await old.drain()
    assert functions[-1].submit().status().state == "waiting"


async def test_a_worker_runs_before_the_upgrade_is_finished(shadowq: ShadowQ, caplog: pytest.LogCaptureFixture) -> None:
    job = added.submit()
    BlockingClient().set_attributes("q", MaxRate=1)
    (cluster,) = shadowq._server.clusters._clusters.values()
    cluster.manager.core.env.version = 2
    await new.drain()
    found = BlockingClient().attributes("q")
    assert (job.result(), found["MaxRate"], "Functions" in found) == (2, "900", False)
    assert "shadowq upgrade --finish" in caplog.text
