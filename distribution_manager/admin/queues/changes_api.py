"""Creates, changes and deletes queues and topics. All rules are those of the services and of the SNS front end.

Invariant: a request with an id acts on no later queue of the same name.
"""

from itertools import zip_longest

import msgspec

from distribution_manager.admin.administrators import ERRORS, administrator, audit, invocation_of
from distribution_manager.admin.handlers import AdminContext, Handlers, refuse_topic
from distribution_manager.admin.queues.bounds import check_same, ends_in
from distribution_manager.admin.route_dispatch import Call, RefusalError, handles
from distribution_manager.core.etcd.records import QueueMetadata
from distribution_manager.frontends.sns import attributes as topic_attributes
from distribution_manager.frontends.sns.topics import Topics
from distribution_manager.service.attribute_validation import unknown_attribute
from distribution_manager.service.browser import MessageBrowser
from distribution_manager.service.errors import (
    AttributesDifferError,
    InvalidQueueNameError,
    InvalidRedriveError,
    NoSuchQueueError,
)
from distribution_manager.service.queue_service import NO_DEAD_LETTER_QUEUE
from distribution_manager.service.retry_headers import NO_INVOCATION
from distribution_manager.service.tags import attributes_in
from shadowq.admin import routes
from shadowq.admin.queues import ChangeQuery, CreatedQueue, DeleteQuery
from shadowq.admin.route import Empty, Named
from shadowq.protocol.dead_letter_queues import (
    dead_letter_queue_attributes,
    dead_letter_queue_name,
    following_attributes,
)
from shadowq.protocol.limits import QUEUE_NAME_CHARACTERS_MAX
from shadowq.protocol.topics import TOPIC_NAME_CHARACTERS_MAX, TOPIC_PREFIX, is_topic
from shadowq.text.quoting import excerpt

_NAME_RULE = "a {}'s name has 1 to {} letters, digits, - and _, and may end with .fifo"


class ChangesApi(Handlers):
    def __init__(self, context: AdminContext) -> None:
        super().__init__(context)
        self._topics = Topics(self._queues, regional=False)
        self._browser = MessageBrowser(context.driver, self._queues, self._peers)

    @handles(
        routes.CREATE_QUEUE,
        {InvalidQueueNameError: (400, _NAME_RULE.format("queue", QUEUE_NAME_CHARACTERS_MAX)), **ERRORS},
    )
    async def _create_queue(self, call: Call[Named]) -> CreatedQueue:
        name, new = call.query["name"], routes.CREATE_QUEUE.decode_body(call.body)
        attributes, dead = new.attributes, new.dead_letter_queue
        if dead:
            refuse_topic(dead)
            if dead == name or "RedrivePolicy" in attributes:
                raise RefusalError(400, "a queue has one dead-letter queue, which is another queue")
            policy = {"deadLetterTargetArn": self._queues.access.queue_arn(dead), "maxReceiveCount": new.receives_max}
            attributes["RedrivePolicy"] = msgspec.json.encode(policy).decode()
        try:
            await self._create(name, attributes, new.tags)
        except InvalidRedriveError as error:
            if not dead or error.reason != NO_DEAD_LETTER_QUEUE:
                raise
        else:
            return {"name": name}
        follows = following_attributes(dead, name)
        if follows and not self._queues.keeps_copies:
            remedy = (
                f"name it {dead_letter_queue_name(name)}, create it yourself, or first run shadowq upgrade --finish"
            )
            raise RefusalError(409, f"{dead} could not follow the protection of {name} yet: {remedy}")
        if await self._queues.read_queue(name) is not None:
            raise RefusalError(409, f"there is a queue {name} already: create {dead}, and then change that queue")
        await self._create(dead, dead_letter_queue_attributes(attributes_in(new.tags) | attributes) | follows, {})
        await self._create(name, attributes, new.tags)
        return {"name": name, "created_dead_letter_queue": dead}

    async def _create(self, name: str, attributes: dict[str, str], tags: dict[str, str]) -> None:
        fifo = {"FifoQueue": "true"} if name.endswith(".fifo") else {}
        try:
            await self._queues.create_queue(name, fifo | attributes, tags, administrator())
        except AttributesDifferError as error:
            raise RefusalError(409, f"there is a queue {name} already, with another {error.args[0]}") from error
        audit(name, attributes, tags)

    @handles(
        routes.CREATE_TOPIC,
        {InvalidQueueNameError: (400, _NAME_RULE.format("topic", TOPIC_NAME_CHARACTERS_MAX)), **ERRORS},
    )
    async def _create_topic(self, call: Call[Named]) -> Named:
        name = TOPIC_PREFIX + call.query["name"].removeprefix(TOPIC_PREFIX)
        new = routes.CREATE_TOPIC.decode_body(call.body)
        tags = {key: value for key, value in new.tags.items() if value is not None}
        _check_topic_names(new.attributes)
        await self._topics.create_named(name, new.attributes, tags, administrator(), NO_INVOCATION)
        audit(name, new.attributes, tags)
        return {"name": name}

    @handles(routes.CHANGE_QUEUE, ERRORS)
    async def _change(self, call: Call[ChangeQuery]) -> Empty:
        given, queue = routes.CHANGE_QUEUE.decode_body(call.body), await self._confirmed(call.query)
        asker, invocation = administrator(), invocation_of(call)
        if not (given.attributes or given.tags):
            raise RefusalError(400, "give an attribute or a tag")
        if not is_topic(queue.name):
            await self._queues.change_queue(queue, asker[0], given.attributes, given.tags, invocation=invocation)
        elif given.attributes and given.tags:
            raise RefusalError(400, "change the attributes and the tags of a topic one after the other")
        elif given.tags:
            await self._topics.service.tag(queue, given.tags, asker, invocation)
        else:
            _check_topic_names(given.attributes)
            await self._topics.service.set_attributes(queue, self._topics.stored(queue.name, given.attributes), asker)
        audit(queue.name, given.attributes, given.tags)
        return {}

    @handles(routes.DELETE_QUEUE, ERRORS)
    async def _delete(self, call: Call[DeleteQuery]) -> Empty:
        queue = await self._confirmed(call.query)
        if is_topic(queue.name):
            await self._topics.check_deletable(queue)
        if "bound" in call.query:
            refuse_topic(queue.name)
            ends = zip_longest(ends_in(call.query["bound"], queue), await self._browser.ends(queue), fillvalue=0)
            if any(now > counted for counted, now in ends):
                raise RefusalError(409, f"{queue.name} has new messages since it was counted, and is not deleted")
        await self._queues.delete_queue(queue, administrator()[0])
        return {}

    async def _confirmed(self, query: ChangeQuery | DeleteQuery) -> QueueMetadata:
        """The queue or topic as etcd has it now."""
        if (queue := await self._queues.read_queue(query["queue"])) is None:
            raise NoSuchQueueError(excerpt(query["queue"]))
        check_same(queue, query.get("id", queue.queue_id))
        return queue


def _check_topic_names(attributes: dict[str, str]) -> None:
    """SNS's own error does not say which name is wrong."""
    for name in attributes.keys() - topic_attributes.SETTABLE:
        raise unknown_attribute(name)
