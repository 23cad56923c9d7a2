"""The queue service: everything that a front end can do with queues and messages.

Model: a front end authenticates its client, which gives it a Principal (``access/``). It gets a queue from
``open_queue``, which checks the permission for one action, and passes that queue to the method for the action.
Arguments and results are plain values (``results.py``, ``Content``); errors are in ``errors.py``.
Invariant: an operation happens at most once, however often it is repeated inside.
"""

from __future__ import annotations

import time
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from operator import itemgetter
from typing import TypeVar
from uuid import UUID

from msgspec.structs import replace

from distribution_manager.access.access_control import AccessControl
from distribution_manager.access.principals import INTERNAL, Principal
from distribution_manager.coordination.interface import Coordination
from distribution_manager.core.cluster import queue_transactions, redrive_tasks
from distribution_manager.core.cluster.queue_attributes import (
    ALLOWED_REGIONS,
    SHADOW_FACTOR,
    TAGS,
    redrive_allows,
    redrive_policy,
    region_names,
    settings_of,
)
from distribution_manager.core.cluster.records import QueueMetadata, shard_record_key
from distribution_manager.core.cluster.redrive_tasks import RedriveTask
from distribution_manager.core.cluster.schedules import schedules_of
from distribution_manager.core.cluster.shard_layout import SHARD_ATTRIBUTES, conflict, has_size, places_by_shard, shard_of_group
from distribution_manager.core.cluster.task_attributes import STATUS_RETENTION, is_task_attribute
from distribution_manager.core.cluster.transactions import Remove, Transaction
from distribution_manager.core.placement.placement import NotEnoughRegionsError, Placement, placements
from distribution_manager.core.placement.queue_preferences import preferences_of
from distribution_manager.driver import Answer, ManagerDriver
from distribution_manager.later import Later, OrCoroutine
from distribution_manager.queues.attribute_validation import (
    check_attributes,
    check_changed_placement,
    check_placement,
    check_throughput,
    implied_by,
)
from distribution_manager.queues.bundles import BUNDLED_BYTES_MAX, Bundles
from distribution_manager.queues.errors import (
    InvalidAttributeError,
    InvalidMessageError,
    InvalidQueueNameError,
    InvalidRedriveError,
    NoSuchQueueError,
    NoSuchRedriveError,
    OperationRefusedError,
    UnavailableError,
)
from distribution_manager.queues.message_rules import check_message, check_receive, check_references, check_task_texts, content_bytes, errors_of
from distribution_manager.queues.option_validation import NEEDS_UPGRADE, may_ask
from distribution_manager.queues.procedures import Procedure
from distribution_manager.queues.receipts import handles_by_shard, set_outcomes
from distribution_manager.queues.results import REASONS, Counts, Message, RefusalReason, SentMessage
from distribution_manager.queues.shards import ShardCalls, references_by_shard, together
from distribution_manager.queues.tags import (
    attributes_in,
    attributes_without,
    check_tags,
)
from distribution_manager.queues.task_checks import Asker, TaskChecks
from distribution_manager.queues.texts import is_queue_name
from shadowq.protocol.commands import (
    Accept,
    Batch,
    Cancel,
    ChangeVisibility,
    Command,
    Configure,
    Content,
    Delete,
    Describe,
    Items,
    OutboxMessage,
    Purge,
    Receive,
    Received,
    Refusal,
    Report,
    Result,
    Seal,
    Send,
    Sent,
    ShardKey,
    Statuses,
    Submit,
)
from shadowq.protocol.ids import decode_handle, encode_handle, message_id, message_ids
from shadowq.protocol.tasks import Status, WorkReport

LOOK_UPS_PER_SECOND_MAX = 200
"""How often a name that this manager's copy of etcd lacks is looked up there. Beyond that, the copy decides."""
NO_CONDITIONS: Mapping[str, str] = {}

T = TypeVar("T")
SendOutcome = SentMessage | RefusalReason | InvalidMessageError
SendOutcomes = list[SendOutcome]


