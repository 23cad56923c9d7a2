"""All inputs of one turn of the event loop share one flush, which also sends their frames."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Any
from unittest.mock import Mock

import pytest

from distribution_manager.coordination.memory_etcd import MemoryCoordination
from distribution_manager.core.manager import CoreConfig
from distribution_manager.core.manager_messages import NO_ORIGIN, Origin, Verdict
from distribution_manager.core.overload.cpu_scheduler import CALL_COST, WAVE_COST
from distribution_manager.driver import (
    ORIGIN,
    RETURN_MS_MAX,
    TURN_CALLS_MAX,
    TURN_MS_MAX,
    ManagerDriver,
)
from distribution_manager.links.settings import LinkSettings
from distribution_manager.links.web_sockets import WebSocketLinks
from shadowq.net.name_resolution import Resolver
from shadowq.now import Now
from shadowq.protocol.commands import Batch, Receive
from shadowq.protocol.node_messages import Ping, Welcome
from shadowq.protocol.versions import OLDEST_DATA


@pytest.fixture
async def driver() -> AsyncIterator[ManagerDriver]:
    links = WebSocketLinks(LinkSettings(), Resolver())
    made = ManagerDriver(CoreConfig("m1", 1, "here"), "c", MemoryCoordination(), links)
    yield made
    await made.close()


async def test_all_inputs_of_one_turn_share_a_flush_and_its_frames(
    driver: ManagerDriver, monkeypatch: pytest.MonkeyPatch
) -> None:
    sent: list[tuple[str, list[Any]]] = []
    monkeypatch.setattr(driver.links.nodes, "send", lambda node, messages: sent.append((node, messages)))
    for node in ("n1", "n2"):
        driver._node_up(node, Welcome(OLDEST_DATA, "c", node, "here", f"{node}.1", 0))
    driver.core.tick()
    driver.core.tick()
    assert sent == []
    await asyncio.sleep(0)
    assert [(node, [*map(type, messages)].count(Ping)) for node, messages in sent] == [("n1", 2), ("n2", 2)]


async def test_a_driver_that_fails_reports_it(
    driver: ManagerDriver, monkeypatch: pytest.MonkeyPatch, caplog: Any
) -> None:
    """Otherwise its clients would wait for ever, although other managers have taken over its shards."""
    failed = asyncio.Event()
    driver.on_fatal = failed.set
    monkeypatch.setattr(driver.core, "tick", lambda: 1 // 0)
    driver.start()
    await failed.wait()
    assert "a task of the driver failed" in caplog.text


async def test_a_turn_that_fails_ends_the_process(
    driver: ManagerDriver, monkeypatch: pytest.MonkeyPatch, caplog: Any
) -> None:
    """What the turn had to do is lost, and might never be done."""
    failed = asyncio.Event()
    driver.on_fatal = failed.set
    monkeypatch.setattr(driver.core, "flush", lambda: 1 // 0)
    driver.enter()
    await failed.wait()
    assert "an event-loop iteration of the core failed" in caplog.text


async def test_a_driver_that_is_closed_has_not_failed(driver: ManagerDriver) -> None:
    failed = asyncio.Event()
    driver.on_fatal = failed.set
    driver.start()
    await asyncio.sleep(0)
    await driver.close()
    await asyncio.sleep(0)
    assert not failed.is_set()


async def test_long_polls_end_when_the_manager_stops(driver: ManagerDriver, monkeypatch: pytest.MonkeyPatch) -> None:
    """Their clients get an answer. Otherwise the receive would go on without them, and take messages."""
    calls: list[Any] = []
    poll = Mock(ended=False)
    monkeypatch.setattr(driver.core, "receive", lambda *arguments, key, origin: calls.append(arguments) or poll)
    future = asyncio.create_task(driver.receive("q/0", Receive(1), 20_000))
    await asyncio.sleep(0)
    ((*_, answered, wanted),) = calls
    assert wanted()
    driver.end_long_polls()
    assert not wanted()
    poll.end_wait.assert_called_once()
    answered(Mock(origin=NO_ORIGIN, arrived=Now(0, 0)), Verdict.DONE, Batch([]), None)
    assert (await future).result == Batch([])


@pytest.mark.parametrize(
    ("calls", "round_ms", "flushed_after"),
    [
        ([1, 1, 1], 0, 1),
        ([2, 1, 1, 0, 1], 0, 4),
        ([TURN_CALLS_MAX - 2, 1, 1, 1], 0, 3),
        ([2, 1, 1, 1], TURN_MS_MAX // 2, 2),
    ],
    ids=["a lone call", "until none comes", "until it is full", "until it is late"],
)
async def test_a_turn_goes_on_while_calls_keep_coming(
    driver: ManagerDriver, monkeypatch: pytest.MonkeyPatch, calls: list[int], round_ms: int, flushed_after: int
) -> None:
    """``calls``: how many come in each round of the event loop."""
    rounds, flushes = [0], []
    monkeypatch.setattr(driver, "now", lambda: Now(rounds[0] * round_ms, 0))
    monkeypatch.setattr(driver.core, "flush", lambda: flushes.append(rounds[0]))
    for count in calls:
        for _ in range(count):
            driver.submit("00/0", None)
        rounds[0] += 1
        await asyncio.sleep(0)
    assert flushes[0] == flushed_after


class Turns:
    """The clock stands still, and timers ring only if the test says so. ``futures``: of the last calls."""

    def __init__(self, driver: ManagerDriver, monkeypatch: pytest.MonkeyPatch) -> None:
        self.driver, self.flushes, self.timer = driver, Mock(), Mock()
        self._submitted: list[Any] = []
        monkeypatch.setattr(driver, "now", lambda: Now(1_000, 0))
        loop = Mock(call_soon=driver._loop.call_soon, create_future=asyncio.Future, call_later=self.timer)
        monkeypatch.setattr(driver, "_loop", loop)
        monkeypatch.setattr(driver.core, "flush", self.flushes)
        monkeypatch.setattr(driver.core, "submit", lambda *arguments, key, origin: self._submitted.append(arguments))

    async def call(self, count: int) -> bool:
        """Returns whether the turn has ended."""
        self.flushes.reset_mock()
        self.futures = [self.driver.submit("00/0", None) for _ in range(count)]
        for _ in range(8):
            await asyncio.sleep(0)
        return self.flushes.called

    async def answer(self, calls: int, took_ms: int = 100) -> None:
        """Answers the oldest operation, as a bundle of so many calls."""
        request = Mock(origin=Origin(bundled=tuple(range(1, calls))), arrived_ms=1_000 - took_ms)
        request.arrived = Now(request.arrived_ms, 0)
        self.driver.enter()
        self._submitted.pop(0)[-1](request, Verdict.DONE, None, None)
        await self.call(0)


@pytest.fixture
async def turns(driver: ManagerDriver, monkeypatch: pytest.MonkeyPatch) -> Turns:
    made = Turns(driver, monkeypatch)
    assert await made.call(2)
    return made


@pytest.mark.parametrize(("calls", "took_ms"), [(1, 100), (10, 1)], ids=["a lone client", "a quick cluster"])
async def test_a_call_waits_for_nobody(turns: Turns, calls: int, took_ms: int) -> None:
    await turns.answer(calls, took_ms)
    assert await turns.call(1)


async def test_calls_wait_until_the_answered_clients_are_back(turns: Turns) -> None:
    await turns.answer(10)
    assert [await turns.call(count) for count in (1, 8, 1)] == [False, False, True]
    assert await turns.call(1), "nobody else is expected"


async def test_calls_do_not_wait_long_for_clients_that_stay_away(turns: Turns) -> None:
    await turns.answer(10)
    assert not await turns.call(1)
    seconds, ring = turns.timer.call_args.args
    assert seconds == RETURN_MS_MAX / 1000
    ring()
    assert await turns.call(0)


async def test_a_full_turn_ends_its_pause(turns: Turns) -> None:
    await turns.answer(2 * TURN_CALLS_MAX)
    assert [await turns.call(count) for count in (1, TURN_CALLS_MAX - 1)] == [False, True]


async def test_no_answer_waits_for_the_end_of_a_pause(turns: Turns) -> None:
    _, second = turns.futures
    await turns.answer(10)
    assert not await turns.call(1)
    await turns.answer(10)
    assert second.done()


async def test_a_paced_turn_gives_answers_at_once_and_ends_with_its_timer(turns: Turns, monkeypatch) -> None:
    first, _ = turns.futures
    monkeypatch.setattr(turns.driver.cluster.pace, "wait_ms", lambda _: 5)
    await turns.answer(1)
    assert first.done()
    assert not await turns.call(3)
    seconds, ring = turns.timer.call_args.args
    assert seconds == 0.005
    ring()
    assert await turns.call(0)


async def test_a_full_turn_does_not_keep_the_pace(turns: Turns, monkeypatch) -> None:
    monkeypatch.setattr(turns.driver.cluster.pace, "wait_ms", lambda _: 5)
    assert [await turns.call(count) for count in (1, TURN_CALLS_MAX - 1)] == [False, True]


async def test_a_turn_without_calls_never_pauses(turns: Turns) -> None:
    await turns.answer(10)
    turns.driver.enter()
    assert await turns.call(0)


@pytest.mark.parametrize(("steps", "sent_after"), [(24, [24]), (35, [35]), (64, [24, 48, 64])])
async def test_a_turn_for_many_queues_is_sent_in_parts_without_a_pause(
    turns: Turns, steps: int, sent_after: list[int]
) -> None:
    await turns.answer(TURN_CALLS_MAX)
    step, flushed = Mock(), []
    turns.flushes.side_effect = lambda: flushed.append(step.call_count)
    for _ in range(steps):
        turns.driver.count_call()
        turns.driver.at_end_of_turn(step)
    await turns.call(0)
    assert flushed == sent_after


@pytest.mark.parametrize("per_iteration", [2_000, 100])
async def test_calls_for_many_queues_wait_in_the_fair_queue(turns: Turns, per_iteration: int) -> None:
    """Among the last steps, they would hold up quiet calls, and never be refused."""
    driver, steps, ahead = turns.driver, [], []

    def begin(_: object = None) -> None:
        ahead.append(len(ahead) - len(steps))
        driver.at_end_of_turn(lambda: steps.append(None))

    for number in range(2_000):
        if driver.cpu_scheduler.begins_now(CALL_COST):
            begin()
        else:
            driver.enqueue(begin, ("key", f"queue-{number}", 0), CALL_COST, 0)
        if (number + 1) % per_iteration == 0:
            await asyncio.sleep(0)
    for _ in range(1_000):
        await asyncio.sleep(0)
    assert len(steps) == 2_000
    assert max(ahead) < 2 * WAVE_COST // CALL_COST


async def test_a_turn_takes_what_the_task_of_a_last_step_submits(turns: Turns) -> None:
    driver, events = turns.driver, []

    async def call() -> None:
        await driver.submit("q/0", None)

    driver.core.submit = lambda *_, **__: events.append("submitted")
    turns.flushes.side_effect = lambda: events.append("flushed")
    driver.at_end_of_turn(lambda: asyncio.create_task(call()))
    await turns.call(0)
    assert events == ["submitted", "flushed"]


async def test_a_cancelled_long_poll_hangs_up(driver: ManagerDriver, monkeypatch: pytest.MonkeyPatch) -> None:
    receive = Mock(return_value=Mock(ended=False))
    monkeypatch.setattr(driver.core, "receive", receive)
    task = asyncio.create_task(driver.receive("q/0", Receive(1), 20_000))
    await asyncio.sleep(0)
    task.cancel()
    *_, wanted = receive.call_args.args
    assert not wanted(), "it takes no messages, even before its task has ended"
    await asyncio.wait([task])
    receive.return_value.hang_up.assert_called_once()


async def test_operations_of_many_steps_keep_their_order_origins_errors_and_hang_ups(turns: Turns) -> None:
    driver, calls, taken = turns.driver, [], []

    def submit(*_, key, origin):
        taken.append((len(calls), origin.number))
        if origin.number == 2:
            raise ZeroDivisionError

    async def call():
        ORIGIN.set(Origin("client", "prefix", 1 + len(calls)))
        calls.append(driver.submit("q/0", None))

    driver.core.submit, driver.core.router.flow = submit, Mock()
    for _ in range(5):
        driver.at_end_of_turn(lambda: asyncio.create_task(call()))
    await turns.call(0)
    with pytest.raises(ZeroDivisionError):
        await calls[1]
    assert taken == [(5, number) for number in range(1, 6)]
    calls[3].cancel()
    await asyncio.sleep(0)
    driver.core.router.flow.withdraw.assert_called_once_with(Origin("client", "prefix", 4))
