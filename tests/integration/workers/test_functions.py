"""Functions as tasks, and the blocking client."""

from __future__ import annotations

import asyncio
import os
import re
import shutil
import subprocess
import sys
from dataclasses import dataclass
from datetime import date
from decimal import Decimal
from pathlib import Path
from typing import Any

import boto3
import pytest

from shadowq import Backoff, BlockingClient, Client, ClientError, TaskFailed, Worker, current_task
from shadowq.worker.declaration_record import Record
from shadowq_dev.testing import ShadowQ
from shadowq_tools.local_cluster.ports import free_ports
from tests.integration.workers.handlers import count_down, counting
from tests.waiting import until, wait_for

pytestmark = pytest.mark.usefixtures("shadowq")

app = Worker()
shop = app.queue("shop")


@shop.task()
def postpone(order: Order, *, year: int = 2031) -> Order:
    return Order(order.note, order.due.replace(year=year), order.price)


@shop.task(attempts=2, backoff=Backoff(0, 0))
async def repeat(value: Any, times: int) -> str:
    return value * times


@dataclass
class Order:
    note: str
    due: date
    price: Decimal


ORDER = Order("\0\uffff€", date(2030, 1, 2), Decimal("0.10"))


async def test_arguments_and_results_keep_their_types() -> None:
    order, text = postpone.submit(ORDER), await repeat.using(priority=5).asubmit("1", times=2)
    with pytest.raises(TimeoutError):
        order.result(0.01)
    assert await app.drain() == []
    assert postpone.job(order.id).result() == postpone(ORDER) == Order(ORDER.note, date(2031, 1, 2), ORDER.price)
    assert await text.aresult() == await repeat("1", 2) == "11"
    with pytest.raises(TaskFailed, match="task nobody is unknown"):
        postpone.job("nobody").result()


def test_bad_arguments_store_nothing() -> None:
    for arguments, text in [
        ((), "missing a required argument: 'order'"),
        ((7,), "argument order: Expected `object`, got `int`"),
        ((Order("", "soon", Decimal(1)),), "argument order: .* at `..due`"),
        ((object(),), "argument order: .* type object is unsupported"),
    ]:
        with pytest.raises(TypeError, match=rf"postpone\(\): {text}"):
            postpone.submit(*arguments)
    assert "QueueUrls" not in boto3.client("sqs").list_queues()
    with pytest.raises(ClientError, match="1048576 bytes"):
        repeat.submit("x" * 2**20, 1)
    assert BlockingClient().counts("shop") == (0, 0, 0)


def test_no_part_of_a_value_is_dropped() -> None:
    @dataclass
    class Gift(Order):
        card: str

    @Worker().queue("q").task()
    def pack(orders: dict[int, list[Order]], weight: float | None = None, extra: Any = None) -> None: ...

    job = pack.submit({1: [ORDER]}, 1, {2: ORDER.price})
    for arguments, text in [
        (({1: [ORDER, Gift(**vars(ORDER), card="")]},), "orders: the field 'orders.1.card' would be lost"),
        (({}, float("inf")), "weight: JSON has no number inf"),
        (({}, None, {1: {float("nan")}}), "extra: JSON has no number nan"),
        (({}, None, [job]), "extra: .* use job.output"),
    ]:
        with pytest.raises(TypeError, match=text):
            pack.submit(*arguments)
    with pytest.raises(ValueError, match=r"no option priorty; .* priority"):
        pack.using(priorty=1).submit({})
    assert BlockingClient().counts("q") == (1, 0, 0)


@dataclass
class Parcel:
    content: Missing  # noqa: F821


@pytest.mark.parametrize("annotations", [{"value": "Missing"}, {"value": "list[Parcel]"}, {"return": "Parcel"}])
async def test_an_unresolved_annotation_stops_callers_and_workers(annotations: dict[str, str]) -> None:
    def weigh(value: object) -> None: ...

    worker, weigh.__annotations__ = Worker(), annotations
    text = r"weigh\(\): an annotation is needed at run time, but name 'Missing'"
    with pytest.raises(TypeError, match=text):
        worker.queue("q").task()(weigh).submit([])
    with pytest.raises(TypeError, match=text):
        await worker.drain()


@pytest.mark.long
async def test_what_fails_says_why_and_is_kept(shadowq: ShadowQ) -> None:
    def sent(function: str, body: object) -> Any:
        return repeat.job(BlockingClient().submit("shop", body, metadata={"function": function}))

    cases = [
        (repeat.submit(None, 1), 2, "no attempt is left.*return value . times.*TypeError"),
        (sent("repeat", {"arguments": {"value": "x", "times": "2"}}), 1, "argument times: Expected `int`"),
        (sent("repeat", "text"), 1, "not a function call"),
        (sent("gone", {}), 6, "has no function 'gone' on queue shop"),
    ]
    while not (await cases[-1][0].astatus()).ended:
        await app.drain()
        shadowq.advance(600)
    for job, attempts, text in cases:
        with pytest.raises(TaskFailed, match=f"(?s){text}") as caught:
            job.result()
        assert caught.value.status.attempts == attempts
    wait_for(lambda: len(shadowq.messages("shop-dead")) == len(cases), 30)


