"""Old and new code on one queue."""

from __future__ import annotations

import asyncio
import subprocess
import sys
from dataclasses import dataclass
from typing import Annotated, Any, Literal

import boto3
import msgspec
import pytest

from shadowq import BlockingClient, Client, ClientError, Fail, Retry, TaskFailed, Worker, current_task
from shadowq.worker.functions import Queue
from shadowq_dev.testing import ShadowQ
from tests.waiting import until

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
    assert "keeps the settings of newer code" in caplog.text


@pytest.mark.parametrize("declared", [None, 500])
async def test_an_operator_s_limits_and_pause_outlive_restarts_and_deploys(declared, caplog) -> None:
    def release(function: str, max_rate: int | None) -> Queue:
        queue = Worker().queue("q", max_rate=max_rate)
        queue.task(function)(lambda: None)
        return queue

    async def after(queue: Queue, *, force: bool = False) -> list[str | None]:
        await queue.declare(client, force=force)
        return list(map((await client.attributes("q")).get, ("MaxRate", "MaxInFlight", "Paused")))

    async with Client() as client:
        await release("first", declared).declare(client)
        await client.set_attributes("q", MaxRate=1, MaxInFlight=2, Paused=True)
        for function in ("first", "second", "first", "third"):
            assert await after(release(function, declared)) == ["1", "2", "true"]
        assert "keeps the MaxRate that an operator has set: 1" in caplog.text
        await client.set_attributes("q", MaxRate=None)
        assert await after(release("third", declared)) == [declared and "500", "2", "true"]
        await client.set_attributes("q", MaxRate=1)
        assert await after(release("third", 70)) == ["70", "2", "true"]
        assert await after(release("fourth", None)) == [None, "2", "true"]
        assert await after(release("fourth", None), force=True) == [None, None, "true"]


async def test_limits_for_each_group_are_declared_and_take_effect(shadowq) -> None:
    ran = []

    def release(**limits):
        app = Worker()
        return app, app.queue("q", **limits).task("note")(lambda text: ran.append(text))  # noqa: PLW0108

    async with Client() as client:
        await client.create_queue("q", MaxInFlightPerGroup=7)
        app, note = release(max_rate_per_group="2/hour", max_rate="20/minute")
        for group in "aaab":
            note.using(group=group).submit(group)
        assert (await app.drain(), sorted(ran)) == ([], ["a", "a", "b"])
        shadowq.advance(3_601)
        assert (await app.drain(), len(ran)) == ([], 4)
        names = "MaxRate", "MaxRatePerGroup", "MaxInFlightPerGroup"
        assert list(map((await client.attributes("q")).get, names)) == ["20/minute", "2/hour", "7"]
        await release(max_in_flight_per_group=1)[0].drain()
        assert list(map((await client.attributes("q")).get, names)) == [None, None, "1"]
    with pytest.raises(ValueError, match="such as 20/minute"):
        release(max_rate=0.5)


async def test_a_drain_leaves_a_paused_queue_and_spends_no_attempt() -> None:
    job = added.submit()
    BlockingClient().set_attributes("q", Paused=True)
    assert (await new.drain(), job.status().state) == ([], "waiting")
    BlockingClient().set_attributes("q", Paused=False)
    await new.drain()
    assert (job.result(), job.status().attempts) == (2, 1)


async def test_the_first_worker_keeps_a_limit_that_its_code_does_not_mention() -> None:
    queue = Worker().queue("q")
    queue.task("first")(lambda: None).submit()
    async with Client() as client:
        await client.set_attributes("q", MaxRate=1)
        await queue.declare(client)
        assert (await client.attributes("q"))["MaxRate"] == "1"


@pytest.mark.long
async def test_a_rollback_can_be_declared() -> None:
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


@dataclass
class Address:
    street: str


@dataclass
class AddressWithFloor:
    street: str
    floor: int = 0


def before(to: Address, by: Literal["post"] = "post") -> str:
    return f"{to}"


def with_parameter(to: Address, by: Literal["post"] = "post", language: str = "en") -> str:
    return language


