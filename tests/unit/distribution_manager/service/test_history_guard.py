"""A client shortens a history only if a grant names that right."""

import json

import pytest

from distribution_manager.access.access_control import AccessControl, AccessDeniedError
from distribution_manager.access.principals import Principal
from distribution_manager.core.etcd.records import Grant
from distribution_manager.core.queue_config.history_attributes import ARCHIVE, DAY_MS, HISTORY, HISTORY_TAG, history_ms
from distribution_manager.service.retry_headers import NO_INVOCATION
from distribution_manager.service.topic_service import TopicService
from tests.unit.distribution_manager.memory_manager import start_memory_manager

ACCOUNT, DAY = "0" * 12, 86_400
WORKER = Principal("w", "w", "w", ACCOUNT, [Grant(), Grant(("ShortenHistory",), ("other",))])
TRUSTED = Principal("t", "t", "t", ACCOUNT, [Grant(("*", "ShortenHistory"), ("*",))])


@pytest.fixture
async def queues():
    return (await start_memory_manager(AccessControl("us-east-1", ACCOUNT))).queues


def policy(effect):
    statement = {"Effect": effect, "Principal": "*", "Action": "sqs:ShortenHistory", "Resource": "*"}
    return {"Policy": json.dumps({"Statement": [statement]})}


@pytest.mark.parametrize(
    ("attributes", "tags"),
    [({HISTORY: "0"}, {}), ({HISTORY: ""}, {}), ({}, {HISTORY_TAG.upper(): "60"}), ({}, {HISTORY_TAG: None})],
)
async def test_no_wildcard_and_no_policy_lets_a_client_shorten_it(queues, attributes, tags):
    queue = await queues.create_queue("q", policy("Allow"), {HISTORY_TAG: str(30 * DAY)})
    with pytest.raises(AccessDeniedError, match="no grant names ShortenHistory"):
        await queues.change_queue(queue, WORKER, attributes, tags)
    assert history_ms((await queues.read_again(queue)).attributes) == 30 * DAY_MS
    assert history_ms((await queues.change_queue(queue, TRUSTED, attributes, tags)).attributes) != 30 * DAY_MS


async def test_a_client_may_lengthen_what_the_nodes_keep_by_default(queues):
    async def default_ms(queue):
        return 90 * DAY_MS

    queue, queues.history_guard.default_ms = await queues.create_queue("q", {}, {}), default_ms
    with pytest.raises(AccessDeniedError):
        await queues.change_queue(queue, WORKER, {HISTORY: str(30 * DAY)})
    await queues.change_queue(queue, WORKER, {HISTORY: str(100 * DAY)})
    with pytest.raises(AccessDeniedError):  # Its record is outdated now.
        await queues.change_queue(queue, WORKER, {HISTORY: str(95 * DAY)})


async def test_a_deny_outweighs_the_grant(queues):
    with pytest.raises(AccessDeniedError, match="explicit deny"):
        await queues.change_queue(await queues.create_queue("q", policy("Deny"), {}), TRUSTED, {HISTORY: "0"})


@pytest.mark.parametrize(("who", "kept"), [(WORKER, [14, 30, 30]), (TRUSTED, [1, 30, None])])
async def test_a_shorter_archive_leaves_the_history_as_long_as_it_was(queues, who, kept):
    topics = TopicService(queues)
    topic = await topics.create("topic:t", {}, {}, (who, {}), NO_INVOCATION)
    for days, kept_days in zip((1, 30, 0), kept, strict=True):
        archive = json.dumps({"MessageRetentionPeriod": days}) if days else ""
        await topics.set_attributes(topic, {ARCHIVE: archive}, (who, {}))
        attributes = (await queues.read_again(topic)).attributes
        assert (attributes.get(ARCHIVE, ""), history_ms(attributes)) == (archive, kept_days and kept_days * DAY_MS)
