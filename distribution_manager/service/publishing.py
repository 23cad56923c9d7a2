"""Publishing to a topic: which subscribers get a message.

Model: the publisher's manager evaluates the filters, and the command names the recipients. So the state machine knows
no filters, and a costly one cannot stall a replica. The manager's record of the topic may be old. Then the topic
answers with its own, and the recipients are chosen again.
Invariant: the recipients are those of a record that is no older than the one in the topic's log.
"""

import asyncio
from collections.abc import Sequence
from functools import reduce
from typing import NamedTuple

from msgspec.structs import astuple, replace

from distribution_manager.core.etcd.records import QueueMetadata
from distribution_manager.core.events import CopiesUndeliverable
from distribution_manager.core.queue_config.keeper_queues import keeper_name
from distribution_manager.core.queue_config.topic_attributes import Consent, Subscription, subscriptions_of
from distribution_manager.service.errors import NoSuchQueueError, QueueUnavailableError
from distribution_manager.service.filter_index import FilterIndex
from distribution_manager.service.filter_policies import Budget, Candidate, FilterPolicy, read_filter_policy
from distribution_manager.service.retry_headers import Invocation
from distribution_manager.service.send_calls import SendCalls, SendOutcomes, charge
from distribution_manager.service.task_checks import Asker
from shadowq.protocol.commands import Content, Heading, Published, Recipient
from shadowq.protocol.errors import InvalidMessageError
from shadowq.protocol.message_rules import unpack_attributes
from shadowq.runtime.slices import one_by_one

CHOICES_MAX = 8
"""How often one call chooses recipients, while the topic keeps changing."""

Publication = tuple[Content, str]
"""A message and its subject."""


class _Route(NamedTuple):
    subscription: Subscription
    recipient: Recipient
    filter_policy: FilterPolicy


class _Audience(NamedTuple):
    """``listed``: the record in this manager's copy of etcd. ``topic``: the same, or a newer one from the log."""

    listed: QueueMetadata
    topic: QueueMetadata
    routes: list[_Route]
    indexes: list[FilterIndex]
    """For the attributes, and for the body. Each route has the bit of its place."""


