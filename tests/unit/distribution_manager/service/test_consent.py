"""What a new queue inherits of the links to its name. core/test_topic_delivery.py shows that deliveries obey."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator

import pytest

from distribution_manager.access.access_control import AccessControl
from distribution_manager.access.principals import Principal
from distribution_manager.admin.handlers import Handlers
from distribution_manager.core.etcd.records import Grant
from distribution_manager.service.retry_headers import NO_INVOCATION
from distribution_manager.service.task_checks import Asker
from distribution_manager.service.topic_service import TopicService
from shadowq.protocol import versions
from shadowq.protocol.commands import Content
from shadowq.protocol.message_rules import pack_attributes
from tests.unit.distribution_manager.memory_manager import MemoryManager, start_memory_manager

ACCOUNT = "000000000000"


def user(name: str, *grants: Grant) -> Asker:
    return Principal(name, name, name, ACCOUNT, grants), {}


ADMIN = user("admin", Grant(("*",), ("*",)))
BOB = user("bob", Grant(("*",), ("x",)))
TEAM = user("team", Grant(("*",), ("x", "source")), Grant(("Subscribe",), topics=("t",)))
LINKS = {
    "CopyTo": "x",
    "RedrivePolicy": json.dumps({"deadLetterTargetArn": f"arn:aws:sqs:us-east-1:{ACCOUNT}:x", "maxReceiveCount": 1}),
    "Schedule.s": json.dumps({"cron": "0 0 * * *", "body": "b", "attributes": {"shadowq.reply-to": "x"}}),
}


@pytest.fixture
async def manager() -> AsyncIterator[MemoryManager]:
    manager = await start_memory_manager(AccessControl("us-east-1", ACCOUNT))
    manager.core.env.version = versions.NEWEST
    await manager.queues.create_queue("x", {}, {}, ADMIN)
    yield manager
    await manager.coordination.close()


async def replaced_by(manager: MemoryManager, asker: Asker) -> tuple[str, ...]:
    await manager.queues.delete_queue(manager.find("x"), ADMIN[0])
    return (await manager.queues.create_queue("x", {}, {}, asker)).closed_to


@pytest.mark.parametrize("name", LINKS)
async def test_a_link_of_a_queue_passes_only_to_a_creator_who_may_read_it(manager: MemoryManager, name: str) -> None:
    source = await manager.queues.create_queue("source", {name: LINKS[name]}, {}, ADMIN)
    assert [await replaced_by(manager, one) for one in (ADMIN, TEAM, BOB)] == [(), (), ("source",)]
    assert Handlers(manager.admin_context())._denying_subscribers(source) == ["x"]
    await manager.queues.create_queue("source", {name: LINKS[name]}, {}, ADMIN)
    await manager.queues.change_queue(source, ADMIN[0], {"DelaySeconds": "1"})
    assert manager.find("x").closed_to == ("source",)
    await manager.queues.change_queue(source, ADMIN[0], {name: LINKS[name]})
    assert manager.find("x").closed_to == ()


@pytest.mark.parametrize(("queue", "given"), [("x", {}), ("other", {"fallback": "x"})])
async def test_a_subscription_passes_only_to_a_creator_who_may_subscribe(
    manager: MemoryManager, queue: str, given: dict[str, str]
) -> None:
    topics = TopicService(manager.queues)
    topic = await topics.create("topic:t", {}, {}, ADMIN, NO_INVOCATION)
    await topics.subscribe(topic, queue, "arn", given, ADMIN)
    assert [await replaced_by(manager, one) for one in (ADMIN, TEAM, BOB)] == [(), (), ("topic:t",)]
    await topics.subscribe(topic, queue, "arn", given, ADMIN)
    assert manager.find("x").closed_to == ()


@pytest.mark.parametrize(
    ("creator", "in_backup", "closed_to"),
    [(BOB, TEAM, ("source",)), (BOB, None, ("source",)), (BOB, BOB, ()), (ADMIN, TEAM, ())],
)
async def test_a_restored_link_passes_to_no_other_creator(
    manager: MemoryManager, creator: Asker, in_backup: Asker | None, closed_to: tuple[str, ...]
) -> None:
    source = await manager.queues.create_queue("source", {"CopyTo": "x"}, {}, ADMIN)
    await manager.queues.delete_queue(source, ADMIN[0])
    assert await replaced_by(manager, creator) == ()
    await manager.queues.withhold_consent(source, {"x": in_backup[0].arn} if in_backup else {})
    assert manager.find("x").closed_to == closed_to


async def test_nothing_is_recorded_without_authentication(manager: MemoryManager) -> None:
    await manager.queues.create_queue("source", {"CopyTo": "x"}, {}, ADMIN)
    manager.queues.access.enforced = False
    assert (await replaced_by(manager, BOB), manager.find("x").creator) == ((), "")


async def test_a_task_remembers_whose_reply_queue_it_has(manager: MemoryManager) -> None:
    source = await manager.queues.create_queue("source", {}, {}, ADMIN)
    task = Content("t", pack_attributes([("shadowq.reply-to", "String", "x")]))
    for creator, owner in (ADMIN, TEAM), (BOB, BOB):
        await replaced_by(manager, creator)
        (checked,) = await manager.queues._task_checks.messages(source, [task], [None], TEAM)
        assert checked.task.reply_owner == owner[0].arn
