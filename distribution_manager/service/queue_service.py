"""The queue service: everything that a front end can do with queues and messages.

Model: a front end authenticates its client, which gives it a Principal (``access/``). It gets a queue from
``open_queue``, which checks the permission for one action, and passes that queue to the method for the action.
Arguments and results are plain values (``results.py``, ``Content``); errors are in ``errors.py``.
This file changes queues. The service inherits the rest from ``send_calls.py``, ``message_calls.py``,
``protected_queues.py``, ``honoured_settings.py``, ``queue_lookup.py`` and ``shard_calls.py``.
Invariant: an operation happens at most once, however often it is repeated inside. With an ``invocation``, that holds
for its client's attempts, too (docs/design/retries.md).
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Mapping
from contextlib import suppress
from uuid import UUID

from msgspec.structs import replace

from distribution_manager.access.access_control import AccessControl
from distribution_manager.access.principals import INTERNAL, Principal
from distribution_manager.coordination.interface import Coordination
from distribution_manager.core.etcd.records import QueueMetadata, shard_record_key
from distribution_manager.core.etcd.transactions import Remove, Transaction
from distribution_manager.core.metadata import idempotent_changes, queue_transactions, redrive_tasks
from distribution_manager.core.metadata.idempotent_changes import DoneAlreadyError
from distribution_manager.core.metadata.redrive_tasks import RedriveTask
from distribution_manager.core.placement.placement import NotEnoughRegionsError, Placement
from distribution_manager.core.queue_config.keeper_queues import is_keeper
from distribution_manager.core.queue_config.pause_attributes import PAUSE_SETTINGS, PAUSED, pause_of
from distribution_manager.core.queue_config.protection import stated_pairs
from distribution_manager.core.queue_config.queue_attributes import (
    ALLOWED_REGIONS,
    SHADOW_FACTOR,
    configure_commands,
    redrive_allows,
    redrive_policy,
    region_names,
)
from distribution_manager.core.queue_config.schedule_attributes import schedules_of
from distribution_manager.core.queue_config.shard_layout import conflict
from distribution_manager.core.queue_config.task_attributes import COPY_TO
from distribution_manager.driver import ManagerDriver
from distribution_manager.service.attribute_validation import (
    PLACES,
    check_attributes,
    check_changed_placement,
    check_placement,
    check_throughput,
    implied_by,
)
from distribution_manager.service.consent import as_created_by, targets_in
from distribution_manager.service.errors import (
    CopiesWaitError,
    InvalidAttributeError,
    InvalidQueueNameError,
    InvalidRedriveError,
    NoQuorumError,
    NoSuchQueueError,
    NoSuchRedriveError,
    QueueUnavailableError,
)
from distribution_manager.service.etcd_procedures import Procedure
from distribution_manager.service.history_guard import HistoryGuard
from distribution_manager.service.message_calls import NO_CONDITIONS
from distribution_manager.service.pause_validation import author, check_is_paused, implied_by_pause
from distribution_manager.service.protected_queues import with_protect_like
from distribution_manager.service.publishing import Publisher
from distribution_manager.service.record_limits import check_growth
from distribution_manager.service.relay_reports import RelayReports
from distribution_manager.service.retry_headers import NO_INVOCATION, Invocation
from distribution_manager.service.send_calls import SendCalls
from distribution_manager.service.shard_calls import together
from distribution_manager.service.tags import (
    attributes_in,
    attributes_without,
    changed_attributes,
    check_tags,
    is_own_tag,
)
from distribution_manager.service.task_checks import Asker
from shadowq.protocol.commands import FIRST_ATTEMPT, Seal, ShardKey
from shadowq.protocol.dead_letter_queues import PROTECT_LIKE
from shadowq.protocol.history import Search, Searched
from shadowq.protocol.text_validation import is_queue_name
from shadowq.protocol.topics import is_topic
from shadowq.telemetry.logs import audit_log

DELIVERY_WAIT_S, DELIVERY_LOOKS_MAX = 0.1, 30
"""Before a queue is deleted, its outbox is looked at so many times, with this pause."""
NO_DEAD_LETTER_QUEUE = "Dead letter target does not exist."
"""A new queue is refused for this reason only if all else about it is valid."""


class QueueService(SendCalls):
    """Every method that talks to a queue raises QueueUnavailableError, and NoSuchQueueError if the queue is gone.

    Any method may raise UnreadableValueError: etcd has a value that this release cannot read.
    """

    def __init__(self, driver: ManagerDriver, coordination: Coordination, access: AccessControl) -> None:
        super().__init__(driver, coordination, access)
        self.publisher = Publisher(self)
        self.relay_reports = RelayReports()
        self.history_guard = HistoryGuard(access)
        self.search_history: Callable[[ShardKey, Search], Awaitable[Searched]]
        """The process sets this to ``search_step`` of admin/operation_log/log_reader.py."""

    # --- changing queues -------------------------------------------------------------------------------------------

    async def create_queue(
        self,
        name: str,
        attributes: Mapping[str, str],
        tags: Mapping[str, str],
        asker: Asker | None = None,
        invocation: Invocation = NO_INVOCATION,
    ) -> QueueMetadata:
        """Creates the queue. If it exists and no given attribute differs, returns the existing one.

        Raises InvalidQueueNameError, AttributesDifferError, and the errors of ``check_attributes`` and ``check_tags``.
        """
        if not is_queue_name(name) or is_keeper(name):
            raise InvalidQueueNameError(name)
        check_tags(tags)
        self.check_may_tag(name, None, tags, asker)
        given = check_attributes(attributes, fifo=name.endswith(".fifo"))
        return await self.create_checked(name, given, tags, asker, invocation)

    async def create_checked(
        self, name: str, given: Mapping[str, str], tags: Mapping[str, str], asker: Asker | None, invocation: Invocation
    ) -> QueueMetadata:
        """Do the rest of ``create_queue``, for a queue or topic whose name, single attributes and tags are valid."""
        given = {key: value for key, value in given.items() if value or key == PAUSED}
        given = attributes_in(tags) | given
        pause = implied_by_pause(given, asker and asker[0], self.unix_ms)
        check_is_paused(given, {}, self.unix_ms)
        wanted_attributes = {key: value for key, value in (given | pause).items() if value}
        check_throughput(wanted_attributes)
        self.check_policy(name, wanted_attributes.get("Policy"))
        shadow_factor = int(wanted_attributes.pop(SHADOW_FACTOR)) if SHADOW_FACTOR in wanted_attributes else None
        allowed_regions = region_names(wanted_attributes.get(ALLOWED_REGIONS, ""))
        factor = self.driver.first_shadow_factor(allowed_regions) if shadow_factor is None else shadow_factor
        if not is_keeper(name):  # A keeper has its source's settings, which were accepted.
            self.check_honoured(wanted_attributes)
            check_placement(wanted_attributes, factor, self.regions())
        now_ms = self.driver.now().clock_ms
        wanted = QueueMetadata(
            queue_id=f"{self.driver.random_bits():016x}",
            name=name,
            attributes=wanted_attributes,
            tags=dict(tags),
            created_ms=now_ms,
            modified_ms=now_ms,
            shadow_factor=factor,
            shadow_factor_grows=shadow_factor is None,
        )
        if asker and self.access.enforced and not is_topic(name):
            wanted = as_created_by(asker, wanted, self._directory.queues.values(), self.access)
        check_growth(None, wanted)
        await self._task_checks.attributes(name, {}, wanted_attributes, asker)
        await self.check_passed_on(self._directory.queue(name), wanted)
        wanted = await self.protected_new(wanted, asker)
        best = self.first_placement(wanted)
        attempt = self.driver.random_bits()
        owner, wanted, others = self.driver.plan_queue(wanted, best)
        if reason := conflict(wanted):
            raise InvalidAttributeError("", reason)
        await self._check_dead_letter_queue(name, wanted_attributes.get("RedrivePolicy", ""))
        try:
            created = await self._etcd.run(
                lambda: idempotent_changes.once(
                    invocation[0],
                    queue_transactions.create_queue(
                        wanted, best.replicas, owner, attempt, shadow_factor, others=others
                    ),
                )
            )
        except DoneAlreadyError:
            if (found := await self.read_queue(name)) is None:
                return wanted  # it was deleted since, and stays so
            created = queue_transactions.CreatedQueue(found, None)
        except queue_transactions.AttributesDifferError:
            found = await self.read_queue(name)
            if found is not None and found.version < await self._logged_version(found):
                raise QueueUnavailableError(queue_transactions.FORMER_RECORD.format(name)) from None
            raise
        if created.record is None:
            if invocation[1] != FIRST_ATTEMPT:  # so programs that declare their queues cost no write
                await self._record_unchanged(invocation)
        elif owner == self._cluster.me:
            self.driver.lock_granted(wanted.home, created.record.token)
        if created.record is not None:
            await self.renew_consent(name, targets_in(wanted_attributes))
            await self.pass_on_change(None, created.metadata)
        if others or schedules_of(wanted_attributes):  # these cannot wait for the scan that opens new shards
            await self.summarize_all(created.metadata)
        return created.metadata

    async def is_done(self, invocation: Invocation) -> bool:
        """Return whether another attempt of this call has created, changed or deleted its queue."""
        call = invocation[0]
        return bool(call) and await self._etcd.run(lambda: idempotent_changes.is_done(call))

    async def _record_unchanged(self, invocation: Invocation) -> None:
        if call := invocation[0]:
            await self._etcd.run(lambda: idempotent_changes.record(call))

    def check_may_tag(self, name: str, queue: QueueMetadata | None, keys: Iterable[str], asker: Asker | None) -> None:
        """ShadowQ's own tags set attributes, and need the permission for that. Raises AccessDeniedError."""
        if asker is not None and any(map(is_own_tag, keys)):
            self.access.check(asker[0], "SetQueueAttributes", name, queue, asker[1])

    def first_placement(self, queue: QueueMetadata) -> Placement:
        """Where the replicas of a new queue go. Raises QueueUnavailableError if there are too few regions."""
        try:
            return self.driver.first_placement(queue)
        except NotEnoughRegionsError as error:
            raise QueueUnavailableError(str(error)) from error

    async def change_queue(
        self,
        queue: QueueMetadata,
        principal: Principal,
        attributes: Mapping[str, str],
        tags: Mapping[str, str | None] | None = None,
        *,
        expected: Mapping[str, str | None] | None = None,
        conditions: Mapping[str, str] = NO_CONDITIONS,
        invocation: Invocation = NO_INVOCATION,
    ) -> QueueMetadata:
        """Sets attributes and tags. "" removes an attribute, None removes a tag. In force when this returns.

        A changed ShadowFactor is recorded at once; replicas are added or removed later. Without one, the queue grows
        with the cluster from then on.
        ``expected``: values (None: no value) that attributes must still have, or ChangedMeanwhileError is raised.
        Raises the errors of ``check_attributes`` and ``check_tags``.
        """
        asker, tags = (principal, conditions), dict(tags or {})
        self.check_may_tag(queue.name, queue, tags, asker)
        given = check_attributes(attributes, fifo=queue.fifo)
        given.pop("FifoQueue", None)  # it is part of the name, and never changes
        set_tags = {key: value for key, value in tags.items() if value is not None}
        check_tags(set_tags)
        is_paused = pause_of(queue.attributes, self.unix_ms) is not None
        given = changed_attributes(tags, queue.tags, is_paused=is_paused) | given
        removed_tags = [key for key, value in tags.items() if value is None]
        changes = {**attributes_without(removed_tags, queue.tags), **given, **implied_by(given, queue.attributes)}
        changes |= implied_by_pause(changes, principal, self.unix_ms)
        if not self.driver.is_unavailable(queue.home):  # etcd takes tags and policies in an outage
            await self.bar_earlier_attempts(queue, queue.home, invocation, principal)
        if not changes and not tags:
            await self._record_unchanged(invocation)
            return queue
        check_growth(queue, queue_transactions.changed(queue, changes, tags))  # before the checks that cost more
        if attributes:
            check_throughput({**queue.attributes, **changes})
        await self._check_change(queue, given, changes, asker)
        grows = SHADOW_FACTOR in changes and changes[SHADOW_FACTOR] is None
        factor = changes.pop(SHADOW_FACTOR, None)
        shadow_factor = None if factor is None else int(factor)
        now_ms = self.driver.now().clock_ms
        logged = await self._logged_version(queue)
        floor = await self.history_guard.for_change(queue, changes, asker)

        def check(before: QueueMetadata, after: QueueMetadata) -> QueueMetadata:
            floor.check(before.attributes, after.attributes)
            check_is_paused(changes, before.attributes, now_ms)
            if changes and before.attributes != queue.attributes:  # another call came first
                check_throughput(after.attributes)
                self._task_checks.combination(queue.name, after.attributes)
            if PROTECT_LIKE in changes:
                after = with_protect_like(before, after, changes[PROTECT_LIKE])
            check_growth(before, after := self.protected(before, after, asker))
            return after

        def change() -> Procedure[QueueMetadata]:
            return queue_transactions.change_queue(
                queue.queue_id,
                changes,
                tags,
                shadow_factor,
                now_ms,
                logged_version=logged,
                grows=grows,
                provided=expected or {},
                check=check,
            )

        # without an id, our own retry after a lost reply would overwrite a later change
        call = invocation[0] or self.driver.random_bits().to_bytes(8, "little")
        try:
            after = await self._etcd.run(lambda: idempotent_changes.once(call, change()))
        except DoneAlreadyError:  # that attempt may not have reached the shards
            after = await self.read_again(queue)
        else:
            if changes.keys() & PAUSE_SETTINGS:
                pause = pause_of(after.attributes, now_ms)
                audit_log.info("%s has %s queue %s", author(principal), "paused" if pause else "resumed", queue.name)
        if changes or factor is not None:
            commands = configure_commands(after)
            await together(self.execute(after, shard, one, principal) for shard, one in commands.items())
        await self.renew_consent(queue.name, targets_in(changes))
        await self.pass_on_change(queue, after)
        return after

    async def _check_change(
        self, queue: QueueMetadata, given: Mapping[str, str], changes: Mapping[str, str | None], asker: Asker
    ) -> None:
        """Checks a change against the cluster and other queues. ``changes`` also has what ``given`` implies."""
        self.check_honoured_change(queue, changes)
        self.check_policy(queue.name, changes.get("Policy"))
        await self._task_checks.attributes(queue.name, queue.attributes, changes, asker)
        await self.check_passed_on(queue, after := queue_transactions.changed(queue, changes, {}))
        await self.read_leaks_again(queue, after)
        await self._check_dead_letter_queue(queue.name, given.get("RedrivePolicy", ""))
        if given.keys() & {SHADOW_FACTOR, *PLACES}:
            check_changed_placement(queue, given, self.regions())
        if any(source == queue.name for source, _ in set(stated_pairs(queue)).difference(stated_pairs(after))):
            self.check_deny_stays(queue)
            await self.hand_down(await self.read_again(queue))

    async def renew_consent(self, source: str, targets: Iterable[str]) -> None:
        """Opens these queues to the source. Somebody who has the rights has just pointed it at them."""

        def opened(record: QueueMetadata) -> QueueMetadata:
            return replace(record, closed_to=tuple(one for one in record.closed_to if one != source))

        for name in targets:
            with suppress(NoSuchQueueError):
                if (target := self._known_queue(name)) is not None and source in target.closed_to:
                    await self.edit_record(target, opened)

    async def withhold_consent(self, source: QueueMetadata, creators: Mapping[str, str]) -> None:
        """Close to a restored source each target whose creator may not read all queues, and differs from the backup's.

        Such a queue may be newer than the source's deletion, and then nobody has checked its creator's right.
        """

        def closed(record: QueueMetadata) -> QueueMetadata:
            return replace(record, closed_to=tuple(sorted({*record.closed_to, source.name})))

        for name in set(targets_in(source.attributes)):
            with suppress(NoSuchQueueError):
                if (target := await self.find_queue(name)) and target.creator not in ("", creators.get(name)):
                    await self.edit_record(target, closed)

    horizon_ms: Callable[[QueueMetadata], Awaitable[int]] | None = None
    """Tells since when a queue's history is complete. The part of the process that reads logs sets it."""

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
            reason = NO_DEAD_LETTER_QUEUE
        elif not redrive_allows(found.attributes.get("RedriveAllowPolicy", ""), name):
            reason = (
                "The value for the dead-letter queue's RedriveAllowPolicy attribute prevents you from completing this "
                "request."
            )
        if reason:
            raise InvalidRedriveError("RedrivePolicy", policy, reason)

    async def delete_queue(
        self, queue: QueueMetadata, principal: Principal, invocation: Invocation = NO_INVOCATION
    ) -> None:
        """Seals the queue's shards, which then refuse everything, and takes the queue out of etcd.

        It leaves etcd only once its outboxes are empty. Otherwise this raises CopiesWaitError, and if it is sealed by
        then, interrupted_deletions.py finishes the deletion later.
        A shard without a quorum cannot be sealed. Unless it makes copies, it is deleted all the same. If another
        manager can still reach one, it serves until it hears from etcd.
        """
        if outdated := self.driver.outdated_etcd:
            raise QueueUnavailableError(outdated)
        for shard in queue.shard_keys:
            self._directory.check(shard_record_key(shard))  # begin no deletion that cannot be finished
        if await self._bind(queue, invocation):
            return  # this may be a new queue of the same name
        if principal is not INTERNAL:  # That finishes a deletion, which cannot be taken back.
            self.check_deny_stays(queue)
        needs_quorum = is_topic(queue.name) or COPY_TO in queue.attributes
        tolerated = () if needs_quorum else (NoQuorumError,)
        recorded = [one for one in queue.live_shards if one in self._directory.shards]
        asked = [one for one in recorded if needs_quorum or not self.driver.is_unavailable(one)]
        with suppress(*tolerated):
            await together(self._await_outbox(queue, shard) for shard in asked)
        with suppress(*tolerated):
            await self._seal(queue, principal)
        if self.followers.followers(queue):
            await self.hand_down(await self.read_again(queue))
        now_ms = self.driver.now().clock_ms
        attempts = 0

        def delete() -> Procedure[None]:
            nonlocal attempts
            attempts += 1
            deletion = queue_transactions.delete_queue(queue, now_ms, self.driver.core.env.version)
            return idempotent_changes.once(invocation[0], deletion)

        try:
            with suppress(DoneAlreadyError):
                await self._etcd.run(delete)
        except NoSuchQueueError:
            if attempts == 1:
                raise
            # an earlier attempt, whose outcome was unknown, has deleted it

    async def _await_outbox(self, queue: QueueMetadata, shard: ShardKey) -> None:
        """Waits for what is in the outbox now. So a queue with a stuck target is not sealed, and stays usable.

        Messages for a bridge, or for a dead-letter queue that cannot have them, are deleted with the queue's others.
        """
        with suppress(NoSuchQueueError):  # An earlier call has sealed it.
            before = waiting = (await self.summarize(queue, shard)).lanes
            for _ in range(DELIVERY_LOOKS_MAX):
                if before is None or waiting is None or waiting.first >= before.next:
                    return
                target = self._directory.queue(waiting.first_target)
                if waiting.first_target and (target is None or queue.name in target.closed_to):
                    return
                await asyncio.sleep(DELIVERY_WAIT_S)
                waiting = (await self.summarize(queue, shard)).lanes
            raise CopiesWaitError(
                "Its copies, dead letters or completion events have not reached all their queues yet. Repair the "
                "queues that shadowq doctor names, or delete them to make those messages undeliverable."
            )

    async def _seal(self, queue: QueueMetadata, principal: Principal) -> None:
        """A sealed shard answers nothing but another Seal. That answer has a summary."""

        async def is_empty(shard: ShardKey) -> bool:
            answer = await self.driver.submit(shard, Seal(), principal.access_key_id)
            self._result(answer, queue)
            return answer.summary is not None and not answer.summary.outbox

        async def further_are_empty(record: QueueMetadata) -> list[bool]:
            """A shard whose record a restored etcd has lost gets no owner once the home shard is sealed."""
            return await together(is_empty(one) for one in record.live_shards[1:] if one in self._directory.shards)

        for _ in range(DELIVERY_LOOKS_MAX):
            home_is_empty = await is_empty(queue.home)
            await further_are_empty(queue)  # They are sealed before etcd is read, because it may be down.
            if home_is_empty and all(await further_are_empty(await self.read_again(queue))):  # no shard opens any more
                return
            await asyncio.sleep(DELIVERY_WAIT_S)
        raise CopiesWaitError("It takes no more messages, and is deleted once it has delivered its last ones.")

    # --- redriving: SQS calls it message move tasks ----------------------------------------------------------------

    async def start_redrive(
        self,
        queue: QueueMetadata,
        destination: str,
        rate: int,
        invocation: Invocation = NO_INVOCATION,
        permitted: tuple[str, ...] | None = None,
    ) -> RedriveTask:
        """Starts moving the queue's messages to another queue.

        ``destination``: a queue's name; "" sends each message back to the queue it was dead-lettered from.
        ``rate``: messages per second; 0 for no limit. Raises RedriveRunningError.
        All attempts of a call give the task the same id, so it starts once.
        """
        summaries = await self.summarize_all(queue)
        call, random_bits = invocation[0], self.driver.random_bits
        bits = int.from_bytes((2 * call)[:16]) if call else random_bits() << 64 | random_bits()
        task = RedriveTask(
            task=str(UUID(int=bits, version=4)),
            destination=destination,
            rate=rate,
            started_ms=self.driver.now().clock_ms,
            to_move=sum(summary.held - summary.in_flight for summary in summaries.values()),
            permitted=permitted,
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
