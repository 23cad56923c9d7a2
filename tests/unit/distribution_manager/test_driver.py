"""All inputs of one turn of the event loop share one flush, which also sends their frames."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Any
from unittest.mock import Mock

import pytest

from distribution_manager.coordination.memory_coordination import MemoryCoordination
from distribution_manager.core.cluster.manager_messages import Verdict
from distribution_manager.core.manager import CoreConfig
from distribution_manager.driver import RETURN_ROUNDS, TURN_CALLS_FEW, TURN_CALLS_MAX, TURN_MS_MAX, ManagerDriver
from distribution_manager.links.settings import LinkSettings
from distribution_manager.links.web_sockets import WebSocketLinks
from shadowq.net.name_resolution import Resolver
from shadowq.now import Now
from shadowq.protocol.commands import Batch, Receive
from shadowq.protocol.node_messages import Ping, Welcome
from shadowq.protocol.versions import OLDEST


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
        driver._node_up(node, Welcome(OLDEST, "c", node, "here", f"{node}.1", 0))
    driver.core.tick()
    driver.core.tick()
    assert sent == []
    await asyncio.sleep(0)
    assert [(node, [type(message) for message in messages]) for node, messages in sent] == [
        ("n1", [Ping, Ping]),
        ("n2", [Ping, Ping]),
    ]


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
    assert "a turn of the core failed" in caplog.text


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
    monkeypatch.setattr(driver.core, "receive", lambda *arguments, key, origin: calls.append(arguments))
    future = driver.receive("q/0", Receive(1), 20_000)
    ((*_, answered, wanted),) = calls
    assert wanted()
    driver.stopping = True
    assert not wanted()
    answered(Mock(), Verdict.DONE, Batch([]), None)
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


@pytest.mark.parametrize(
    ("answers", "calls", "flushed_after"),
    [(1, 1, 1), (2, 1, 1 + RETURN_ROUNDS), (2, TURN_CALLS_FEW, 1), (0, TURN_CALLS_FEW, 2)],
    ids=["a lone client", "few calls wait for those who are answered", "many do not", "no answers"],
)
async def test_answers_decide_how_long_a_turn_lasts(
    driver: ManagerDriver, monkeypatch: pytest.MonkeyPatch, answers: int, calls: int, flushed_after: int
) -> None:
    rounds, flushes, submitted = [0], [], []
    monkeypatch.setattr(driver, "now", lambda: Now(0, 0))
    monkeypatch.setattr(driver.core, "flush", lambda: flushes.append(rounds[0]))
    monkeypatch.setattr(driver.core, "submit", lambda *arguments, key, origin: submitted.append(arguments[-1]))
    laters = [driver.submit("00/0", None) for _ in range(answers + calls)]
    driver.calls_in_turn = calls
    for answered in submitted[:answers]:
        answered(Mock(), Verdict.DONE, None, None)
    while not flushes:
        rounds[0] += 1
        await asyncio.sleep(0)
        assert not any(later.waits for later in laters[:answers]), "no answer waits for the end of the turn"
    assert flushes == [flushed_after]