class QueueService(ShardCalls):
    """Every method that talks to a queue raises UnavailableError, and NoSuchQueueError if the queue is gone.

    Any method may raise UnreadableValueError: etcd has a value that this release cannot read.
    """

    def __init__(self, driver: ManagerDriver, coordination: Coordination, access: AccessControl) -> None:
        super().__init__(driver, coordination)
        self.access = access
        self._core = driver.core
        self._task_checks = TaskChecks(driver, access, self.find_queue)
        self._sends = Bundles(driver, self._send_checked)
        self._deletes = Bundles(driver, self._delete_handles)
        self._look_ups = 0
        self._look_up_second = 0

    # --- finding queues --------------------------------------------------------------------------------------------

    def check_ready(self) -> None:
        """To be called before a request is authenticated.

        Raises UnavailableError until this manager knows which queues and access keys there are.
        """
        if not self._directory.synchronized:
            raise UnavailableError("This manager has not read etcd yet; repeat the request.")

    def open_known_queue(
        self, name: str, action: str, principal: Principal, conditions: Mapping[str, str]
    ) -> QueueMetadata | None:
        """As ``open_queue``, without waiting. None: only that can tell whether the queue exists."""
        queue = self._directory.queue(name)
        if queue is not None:
            self.access.check(principal, action, name, queue, conditions)
        return queue

    async def open_queue(
        self, name: str, action: str, principal: Principal, conditions: Mapping[str, str]
    ) -> QueueMetadata:
        """The queue of that name, if the principal may do the action on it. See ``AccessControl.check``.

        Raises InvalidQueueNameError; AccessDeniedError, whether or not the queue exists; NoSuchQueueError.
        """
        queue = self._directory.queue(name)
        if queue is None:
            if not is_queue_name(name):
                raise InvalidQueueNameError(name)
            queue = await self._look_up_queue(name)
        self.access.check(principal, action, name, queue, conditions)
        if queue is None:
            raise NoSuchQueueError(name)
        return queue

    async def find_queue(self, name: str) -> QueueMetadata | None:
        """The queue of that name, without a check of permissions: for queues that a request only refers to."""
        queue = self._directory.queue(name)
        return await self._look_up_queue(name) if queue is None and is_queue_name(name) else queue

    async def _look_up_queue(self, name: str) -> QueueMetadata | None:
        """For a name that this manager's copy of etcd lacks: another manager may just have created the queue."""
        second = int(time.monotonic())
        if second != self._look_up_second:
            self._look_up_second, self._look_ups = second, 0
        self._look_ups += 1
        if self._look_ups > LOOK_UPS_PER_SECOND_MAX:
            return self._directory.queue(name)
        return await self.read_queue(name)

    def list_queues(self) -> list[QueueMetadata]:
        """Every queue, by name."""
        found = map(self._directory.queue, self.queue_names())
        return [queue for queue in found if queue is not None]

    def queue_names(self, first: str = "") -> Iterator[str]:
        """The names of the queues from ``first`` on, sorted. Includes queues of which etcd's records cannot be read.

        A deletion by this manager counts at once: it knows the tombstone before the watch removes the name.
        """
        ids, deleted = self._directory.queue_ids, self._directory.tombstones
        return (name for name in self._directory.queue_names(first) if ids.get(name) not in deleted)

    def dead_letter_sources(self, name: str) -> list[QueueMetadata]:
        """The queues whose dead-letter queue has this name, by name."""
        return [
            queue
            for queue in self.list_queues()
            if (text := queue.attributes.get("RedrivePolicy"))
            and (redrive := redrive_policy(text))
            and redrive[0] == name
        ]

    def regions(self) -> list[str]:
        """The regions that have nodes, by name. Empty while this manager knows of no node."""
        return sorted({node.region for node in self._directory.nodes.values()})

    # --- changing queues -------------------------------------------------------------------------------------------

    async def create_queue(
        self, name: str, attributes: Mapping[str, str], tags: Mapping[str, str], asker: Asker | None = None
    ) -> QueueMetadata:
        """Creates the queue. If it exists and no given attribute differs, returns the existing one.

        Raises InvalidQueueNameError, AttributesDifferError, and the errors of ``check_attributes`` and ``check_tags``.
        """
        if not is_queue_name(name):
            raise InvalidQueueNameError(name)
        given = check_attributes(attributes, fifo=name.endswith(".fifo"))
        check_tags(tags)
        given = {key: value for key, value in given.items() if value}
        wanted_attributes = {key: value for key, value in (attributes_in(tags) | given).items() if value}
        check_throughput(wanted_attributes)
        self._check_may_shard(wanted_attributes)
        given_factor = wanted_attributes.pop(SHADOW_FACTOR, None)
        shadow_factor = None if given_factor is None else int(given_factor)
        allowed_regions = region_names(wanted_attributes.get(ALLOWED_REGIONS, ""))
        factor = self._core.growth.first_factor(allowed_regions) if shadow_factor is None else shadow_factor
        check_placement(wanted_attributes, factor, self.regions())
        await self._check_dead_letter_queue(name, wanted_attributes.get("RedrivePolicy", ""))
        await self._task_checks.attributes(name, {}, wanted_attributes, asker)
        now_ms = self._driver.now().clock_ms
        wanted = QueueMetadata(
            queue_id=f"{self._driver.random_bits():016x}",
            name=name,
            attributes=wanted_attributes,
            tags=dict(tags),
            created_ms=now_ms,
            modified_ms=now_ms,
            shadow_factor=factor,
            shadow_factor_grows=shadow_factor is None and self._core.env.version > 1,
        )
        best = self.first_placement(wanted)
        attempt = self._driver.random_bits()
        # an owner far from its primary would promote a nearer replica: see Results.next_primary
        owner = self._core.handoffs.first_owner(wanted.queue_id, best.sites[0].region) or self._core.env.me
        wanted, others = self._core.planner.new_queue(wanted, best.replicas, owner)
        if reason := conflict(wanted):
            raise InvalidAttributeError("", reason)
        try:
            created = await self._etcd.run(
                lambda: queue_transactions.create_queue(
                    wanted, best.replicas, owner, attempt, shadow_factor, others=others
                )
            )
        except queue_transactions.AttributesDifferError:
            found = await self.read_queue(name)
            if found is not None and found.version < await self._logged_version(found):
                raise UnavailableError(queue_transactions.FORMER_RECORD.format(name)) from None
            raise
        if created.record is not None and owner == self._core.env.me:
            self._core.ownership.granted(wanted.home, created.record.token)
        if others or schedules_of(wanted_attributes):  # a shard gets its owner and its log at its first use
            await self.summarize_all(created.metadata)
        return created.metadata

    def _check_may_shard(self, attributes: Mapping[str, str | None]) -> None:
        for name in SHARD_ATTRIBUTES:
            if attributes.get(name) and self._core.env.version == 1:
                raise InvalidAttributeError(name, NEEDS_UPGRADE)

    def first_placement(self, queue: QueueMetadata) -> Placement:
        """Where the replicas of a new queue go. Raises UnavailableError if there are too few regions."""
        try:
            return placements(
                self._core.topology.sites(),
                1 + queue.shadow_factor,
                self._core.topology,
                {self._core.env.region: 1.0},
                preferences=preferences_of(queue),
            )[0]
        except NotEnoughRegionsError as error:
            raise UnavailableError(str(error)) from error

    async def change_queue(
        self,
        queue: QueueMetadata,
        principal: Principal,
        attributes: Mapping[str, str],
        tags: Mapping[str, str | None] | None = None,
        *,
        expected: Mapping[str, str | None] | None = None,
        conditions: Mapping[str, str] = NO_CONDITIONS,
    ) -> None:
        """Sets attributes and tags. "" removes an attribute, None removes a tag. In force when this returns.

        A changed ShadowFactor is recorded at once; replicas are added or removed later. Without one, the queue grows
        with the cluster from then on.
        ``expected``: values (None: no value) that attributes must still have, or ChangedMeanwhileError is raised.
        Raises the errors of ``check_attributes`` and ``check_tags``.
        """
        given = check_attributes(attributes, fifo=queue.fifo)
        given.pop("FifoQueue", None)  # it is part of the name, and never changes
        set_tags = {key: value for key, value in (tags or {}).items() if value is not None}
        if set_tags:
            check_tags({**queue.tags, **set_tags})
        given = attributes_in(set_tags) | given
        removed_tags = [key for key, value in (tags or {}).items() if value is None]
        changes = {**attributes_without(removed_tags), **given, **implied_by(given, queue.attributes)}
        if not changes and not tags:
            return
        if attributes:
            check_throughput({**queue.attributes, **changes})
            await self._check_dead_letter_queue(queue.name, given.get("RedrivePolicy", ""))
        self._check_may_shard(changes)
        # these can stop a queue, change its order, or make it drop messages
        if tags and any(is_task_attribute(name) or name in SHARD_ATTRIBUTES for name in changes):
            self.access.check(principal, "SetQueueAttributes", queue.name, queue, conditions)
        await self._task_checks.attributes(queue.name, queue.attributes, changes, (principal, conditions))
        if given.keys() & TAGS.values():
            check_changed_placement(queue, given, self.regions())
        grows = self._core.env.version > 1 and SHADOW_FACTOR in changes and changes[SHADOW_FACTOR] is None
        factor = changes.pop(SHADOW_FACTOR, None)
        shadow_factor = None if factor is None else int(factor)
        now_ms = self._driver.now().clock_ms
        logged = await self._logged_version(queue)
        after = await self._etcd.run(
            lambda: queue_transactions.change_queue(
                queue.queue_id,
                changes,
                dict(tags or {}),
                shadow_factor,
                now_ms,
                logged_version=logged,
                grows=grows,
                provided=expected or {},
            )
        )
        if changes or factor is not None:
            configures = {shard: Configure(settings_of(after, shard)) for shard in after.live_shards}
            await together(self.execute(after, shard, one, principal) for shard, one in configures.items())

    async def _logged_version(self, queue: QueueMetadata) -> int:
        """The version of the queue's record that its replicas work by. etcd has an older one only after a restore.

        The question also gives the queue an owner, which then puts the newest record back.
        """
        if self._core.env.version == 1:
            return 0  # logs lack the record, so nobody could put it back
        return (await self.summarize(queue, queue.home)).settings_version

    async def _check_dead_letter_queue(self, name: str, policy: str) -> None:
        """The dead-letter queue must exist, have the same type, and allow this queue. Raises InvalidRedriveError."""
        redrive = redrive_policy(policy)
        if redrive is None:
            return
        target = redrive[0]
        reason = ""
        if target.endswith(".fifo") != name.endswith(".fifo"):
            reason = "Dead-letter queue must be same type of queue as the source."
        elif (found := await self.find_queue(target)) is None:
            reason = "Dead letter target does not exist."
        elif not redrive_allows(found.attributes.get("RedriveAllowPolicy", ""), name):
            reason = (
                "The value for the dead-letter queue's RedriveAllowPolicy attribute prevents you from completing this "
                "request."
            )
        if reason:
            raise InvalidRedriveError("RedrivePolicy", policy, reason)

    async def delete_queue(self, queue: QueueMetadata, principal: Principal) -> None:
        """Seals the queue's shards, which then refuse everything, and takes the queue out of etcd."""
        for shard in queue.shard_keys:
            self._directory.check(shard_record_key(shard))  # begin no deletion that cannot be finished
        await self.execute(queue, queue.home, Seal(), principal)
        await self._seal_further_shards(queue, principal)  # at once: etcd may be down
        queue = await self._read_again(queue)  # from now on, no other shard is opened
        await self._seal_further_shards(queue, principal)
        now_ms = self._driver.now().clock_ms
        attempts = 0

        def delete() -> Procedure[None]:
            nonlocal attempts
            attempts += 1
            return queue_transactions.delete_queue(queue, now_ms)

        try:
            await self._etcd.run(delete)
        except NoSuchQueueError:
            if attempts == 1:
                raise
            # an earlier attempt, whose outcome was unknown, has deleted it

    async def _seal_further_shards(self, queue: QueueMetadata, principal: Principal) -> None:
        """A shard whose record a restored etcd has lost has no owner. It gets none once the home shard is sealed."""
        shards = [shard for shard in queue.live_shards[1:] if shard in self._directory.shards]
        await together(self.execute(queue, shard, Seal(), principal) for shard in shards)

    # --- messages --------------------------------------------------------------------------------------------------

    def send(
        self,
        queue: QueueMetadata,
        messages: list[Content],
        principal: Principal,
        conditions: Mapping[str, str] = NO_CONDITIONS,
    ) -> Later[SendOutcomes]:
        """One outcome for each message, in order: an invalid message fails alone.

        The front end has set ``sender_id`` to the principal's, and has checked the attributes. Raises
        InvalidMessageError if the messages are too many or too large together, and OperationRefusedError.
        ``conditions``: for the permission to send to a message's reply queue. Raises AccessDeniedError.
        """
        errors = errors_of(queue, messages)
        if any(errors) or may_ask(messages) or (queue.shards > 1 and queue.fifo):
            return Later.of(self._sort_and_send(queue, messages, errors, (principal, conditions)))
        return self._send_checked(queue, queue.home, messages, principal)

    def send_one(
        self, queue: QueueMetadata, message: Content, principal: Principal, conditions: Mapping[str, str]
    ) -> Later[SendOutcome]:
        """As ``send``, but it may also raise the message's InvalidMessageError. See bundles.py."""
        size_bytes = content_bytes(message)
        has_own_shard = message.group_id and queue.shards > 1
        if size_bytes > BUNDLED_BYTES_MAX or has_own_shard or has_size(queue) or (message.attributes and may_ask([message])):
            return self.send(queue, [message], principal, conditions).then(itemgetter(0))
        check_message(queue, message, size_bytes)
        return self._sends.add(queue, queue.home, message, principal)

    def _send_checked(
        self, queue: QueueMetadata, home: ShardKey, messages: list[Content], principal: Principal
    ) -> Later[SendOutcomes]:
        """The messages are valid, and have no task options."""

        def sent(answer: Answer) -> OrCoroutine[SendOutcomes]:
            try:
                result = self._result(answer, queue)
            except NoSuchQueueError:
                return self._at_successor(queue, lambda other: self.send(other, messages, principal))
            return sent_messages(answer.session, answer.counter, len(messages), result, queue)

        return self._driver.submit(home, Send(messages), principal.access_key_id).then(sent)

    async def _sort_and_send(
        self, queue: QueueMetadata, messages: list[Content], errors: list[InvalidMessageError | None], asker: Asker
    ) -> SendOutcomes:
        """Some messages are invalid, or tasks, or belong to different shards."""
        principal, conditions = asker
        valid, command = messages, Send
        if may_ask(messages):
            valid = await self._task_checks.messages(queue, messages, errors, asker)
            command = Submit if any(content.task for content in valid) else Send
        if any(errors):
            valid = [message for message, error in zip(valid, errors, strict=True) if error is None]
            if not valid:
                return [error for error in errors if error is not None]
        try:
            if queue.shards > 1 and queue.fifo:
                sent = await self._send_by_group(queue, command(valid), principal)
            else:
                session, counter, result = await self.execute(queue, queue.home, command(valid), principal)
                sent = sent_messages(session, counter, len(valid), result, queue)
        except NoSuchQueueError:
            return await self.send(await self._successor(queue), messages, principal, conditions)
        if valid is messages:
            return sent
        outcomes = iter(sent)
        return [next(outcomes) if error is None else error for error in errors]

    async def _send_by_group(self, queue: QueueMetadata, command: Send, principal: Principal) -> SendOutcomes:
        """If one of several shards refuses, its messages fail alone."""
        parts = places_by_shard(queue, (content.group_id for content in command.messages))
        outcomes: dict[int, SentMessage | RefusalReason | InvalidMessageError] = {}

        async def send(shard: ShardKey, places: list[int]) -> None:
            part = replace(command, messages=[command.messages[place] for place in places])
            try:
                session, counter, result = await self.execute(queue, shard, part, principal)
            except OperationRefusedError as error:
                if len(parts) == 1:
                    raise
                outcomes.update(dict.fromkeys(places, error.reason))
            else:
                outcomes.update(zip(places, sent_messages(session, counter, len(places), result, queue), strict=True))

        await together(send(*part) for part in parts.items())
        return [outcomes[place] for place in sorted(outcomes)]

    def receive(
        self,
        queue: QueueMetadata,
        principal: Principal,
        *,
        max_messages: int = 1,
        visibility_timeout_ms: int | None = None,
        wait_ms: int | None = None,
        attempt_id: str = "",
        client: str = "",
    ) -> Later[list[Message]]:
        """At most ``max_messages`` messages; waits up to ``wait_ms`` for the first. Raises OperationRefusedError.

        ``visibility_timeout_ms``, ``wait_ms``: None takes the queue's. ``attempt_id``: for FIFO queues; a receive that
        is repeated with the same id gets the same messages again. ``client``: its address, for messages' statuses.
        """
        if wait_ms is None:
            wait_ms = 1000 * int(queue.attributes.get("ReceiveMessageWaitTimeSeconds", 0))
        check_receive(max_messages, visibility_timeout_ms, wait_ms, attempt_id)
        consumer = f"{principal.access_key_id}@{client}".strip("@") if STATUS_RETENTION in queue.attributes else ""
        command = Receive(max_messages, visibility_timeout_ms, attempt_id, consumer=consumer)
        return self._receive(queue, command, wait_ms, principal.access_key_id)

    def _receive(self, queue: QueueMetadata, command: Receive, wait_ms: int, key: str) -> Later[list[Message]]:
        def received(answer: Answer) -> OrCoroutine[list[Message]]:
            try:
                result = self._result(answer, queue)
            except NoSuchQueueError:
                return self._at_successor(queue, lambda other: self._receive(other, command, wait_ms, key))
            assert isinstance(result, Batch), "a receive is answered by Batch"
            return [message_from(answer.shard, message) for message in result.messages]

        return self._driver.receive(queue.home, command, wait_ms, key).then(received)

    def delete(
        self, queue: QueueMetadata, receipts: Sequence[str], principal: Principal, results: Sequence[str] = ()
    ) -> Later[list[RefusalReason | None]]:
        """One outcome for each receipt, in order; None: the message is deleted. Raises OperationRefusedError.

        ``results``: none, or one for each receipt. Raises InvalidMessageError for these.
        """

        def command(places: list[int], handles: list[tuple[int, int]]) -> Delete:
            return Delete(handles, self._texts_at(places, results) if results else ())

        return self._use_receipts(queue, receipts, command, principal)

    def delete_one(self, queue: QueueMetadata, receipt: str, principal: Principal) -> Later[RefusalReason | None]:
        """As ``delete``. See bundles.py."""
        found = decode_handle(receipt)
        if found is None or not (found[0] == queue.home or found[0] in queue.shard_keys):
            return self.delete(queue, [receipt], principal).then(itemgetter(0))
        return self._deletes.add(queue, found[0], found[1:], principal)

    def _delete_handles(
        self, queue: QueueMetadata, shard: ShardKey, handles: list[tuple[int, int]], principal: Principal
    ) -> Later[list[RefusalReason | None]]:
        def deleted(answer: Answer) -> list[RefusalReason | None]:
            outcomes: list[RefusalReason | None] = [None] * len(handles)
            set_outcomes(outcomes, range(len(handles)), self._result(answer, queue))
            return outcomes

        return self._driver.submit(shard, Delete(handles), principal.access_key_id).then(deleted)

    def change_visibility(
        self,
        queue: QueueMetadata,
        receipts: Sequence[str],
        timeouts_ms: Sequence[int],
        principal: Principal,
        progress: Sequence[str] = (),
    ) -> Later[list[RefusalReason | None]]:
        """Makes each message visible again after its timeout, counted from now. Otherwise like ``delete``."""

        def command(places: list[int], handles: list[tuple[int, int]]) -> ChangeVisibility:
            changes = [(*handle, timeouts_ms[place]) for place, handle in zip(places, handles, strict=True)]
            return ChangeVisibility(changes, self._texts_at(places, progress) if progress else ())

        return self._use_receipts(queue, receipts, command, principal)

    def _use_receipts(
        self,
        queue: QueueMetadata,
        receipts: Sequence[str],
        command: Callable[[list[int], list[tuple[int, int]]], Command],
        principal: Principal,
    ) -> Later[list[RefusalReason | None]]:
        outcomes, found = handles_by_shard(queue, receipts)
        key = principal.access_key_id

        def used(answer: Answer) -> list[RefusalReason | None]:
            set_outcomes(outcomes, found[answer.shard][0], self._result(answer, queue))
            return outcomes

        if len(found) == 1 and not any(outcomes):
            ((shard, part),) = found.items()
            return self._driver.submit(shard, command(*part), key).then(used)

        async def ask_each_shard() -> list[RefusalReason | None]:
            nonlocal outcomes, found
            if any(outcomes):
                outcomes, found = handles_by_shard(queue, receipts, await self._shards_of_receipts(queue, receipts))
            for answer in [self._driver.submit(shard, command(*part), key) for shard, part in found.items()]:
                used(await answer)
            return outcomes

        return Later.of(ask_each_shard())

    def report(
        self, queue: QueueMetadata, receipts: Sequence[str], reports: Sequence[WorkReport], principal: Principal
    ) -> Later[list[RefusalReason | None]]:
        """Keeps, retries or fails each message, unless another receive has got it. Otherwise like ``delete``."""
        self.check_upgraded()
        check_task_texts([report.text for report in reports])

        def command(places: list[int], handles: list[tuple[int, int]]) -> Report:
            return Report([(*handle, reports[place]) for place, handle in zip(places, handles, strict=True)])

        return self._use_receipts(queue, receipts, command, principal)

    async def check_message(self, queue: QueueMetadata, message: Content, asker: Asker) -> None:
        """Raises the InvalidMessageError or AccessDeniedError with which ``send`` would refuse the message."""
        errors = errors_of(queue, [message])
        if may_ask([message]):
            await self._task_checks.messages(queue, [message], errors, asker)
        if errors[0] is not None:
            raise errors[0]

    def _texts_at(self, places: list[int], texts: Sequence[str]) -> tuple[str, ...]:
        if not any(texts):
            return ()
        self.check_upgraded()
        check_task_texts(texts)
        return tuple(texts[place] for place in places)

    def check_upgraded(self) -> None:
        if self._core.env.version == 1:
            raise InvalidMessageError(NEEDS_UPGRADE)

    async def cancel(
        self, queue: QueueMetadata, references: list[tuple[str, str]], principal: Principal
    ) -> list[RefusalReason | None]:
        """Ends messages that wait. ``references``: (id or name, group id) of each. Raises InvalidMessageError."""
        self.check_upgraded()
        check_references(references)
        outcomes: list[RefusalReason | None] = [RefusalReason.UNKNOWN_MESSAGE] * len(references)
        for places, result in await self._refer(queue, Cancel, references, principal):
            refusals = result.outcomes if isinstance(result, Items) else [None] * len(places)
            for place, refusal in zip(places, refusals, strict=True):
                if refusal is not Refusal.UNKNOWN_MESSAGE:
                    outcomes[place] = None if refusal is None else REASONS[refusal]
        return outcomes

    async def describe(
        self, queue: QueueMetadata, references: list[tuple[str, str]], principal: Principal
    ) -> list[Status | None]:
        """The status of each message, linearizably; None if the queue does not know it. Otherwise like ``cancel``."""
        self.check_upgraded()
        check_references(references)
        statuses: list[Status | None] = [None] * len(references)
        for places, result in await self._refer(queue, Describe, references, principal):
            assert isinstance(result, Statuses), "a Describe is answered by Statuses"
            for place, status in zip(places, result.found, strict=True):
                statuses[place] = statuses[place] or status
        return statuses

    async def _refer(
        self,
        queue: QueueMetadata,
        kind: type[Cancel | Describe],
        references: list[tuple[str, str]],
        principal: Principal,
    ) -> list[tuple[list[int], Result | None]]:
        """For each shard that may know some of the messages: their places, and its result."""

        async def ask(shard: ShardKey, places: list[int]) -> tuple[list[int], Result | None]:
            _, _, result = await self.execute(queue, shard, kind([references[place] for place in places]), principal)
            return places, result

        return await together(ask(*part) for part in references_by_shard(queue, references).items())

    async def purge(self, queue: QueueMetadata, principal: Principal) -> QueueMetadata:
        """Deletes all messages that were sent before. Returns the queue that was purged: it may be a successor."""
        try:
            shards, _ = await self.live_shards(queue)
            await together(self.execute(queue, shard, Purge(), principal) for shard in shards)
        except NoSuchQueueError:
            return await self.purge(await self._successor(queue), principal)
        return queue

    async def counts(self, queue: QueueMetadata) -> Counts:
        """Linearizable for each shard."""
        found = (await self.summarize_all(queue)).values()
        in_flight, delayed = sum(item.in_flight for item in found), sum(item.delayed for item in found)
        return Counts(max(0, sum(item.held for item in found) - in_flight - delayed), in_flight, delayed)

    async def accept(self, queue: QueueMetadata, source: str, messages: list[OutboxMessage]) -> None:
        """Puts messages from elsewhere into the queue, each once, however often this is repeated.

        ``source`` names where they come from. The queue remembers the greatest ``number`` that it took from there.
        """
        parts = places_by_shard(queue, (message.content.group_id for message in messages))
        await together(
            self.execute(queue, shard, Accept(source, [messages[place] for place in places]), INTERNAL)
            for shard, places in parts.items()
        )

    async def send_once(self, queue: QueueMetadata, content: Content, identity: tuple[int, int, int]) -> None:
        """Sends a message with this id, unless that was done before. Raises as ``send`` does, also for the message.

        For operators: the queue keeps a row for each such send. FIFO's deduplication does not apply.
        """
        self.check_upgraded()
        errors = errors_of(queue, [content])
        if may_ask([content]):
            (content,) = await self._task_checks.messages(queue, [content], errors, (INTERNAL, NO_CONDITIONS))
        if errors[0] is not None:
            raise errors[0]
        command = Accept(f"send/{message_id(*identity)}", [OutboxMessage(1, identity, content, 0, "")], after=0)
        await self.execute(queue, shard_of_group(queue, content.group_id), command, INTERNAL)

    async def _at_successor(self, queue: QueueMetadata, again: Callable[[QueueMetadata], Awaitable[T]]) -> T:
        return await again(await self._successor(queue))

    async def _successor(self, queue: QueueMetadata) -> QueueMetadata:
        """The queue that now has the name of a deleted queue. This manager's copy of etcd may still have the old one.

        Raises NoSuchQueueError if there is none.
        """
        successor = await self._look_up_queue(queue.name)
        if successor is None or successor.queue_id == queue.queue_id:
            raise NoSuchQueueError(queue.name)
        return successor

    # --- redriving: SQS calls it message move tasks ----------------------------------------------------------------

    async def start_redrive(self, queue: QueueMetadata, destination: str, rate: int) -> RedriveTask:
        """Starts moving the queue's messages to another queue.

        ``destination``: a queue's name; "" sends each message back to the queue it was dead-lettered from.
        ``rate``: messages per second; 0 for no limit. Raises RedriveRunningError.
        """
        summaries = await self.summarize_all(queue)
        task = RedriveTask(
            task=str(UUID(int=self._driver.random_bits() << 64 | self._driver.random_bits(), version=4)),
            destination=destination,
            rate=rate,
            started_ms=self._driver.now().clock_ms,
            to_move=sum(summary.held - summary.in_flight for summary in summaries.values()),
        )
        await self._etcd.run(lambda: redrive_tasks.start_redrive(queue.queue_id, task))
        return task

    async def cancel_redrive(self, queue: QueueMetadata, task_id: str) -> RedriveTask:
        """Asks the task to end. Returns the task as it was before. Raises NoSuchRedriveError."""
        before = (await self._etcd.run(lambda: redrive_tasks.read_redrives(queue.queue_id))).find(task_id)
        if before is None:
            raise NoSuchRedriveError(task_id)
        if before.active:
            await self.change_redrive(queue, task_id, redrive_tasks.cancelled)
        return before

    async def list_redrives(self, queue: QueueMetadata) -> tuple[RedriveTask, ...]:
        """The queue's tasks, the newest first. Linearizable."""
        return (await self._etcd.run(lambda: redrive_tasks.read_redrives(queue.queue_id))).tasks

    async def change_redrive(
        self, queue: QueueMetadata, task_id: str, change: Callable[[RedriveTask], RedriveTask]
    ) -> None:
        """Raises NoSuchRedriveError."""
        await self._etcd.run(lambda: redrive_tasks.change_redrive(queue.queue_id, task_id, change))

    async def forget_redrives(self, queue_id: str) -> None:
        """Removes the tasks of a deleted queue."""
        await self._etcd.transact(Transaction([], [Remove(redrive_tasks.redrive_key(queue_id))]))


def sent_messages(session: int, counter: int, count: int, result: Result | None, queue: QueueMetadata) -> SendOutcomes:
    """What became of each message of a send. A result may refuse some, or take them for duplicates."""
    if result is None:
        return list(map(SentMessage, message_ids(session, counter, count)))
    assert isinstance(result, Sent), "a send is answered by Sent or nothing"
    fifo = queue.fifo
    return [
        REASONS[one] if isinstance(one, Refusal) else SentMessage(message_id(*one[1]), one[0] if fifo else None)
        for one in result.messages
    ]


def message_from(shard: ShardKey, received: Received) -> Message:
    return Message(
        message_id(*received.message_id),
        encode_handle(shard, received.key, received.delivery),
        received.content,
        received.key,
        received.sent_ms,
        received.receive_count,
        received.first_received_ms,
        received.source,
        received.progress,
    )