def with_field(to: AddressWithFloor, by: Literal["post"] = "post") -> str:
    return str(to.floor)


async def with_value(to: Address, by: Literal["post", "drone"] = "post") -> str:
    return by


def release(function: Any, *removed: str) -> tuple[Worker, Any]:
    """Its hook and its middleware replace every error, which must not hide that a call was not understood."""
    worker = Worker()

    @worker.around_task
    def translate(task: Any) -> Any:
        try:
            yield
        except Exception:
            raise Retry(30) from None

    @worker.middleware
    async def pass_on_only_failures(task: Any, call_next: Any) -> object:
        try:
            return await call_next(task)
        except Fail:
            raise
        except Exception:
            raise Retry(30) from None

    return worker, worker.queue("mails").task("mail", attempts=1, removed=removed)(function)


@pytest.mark.parametrize(
    ("function", "arguments", "result"),
    [
        (with_parameter, {"to": Address("a"), "language": "de"}, "de"),
        (with_field, {"to": AddressWithFloor("a", 3)}, "3"),
        (with_value, {"to": Address("a"), "by": "drone"}, "drone"),
    ],
)
async def test_an_old_worker_leaves_what_it_does_not_understand(
    shadowq: ShadowQ, function: Any, arguments: dict[str, Any], result: str
) -> None:
    (older, _), (newer, mail) = release(before), release(function)
    await older.drain()
    await newer.drain()
    job = mail.submit(**arguments)
    for _ in range(3):
        assert await older.drain() == []
        shadowq.advance(7200)
    assert await newer.drain() == []
    assert (job.result(), job.status().attempts, job.status().failures) == (result, 1, ())


@pytest.mark.parametrize("is_deployed", [True, False])
@pytest.mark.parametrize(
    ("function", "arguments", "result", "text"),
    [
        (with_parameter, {"to": Address("a"), "language": "de"}, "de", "unexpected keyword argument 'language'"),
        (with_field, {"to": AddressWithFloor("a", 3)}, "3", "lacks the field 'to.floor'"),
    ],
)
async def test_a_new_parameter_or_field_waits_an_hour_for_its_worker(
    shadowq: ShadowQ, is_deployed: bool, *, function: Any, arguments: dict[str, Any], result: str, text: str
) -> None:
    (older, _), (newer, mail) = release(before), release(function)
    job = mail.submit(**arguments)
    for _ in range(2):
        assert await older.drain() == []
        shadowq.advance(3000)
    await (newer if is_deployed else older).drain()
    if is_deployed:
        assert job.result() == result
    else:
        with pytest.raises(TaskFailed, match=text):
            job.result()


async def test_a_call_that_only_a_newer_validator_accepts_is_left_to_it(shadowq: ShadowQ) -> None:
    def strict(count: Annotated[int, msgspec.Meta(le=10)]) -> int:
        return count

    def generous(count: Annotated[int, msgspec.Meta(le=99)]) -> int:
        return count

    (older, _), (newer, mail) = release(strict), release(generous)
    job = mail.submit(50)
    assert await older.drain() == []
    shadowq.advance(60)
    await newer.drain()
    assert job.result() == 50


async def test_the_newest_worker_runs_a_call_with_a_field_that_it_declares_as_removed() -> None:
    (older, mail), (newer, _) = release(with_field), release(before, "to.floor")
    await older.drain()
    job = mail.submit(AddressWithFloor("a", 3))
    assert await newer.drain() == []
    assert job.result() == "Address(street='a')"


async def test_shutdowns_use_up_no_attempts(client: Client) -> None:
    worker, attempts = Worker(grace_s=0), []

    @worker.queue("long").task(attempts=1)
    async def build() -> str:
        attempts.append(current_task().attempt)
        if len(attempts) < 8:
            await asyncio.Event().wait()
        return "built"

    job = build.submit()
    for runs in range(1, 8):
        running = asyncio.create_task(worker.run(client))
        await until(lambda runs=runs: len(attempts) == runs)
        worker.stop()
        await running
    await worker.drain(client)
    assert (job.result(), attempts) == ("built", [1] + [2] * 7)
