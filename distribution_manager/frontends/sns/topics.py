"""Finding the topic that an ARN names, and the operations on topics and their tags."""

import base64
from collections.abc import Iterable, Mapping
from contextlib import suppress
from itertools import islice

from distribution_manager.core.etcd.records import QueueMetadata
from distribution_manager.core.queue_config.history_attributes import ARCHIVE
from distribution_manager.core.queue_config.topic_attributes import SIZE
from distribution_manager.frontends.sns import attributes
from distribution_manager.frontends.sns.errors import error, invalid, missing, unsupported
from distribution_manager.frontends.sns.models import Request, Result, Tag
from distribution_manager.frontends.sqs.call import Call
from distribution_manager.frontends.sqs.errors import SqsError
from distribution_manager.frontends.sqs.queues import decode_token
from distribution_manager.service.errors import AttributesDifferError, NoSuchQueueError
from distribution_manager.service.queue_service import QueueService
from distribution_manager.service.retry_headers import Invocation
from distribution_manager.service.tags import reported_tags
from distribution_manager.service.task_checks import Asker
from distribution_manager.service.topic_service import TopicService
from shadowq.protocol.text_validation import is_topic_name
from shadowq.protocol.topics import TOPIC_NAME_CHARACTERS_MAX, TOPIC_PREFIX
from shadowq.telemetry.logs import time_text

PAGE_ITEMS_MAX = 100
ARN_PARTS = 6
"""arn:aws:sns:REGION:ACCOUNT:NAME. A subscription's ARN has its id as one more."""