@pytest.mark.long
async def test_a_worker_makes_its_queue_what_the_code_says(shadowq: ShadowQ, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level("INFO")
    old, new, runs, client = Worker(), Worker(), [], BlockingClient()
    nightly = old.queue("q", max_rate=9).task(name="tidy", cron="@daily", time_zone="Asia/Tokyo")
    nightly(lambda: runs.append(current_task().attempt))
    await old.drain()
    shadowq.advance(86_400)
    wait_for(lambda: shadowq.messages("q"), 30)
    assert (await old.drain(), runs, client.attributes("q")["MaxRate"]) == ([], [1], "9")
    assert "changing queue" not in caplog.text
    client.set_attributes("q", FairQueue=False, PausedSchedules="function-tidy")
    new.queue("q", dead_letter_queue="other", max_in_flight=2).task(name="x", attempts=8)(lambda: None)
    await new.drain()
    found = client.attributes("q")
    assert found.pop("RedrivePolicy").endswith(':other","maxReceiveCount":9}')
    assert (found.pop("Functions"), len(Record.of(found).history)) == ("x", 2)
    del found["Declarations"]
    assert found == {"FairQueue": "false", "MaxInFlight": "2", "StatusRetentionSeconds": "604800"}


async def test_a_worker_that_starts_in_an_outage_waits_and_can_stop(caplog: pytest.LogCaptureFixture) -> None:
    async with Client(f"127.0.0.1:{free_ports(1)[0]}", patience_s=0) as client:
        running = asyncio.create_task(app.run(client))
        await until(lambda: caplog.text.count("trying again") > 1)
        app.stop()
        await running


def test_bad_declarations_are_refused() -> None:
    with pytest.raises(ValueError, match="has a function repeat already"):
        shop.task(name="repeat")(lambda: None)
    with pytest.raises(TypeError, match="cron passes no arguments"):
        shop.task(name="x", cron="@daily")(lambda day: None)
    with pytest.raises(TypeError, match="with parentheses"):
        shop.task(print)
    with pytest.raises(TypeError, match="stored by name"):
        shop.task(name="x")(lambda *days: None)


async def test_a_function_in_a_process_submits_to_the_cluster_of_its_worker() -> None:
    with ShadowQ() as other:
        there = count_down.using(client=BlockingClient(other.grpc))
        first = there.submit(1)
        async with Client(other.grpc) as client:
            assert await counting.drain(client) == []
        pid, second = first.result()
        assert (there.job(second).result(), first.status().progress) == ((pid, ""), "1")
        assert pid != os.getpid()


FORKING = """
import os, sys, time, shadowq
from concurrent.futures import ThreadPoolExecutor
from threading import Thread

client = shadowq.BlockingClient()

def work():
    client.create_queue("q", StatusRetentionSeconds=60)
    with ThreadPoolExecutor(5) as pool:
        assert len(set(pool.map(lambda n: client.submit("q", "x" * 30_000 * n), range(1, 21)))) == 20
    try:
        client.counts("missing")
    except shadowq.ClientError as error:
        assert error.code == "NOT_FOUND" and error.request_id

def forked(depth):
    if not (child := os.fork()):
        work()
        depth and forked(depth - 1)
        sys.exit()
    work()
    assert os.waitpid(child, 0)[1] == 0

forked(0)  # before any call
task = client.submit("q", "x")
(waiting := Thread(target=client.wait, args=("q", task), daemon=True)).start()
forked(1)  # during a call
client.cancel("q", task)
waiting.join()

with ThreadPoolExecutor(1) as pool:  # during many calls
    calls = [pool.submit(client.counts, "q") for _ in range(100)]
    while not calls[-1].done():
        if not (child := os.fork()):
            time.sleep(0.01)
            os._exit(0)
        assert os.waitpid(child, 0)[1] == 0
assert all(call.result() for call in calls)
"""


@pytest.mark.slow
def test_the_blocking_client_survives_threads_and_forks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("GRPC_ENABLE_FORK_SUPPORT", raising=False)
    done = subprocess.run([sys.executable, "-c", FORKING], capture_output=True, text=True, timeout=90, check=False)
    assert (done.returncode, "Traceback" in done.stderr or "fork() handlers" in done.stderr) == (0, False), done.stderr
    assert BlockingClient().counts("q") == (120, 0, 0)


@pytest.mark.long
@pytest.mark.parametrize("checker", [["mypy", "--strict"], ["pyright", "--pythonpath", sys.executable]])
def test_type_checkers_see_arguments_and_results(checker: list[str]) -> None:
    if not (program := shutil.which(checker[0], path=Path(sys.executable).parent) or shutil.which(checker[0])):
        pytest.skip(f"{checker[0]} is not installed")
    subprocess.run([program, *checker[1:], Path(__file__).with_name("typed_use.py")], check=True)


def test_the_page(tmp_path: Path, pytestconfig: pytest.Config) -> None:
    page = (pytestconfig.rootpath / "docs/functions.md").read_text()
    for code, name in re.findall(r"```python\n(# (\w+\.py).*?)```", page, re.DOTALL):
        (tmp_path / name).write_text(code)
    subprocess.run([sys.executable, "-m", "pytest"], check=True, cwd=tmp_path)
