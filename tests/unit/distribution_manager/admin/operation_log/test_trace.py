"""A trace overlaps its searches, and lets the event loop do other work."""

import asyncio
from types import SimpleNamespace
from unittest.mock import AsyncMock

from distribution_manager.admin.operation_log import trace, trace_steps
from distribution_manager.admin.operation_log.selection import Arrival
from distribution_manager.core.queue_config.topic_attributes import Subscription
from shadowq.protocol.browsing import Filter
from shadowq.protocol.commands import Content, Heading, Publish, Published
from shadowq.protocol.history import Search, Searched


async def test_many_shards_are_searched_at_once_and_their_finds_stay_in_order():
    at_once = 32
    together = asyncio.Barrier(at_once)

    async def search(_):
        await asyncio.wait_for(together.wait(), 30)
        return Searched([7], 0, 0)

    queues = [SimpleNamespace(name=str(one), attributes={}, shard_keys=[str(one)]) for one in range(2 * at_once)]
    readers = {one.name: SimpleNamespace(search=search) for one in queues}
    tracing = trace._Trace(None, None, None, AsyncMock(), bodies=False, _readers=readers)
    found = [one async for one in tracing._finds(queues, Search([], Filter()))]
    assert found == [(one, one.name, 7) for one in queues]


def test_each_subscription_that_did_not_match_is_explained_in_a_step_of_its_own():
    attributes = {}
    for name in "abc":
        attributes |= Subscription(name, name, name, filter_policy='{"kind": ["refund"]}').as_attribute()
    topic, moment = SimpleNamespace(name="topic:t", attributes=attributes), SimpleNamespace(texts=[])
    story = trace_steps.Story(bodies=False, moments={topic.name: [moment]})
    arrival = Arrival(
        0, 1, (1, 1, 0), Content("m"), None, Publish([Published("m", recipients=(), heading=Heading("arn", ""))], 0)
    )
    assert [len(moment.texts) for _ in story.add_subscriptions(topic, arrival, topic)] == [1, 2, 3]
    assert moment.texts == [f"{name} did not get it: its filter did not match" for name in "abc"]