class Topics:
    def __init__(self, queues: QueueService, *, regional: bool) -> None:
        self._queues = queues
        self.service = TopicService(queues)
        self.arn_of = queues.access.topic_arn
        self.account = queues.access.account
        self._region = queues.access.region if regional else None

    def is_of_region(self, arn: str) -> bool:
        return self._region in (None, arn.split(":")[3])

    async def open(self, call: Call, arn: str, parameter: str = "TopicArn") -> QueueMetadata:
        """The topic, if the principal may do the call's action on it."""
        parts = arn_parts(arn, parameter)
        is_of_topic = len(parts) == ARN_PARTS and parts[0] == "arn" and parts[2] == "sns" and is_topic_name(parts[5])
        if not (is_of_topic and self.is_of_region(arn)):
            raise invalid(parameter)
        if parts[4] != self.account:
            code = "ResourceNotFound" if parameter == "ResourceArn" else "NotFound"
            raise error(code, f"Topic does not exist: this cluster has only the account {self.account}", 404)
        topic = await self.service.open(TOPIC_PREFIX + parts[5], call.action, call.asker)
        call.queue_name = topic.name
        return topic

    async def create(self, call: Call, request: Request) -> Result:
        given, name = dict(request.attributes), TOPIC_PREFIX + request.name
        fifo = given.pop("FifoTopic", "false")
        if fifo.lower() not in ("true", "false"):
            raise invalid("Attributes Reason: FifoTopic: Must be true or false.")
        if not is_topic_name(request.name) or (fifo.lower() == "true") != name.endswith(".fifo"):
            raise invalid("Topic Name")
        call.check_permission(name)
        if tags := _tags(request.tags):
            call.check_permission(name, action="TagResource")
        if request.data_protection_policy:
            raise unsupported("DataProtectionPolicy", "data protection policies")
        await self.create_named(name, given, tags, call.asker, call.begin_change())
        return Result(topic_arn=self.arn_of(name))

    def stored(self, name: str, given: Mapping[str, str]) -> dict[str, str]:
        """What the attributes change in the topic's record. Raises AttributeValueError, SqsError."""
        wanted: dict[str, str] = {}
        for attribute, value in given.items():
            wanted |= attributes.stored(attribute, value, self.arn_of(name))
        return wanted

    async def create_named(
        self, name: str, given: Mapping[str, str], tags: dict[str, str], asker: Asker, invocation: Invocation
    ) -> None:
        wanted = self.stored(name, given)
        topic = await self.service.create(name, wanted, tags, asker, invocation)
        # The queue service has compared the size with a queue's default, which differs from a topic's.
        if SIZE in wanted and SIZE not in topic.attributes:
            raise AttributesDifferError(SIZE)
        if not tags.items() <= topic.tags.items():
            raise invalid("Tags Reason: Topic already exists with different tags")

    async def delete(self, call: Call, request: Request) -> None:
        with suppress(NoSuchQueueError):
            topic = await self.open(call, request.topic_arn)
            await self.check_deletable(topic)
            await call.queues.delete_queue(topic, call.principal, call.begin_change())

    async def check_deletable(self, topic: QueueMetadata) -> None:
        if ARCHIVE in topic.attributes and ARCHIVE in (await self._queues.read_again(topic)).attributes:
            raise error("InvalidState", "Invalid state: Cannot delete a topic with an ArchivePolicy. Set it to {}.")

    async def list_all(self, call: Call, request: Request) -> Result:
        call.check_permission()
        after = place_in(request.next_token)
        names = (name for name in self.service.listed(after) if name > after)
        found, token = page((name, {"TopicArn": self.arn_of(name)}) for name in names)
        return Result(topics=found, next_token=token)

    async def get_attributes(self, call: Call, request: Request) -> Result:
        topic = await self.service.latest(await self.open(call, request.topic_arn))
        shown = attributes.shown(topic, self.arn_of(topic.name))
        if ARCHIVE in shown:
            shown["BeginningArchiveTime"] = time_text((await self.service.archive_start_ms(topic))[0] / 1000)
        if call.queues.why_unencrypted(topic.attributes):
            shown.pop("KmsMasterKeyId", None)
        return Result(attributes=shown)

    async def set_attribute(self, call: Call, request: Request) -> None:
        topic = await self.open(call, request.topic_arn)
        changes = attributes.stored(request.attribute_name, request.attribute_value, self.arn_of(topic.name))
        await call.queues.bar_earlier_attempts(topic, topic.home, call.begin_change(), call.principal)
        await self.service.set_attributes(topic, changes, call.asker)

    async def tag(self, call: Call, request: Request) -> Result:
        topic = await self.open(call, request.resource_arn, "ResourceArn")
        await self.service.tag(topic, _tags(request.tags), call.asker, call.begin_change())
        return Result()

    async def untag(self, call: Call, request: Request) -> Result:
        topic = await self.open(call, request.resource_arn, "ResourceArn")
        if not request.tag_keys:
            raise missing("tagKeys")
        await self.service.tag(topic, dict.fromkeys(request.tag_keys), call.asker, call.begin_change())
        return Result()

    async def list_tags(self, call: Call, request: Request) -> Result:
        topic = await self.open(call, request.resource_arn, "ResourceArn")
        return Result(tags=[Tag(key, value) for key, value in reported_tags(topic, call.queues.unix_ms).items()])


def _tags(given: list[Tag]) -> dict[str, str]:
    tags = {tag.key: tag.value for tag in given}
    if len(tags) < len(given):
        raise invalid("Duplicated keys are not allowed.")
    return tags


def arn_parts(arn: str, parameter: str) -> list[str]:
    if len(parts := arn.split(":", ARN_PARTS)) < ARN_PARTS:
        raise invalid(f"{parameter} Reason: An ARN must have at least {ARN_PARTS} elements, not {len(parts)}")
    return parts


def name_in(arn: str) -> str:
    """The internal name of the topic in any ARN of SNS; "" if there is none."""
    parts = arn.split(":", ARN_PARTS)
    return TOPIC_PREFIX + parts[5][:TOPIC_NAME_CHARACTERS_MAX] if len(parts) >= ARN_PARTS else ""


def page[T](items: Iterable[tuple[str, T]]) -> tuple[list[T], str | None]:
    """``items``: each with its place, in their order. The token for the next page holds the last place of this one."""
    found = list(islice(items, PAGE_ITEMS_MAX + 1))
    last = found[PAGE_ITEMS_MAX - 1][0] if len(found) > PAGE_ITEMS_MAX else ""
    return [item for _, item in found[:PAGE_ITEMS_MAX]], base64.urlsafe_b64encode(last.encode()).decode() or None


def place_in(token: str) -> str:
    with suppress(SqsError):
        if not token or (place := decode_token(token)).startswith(TOPIC_PREFIX):
            return token and place
    raise invalid("NextToken")
