"""Steps run in order and without a task; exceptions and cancellation reach those that ask for them."""

from __future__ import annotations

import asyncio
from contextvars import ContextVar

import pytest

from distribution_manager.later import Later


def test_steps_need_no_event_loop() -> None:
    seen: list[object] = []
    later: Later[int] = Later()
    later.then(lambda number: number + 1).then(str).always(seen.append)
    assert not seen
    later.settle(1)
    Later.done(3).then(seen.append)
    assert seen == ["2", 3]


async def test_an_exception_passes_steps_by() -> None:
    assert await Later.done(0).then(lambda number: 1 / number).then(str).always(type) is ZeroDivisionError
    with pytest.raises(ZeroDivisionError):
        await Later.done(0).then(lambda number: 1 / number)


async def test_a_step_that_waits_has_the_context_of_its_request() -> None:
    who: ContextVar[str] = ContextVar("who")

    async def greet(word: str) -> str:
        return f"{word} {who.get()}"

    who.set("asker")
    later: Later[str] = Later()
    later.then(greet).then(str.title)
    who.set("driver")
    later.settle("hello")
    assert await later == "Hello Asker"


def test_an_answer_after_cancel_is_dropped() -> None:
    seen: list[object] = []
    later: Later[int] = Later(on_cancel=lambda: seen.append("ended"))
    later.then(seen.append).always(type).then(seen.append)
    later.cancel()
    later.cancel()
    later.settle(1)
    assert seen == [asyncio.CancelledError, "ended"]


async def test_cancelling_the_consumer_ends_the_work() -> None:
    work: asyncio.Future[None] = asyncio.Future()
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(0):
            await Later.of(work)
    assert work.cancelled()
