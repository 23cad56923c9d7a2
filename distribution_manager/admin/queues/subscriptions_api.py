"""Adds, changes and removes subscriptions, and tells which of them a message would reach.

Invariant: a test publish gets its answer from the code that addresses real ones, and stores nothing.
"""

import secrets
from typing import Any

import msgspec

from distribution_manager.admin.administrators import ERRORS, administrator, audit, invocation_of
from distribution_manager.admin.handlers import AdminContext, Handlers
from distribution_manager.admin.operation_log.trace_steps import why_not
from distribution_manager.admin.queues.messages_api import given_attribute
from distribution_manager.admin.route_dispatch import Call, RefusalError, handles
from distribution_manager.core.etcd.records import QueueMetadata
from distribution_manager.core.queue_config.topic_attributes import Subscription, subscriptions_of
from distribution_manager.frontends.sns.models import Message
from distribution_manager.frontends.sns.publishes import check_for_topic, prepare
from distribution_manager.frontends.sns.subscriptions import Subscriptions, settings_of
from distribution_manager.frontends.sns.topics import Topics
from distribution_manager.frontends.sqs.models import AttributeValue
from distribution_manager.service.attribute_validation import unknown_attribute
from distribution_manager.service.filter_policies import Budget
from distribution_manager.service.topic_service import subscription_in
from shadowq.admin import routes
from shadowq.admin.route import Empty
from shadowq.admin.topics import Match, Matches, Subscribed, SubscribeQuery, SubscriptionQuery, TestMessage, TopicQuery
from shadowq.protocol.topics import TOPIC_PREFIX
from shadowq.runtime.slices import one_by_one
from shadowq.text.quoting import excerpt

_SETTABLE = settings_of(Subscription("", "", "")).keys()


class SubscriptionsApi(Handlers):
    def __init__(self, context: AdminContext) -> None:
        super().__init__(context)
        topics = Topics(self._queues, regional=False)
        self._service, self._subscriptions = topics.service, Subscriptions(topics)

    @handles(routes.SUBSCRIBE, ERRORS)
    async def _subscribe(self, call: Call[SubscribeQuery]) -> Subscribed:
        topic, queue = await self._topic(call.query), (await self._only_queue(call.query["queue"])).name
        attributes, endpoint = self._attributes(call), self._queues.access.queue_arn(queue)
        fields = self._fields(call, attributes, queue)
        subscription = await self._service.subscribe(topic, queue, endpoint, fields, administrator())
        audit(f"{topic.name} to {queue}", attributes)
        return {"id": subscription.id}

    @handles(routes.CHANGE_SUBSCRIPTION, ERRORS)
    async def _change(self, call: Call[SubscriptionQuery]) -> Empty:
        topic = await self._topic(call.query)
        found = subscription_in(topic.attributes, call.query["id"])
        if not (attributes := self._attributes(call)):
            raise RefusalError(400, "give an attribute")
        fields = self._fields(call, attributes, found.queue)
        await self._service.change_subscription(topic, found.id, fields, administrator())
        audit(f"{topic.name} to {found.queue}", attributes)
        return {}

    @handles(routes.UNSUBSCRIBE, ERRORS)
    async def _unsubscribe(self, call: Call[SubscriptionQuery]) -> Empty:
        topic = await self._topic(call.query)
        found = subscription_in(topic.attributes, call.query["id"])
        await self._service.unsubscribe(topic, found.id, administrator()[0])
        audit(f"{topic.name} to {found.queue}", {"Subscription": ""})
        return {}

    @handles(routes.TEST_PUBLISH, ERRORS)
    async def _test(self, call: Call[TopicQuery]) -> Matches:
        topic, message = await self._topic(call.query), _as_published(routes.TEST_PUBLISH.decode_body(call.body))
        publication = prepare(message)
        check_for_topic("Publish", topic, [message])
        published, refused = await self._queues.publisher.address(topic, publication, Budget())
        refusals = {one.queue: one.refusal for one in (*published.recipients, *refused)}
        missing, closed = set(self._missing_subscribers(topic)), set(self._denying_subscribers(topic))
        rows: list[Match] = []
        async for one in one_by_one(subscriptions_of(topic.attributes)):
            reason = refusals[one.queue] if one.queue in refusals else why_not(one, publication[0], bodies=True)
            if not reason and one.queue in missing:
                reason = "its queue does not exist"
            if not reason and one.queue in closed:
                reason = "its queue was created again by somebody who may not read the topic: subscribe it again"
            rows.append({"queue": one.queue, "matches": not reason, "reason": reason or None})
        return {"subscriptions": rows}

    async def _topic(self, query: TopicQuery) -> QueueMetadata:
        name = query["topic"].removeprefix(TOPIC_PREFIX)
        if (topic := await self._queues.find_topic(TOPIC_PREFIX + name)) is None:
            raise RefusalError(404, f"there is no topic {excerpt(name)!r}")
        return await self._service.latest(topic)

    def _attributes(self, call: Call[Any]) -> dict[str, str]:
        given = routes.SUBSCRIBE.decode_body(call.body)
        for name in given.attributes.keys() - _SETTABLE:
            raise unknown_attribute(name)
        if not given.dead_letter_queue:
            return given.attributes
        if "RedrivePolicy" in given.attributes:
            raise RefusalError(400, "give either a dead-letter queue or a RedrivePolicy")
        policy = {"deadLetterTargetArn": self._queues.access.queue_arn(given.dead_letter_queue)}
        return given.attributes | {"RedrivePolicy": msgspec.json.encode(policy).decode()}

    def _fields(self, call: Call[Any], attributes: dict[str, str], queue: str) -> dict[str, Any]:
        fields = self._subscriptions.fields(attributes, queue)
        if fields.get("replay_policy"):
            fields["replay_id"] = invocation_of(call)[0].hex() or secrets.token_hex(8)
        return fields


def _as_published(given: TestMessage) -> Message:
    attributes = {
        name: AttributeValue(kind, value) if isinstance(value, str) else AttributeValue(kind, None, value)
        for name, kind, value in (given_attribute(*item) for item in given.attributes.items())
    }
    return Message(
        message=given.body,
        message_attributes=attributes,
        message_group_id=given.group or None,
        message_deduplication_id=given.deduplication_id or None,
    )
