"""The topic service: everything that a front end can do with topics and their subscriptions.

Model: a topic is a queue (shadowq/protocol/topics.py), so the queue service does the work. Names have TOPIC_PREFIX,
and NoSuchQueueError stands for a missing topic. The front end checks the values of single attributes.
All subscriptions are in the topic's one record. So a manager writes the changes that wait for a topic together.
Invariant: when a change returns, it is in the topic's log, and so applies to every publish that begins later.
"""

import asyncio
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import takewhile
from typing import Any, TypeVar
from uuid import UUID

from msgspec.structs import replace

from distribution_manager.access.principals import Principal
from distribution_manager.core.etcd.records import SUBSCRIPTION_PREFIX, QueueMetadata
from distribution_manager.core.queue_config.history_attributes import (
    ARCHIVE,
    ARCHIVE_SINCE,
    HISTORY_TAG,
    IN_PROGRESS,
    PENDING,
    archive_ms,
    archive_start_ms,
    replay_range_ms,
)
from distribution_manager.core.queue_config.queue_attributes import PLACEMENT_TAGS
from distribution_manager.core.queue_config.regions import leaves_regions
from distribution_manager.core.queue_config.topic_attributes import (
    Consent,
    Subscription,
    count_subscriptions,
    decode_subscription,
    subscriptions_of,
    with_replay_status,
)
from distribution_manager.service.consent import targets_in
from distribution_manager.service.errors import (
    InvalidAttributeError,
    InvalidQueueNameError,
    InvalidTagError,
    NoQuorumError,
    NoSuchQueueError,
    NoSuchSubscriptionError,
    QueueUnavailableError,
    SubscriptionDiffersError,
    TooManySubscriptionsError,
)
from distribution_manager.service.filter_policies import read_filter_policy
from distribution_manager.service.queue_service import QueueService
from distribution_manager.service.record_limits import check_growth
from distribution_manager.service.retry_headers import NO_INVOCATION, Invocation
from distribution_manager.service.tags import check_tags, is_own_tag
from distribution_manager.service.task_checks import Asker, refuse_keeper, why_stranded
from shadowq.protocol.errors import RejectedError
from shadowq.protocol.text_validation import is_topic_name
from shadowq.protocol.topics import (
    PLAIN_SUBSCRIPTIONS_MAX,
    SUBSCRIPTIONS_MAX,
    SUBSCRIPTIONS_WITH_DELETED_MAX,
    TOPIC_PREFIX,
    is_topic,
)
from shadowq.telemetry.logs import time_text
from shadowq.text.quoting import excerpt

T = TypeVar("T")
Attributes = dict[str, str]
ROUNDED_MS_MAX = 60_000
"""A replay may begin so long before the archive, since the archive's start moves and clients round it."""
EDITS_PER_WRITE_MAX = 100


@dataclass(eq=False)
class _Edit:
    """``change`` alters the attributes in place, or else raises. ``outcome``: its result or error, once in force."""

    change: Callable[[Attributes], Any]
    principal: Principal
    outcome: Any = None
    is_done: bool = False


@dataclass
class _Edits:
    waiting: list[_Edit] = field(default_factory=list)
    lock: asyncio.Lock = field(default_factory=asyncio.Lock)


