"""The queues that keep undeliverable messages: their names, their readers, and their life."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator

import pytest
from msgspec.structs import replace

from distribution_manager.access.access_control import AccessDeniedError
from distribution_manager.access.policy import ACTIONS
from distribution_manager.access.principals import INTERNAL, Principal
from distribution_manager.core.etcd.records import Grant, QueueMetadata
from distribution_manager.core.queue_config.keeper_queues import is_keeper, keeper_attributes, keeper_name, source_id
from distribution_manager.service.errors import InvalidAttributeError, InvalidQueueNameError
from distribution_manager.service.keepers import create_keeper, sweep_keepers
from distribution_manager.service.retry_headers import NO_INVOCATION
from distribution_manager.service.topic_service import TopicService
from shadowq.protocol.commands import Content, Purge
from shadowq.protocol.text_validation import is_queue_name
from shadowq.protocol.versions import NEWEST
from tests.unit.distribution_manager.memory_manager import MemoryManager, start_memory_manager


@pytest.fixture
async def manager() -> AsyncIterator[MemoryManager]:
    manager = await start_memory_manager()
    manager.core.env.version = NEWEST
    yield manager
    await manager.coordination.close()


@pytest.mark.parametrize("name", ["q", "q.fifo", "topic:" + "t" * 256, "topic:" + "t" * 251 + ".fifo"])
def test_a_keeper_has_a_valid_name_of_its_sources_kind(name: str) -> None:
    source = QueueMetadata("0123456789abcdef", name)
    keeper = keeper_name(source)
    assert (is_queue_name(keeper), is_keeper(keeper), keeper.endswith(".fifo")) == (True, True, source.fifo)
    assert source_id(keeper) == source.queue_id
    assert not is_keeper("shadowq-undelivered-mail")


def test_a_keeper_is_placed_and_encrypted_like_its_source() -> None:
    source = QueueMetadata("0" * 16, "q", {"AllowedRegions": "a b", "KmsMasterKeyId": "k"})
    wanted = {"AllowedRegions": "a b", "SqsManagedSseEnabled": "true"}
    assert wanted.items() <= keeper_attributes(source).items()


@pytest.mark.parametrize("enforced", [True, False])
async def test_no_client_creates_reads_changes_or_deletes_a_keeper(manager: MemoryManager, enforced: bool) -> None:
    queues = manager.queues
    source = await queues.create_queue("q", {}, {})
    with pytest.raises(InvalidQueueNameError):
        await queues.create_queue(keeper_name(source), {}, {})
    await create_keeper(queues, source)
    queues.access.enforced = enforced
    admin = Principal("1", "1", "admin", queues.access.account, [Grant(("*",), ("*",))])
    for action in ACTIONS - {"GetQueueAttributes", "GetQueueUrl"}:
        with pytest.raises(AccessDeniedError):
            await queues.open_queue(keeper_name(source), action, admin, {})


async def test_a_keeper_follows_its_source_and_outlasts_it_until_it_is_empty(manager: MemoryManager) -> None:
    queues = manager.queues
    source = await queues.create_queue("q", {"ShadowFactor": "3"}, {})
    await create_keeper(queues, source)
    await queues.change_queue(source, INTERNAL, {"HistorySeconds": "0"})
    await sweep_keepers(queues)
    keeper = manager.find(keeper_name(source))
    assert (keeper.attributes["HistorySeconds"], keeper.shadow_factor) == ("0", 3)
    await queues.send(keeper, [Content("kept")], INTERNAL)
    await queues.delete_queue(source, INTERNAL)
    await sweep_keepers(queues)
    assert list(queues.queue_names()) == [keeper.name]
    await queues.execute(keeper, keeper.home, Purge(), INTERNAL)
    await sweep_keepers(queues)
    assert list(queues.queue_names()) == []


@pytest.mark.parametrize("former_ids", [("ab" * 8,), ("ab" * 8, "cd" * 8), ("cd" * 8, "ab" * 8)])
async def test_a_keeper_follows_its_source_through_restores(manager: MemoryManager, former_ids: tuple[str]) -> None:
    queues = manager.queues
    _, source = [await queues.create_queue(name, {}, {}) for name in ("other", "q")]
    await create_keeper(queues, former := replace(source, queue_id="ab" * 8))
    await queues.edit_record(source, lambda record: replace(record, former_ids=former_ids))
    await queues.change_queue(manager.find("q"), INTERNAL, {"HistorySeconds": "0"})
    await sweep_keepers(queues)
    keeper = manager.find(keeper_name(former))
    assert keeper.attributes["HistorySeconds"] == "0"
    with pytest.raises(InvalidAttributeError, match=r"set it on q\."):
        await queues.change_queue(keeper, INTERNAL, {"HistorySeconds": "60"})


async def test_a_keeper_is_made_although_its_source_wants_more_regions_than_there_are(manager: MemoryManager) -> None:
    source = await manager.queues.create_queue("q", {}, {})
    await manager.queues.edit_record(source, lambda record: replace(record, shadow_factor=6))
    await create_keeper(manager.queues, manager.find("q"))
    assert manager.find(keeper_name(source)).shadow_factor == 2


async def test_what_a_sweep_would_undo_is_refused(manager: MemoryManager) -> None:
    queues = manager.queues
    source = await queues.create_queue("q", {}, {})
    await create_keeper(queues, source)
    keeper = manager.find(keeper_name(source))
    for change in {"HistorySeconds": "0"}, {"ShadowFactor": "1"}:
        with pytest.raises(InvalidAttributeError, match="set it on q"):
            await queues.change_queue(keeper, INTERNAL, change)
    await queues.change_queue(keeper, INTERNAL, {"MessageRetentionPeriod": "60"})
    await queues.delete_queue(source, INTERNAL)
    assert (await queues.change_queue(keeper, INTERNAL, {"HistorySeconds": "0"})).attributes["HistorySeconds"] == "0"


@pytest.mark.parametrize("exists", [True, False])
async def test_a_keeper_subscribes_to_nothing_and_is_no_dead_letter_queue(manager: MemoryManager, exists: bool) -> None:
    queues, topics, asker = manager.queues, TopicService(manager.queues), (INTERNAL, {})
    topic = await topics.create("topic:t", {}, {}, asker, NO_INVOCATION)
    keeper = keeper_name(topic)
    if exists:
        await create_keeper(queues, topic)
    redrive = json.dumps({"deadLetterTargetArn": queues.access.queue_arn(keeper), "maxReceiveCount": 1})
    for call in (
        lambda: topics.subscribe(topic, keeper, "arn", {}, asker),
        lambda: topics.subscribe(topic, "q", "arn", {"fallback": keeper}, asker),
        lambda: queues.create_queue("q", {"CopyTo": json.dumps([keeper])}, {}),
        lambda: queues.create_queue("q", {"RedrivePolicy": redrive}, {}),
    ):
        with pytest.raises(InvalidAttributeError, match="only for undeliverable messages"):
            await call()
    await topics.subscribe(topic, "shadowq-undelivered-mail", "arn", {}, asker)
