"""The part of the queue service that receives and deletes messages, and asks about them."""

import asyncio
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial

from distribution_manager.access.access_control import AccessControl
from distribution_manager.access.principals import INTERNAL, Principal
from distribution_manager.coordination.interface import Coordination
from distribution_manager.core.etcd.records import QueueMetadata
from distribution_manager.core.metadata import idempotent_changes
from distribution_manager.core.queue_config.shard_layout import live_shards_with
from distribution_manager.driver import ManagerDriver, Wait
from distribution_manager.service.consumer_registry import ConsumerRegistry
from distribution_manager.service.errors import NoSuchQueueError, QueueUnavailableError
from distribution_manager.service.message_validation import (
    check_progress,
    check_receive,
    check_references,
    check_results,
    default_wait_ms,
)
from distribution_manager.service.protected_queues import ProtectedQueues
from distribution_manager.service.receipt_routing import Handle, handles_by_shard, set_outcomes
from distribution_manager.service.results import REASONS, Counts, Message, RefusalReason, first_sequence_number
from distribution_manager.service.retry_headers import NO_INVOCATION, Invocation
from distribution_manager.service.shard_calls import batched, references_by_shard, together
from distribution_manager.service.waiting_permissions import WaitingPermissions
from shadowq.protocol.commands import (
    FIRST_ATTEMPT,
    Batch,
    Cancel,
    ChangeVisibility,
    Command,
    Delete,
    Describe,
    Items,
    Purge,
    Recall,
    Receive,
    Received,
    Refusal,
    Report,
    Result,
    Sent,
    ShardKey,
    Statuses,
)
from shadowq.protocol.errors import RejectedError
from shadowq.protocol.ids import message_id
from shadowq.protocol.limits import BATCH_MESSAGES_MAX
from shadowq.protocol.receipt_handles import encode_handle, is_of_loan
from shadowq.protocol.task_options import STATUS_RETENTION
from shadowq.protocol.tasks import BORROWER, Status, WorkReport

NO_CONDITIONS: Mapping[str, str] = {}
BINDING_S_MAX = 1.0
UNRECORDED_PURGES_MAX = 1_024


