"""Single sends and deletes of one turn share operations. Nobody can tell from their outcomes."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import pytest

from distribution_manager.access.principals import INTERNAL, Principal
from distribution_manager.core.cluster.manager_messages import Origin
from distribution_manager.core.cluster.records import QueueMetadata
from distribution_manager.driver import ORIGIN
from distribution_manager.later import Later
from distribution_manager.queues.bundles import BUNDLED_BYTES_MAX
from distribution_manager.queues.errors import InvalidMessageError, UnavailableError
from distribution_manager.queues.results import RefusalReason
from shadowq.protocol.commands import Content, Delete, Send
from tests.unit.distribution_manager.memory_manager import MemoryManager, start_memory_manager

Submitted = list[tuple[Send | Delete, Origin]]


@pytest.fixture
async def manager() -> AsyncIterator[MemoryManager]:
    made = await start_memory_manager()
    made.core.env.version = 2
    yield made
    await made.close()


@pytest.fixture
def submitted(manager: MemoryManager, monkeypatch: pytest.MonkeyPatch) -> Submitted:
    found: Submitted = []
    submit = manager.submit

    def note(shard: str, command: Any, key: str = "") -> Later[Any]:
        if isinstance(command, Send | Delete):
            found.append((command, ORIGIN.get()))
        return submit(shard, command, key)

    monkeypatch.setattr(manager, "submit", note)
    return found


def send(
    manager: MemoryManager, queue: QueueMetadata, content: Content, origin: Origin, principal: Principal = INTERNAL
) -> Later[Any]:
    before = ORIGIN.set(origin)
    try:
        return manager.queues.send_one(queue, content, principal, {})
    finally:
        ORIGIN.reset(before)


def sends(manager: MemoryManager, queue: QueueMetadata, contents: list[Content]) -> list[Later[Any]]:
    return [send(manager, queue, one, Origin("client", "p", 100 + number)) for number, one in enumerate(contents)]


async def test_each_send_gets_the_id_of_its_own_message(manager: MemoryManager, submitted: Submitted) -> None:
    queue = await manager.queues.create_queue("q", {}, {})
    sent = await asyncio.gather(*sends(manager, queue, [Content(f"{number}") for number in range(21)]))
    assert [(origin.number, *origin.bundled) for _, origin in submitted] == [
        tuple(range(100, 110)),
        tuple(range(110, 120)),
        (120,),
    ]
    received = [one for _ in range(3) for one in await manager.queues.receive(queue, INTERNAL, max_messages=10)]
    assert [(one.message_id, one.content.body) for one in received] == [
        (one.message_id, f"{number}") for number, one in enumerate(sent)
    ]


async def test_other_callers_queues_and_traces_stay_apart(manager: MemoryManager, submitted: Submitted) -> None:
    queue, other = [await manager.queues.create_queue(name, {}, {}) for name in "ab"]
    usual, content = Origin("client", "p", 1), Content("x")
    await asyncio.gather(
        send(manager, queue, content, usual),
        send(manager, other, content, usual),
        send(manager, queue, content, usual, Principal("somebody", "KEY")),
        send(manager, queue, content, Origin("elsewhere", "p", 1)),
        send(manager, queue, content, Origin("client", "grpc", 1)),
        send(manager, queue, content, Origin("client", "p", 1, "trace")),
    )
    assert len(submitted) == 6


@pytest.mark.parametrize(
    ("attributes", "content"),
    [
        ({}, Content("é" * (BUNDLED_BYTES_MAX // 2 + 1))),
        ({"MaxMessagesPerShard": "10"}, Content("x")),
        ({"Shards": "2"}, Content("x", group_id="g")),
    ],
    ids=["large", "may not fit", "group"],
)
async def test_what_could_harm_the_others_goes_alone(
    manager: MemoryManager, submitted: Submitted, attributes: dict[str, str], content: Content
) -> None:
    queue = await manager.queues.create_queue("q", attributes, {})
    await asyncio.gather(*sends(manager, queue, [content, Content("x"), content]))
    assert len(submitted) == 3


async def test_an_invalid_message_and_a_client_that_hangs_up_harm_nobody(manager: MemoryManager) -> None:
    queue = await manager.queues.create_queue("q", {}, {})
    gone, waiting = sends(manager, queue, [Content("a"), Content("b")])
    with pytest.raises(InvalidMessageError):
        sends(manager, queue, [Content("\0")])
    gone.cancel()
    sent = await waiting
    received = await manager.queues.receive(queue, INTERNAL, max_messages=10)
    assert [one.content.body for one in received if one.message_id == sent.message_id] == ["b"]


async def test_a_fifo_queue_finds_duplicates_within_a_bundle(manager: MemoryManager, submitted: Submitted) -> None:
    queue = await manager.queues.create_queue("q.fifo", {"FifoQueue": "true"}, {})
    contents = [Content("x", group_id="g", deduplication_id=name) for name in "aba"]
    first, second, repeat = await asyncio.gather(*sends(manager, queue, contents))
    assert (len(submitted), repeat) == (1, first)
    assert second.sequence_number > first.sequence_number


async def test_each_delete_has_its_own_outcome(manager: MemoryManager, submitted: Submitted) -> None:
    queue = await manager.queues.create_queue("q.fifo", {"FifoQueue": "true"}, {})
    await manager.queues.send(queue, [Content("x", group_id=name, deduplication_id=name) for name in "ab"], INTERNAL)
    (late,) = await manager.queues.receive(queue, INTERNAL, visibility_timeout_ms=0)
    current = await manager.queues.receive(queue, INTERNAL, max_messages=2)
    receipts = [late.receipt, current[0].receipt, "nonsense", current[1].receipt]
    submitted.clear()
    outcomes = await asyncio.gather(*(manager.queues.delete_one(queue, one, INTERNAL) for one in receipts))
    assert outcomes == [RefusalReason.RECEIPT_EXPIRED, None, RefusalReason.RECEIPT_INVALID, None]
    assert len(submitted) == 1


async def test_a_failure_reaches_every_call(manager: MemoryManager, monkeypatch: pytest.MonkeyPatch) -> None:
    queue = await manager.queues.create_queue("q", {}, {})
    manager.failure = UnavailableError("no quorum")
    outcomes = await asyncio.gather(*sends(manager, queue, [Content("x")] * 2), return_exceptions=True)
    assert outcomes == [manager.failure] * 2
    manager.on_fatal = lambda: pytest.fail("a request's bug has ended the manager")
    monkeypatch.setattr(manager, "submit", lambda *_: 1 // 0)
    outcomes = await asyncio.gather(*sends(manager, queue, [Content("x")] * 2), return_exceptions=True)
    assert list(map(type, outcomes)) == [ZeroDivisionError] * 2


async def test_a_bundle_follows_a_queue_that_was_made_anew(manager: MemoryManager) -> None:
    old = await manager.queues.create_queue("q", {}, {})
    await manager.queues.delete_queue(old, INTERNAL)
    new = await manager.queues.create_queue("q", {}, {})
    await asyncio.gather(*sends(manager, old, [Content("x")] * 2))
    assert (await manager.queues.counts(new)).waiting == 2
