"""An attribute is refused unless the cluster can honour it, and only what is true is reported."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator
from contextlib import aclosing

import pytest
from msgspec.structs import replace

from distribution_manager.access.encrypted_etcd import EncryptedEtcd
from distribution_manager.access.principals import INTERNAL
from distribution_manager.access.secret_encryption import SecretCipher
from distribution_manager.core.etcd.records import ManagerRecord
from distribution_manager.core.etcd.transactions import Put, Transaction
from distribution_manager.core.queue_config.schedule_attributes import schedules_of
from distribution_manager.service.errors import InvalidAttributeError
from distribution_manager.service.retry_headers import NO_INVOCATION
from distribution_manager.service.tags import reported_tags
from distribution_manager.service.topic_service import TopicService
from shadowq import Worker
from shadowq.protocol.versions import NEWEST
from tests.unit.distribution_manager.memory_manager import MemoryManager, start_memory_manager

ENCRYPTED = [{"SqsManagedSseEnabled": "true"}, {"KmsMasterKeyId": "alias/cards"}]


@pytest.fixture
async def manager() -> AsyncIterator[MemoryManager]:
    made = await start_memory_manager()
    made.core.env.version = NEWEST
    yield made
    await made.close()


def redrive(name: str, account: str = "000000000000") -> dict[str, str]:
    policy = {"deadLetterTargetArn": f"arn:aws:sqs:us-east-1:{account}:{name}", "maxReceiveCount": 1}
    return {"RedrivePolicy": json.dumps(policy)}


@pytest.mark.parametrize("asked", ENCRYPTED)
@pytest.mark.parametrize("said", [{"a": True, "b": False}, {}], ids=["keyless", "silent"])
async def test_encryption_is_neither_accepted_nor_reported_unless_the_nodes_encrypt(
    manager: MemoryManager, asked: dict[str, str], said: dict[str, bool]
) -> None:
    queues = manager.queues
    queue = await queues.create_queue("q", asked, {})
    assert asked.items() <= queues.reported_attributes(queue).items()
    manager.core.env.links.encrypts = said
    reported = queues.reported_attributes(queue)
    assert (reported["SqsManagedSseEnabled"], "KmsMasterKeyId" in reported) == ("false", False)
    for call in (queues.create_queue("other", asked, {}), queues.change_queue(queue, INTERNAL, asked)):
        with pytest.raises(InvalidAttributeError, match="--encryption-key-file"):
            await call
    assert await queues.create_queue("q", {"SqsManagedSseEnabled": "false"}, {}) == queue


async def test_a_keyless_node_ends_encryption_only_for_queues_that_may_use_it(manager: MemoryManager) -> None:
    queues = manager.queues
    asked = await queues.create_queue("asked", {"SqsManagedSseEnabled": "true", "AllowedRegions": "a,b,c"}, {})
    other = await queues.create_queue("other", {}, {})
    manager.core.env.links.encrypts["d"] = False
    assert [queues.reported_attributes(one)["SqsManagedSseEnabled"] for one in (asked, other)] == ["true", "false"]


async def test_a_node_that_is_away_does_not_end_encryption(manager: MemoryManager) -> None:
    del manager.core.env.links.encrypts["d"]
    nodes = manager.core.directory.nodes
    nodes["d"] = replace(nodes["d"], encrypts=True)
    assert not manager.queues.why_unencrypted({})


@pytest.mark.parametrize("recorded", [False, None])
async def test_a_keyless_node_is_known_by_its_record_while_away(manager: MemoryManager, recorded: bool | None) -> None:
    del manager.core.env.links.encrypts["d"]
    nodes = manager.core.directory.nodes
    nodes["d"] = replace(nodes["d"], encrypts=recorded)
    with pytest.raises(InvalidAttributeError, match="node d has no key"):
        await manager.queues.create_queue("q", ENCRYPTED[0], {})
    assert [one.node for one in manager.core.topology.sites() if one.keyless] == ["d"]


@pytest.mark.parametrize("asked", ENCRYPTED)
async def test_schedules_need_the_managers_key_to_count_as_encrypted(manager: MemoryManager, asked: dict) -> None:
    queues, schedule = manager.queues, {"Schedule.s": '{"cron": "@yearly", "body": "secret"}'}
    managers = manager.core.directory.managers
    managers["m"] = ManagerRecord(manager="m", process_id=1, region="a", address="", endpoint="")
    encrypted, scheduled = await queues.create_queue("e", asked, {}), await queues.create_queue("s", schedule, {})
    assert queues.reported_attributes(scheduled)["SqsManagedSseEnabled"] == "false"
    calls = [
        lambda: queues.create_queue("both", asked | schedule, {}),
        lambda: queues.change_queue(encrypted, INTERNAL, schedule),
        lambda: queues.change_queue(scheduled, INTERNAL, asked),
    ]
    for call in calls:
        with pytest.raises(InvalidAttributeError, match="--key-encryption-file"):
            await call()
    managers.update({name: replace(one, keys=("k",)) for name, one in managers.items()})
    for call in calls:
        assert asked.items() <= queues.reported_attributes(await call()).items()


async def test_a_dead_letter_queue_of_another_account_is_refused(manager: MemoryManager) -> None:
    queues = manager.queues
    await queues.create_queue("dead", {}, {})
    await queues.create_queue("any", redrive("dead", "999999999999"), {})
    queues.access.account = "111122223333"
    await queues.create_queue("own", redrive("dead", "111122223333"), {})
    await queues.create_queue("of-a-worker", redrive("dead"), {})
    with pytest.raises(InvalidAttributeError, match="only queues of account 111122223333"):
        await queues.create_queue("foreign", redrive("dead", "999999999999"), {})


async def test_tags_follow_their_attributes(manager: MemoryManager) -> None:
    same = {"team": "a", "shadowq:allowed-regions": "c b a"}
    tags = same | {"shadowq:max-in-flight": "50", "ShadowQ:Max-Rate": "5", "shadowq:shadow-factor": "2"}
    queue = await manager.queues.create_queue("q", {}, tags)
    assert reported_tags(queue, 0) == tags
    queue = await manager.queues.change_queue(queue, INTERNAL, {"MaxInFlight": "1", "MaxRate": "", "ShadowFactor": "1"})
    assert reported_tags(queue, 0) == same | {"shadowq:max-in-flight": "1", "shadowq:shadow-factor": "1"}


async def test_a_schedule_from_before_the_key_is_not_reported_as_encrypted(manager: MemoryManager) -> None:
    queues, managers = manager.queues, manager.core.directory.managers
    queue = await queues.create_queue("s", {"Schedule.s": '{"cron": "@yearly", "body": "secret"}'}, {})
    etcd = EncryptedEtcd(manager.coordination, cipher := SecretCipher(["key-" * 8]))
    managers.update({name: replace(one, keys=tuple(cipher.ids)) for name, one in managers.items()})
    etcd.env, queues.plain_records = manager.core.env, etcd.plain
    async with aclosing(etcd.watch()) as news:
        await anext(news)
        assert queues.reported_attributes(queue)["SqsManagedSseEnabled"] == "false"
        stored = await etcd.get(f"meta/{queue.queue_id}")
        await etcd.transact(Transaction([], [Put(stored.key, stored.value)]))
        while etcd.plain:
            await anext(news)
    assert queues.reported_attributes(queue)["SqsManagedSseEnabled"] == "true"


PASSING = {"CopyTo": "end", "KeepOriginals": "false"}
REPLYING = {"Schedule.s": '{"cron": "@yearly", "body": "x", "attributes": {"shadowq.reply-to": "fan"}}'}
ASKER = (INTERNAL, {})


def stored_with(manager, queue, attributes):
    """As the last release has accepted it."""
    return manager.queues.edit_record(queue, lambda one: replace(one, attributes=one.attributes | attributes))


@pytest.mark.parametrize("link", [{"CopyTo": "fan"}, redrive("fan"), REPLYING], ids=["copy", "dead", "reply"])
async def test_no_queue_sends_to_one_that_keeps_no_originals(manager, link):
    queues = manager.queues
    source, _ = [await queues.create_queue(name, {}, {}) for name in ("source", "end")]
    fan = await queues.create_queue("fan", PASSING, {})
    for call in queues.create_queue("new", link, {}), queues.change_queue(source, INTERNAL, link):
        with pytest.raises(InvalidAttributeError, match=r"fan has KeepOriginals=false.*Name its subscribers"):
            await call
    fan = await queues.change_queue(fan, INTERNAL, {"KeepOriginals": "true"})
    source = await queues.change_queue(source, INTERNAL, link)
    with pytest.raises(InvalidAttributeError, match="what it gets from source"):
        await queues.change_queue(fan, INTERNAL, {}, {"shadowq:keep-originals": "false"})

    await stored_with(manager, fan, PASSING)
    for name, attributes in ("source", link), ("fan", PASSING):
        queue = await queues.create_queue(name, attributes, {})
        await queues.change_queue(queue, INTERNAL, attributes | {"VisibilityTimeout": "5"})


async def test_no_topic_sends_to_a_queue_that_keeps_no_originals(manager):
    queues, topics = manager.queues, TopicService(manager.queues)
    topic = await topics.create("topic:t", {}, {}, ASKER, NO_INVOCATION)
    await queues.create_queue("end", {}, {})
    await queues.create_queue("fan", PASSING, {})
    for name, given in ("fan", {}), ("end", {"fallback": "fan"}):
        with pytest.raises(InvalidAttributeError, match="fan has KeepOriginals=false"):
            await topics.subscribe(topic, name, "arn", given, ASKER)
    subscription = await topics.subscribe(topic, "later", "arn", {}, ASKER)
    with pytest.raises(InvalidAttributeError, match="what it gets from topic:t"):
        await queues.create_queue("later", PASSING, {})

    await stored_with(manager, await queues.create_queue("later", {}, {}), PASSING)
    assert await topics.subscribe(await queues.find_topic("topic:t"), "later", "arn", {}, ASKER) == subscription


def schedule(**fields):
    return {"Schedule.s": json.dumps({"cron": "@yearly", "body": "{}", **fields})}


CONFINED = {"AllowedRegions": "a,b,c"}


@pytest.mark.parametrize("data", [{"body": "x"}, {"groupId": "x"}, {"attributes": {"function": "x"}}], ids=str)
async def test_a_schedule_takes_no_data_out_of_the_allowed_regions(manager, data):
    queues, with_data = manager.queues, schedule(**data)
    confined = await queues.create_queue("confined", CONFINED | schedule(), {})
    open_ = await queues.create_queue("open", {"AllowedRegions": ",".join(queues.regions())} | with_data, {})
    for call in (
        queues.create_queue("new", CONFINED | with_data, {}),
        queues.change_queue(confined, INTERNAL, with_data),
        queues.change_queue(open_, INTERNAL, {}, {"shadowq:allowed-regions": "a b c"}),
    ):
        with pytest.raises(InvalidAttributeError, match=r"Schedule\.s.*Give the schedule the body \{\}"):
            await call
    assert (manager.find("confined"), manager.find("open")) == (confined, open_)

    await stored_with(manager, open_, CONFINED)
    old = await queues.create_queue("open", CONFINED | with_data, {})
    await queues.change_queue(old, INTERNAL, {"AllowedRegions": "b,c,d"} | with_data)


async def test_a_function_s_cron_call_has_no_data(manager):
    queue = Worker().queue("q")
    queue.task("tidy", cron="@daily", time_zone="Asia/Tokyo")(lambda days=7: None)
    schedules = {name: text for name, text in queue.declaration().attributes.items() if name.startswith("Schedule.")}
    exclusive = schedule(attributes={"shadowq.unique-key": "shadowq.exclusive:s"})
    made = await manager.queues.create_queue("q", CONFINED | schedules | exclusive, {})
    assert len(schedules_of(made.attributes)) == 2