class TopicService:
    """The methods raise the errors of QueueService. Those that get an asker raise AccessDeniedError."""

    def __init__(self, queues: QueueService) -> None:
        self._queues = queues
        self._edits: dict[str, _Edits] = {}
        """By the topic's id."""
        self.publish = queues.publisher.publish

    # --- topics ----------------------------------------------------------------------------------------------------

    async def open(self, name: str, action: str, asker: Asker) -> QueueMetadata:
        """The topic, if the asker may do the action on it. A denial does not tell whether it exists."""
        topic = await self._queues.find_topic(name)
        self._queues.access.check(asker[0], action, name, topic, asker[1])
        if topic is None:
            raise NoSuchQueueError(name)
        return topic

    async def latest(self, topic: QueueMetadata) -> QueueMetadata:
        """Return the topic with all acknowledged changes. It reads etcd only if this manager has not heard of one."""
        if (await self._queues.summarize(topic, topic.home)).settings_version <= topic.version:
            return topic
        return await self._queues.read_again(topic)

    def listed(self, first: str = TOPIC_PREFIX) -> Iterator[str]:
        """The names of the topics from ``first`` on, sorted."""
        return takewhile(is_topic, self._queues.queue_names(max(first, TOPIC_PREFIX)))

    async def create(
        self, name: str, attributes: Attributes, tags: Mapping[str, str], asker: Asker, invocation: Invocation
    ) -> QueueMetadata:
        """Returns the existing topic if no given attribute differs. Raises AttributesDifferError otherwise."""
        if not (is_topic(name) and is_topic_name(name.removeprefix(TOPIC_PREFIX))):
            raise InvalidQueueNameError(name)
        self._queues.access.check(asker[0], "CreateTopic", name, None, asker[1])
        _check_tags(tags)
        self._queues.check_may_tag(name, None, tags, asker)
        known = self._queues.driver.directory.queue(name)
        topic = await self._queues.create_checked(name, attributes, tags, asker, invocation)
        try:
            if known is not None and known.queue_id == topic.queue_id:
                with suppress(NoQuorumError):
                    await self._queues.summarize(topic, topic.home)
        except NoSuchQueueError:
            raise QueueUnavailableError("The topic is being deleted, and delivers its last copies.") from None
        return topic

    async def set_attributes(self, topic: QueueMetadata, changes: Attributes, asker: Asker) -> None:
        """An empty value removes an attribute."""
        self._queues.check_policy(topic.name, changes.get("Policy"))
        self._queues.check_honoured(changes)
        floor = await self._queues.history_guard.for_change(topic, changes, asker)

        def update(attributes: Attributes) -> None:
            if changes.get(ARCHIVE) and ARCHIVE not in attributes:
                attributes[ARCHIVE_SINCE] = str(self._queues.unix_ms)
            attributes.update({**changes, **floor.kept(attributes, attributes | changes)})

        await self._edit(topic, update, asker[0])

    async def archive_start_ms(self, topic: QueueMetadata) -> tuple[int, bool]:
        """Return the time after which publishes can be replayed, and whether the nodes have lost earlier ones."""
        allowed_ms = archive_start_ms(topic.attributes, topic.created_ms, self._queues.unix_ms)
        horizon_ms = await self._queues.horizon_ms(topic) if self._queues.horizon_ms else 0
        has_lost = horizon_ms > max(allowed_ms, self._queues.unix_ms - archive_ms(topic.attributes) + ROUNDED_MS_MAX)
        return max(allowed_ms, horizon_ms), has_lost

    async def _check_replay(self, topic: QueueMetadata, policy: str) -> None:
        topic, (start_ms, end_ms) = await self.latest(topic), replay_range_ms(policy)
        if ARCHIVE not in topic.attributes:
            raise InvalidAttributeError("ReplayPolicy", "The topic has no ArchivePolicy.")
        if start_ms > min(self._queues.unix_ms + ROUNDED_MS_MAX, end_ms or start_ms):
            raise InvalidAttributeError("ReplayPolicy", "StartingPoint is in the future, or after EndingPoint.")
        first_ms, has_lost = await self.archive_start_ms(topic)
        if start_ms < first_ms - ROUNDED_MS_MAX * (not has_lost):
            raise InvalidAttributeError("ReplayPolicy", f"The topic's archive begins at {time_text(first_ms / 1000)}.")

    async def tag(
        self, topic: QueueMetadata, tags: Mapping[str, str | None], asker: Asker, invocation: Invocation = NO_INVOCATION
    ) -> None:
        """None removes a tag."""
        _check_tags({key: value for key, value in tags.items() if value is not None})
        await self._queues.change_queue(topic, asker[0], {}, tags, conditions=asker[1], invocation=invocation)

    # --- subscriptions ---------------------------------------------------------------------------------------------

    async def subscribe(
        self, topic: QueueMetadata, queue: str, endpoint: str, given: Mapping[str, Any], asker: Asker
    ) -> Subscription:
        """Subscribe the queue, or return its existing subscription if no field of Subscription in ``given`` differs.

        Raises SubscriptionDiffersError, TooManySubscriptionsError, FilterPolicyError, InvalidAttributeError.
        """
        if given.get("replay_policy"):
            await self._check_replay(topic, given["replay_policy"])
        bits = self._queues.driver.random_bits() << 64 | self._queues.driver.random_bits()
        wanted = Subscription(str(UUID(int=bits, version=4)), queue, endpoint, principal=asker[0].arn, **given)
        wanted = replace(wanted, consent=await self._consent(topic, queue, "Endpoint", asker))
        wanted = replace(wanted, **await self._fallback_consent(topic, given, asker))

        def add(attributes: Attributes) -> Subscription:
            if (text := attributes.get(SUBSCRIPTION_PREFIX + queue)) is not None:
                found = decode_subscription(text)
                if replace(found, **given).meaning != found.meaning:
                    raise SubscriptionDiffersError(queue)
                gains_right = found.consent.by_policy and not wanted.consent.by_policy
                return _put(attributes, replace(found, consent=wanted.consent)) if gains_right else found
            self._check_room(attributes)
            return _put(attributes, wanted)

        subscription = await self._edit(topic, add, asker[0])
        await self._queues.renew_consent(topic.name, [queue, wanted.fallback])
        await self._end_pending(topic, subscription, asker[0])
        return subscription

    def _check_room(self, attributes: Attributes) -> None:
        count, known = count_subscriptions(attributes), self._queues.driver.directory.queue_ids
        if count < SUBSCRIPTIONS_MAX:
            return
        absent = {key: text for key, text in attributes.items() if key.removeprefix(SUBSCRIPTION_PREFIX) not in known}
        deleted = [one.queue for one in subscriptions_of(absent) if one.consent.queue_id]
        if count - len(deleted) >= SUBSCRIPTIONS_MAX:
            raise TooManySubscriptionsError(f"A topic has at most {SUBSCRIPTIONS_MAX} subscriptions.")
        if count >= SUBSCRIPTIONS_WITH_DELETED_MAX:
            raise TooManySubscriptionsError(
                f"Unsubscribe the topic's {len(deleted)} deleted queues, such as {deleted[0]}."
            )

    async def change_subscription(
        self, topic: QueueMetadata, subscription_id: str, given: Mapping[str, Any], asker: Asker
    ) -> None:
        """A filter decides what the queue gets, and a fallback or a replay who reads it. Each needs a right."""
        topic, access = await self.latest(topic), self._queues.access
        queue = (known := subscription_in(topic.attributes, subscription_id)).queue
        access.check_subscriber(asker[0], topic.name, queue, await self._queues.find_queue(queue), asker[1])
        if given.get("fallback") or given.get("replay_policy"):
            conditions = {**asker[1], "sns:endpoint": access.queue_arn(queue)}
            access.check(asker[0], "Subscribe", topic.name, topic, conditions)
        fields = {**given, **await self._fallback_consent(topic, given, asker)}
        if given.get("replay_policy"):
            await self._check_replay(topic, given["replay_policy"])

        def change(attributes: Attributes) -> Subscription:
            before = subscription_in(attributes, subscription_id)
            if not before.replay_id or before.replay_id != given.get("replay_id"):  # A retry begins no second replay.
                after = replace(before, **fields)
                begun = replace(after, replay_status=IN_PROGRESS, replay_version=topic.version)
                stays_live = given.get("replay_policy") and before == known and known.is_live and begun.is_live
                return _put(attributes, begun if stays_live else after)
            return before

        subscription = await self._edit(topic, change, asker[0])
        await self._queues.renew_consent(topic.name, [given.get("fallback", "")])
        await self._end_pending(topic, subscription, asker[0])

    async def _end_pending(self, topic: QueueMetadata, one: Subscription, principal: Principal) -> None:
        """Lets live copies flow before the call returns, so that stopping the replay drops no later publish."""
        if one.replay_status == PENDING:
            await self._queues.edit_record(
                topic, lambda latest: with_replay_status(latest, one, PENDING, IN_PROGRESS), principal
            )

    async def unsubscribe(self, topic: QueueMetadata, subscription_id: str, principal: Principal) -> None:
        """It may be gone already. What was published before still reaches the queue."""

        def remove(attributes: Attributes) -> None:
            with suppress(NoSuchSubscriptionError):
                del attributes[SUBSCRIPTION_PREFIX + subscription_in(attributes, subscription_id).queue]

        await self._edit(topic, remove, principal)

    async def _consent(self, topic: QueueMetadata, name: str, parameter: str, asker: Asker) -> Consent:
        """As in SNS, the queue need not exist yet. Raises AccessDeniedError, InvalidAttributeError."""
        refuse_keeper(parameter, name)
        queue = await self._queues.find_queue(name)
        if queue is not None and self._queues.access.enforced:  # another manager may just have changed its policy
            queue = await self._queues.read_queue(name)
        by_policy = self._queues.access.check_subscriber(asker[0], topic.name, name, queue, asker[1])
        if (reason := why_stranded(queue)) and name not in targets_in(topic.attributes):  # A stored link may stay.
            raise InvalidAttributeError(parameter, reason)
        if queue is not None and leaves_regions(topic, queue):  # The write refuses it, unless this was outdated.
            await self._queues.read_queue(name)
        if name.endswith(".fifo") and not topic.fifo:
            raise InvalidAttributeError(parameter, "Only a FIFO topic can send to a FIFO queue.")
        return Consent() if queue is None else Consent(by_policy, queue.queue_id, queue.version, queue.created_ms)

    async def _fallback_consent(self, topic: QueueMetadata, given: Mapping[str, Any], asker: Asker) -> dict[str, Any]:
        """The field, if the call names a fallback. That must exist, or a typing error would show only in a loss."""
        if not (name := given.get("fallback")):
            return {}
        if not (consent := await self._consent(topic, name, "RedrivePolicy", asker)).queue_id:
            raise InvalidAttributeError("RedrivePolicy", f"This cluster has no queue {excerpt(name)}.")
        return {"fallback_consent": consent}

    # --- changes of the record -------------------------------------------------------------------------------------

    async def _edit(self, topic: QueueMetadata, change: Callable[[Attributes], T], principal: Principal) -> T:
        """Whoever gets the lock writes the waiting edits. If its client hangs up, the next one writes them again."""
        edits, edit = self._edits.setdefault(topic.queue_id, _Edits()), _Edit(change, principal)
        edits.waiting.append(edit)
        try:
            async with edits.lock:
                while not edit.is_done:
                    await self._write(topic, [one for one in edits.waiting if not one.is_done][:EDITS_PER_WRITE_MAX])
        finally:
            edits.waiting.remove(edit)
            if not edits.waiting:
                del self._edits[topic.queue_id]
        if isinstance(edit.outcome, RejectedError):
            raise edit.outcome
        outcome: T = edit.outcome
        return outcome

    async def _write(self, topic: QueueMetadata, edits: list[_Edit]) -> None:
        """If the edits are too large together, each is written alone."""

        def edited(record: QueueMetadata) -> QueueMetadata:
            attributes = dict(record.attributes)
            for edit in edits:
                try:
                    edit.outcome = edit.change(attributes)
                except RejectedError as error:
                    edit.outcome = error
            after = replace(record, attributes={name: text for name, text in attributes.items() if text})
            if after != record:
                is_large = count_subscriptions(attributes) > PLAIN_SUBSCRIPTIONS_MAX
                after = replace(after, compressed=record.compressed or is_large)
                check_growth(record, after := self._queues.protected(record, after, None))
            return after

        try:
            await self._queues.edit_record(topic, edited, *(edit.principal for edit in edits))
        except RejectedError as error:
            for edit in edits:
                if isinstance(error, InvalidAttributeError) and len(edits) > 1:
                    await self._write(topic, [edit])
                else:
                    edit.outcome = error
        for edit in edits:
            edit.is_done = True


def subscription_in(attributes: Mapping[str, str], subscription_id: str) -> Subscription:
    """Raises NoSuchSubscriptionError."""
    for subscription in subscriptions_of({name: text for name, text in attributes.items() if subscription_id in text}):
        if subscription.id == subscription_id:
            return subscription
    raise NoSuchSubscriptionError(subscription_id)


def _put(attributes: Attributes, subscription: Subscription) -> Subscription:
    """A filter is checked together with its scope, which another call may have changed."""
    if subscription.filter_policy:
        read_filter_policy(subscription.filter_policy, subscription.scope)
    attributes.update(subscription.as_attribute())
    return subscription


def _check_tags(tags: Mapping[str, str]) -> None:
    check_tags(tags)
    for key in filter(is_own_tag, tags):
        if key.lower() not in (allowed := (*PLACEMENT_TAGS, HISTORY_TAG)):
            raise InvalidTagError(f"A topic cannot have the tag {excerpt(key)}, only {', '.join(allowed)}.")