class Publisher:
    def __init__(self, queues: SendCalls) -> None:
        self._queues = queues
        self._directory = queues.driver.directory
        self._audiences: dict[str, _Audience] = {}
        """By the topic's id."""
        self._learning = asyncio.Lock()

    async def publish(
        self, topic: QueueMetadata, messages: Sequence[Publication], asker: Asker, invocation: Invocation
    ) -> SendOutcomes:
        """One outcome for each message. The front end has checked the messages, and has set their ``sender_id``.

        Raises the errors of ``QueueService.send``. A filter that cannot decide fails the call if only the keeper would
        get its messages.
        """
        queues, (principal, conditions) = self._queues, asker
        charge(principal, [content for content, _ in messages])
        audience = self._audiences.get(topic.queue_id)
        if audience is None or audience.listed != topic:
            audience = await self._learn(topic, topic)
        for _ in range(CHOICES_MAX):
            if audience.topic is not topic:  # its policy may differ, too
                queues.access.check(principal, "Publish", topic.name, audience.topic, conditions)
            addressed, refused = await self._address(audience, messages, Budget())
            try:
                outcome = await queues.publish(audience.topic, addressed, principal, invocation)
            except NoSuchQueueError:
                await queues.refuse_for_deleted(audience.topic)
            if not isinstance(outcome, QueueMetadata):
                self.note_refused(topic, refused)
                return outcome
            audience = await self._learn(audience.listed, outcome)
        raise QueueUnavailableError("The topic's subscriptions keep changing; retry the request.")

    async def address(
        self, topic: QueueMetadata, message: Publication, budget: Budget
    ) -> tuple[Published, list[Recipient]]:
        """Choose one message's recipients. Pass the refused ones to ``note_refused`` once it is stored."""
        (addressed,), refused = await self._address(await self._learn(topic, topic), [message], budget)
        return addressed, refused

    def note_refused(self, topic: QueueMetadata, refused: list[Recipient]) -> None:
        for one in refused:
            self._queues.driver.core.env.note_undeliverable(CopiesUndeliverable(topic.name, one.queue, 1, one.refusal))

    async def _learn(self, listed: QueueMetadata, topic: QueueMetadata) -> _Audience:
        """Calls that wait meanwhile find it done. Only filters that are new to the topic are parsed."""
        async with self._learning:
            known = self._audiences.get(listed.queue_id)
            if known is not None and (known.listed, known.topic) == (listed, topic):
                return known
            if known is None:
                self._audiences = {key: one for key, one in self._audiences.items() if key in self._directory.queues}
            before = {route.subscription: route for route in (known.routes if known else ())}
            audience = _Audience(listed, topic, [], [FilterIndex(on_body=False), FilterIndex(on_body=True)])
            async for one in one_by_one([one for one in subscriptions_of(topic.attributes) if one.is_live], 0):
                recipient = Recipient(one.queue, "" if one.raw else one.id, one.fallback)
                route = before.get(one) or _Route(
                    one, recipient, read_filter_policy(one.filter_policy or "{}", one.scope)
                )
                audience.indexes[route.filter_policy.on_body].add(route.filter_policy, 1 << len(audience.routes))
                audience.routes.append(route)
            self._audiences[listed.queue_id] = audience
            return audience

    async def _address(
        self, audience: _Audience, messages: Sequence[Publication], budget: Budget
    ) -> tuple[list[Published], list[Recipient]]:
        """Return the messages with their recipients, and the recipients with refusals.

        Each filter has its share of the steps, whatever the others have taken.
        """
        name = audience.topic.name
        candidates = [Candidate(one.body, unpack_attributes(one.attributes), budget) for one, _ in messages]
        selected = [sum(index.select(one) for index in audience.indexes) for one in candidates]
        budget.index_steps = budget.steps
        places = [place for place, bit in enumerate(f"{reduce(int.__or__, selected, 0):b}"[::-1]) if bit == "1"]
        keeper = keeper_name(audience.topic)
        chosen: list[list[Recipient]] = [[] for _ in messages]
        refused: list[Recipient] = []
        undecided = ""
        async for place in one_by_one(places, 0):
            route = self._checked(name, audience.routes[place])
            budget.grant_share(len(places))
            for candidate, bits, recipients in zip(candidates, selected, chosen, strict=True):
                recipient = route.recipient
                try:
                    if not (bits >> place & 1 and route.filter_policy.matches(candidate)):
                        continue
                except InvalidMessageError as error:
                    undecided = undecided or f"{error} Matching stopped at subscription {route.subscription.id}."
                    recipient = replace(recipient, refusal=f"its filter policy could not decide. {error}")
                if recipient.refusal:
                    recipient = replace(recipient, fallback=recipient.fallback or keeper)
                    refused.append(recipient)
                recipients.append(recipient)
        if undecided and all(one.fallback == keeper for each in chosen for one in each):
            raise InvalidMessageError(undecided)
        arn = self._queues.access.topic_arn(name)
        return [
            Published(*astuple(content), recipients=tuple(recipients), heading=Heading(arn, subject))
            for (content, subject), recipients in zip(messages, chosen, strict=True)
        ], refused

    def _checked(self, topic_name: str, route: _Route) -> _Route:
        one, recipient = route.subscription, route.recipient
        if is_shut_out(self._queues, topic_name, one.queue, one.consent):
            recipient = replace(recipient, refusal="its queue's policy does not allow the topic")
        if one.fallback and is_shut_out(self._queues, topic_name, one.fallback, one.fallback_consent):
            recipient = replace(recipient, fallback="")
        return route if recipient is route.recipient else route._replace(recipient=recipient)


def is_shut_out(queues: SendCalls, topic_name: str, name: str, consent: Consent) -> bool:
    """Return whether the queue's policy has stopped the topic's messages since its consent.

    This manager's record of the queue may be older than that, or missing. If the queue is gone, the owner finds out.
    """
    directory = queues.driver.directory
    queue = directory.queues.get(directory.queue_ids.get(name, ""))
    if queue is None or (consent.is_newer_than(queue) and consent.queue_id not in directory.tombstones):
        return False
    return not queues.access.lets_in(topic_name, queue, by_policy=consent.by_policy)
