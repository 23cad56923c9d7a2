"""Running workers make a queue what their code says: after a rollback, and if each has only some functions."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable
from contextvars import ContextVar
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from distribution_manager.frontends.grpc import work_stream
from distribution_manager.service.task_attribute_validation import TEXT_BYTES_MAX
from shadowq import BlockingClient, Client, Worker
from shadowq.protocol.dead_letter_queues import redrive_in
from shadowq.v1 import DEPLOY_S_MAX
from shadowq.worker import declaration_record, queue_declarations
from shadowq.worker.declaration_record import Record
from shadowq.worker.queue_declarations import CALLED_FUNCTIONS_MAX, DECLARATIONS_MAX, SCHEDULE_PREFIX
from shadowq_dev.testing import ShadowQ

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("shadowq")]

ANSWER_S, LOOK_S = 0.625, 0.0625


@pytest.fixture(autouse=True)
def quick_roll_calls(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(queue_declarations, "time", Mock(monotonic=Mock(return_value=0.0)))
    monkeypatch.setattr(work_stream, "DROP_INTERVAL_S", 0.02)
    monkeypatch.setattr(queue_declarations, "ANSWER_S", ANSWER_S)


def release(*functions: str, max_rate: int | None = None, module: str = __name__, **options: Any) -> Worker:
    def nothing() -> None: ...

    nothing.__module__, worker = module, Worker()
    queue = worker.queue("q", max_rate=max_rate)
    for name in functions:
        queue.task(name, **{"cron": "0 0 29 2 *"} | options)(nothing)
    return worker


async def let_time_pass() -> None:
    """The clock of roll calls moves only here. So a worker has ten turns for its answer, however slow they are."""
    await asyncio.sleep(LOOK_S)
    queue_declarations.time.monotonic.return_value += LOOK_S


async def until(holds: Callable[[], object]) -> None:
    while not holds():
        await let_time_pass()


@contextlib.asynccontextmanager
async def running(worker: Worker) -> AsyncIterator[None]:
    async with Client() as client:
        work = asyncio.create_task(worker.run(client))
        await until(lambda: worker._run is not None and any(link.expects_tasks for link in worker._run._links))
        try:
            yield
        finally:
            worker.stop()
            await work


def settings() -> tuple[str | None, str]:
    """Returns the rate and the functions, and checks that exactly these are scheduled."""
    found = BlockingClient().attributes("q")
    scheduled = sorted(name.removeprefix(SCHEDULE_PREFIX) for name in found if name.startswith(SCHEDULE_PREFIX))
    assert found["Functions"] == ",".join(scheduled)
    return found.get("MaxRate"), found["Functions"]


async def stays(holds: Callable[[], object]) -> None:
    """Checks for longer than a roll call takes."""
    for _ in range(15):
        assert holds()
        await let_time_pass()


async def test_a_rollback_takes_effect_once_the_newer_workers_have_gone() -> None:
    await release("a", "b", max_rate=50).drain()
    async with contextlib.AsyncExitStack() as bad:
        await bad.enter_async_context(running(release("a", "c", max_rate=5000)))
        await until(lambda: settings() == ("5000", "a,c"))
        BlockingClient().set_attributes("q", MaxInFlight=2)
        async with running(release("a", "b", max_rate=50)), running(release("a", "b", max_rate=50)):
            await stays(lambda: settings() == ("5000", "a,b,c"))
            await bad.aclose()
            await until(lambda: settings() == ("50", "a,b"))
    assert BlockingClient().attributes("q")["MaxInFlight"] == "2"


async def test_the_newest_running_code_wins() -> None:
    for rate in (1, 2, 3):
        await release("a", max_rate=rate).drain()
    async with running(release("a", max_rate=2)), running(release("a", max_rate=1)):
        await until(lambda: settings() != ("3", "a"))
        await stays(lambda: settings() == ("2", "a"))


async def test_a_worker_that_was_taken_for_absent_comes_back_and_then_rests(monkeypatch: pytest.MonkeyPatch) -> None:
    async with running(release("a", max_rate=2)), Client() as client:
        await release("b", max_rate=1).drain()
        await release("b", max_rate=1).queues["q"].declare(client, force=True)
        await until(lambda: settings() == ("2", "a"))
        await client.set_attributes("q", MaxRate=None, RedrivePolicy=None)
        await until(lambda: "RedrivePolicy" in BlockingClient().attributes("q"))
        await stays(lambda: settings() == (None, "a"))
        calls: list[Any] = []
        monkeypatch.setattr(Client, "_call", lambda *arguments: calls.append(arguments))
        await stays(lambda: not calls)


async def test_a_schedule_lasts_while_any_worker_has_its_function() -> None:
    async with contextlib.AsyncExitStack() as first:
        await first.enter_async_context(running(release("a", attempts=9)))
        async with running(release("b")):
            await stays(lambda: settings() == (None, "a,b"))
            assert redrive_in(BlockingClient().attributes("q")["RedrivePolicy"]) == ("q-dead", 10)
            await first.aclose()
            await until(lambda: settings() == (None, "b"))


async def test_a_rollback_of_only_some_functions_restores_their_schedules() -> None:
    await release("a").drain()
    await release("a", cron="0 0 28 2 *").drain()
    async with running(release("b")), running(release("a")):
        await until(lambda: "29 2" in BlockingClient().attributes("q")[f"{SCHEDULE_PREFIX}a"])


async def test_a_module_that_is_only_not_imported_keeps_its_functions(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "nightly_reports.py").write_text("1 / 0")
    monkeypatch.syspath_prepend(tmp_path)
    await release("a", module="nightly_reports").drain()
    await release("b", module="no_such.module").drain()
    await release("c").drain()
    assert settings() == (None, "a,c")
    async with running(release("d")), Client() as client:
        await until(lambda: settings() == (None, "a,d"))
        await release("d").queues["q"].declare(client, force=True)
        assert settings() == (None, "d")


async def test_a_function_is_removed_although_a_newer_worker_does_not_import_its_module(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    imported = ContextVar[str]("imported")
    monkeypatch.setattr(declaration_record, "_is_unimported", lambda module: module != imported.get())
    imported.set("mails")
    await release("a", module="mails").drain()
    await release("a", "bad", module="mails").drain()
    imported.set("reports")
    async with running(release("b", module="reports")):
        assert settings() == (None, "a,b,bad")
        imported.set("mails")
        async with running(release("a", module="mails")), asyncio.timeout(60):
            await until(lambda: settings() == (None, "a,b"))


async def test_a_bad_call_does_not_wait_for_a_newer_worker_that_lacks_its_function(shadowq: ShadowQ) -> None:
    worker = release("a", module="this")
    await worker.drain()
    await release("b").drain()
    task = BlockingClient().submit("q", {"arguments": {"unknown": 1}}, metadata={"function": "a"})
    assert await worker.drain() == []
    shadowq.advance(DEPLOY_S_MAX + 1)
    await worker.drain()
    assert BlockingClient().status("q", task).state == "dead-lettered"


def test_the_longest_record_fits() -> None:
    names, hashes = [f"{number:070}" for number in range(58)], [f"{number:012}" for number in range(DECLARATIONS_MAX)]
    called = {*hashes, *names[:CALLED_FUNCTIONS_MAX]}
    note = hashes[-1] + ":120000:1000000/86400seconds" * 2
    text = Record(note, "01234567", called, dict.fromkeys(names, ("m", "h")), hashes).text({names[-1]})
    read = Record.of({"Declarations": text})
    assert len(text) <= TEXT_BYTES_MAX
    assert (read.called, read.history, read.origins[names[-1]]) == (called, hashes, ("m", "h"))