class MessageCalls(ProtectedQueues):
    def __init__(self, driver: ManagerDriver, coordination: Coordination, access: AccessControl) -> None:
        super().__init__(driver, coordination, access)
        self._cluster = driver.cluster
        self.consumers = ConsumerRegistry(driver.directory.queues)
        self._permissions = WaitingPermissions(self.deciding_records)
        self._unrecorded_purges = deque[bytes](maxlen=UNRECORDED_PURGES_MAX)

    async def receive(
        self,
        queue: QueueMetadata,
        principal: Principal,
        *,
        max_messages: int = 1,
        visibility_timeout_ms: int | None = None,
        wait_ms: int | None = None,
        attempt_id: str = "",
        client: str = "",
        conditions: Mapping[str, str] = NO_CONDITIONS,
        invocation: Invocation = NO_INVOCATION,
        only_again: bool = False,
        as_loan: bool = False,
        wait: Wait | None = None,
    ) -> list[Message]:
        """Receive at most ``max_messages``, waiting up to ``wait_ms`` for the first. Raises OperationRefusedError.

        If ``visibility_timeout_ms`` or ``wait_ms`` is None, the queue's applies. On a FIFO queue, a receive repeated
        with the same ``attempt_id`` gets the same messages again. ``client`` is the address for messages' statuses. By
        its ``invocation``, a retry gets the messages that an earlier attempt has got, while they are in flight. With
        ``only_again``, the retry takes no others.
        A bridge sets ``as_loan``. Each message's ``loan`` then says whether the queue has granted it.
        The permission is checked again while it waits, and before it answers. Raises the errors of ``check_again``.
        """
        if wait_ms is None:
            wait_ms = default_wait_ms(queue)
        check_receive(max_messages, visibility_timeout_ms, wait_ms, attempt_id)
        is_noted = STATUS_RETENTION in queue.attributes or "/" in client  # a worker's name follows its address
        consumer = f"{principal.access_key_id}@{client}".strip("@") if is_noted else ""
        if as_loan:
            consumer = BORROWER
        call, attempt = invocation
        wanted = 0 if only_again else max_messages
        command = Receive(wanted, visibility_timeout_ms, attempt_id, consumer=consumer, calls=call, attempt=attempt)
        wait = wait or (Wait() if self.access.enforced and wait_ms and principal is not INTERNAL else None)
        if principal is INTERNAL:
            return await self._receive(queue, command, wait_ms, principal.access_key_id, wait)

        def refusal() -> RejectedError | None:
            try:
                self.check_again(queue, "ReceiveMessage", principal, conditions)
            except RejectedError as error:
                return error.with_traceback(None)
            return None

        if wait is not None:
            self._permissions.add(principal, queue.name, wait, refusal)
        try:
            messages = await self._receive(queue, command, wait_ms, principal.access_key_id, wait)
        finally:
            if wait is not None:
                self._permissions.remove(principal, queue.name, wait)
        error = refusal()
        return messages if error is None else await self._give_back(queue, messages, principal, error)

    async def _give_back(
        self, queue: QueueMetadata, messages: list[Message], principal: Principal, error: RejectedError
    ) -> list[Message]:
        """Makes the messages visible again, and raises the error. If that fails, their visibility timeout does it."""
        if messages:
            with suppress(RejectedError):
                receipts = [message.receipt for message in messages]
                latest = self._directory.queue(queue.name) or queue
                await self.change_visibility(latest, receipts, [0] * len(receipts), principal)
        raise error

    async def _receive(
        self, queue: QueueMetadata, command: Receive, wait_ms: int, key: str, wait: Wait | None
    ) -> list[Message]:
        answer = await self.driver.receive(queue.home, command, wait_ms, key, wait=wait)
        try:
            result = self._result(answer, queue)
        except NoSuchQueueError:
            return await self._receive(await self.successor(queue), command, wait_ms, key, wait)
        assert isinstance(result, Batch), "a receive is answered by Batch"
        return [message_from(answer.shard, message) for message in result.messages]

    async def delete(
        self, queue: QueueMetadata, receipts: Sequence[str], principal: Principal, results: Sequence[str] = ()
    ) -> list[RefusalReason | None]:
        """One outcome for each receipt, in order; None: the message is deleted. Raises OperationRefusedError.

        ``results``: none, or one for each receipt. Raises InvalidMessageError for these.
        """
        if any(results):
            check_results(results)

        def command(places: list[int], handles: list[Handle]) -> Delete:
            loans = tuple(handle for place, handle in zip(places, handles, strict=True) if is_of_loan(receipts[place]))
            return Delete(handles, _texts_at(places, results) if results else (), loans)

        return await self._use_receipts(queue, receipts, command, principal)

    async def delete_handles(
        self, queue: QueueMetadata, shard: ShardKey, handles: list[Handle], principal: Principal
    ) -> list[RefusalReason | None]:
        """Delete messages as ``delete`` does, given the shard and the handles that ``handle_of`` has returned."""
        answer = await self.driver.submit(shard, Delete(handles), principal.access_key_id)
        outcomes: list[RefusalReason | None] = [None] * len(handles)
        set_outcomes(outcomes, range(len(handles)), self._result(answer, queue))
        return outcomes

    async def change_visibility(
        self,
        queue: QueueMetadata,
        receipts: Sequence[str],
        timeouts_ms: Sequence[int],
        principal: Principal,
        progress: Sequence[str] = (),
        *,
        invocation: Invocation = NO_INVOCATION,
    ) -> list[RefusalReason | None]:
        """Makes each message visible again after its timeout, counted from now. Otherwise like ``delete``."""
        if any(progress):
            check_progress(progress)
        call = invocation[0]
        attempt = max(invocation[1], FIRST_ATTEMPT) if call else FIRST_ATTEMPT

        def command(places: list[int], handles: list[Handle]) -> ChangeVisibility:
            changes = [(*handle, timeouts_ms[place]) for place, handle in zip(places, handles, strict=True)]
            return ChangeVisibility(changes, _texts_at(places, progress) if progress else (), call, attempt)

        return await self._use_receipts(queue, receipts, command, principal)

    async def bar_earlier_attempts(
        self, queue: QueueMetadata, shard: ShardKey, invocation: Invocation, principal: Principal
    ) -> bool:
        """Stop earlier attempts of the call, so that none undoes a newer change. Return whether it is recorded.

        Raises OperationRefusedError if a later attempt came first.
        """
        call, attempt = invocation
        if not call:
            return False
        _, _, earlier = await self.execute(queue, shard, Recall(call, attempt or FIRST_ATTEMPT), principal)
        return isinstance(earlier, Sent)

    async def _bind(self, queue: QueueMetadata, invocation: Invocation) -> bool:
        """Keeps the call's other attempts from later queues of this name. Returns whether etcd has it as done.

        Raises NoSuchQueueError if it is bound to another queue. Without etcd, the call goes on unbound. The watch has
        then brought the records of its other attempts before any newer queue.
        """
        if not (call := invocation[0]):
            return False
        try:
            async with asyncio.timeout(BINDING_S_MAX):
                records = [await self._etcd.run(lambda: idempotent_changes.bind(call, queue.queue_id))]
        except TimeoutError, QueueUnavailableError:
            records = list(self._directory.done_calls.values())
        for known in records:
            if call.hex() in known.calls:
                return True
            if dict(known.bound).get(call.hex(), queue.queue_id) != queue.queue_id:
                raise NoSuchQueueError(queue.name)
        return False

    async def _use_receipts(
        self,
        queue: QueueMetadata,
        receipts: Sequence[str],
        command: Callable[[list[int], list[Handle]], Command],
        principal: Principal,
    ) -> list[RefusalReason | None]:
        outcomes, found = handles_by_shard(queue, receipts)
        key = principal.access_key_id
        if any(outcomes):
            outcomes, found = handles_by_shard(queue, receipts, await self._shards_of_receipts(queue, receipts))
        for future in [self.driver.submit(shard, command(*part), key) for shard, part in found.items()]:
            answer = await future
            set_outcomes(outcomes, found[answer.shard][0], self._result(answer, queue))
        return outcomes

    async def report(
        self, queue: QueueMetadata, receipts: Sequence[str], reports: Sequence[WorkReport], principal: Principal
    ) -> list[RefusalReason | None]:
        """Keeps, retries or fails each message, unless another receive has got it. Otherwise like ``delete``."""
        check_progress([report.text for report in reports])

        def command(places: list[int], handles: list[Handle]) -> Report:
            return Report([(*handle, reports[place]) for place, handle in zip(places, handles, strict=True)])

        return await self._use_receipts(queue, receipts, command, principal)

    async def cancel(
        self,
        queue: QueueMetadata,
        references: list[tuple[str, str]],
        principal: Principal,
        *,
        running: bool = False,
        invocation: Invocation = NO_INVOCATION,
    ) -> list[RefusalReason | None]:
        """Ends messages that wait; with ``running``, those in flight, too.

        ``references``: (id or name, group id) of each. Raises InvalidMessageError.
        """
        cancel = partial(Cancel, running=running, call=invocation[0])
        check_references(references)
        await self.bar_earlier_attempts(queue, queue.home, invocation, principal)
        outcomes: list[RefusalReason | None] = [RefusalReason.UNKNOWN_MESSAGE] * len(references)
        for places, result in await self._refer(queue, cancel, references, principal):
            refusals = result.outcomes if isinstance(result, Items) else [None] * len(places)
            for place, refusal in zip(places, refusals, strict=True):
                if refusal is not Refusal.UNKNOWN_MESSAGE:
                    outcomes[place] = None if refusal is None else REASONS[refusal]
        return outcomes

    async def describe(
        self, queue: QueueMetadata, references: list[tuple[str, str]], principal: Principal, *, brief: bool = False
    ) -> list[Status | None]:
        """The status of each message, linearizably; None if the queue does not know it. Otherwise like ``cancel``.

        ``brief``: without large results.
        """
        check_references(references)
        statuses: list[Status | None] = [None] * len(references)
        for places, result in await self._refer(queue, partial(Describe, brief=brief), references, principal):
            assert isinstance(result, Statuses), "a Describe is answered by Statuses"
            for place, status in zip(places, result.found, strict=True):
                statuses[place] = statuses[place] or status
        return statuses

    async def describe_many(
        self, queue: QueueMetadata, references: list[tuple[str, str]], principal: Principal, *, brief: bool = False
    ) -> list[Status | None]:
        """Return the messages' statuses as ``describe`` does, for more than one batch."""
        batches = batched(references, BATCH_MESSAGES_MAX)
        found = await together(self.describe(queue, one, principal, brief=brief) for one in batches)
        return [status for batch in found for status in batch]

    async def _refer(
        self,
        queue: QueueMetadata,
        kind: Callable[[list[tuple[str, str]]], Cancel | Describe],
        references: list[tuple[str, str]],
        principal: Principal,
    ) -> list[tuple[list[int], Result | None]]:
        """Ask each shard that may know some of the messages. Return, for each, their positions and its result."""

        async def ask(shard: ShardKey, places: list[int]) -> tuple[list[int], Result | None]:
            _, _, result = await self.execute(queue, shard, kind([references[place] for place in places]), principal)
            return places, result

        answers = await together(ask(*part) for part in references_by_shard(queue, references).items())
        if queue.fifo or not answers:
            return answers
        # the home shard's result has named the others, even if this manager's record lacks them
        others = live_shards_with(queue, self._directory.hinted_shards(queue))[1:]
        places = [place for place in _unknown_places(answers[0][1]) if not references[place][1]]
        return answers + await together(ask(shard, places) for shard in others if places)

    async def purge(self, queue: QueueMetadata, principal: Principal, invocation: Invocation = NO_INVOCATION) -> None:
        """Deletes all messages that were sent before.

        The home shard is the last, so its record keeps a late attempt from the shards that have opened since. One that
        is past that check meets the bar with which they have opened.
        """
        command = Purge(invocation[0], max(invocation[1], FIRST_ATTEMPT))
        try:
            if command.call in self._unrecorded_purges or await self._bind(queue, invocation):
                return
            (home, *others), _ = await self.live_shards(queue)
            if await self.bar_earlier_attempts(queue, home, invocation, principal):
                return
            await together(self.execute(queue, shard, command, principal) for shard in others)
            await self.execute(queue, home, command, principal)
        except NoSuchQueueError:
            await self.refuse_for_deleted(queue)
        if command.call:
            self._unrecorded_purges.append(command.call)

    async def record_purges(self) -> None:
        """Tells etcd which purges are done, since a busy shard soon forgets them. Raises RejectedError."""
        for call in list(self._unrecorded_purges):
            await self._etcd.run(partial(idempotent_changes.record, call))
            with suppress(ValueError):  # newer ones have displaced it
                self._unrecorded_purges.remove(call)

    async def counts(self, queue: QueueMetadata) -> Counts:
        """Linearizable for each shard."""
        found = (await self.summarize_all(queue)).values()
        in_flight, delayed = sum(item.in_flight for item in found), sum(item.delayed for item in found)
        return Counts(max(0, sum(item.held for item in found) - in_flight - delayed), in_flight, delayed)


def _texts_at(places: list[int], texts: Sequence[str]) -> tuple[str, ...]:
    return tuple(texts[place] for place in places) if any(texts) else ()


def _unknown_places(result: Result | None) -> list[int]:
    """Return the positions of the messages that a Describe or a Cancel has not found."""
    if isinstance(result, Statuses):
        return [place for place, status in enumerate(result.found) if status is None]
    outcomes = result.outcomes if isinstance(result, Items) else []
    return [place for place, refusal in enumerate(outcomes) if refusal is Refusal.UNKNOWN_MESSAGE]


def message_from(shard: ShardKey, received: Received) -> Message:
    return Message(
        message_id(*received.message_id),
        encode_handle(shard, received.key, received.delivery, loan=bool(received.loan)),
        received.content,
        first_sequence_number(shard) + received.key,
        received.sent_ms,
        received.receive_count,
        received.first_received_ms,
        received.source,
        received.progress,
        received.delivery - 1 - received.accounted,
        received.loan,
        1 < received.delivery <= received.receive_count or received.delivery - 1 > received.accounted,
    )
