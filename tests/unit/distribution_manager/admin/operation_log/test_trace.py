"""A trace overlaps its searches, and lets the event loop do other work."""

import asyncio
import json
from base64 import b64encode
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from distribution_manager.admin.operation_log import trace, trace_steps
from distribution_manager.admin.operation_log.selection import Arrival
from distribution_manager.admin.operation_log.traced_calls import Parent, call_of
from distribution_manager.core.queue_config.topic_attributes import Subscription
from shadowq.protocol.browsing import Filter
from shadowq.protocol.commands import Content, Heading, Publish, Published
from shadowq.protocol.history import Search, Searched
from shadowq.protocol.ids import message_id
from shadowq.protocol.message_rules import pack_attributes
from shadowq.protocol.tasks import TaskOptions
from shadowq.v1 import FUNCTION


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


def celerys(payload):
    headers = {"task": "shop.charge", "id": "1", "argsrepr": "(1,)", "kwargsrepr": "{}"}
    return json.dumps({"body": b64encode(payload).decode(), "headers": headers, "properties": {}})


@pytest.mark.parametrize(
    ("body", "function", "call"),
    [
        ('{"arguments":{"to":"é"},"results":{"paid":"7"}}', "ship", 'ship(to="é", paid=<result of 7>)'),
        ('{"id":"1","path":"shop.mail","args":[1],"kwargs":{"to":null}}', "", "shop.mail(1, to=null)"),
        (celerys(b'[[1, "a"], {"b": [2]}, {}]'), "", 'shop.charge(1, "a", b=[2])'),
        (b64encode(celerys(b"[[1], {}, {}]").encode()).decode(), "", "shop.charge(1)"),
        (celerys(b"\x80pickled"), "", "shop.charge(*(1,), **{})"),
        ('{"arguments":{"a":' + 5_000 * "[", "ship", "ship(…)"),
        ("order 4711", "", ""),
    ],
    ids=range(7),
)
def test_a_task_is_shown_as_its_call(body, function, call):
    assert call_of(Content(body, pack_attributes([(FUNCTION, "String", function)]) if function else b"")) == call


def test_a_name_stands_for_a_task_until_a_later_one_takes_it():
    def task(number, group="", **options):
        return Arrival(
            number, number, (1, number, 0), Content("", group_id=group, task=TaskOptions(**options)), None, None
        )

    first = task(1, name="pay")
    later = [task(2, after=("pay",)), task(3, "other", after=("pay",)), task(4, name="pay"), task(5, after=("pay",))]
    later.append(task(6, after=(message_id(*first.identity),)))
    parent = Parent(first, keeps_statuses=True, bodies=False)
    assert [one.number for one in parent.dependents_among([first, *later])] == [2, 6]
