"""Submits, cancels and watches tasks. A call that fails for a transient reason is retried, at any manager."""

import asyncio
import math
import re
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from itertools import dropwhile, filterfalse
from pathlib import Path
from typing import Any, NamedTuple, NoReturn, Self, TypedDict, TypeVar, Unpack

import grpc

from shadowq.client.attempts import Attempt
from shadowq.client.idempotency import Headers, attempt_headers
from shadowq.client.redirect import GRPC_REDIRECT
from shadowq.client.retry_policy import GRPC_CALL, GRPC_CAUSES, AttemptError, Cause, Retries
from shadowq.client.tracing import span
from shadowq.outbox import transactions
from shadowq.outbox.call_targets import CallTarget
from shadowq.protocol.batches import in_batches
from shadowq.protocol.limits import BATCH_MESSAGES_MAX, ID_CHARACTERS_MAX, MIB
from shadowq.protocol.text_validation import is_name
from shadowq.settings import variable
from shadowq.text.quoting import excerpt
from shadowq.v1 import MESSAGE_BYTES_MAX, NO_RESULT, SUBMIT_MAX, WATCHED_MAX
from shadowq.v1 import tasks_pb2 as pb
from shadowq.v1.order import lanes_of, order_problem
from shadowq.v1.unique_keys import stored_key
from shadowq.worker import task_rows
from shadowq.worker.bundles import bundled
from shadowq.worker.channels import Channels, ClientError, Manager, client_error, is_throttled, pause_before_retry
from shadowq.worker.task import UNSTORABLE, ResultUnavailable, text_of
from shadowq.worker.tokens import Key, key_from_environment

LOCAL_MANAGERS = "127.0.0.1:9724,127.0.0.1:9725,127.0.0.1:9726"
"""Those of ``shadowq up``."""
PATIENCE_S = 30.0
ATTEMPT_S = 15.0
"""Longer than a manager waits for a failover. A submission has it for each batch: they may be stored in turn."""
PART_BYTES_MAX = MESSAGE_BYTES_MAX // 2
SUBMITTING_CALLS_MAX, SUBMITTING_BYTES_MAX = 4, 4 * MIB
"""What one ``submit_many`` has in flight. More would delay the calls for other queues."""
LATER_ARE_STORED = " Later tasks were stored: submit again only those whose places are not in the error's ids."
WAIT_LINGER_S = 0.005
"""Waits that begin within this time share a stream. Those of other threads arrive one by one."""
WAITS_BY_NAME_MAX = 200
"""At a time, in one ``results``. Each may need a stream of its own, and a connection has only 1,000."""

T = TypeVar("T")


class Options(TypedDict, total=False):
    """A task's options: tasks.proto explains each. A time without a zone is local time."""

    metadata: Mapping[str, str | bytes]
    group: str
    priority: int
    delay: timedelta | float
    not_before: datetime
    deadline: datetime
    name: str
    after: Sequence[str]
    unique_key: str
    reply_to: str
    estimate: timedelta | float


class NewTask:
    """``body``: a string, or anything that can be JSON."""

    def __init__(self, body: object, **options: Unpack[Options]) -> None:
        fields: dict[str, Any] = dict(options)
        if "delay" in fields and "not_before" in fields:
            raise ValueError("give delay or not_before, not both")
        for name, value in options.items():
            if name == "after" and isinstance(value, str):
                fields[name] = [value]
            elif name in ("delay", "estimate") and isinstance(value, int | float):
                fields[name] = timedelta(seconds=value)
            elif name == "unique_key" and isinstance(value, str):
                fields[name] = stored_key(value, with_commas=True)
            elif isinstance(value, datetime):
                fields[name] = value.astimezone()
        if metadata := options.get("metadata"):
            for name, one in metadata.items():
                if not (isinstance(name, str) and isinstance(one, str | bytes)):
                    raise TypeError(f"metadata maps str to str or bytes, not {name!r} to {type(one).__name__}")
            fields["metadata"] = {name: one for name, one in metadata.items() if not isinstance(one, bytes)}
            fields["binary_metadata"] = {name: one for name, one in metadata.items() if isinstance(one, bytes)}
        text = text_of(body)
        try:
            self.message = pb.NewTask(body=text, **fields)
        except TypeError, AttributeError, ValueError:
            for name, value in fields.items():
                _check_option(name, value)
            raise


def _check_option(name: str, value: Any) -> None:
    """Protobuf's errors do not name the field."""
    if name not in pb.NewTask.DESCRIPTOR.fields_by_name:
        raise ValueError(f"there is no option {name}; there are {', '.join(Options.__annotations__)}") from None
    try:
        pb.NewTask(**{name: value})
    except TypeError, AttributeError:
        raise TypeError(f"the option {name} cannot be {excerpt(repr(value))}") from None


class Failure(NamedTuple):
    """Why an attempt has failed. ``error``: such as "KeyError: 'to'"."""

    attempt: int
    error: str
    traceback: str


@dataclass(frozen=True)
class Status:
    """``task``: as it was asked for. ``state``: as in docs/tasks.md, such as "waiting", "in-flight" or "done".

    Reading ``result`` raises ResultUnavailable if it could not be stored. ``reason`` then says why.
    """

    task: str
    id: str
    state: str
    reason: str
    attempts: int
    progress: str
    result: str
    failures: tuple[Failure, ...] = ()

    @property
    def ended(self) -> bool:
        return self.state not in ("waiting", "delayed", "in-flight")


def _refuse_result(status: Status) -> NoReturn:
    raise ResultUnavailable(f"task {status.task}: {status.reason}")


@dataclass(frozen=True)
class _StatusWithoutResult(Status):
    result: Any = field(default=property(_refuse_result, lambda *_: None), repr=False, compare=False)


class Wait(NamedTuple):
    queue: str
    task: str
    group: str
    is_id: bool = False


class Counts(NamedTuple):
    waiting: int
    in_flight: int
    delayed: int


def redrive_policy(dead_letter_queue: str, attempts: int) -> str:
    """A value for the attribute RedrivePolicy. ShadowQ ignores an ARN's region and account."""
    arn = f"arn:aws:sqs:us-east-1:000000000000:{dead_letter_queue}"
    return text_of({"deadLetterTargetArn": arn, "maxReceiveCount": attempts})


@dataclass(frozen=True)
class Target:
    """The arguments of a Client, completed from the environment."""

    managers: tuple[str, ...]
    key: Key | None = field(repr=False)
    ca_file: str | Path | None
    patience_s: float

    @classmethod
    def of(
        cls, managers: str | Sequence[str] | None, key: Key | None, ca_file: str | Path | None, patience_s: float
    ) -> Self:
        if managers is None:
            managers = variable("SHADOWQ_GRPC") or LOCAL_MANAGERS
        addresses = managers.split(",") if isinstance(managers, str) else managers
        return cls(tuple(addresses), key or key_from_environment(), ca_file or variable("SHADOWQ_CA_FILE"), patience_s)


class Client:
    """Every method raises ClientError. Use it with ``async with``, on one event loop.

    ``managers``: gRPC addresses, the nearest first; ``https://`` before one, or a ``ca_file``, turns TLS on.
    ``key``: (access key id, secret). Defaults come from the environment: see docs/workers.md.
    ``patience_s``: a call's total timeout, including retries. With 0, it makes one attempt.
    """

    def __init__(
        self,
        managers: str | Sequence[str] | None = None,
        *,
        key: Key | None = None,
        ca_file: str | Path | None = None,
        patience_s: float = PATIENCE_S,
    ) -> None:
        self.target = Target.of(managers, key, ca_file, patience_s)
        self._managers = Channels(self.target.managers, self.target.key, self.target.ca_file)
        self._redirected: tuple[str, Channels] | None = None

    @property
    def managers(self) -> Channels:
        if not (address := variable(GRPC_REDIRECT)):
            return self._managers
        if self._redirected is None or self._redirected[0] != address:
            self._redirected = address, Channels([address], None, None)
        return self._redirected[1]

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *error: object) -> None:
        await self.close()

    async def close(self) -> None:
        await self.managers.close()

    async def create_queue(self, queue: str, **attributes: object) -> None:
        """``attributes``: those of SQS and of docs/tasks.md. It is idempotent if the attributes match."""
        texts = {name: text_of(value) for name, value in attributes.items()}
        await self._call("CreateQueue", pb.CreateQueueRequest(queue=queue, attributes=texts))

    async def attributes(self, queue: str) -> dict[str, str]:
        """Returns the attributes that were set explicitly."""
        return dict((await self._call("GetQueueAttributes", pb.GetQueueAttributesRequest(queue=queue))).attributes)

    async def set_attributes(self, queue: str, **attributes: object) -> None:
        """None unsets one. For a schedule: ``**{"Schedule.nightly": {"cron": "@daily", "body": "tidy up"}}``."""
        texts = {name: "" if value is None else text_of(value) for name, value in attributes.items()}
        await self._call("SetQueueAttributes", pb.SetQueueAttributesRequest(queue=queue, attributes=texts))

    async def counts(self, queue: str) -> Counts:
        found = await self._call("GetQueueStatus", pb.GetQueueStatusRequest(queue=queue))
        return Counts(found.waiting, found.in_flight, found.delayed)

    async def submit(self, queue: str, body: object, **options: Unpack[Options]) -> str:
        """Returns the task's id. Automatic retries are idempotent."""
        return (await self.submit_many(queue, [NewTask(body, **options)]))[0]

    async def submit_many(self, queue: str, tasks: Iterable[NewTask]) -> list[str]:
        """Stores any number of tasks, many at a time. FIFO groups, dependencies and equal keys keep their order.

        After an error, its ``ids`` has those that were stored. In a transaction of the outbox, it raises TypeError.
        """
        if (transaction := await transactions.acurrent()) is not None and not transaction.is_over:
            raise TypeError(
                "Client cannot join a transaction: use outbox.asend, a function's asubmit or BlockingClient, "
                "or send at once with outbox.bypass()"
            )
        messages, loop = [task.message for task in tasks], asyncio.get_running_loop()
        target = CallTarget(
            "grpc",
            frozenset(self.target.managers),
            lambda data: asyncio.run_coroutine_threadsafe(self._relay(data), loop).result(),
        )
        return await task_rows.ainsert(None, target, queue, messages) or await self._submit(queue, messages, {})

    async def _submit(self, queue: str, tasks: list[pb.NewTask], ids: dict[int, str]) -> list[str]:
        """Stores the tasks whose places ``ids`` lacks, and adds them. After an error, it begins no further part."""
        if problem := order_problem(tasks):
            raise ClientError("INVALID_ARGUMENT", ": ".join(problem))
        chains, at_once = _chains(tasks, fifo=queue.endswith(".fifo"))
        errors: list[ClientError] = []

        async def submit_parts(chains: Iterator[list[list[int]]]) -> None:
            try:
                for part in (part for chain in chains for part in chain):
                    if not errors:
                        await self._submit_part(queue, tasks, [one for one in part if one not in ids], headers, ids)
            except ClientError as error:
                errors.append(error)

        with span("send", queue) as headers:
            await _together(map(submit_parts, [iter(chains)] * at_once))
            if errors:
                error = max(errors, key=lambda one: (one.code in GRPC_CAUSES, one._in_doubt))
                error.ids = ids
                if len(ids) > len(error.stored):
                    error.text += LATER_ARE_STORED
                raise error
        return [ids[place] for place in range(len(tasks))]

    async def _submit_part(
        self, queue: str, tasks: list[pb.NewTask], places: list[int], headers: Mapping[str, str], ids: dict[int, str]
    ) -> None:
        """What is left after an error keeps the invocation id: some of it may be stored, too."""
        invocation, previous, has_progressed = attempt_headers(headers.items()), None, False

        def note_progress(error: ClientError) -> bool:
            """Under a rate limit, other parts take this one's turns. So their progress counts, too."""
            nonlocal has_progressed
            news = {places[index]: one for index, one in error.ids.items() if places[index] not in ids}
            ids.update(news)
            return (has_progressed := bool(news) or (is_throttled(error) and len(ids) > known))

        while places:
            request = pb.SubmitRequest(queue=queue, tasks=[tasks[place] for place in places], concurrently=True)
            batches, known = math.ceil(len(places) / BATCH_MESSAGES_MAX), len(ids)
            try:
                answer = await self._call("Submit", request, invocation, batches, previous, goes_on=note_progress)
                ids.update(zip(places, answer.ids, strict=True))
            except ClientError as error:
                if not has_progressed or error.retry_after_s is None:
                    error.text = _renumbered(error.text, places)
                    raise
                previous = error
            # A standard queue knows a retried batch by its distance from the end, a FIFO queue each task by its key.
            places = list((filterfalse if queue.endswith(".fifo") else dropwhile)(ids.__contains__, places))
            if previous is not None and not previous._in_doubt and not ids.keys().isdisjoint(places):
                # The rest is certainly not stored, and its throttling may outlast the window for retries.
                places, invocation = list(filterfalse(ids.__contains__, places)), attempt_headers(headers.items())

    async def _relay(self, data: bytes) -> bytes:
        return bytes((await self._call("Relay", pb.RelayRequest(data=data))).data)

    async def cancel(self, queue: str, task: str, *, group: str = "", running: bool = False) -> None:
        """``task``: an id, or a name in the group. ``running``: also if a worker has it, which then interrupts it."""
        transactions.refuse_cancel(await transactions.acurrent())
        await self._cancel(queue, task, group, running)

    async def _cancel(self, queue: str, task: str, group: str, running: bool) -> None:
        await self._call("Cancel", pb.CancelRequest(queue=queue, task=task, group=group, running=running))

    async def status(self, queue: str, task: str, *, group: str = "") -> Status:
        _, stream, first = await self._begin_watch(pb.WatchRequest(queue=queue, tasks=[task], group=group))
        stream.cancel()
        return _status(first)

    async def watch(self, queue: str, *tasks: str, group: str = "") -> AsyncIterator[Status]:
        """The status of each task, then its changes, until all have ended. The queue needs StatusRetentionSeconds."""
        told: dict[str, Status | None] = dict.fromkeys(tasks)
        while told:
            request = pb.WatchRequest(queue=queue, tasks=list(told), group=group)
            managers = self.managers
            manager, stream, found = await self._begin_watch(request)
            try:
                while found is not grpc.aio.EOF:
                    if (status := _status(found)) != told[status.task]:
                        told[status.task] = status
                        yield status
                    if status.ended:
                        del told[status.task]
                    attempt = Attempt(manager.index, time.monotonic(), waits=True)
                    found = await _answer(managers, manager, attempt, stream.read(), None)
                    managers.prober.failover.heard(manager.index)
            except ClientError:
                continue  # a new stream tells whether the error lasts
            finally:
                stream.cancel()

    async def wait(self, queue: str, task: str, *, group: str = "") -> Status:
        """Waits until the task has ended, successfully or not, and returns its final status."""
        return await self._wait(Wait(queue, task, group))

    async def _wait(self, wait: Wait) -> Status:
        """Concurrent waits share a watch, which has one group. But ids need none, and a bad name must fail alone."""
        alike = None if wait.is_id else (wait.group, is_name(wait.task, ID_CHARACTERS_MAX) or wait.task)
        return await bundled((self.managers, wait.queue, alike), wait, self._ends, WATCHED_MAX, WAIT_LINGER_S)

    async def _ends(self, waits: list[Wait]) -> AsyncIterator[tuple[int, Status]]:
        group = waits[0].group if len({wait.group for wait in waits}) == 1 else ""
        async for status in self.watch(waits[0].queue, *(wait.task for wait in waits), group=group):
            for place, wait in enumerate(waits if status.ended else ()):
                if wait.task == status.task:
                    is_namesake = wait.group != group and status.id not in ("", wait.task)
                    yield place, await self._wait(wait._replace(is_id=False)) if is_namesake else status

    async def _wait_all(self, waits: list[Wait]) -> list[Status]:
        slots = asyncio.Semaphore(WAITS_BY_NAME_MAX)

        async def wait_in_turn(wait: Wait) -> Status:
            async with nullcontext() if wait.is_id else slots:
                return await self._wait(wait)

        return await _together(map(wait_in_turn, waits))

    async def _begin_watch(self, request: pb.WatchRequest) -> tuple[Manager, Any, pb.TaskStatus]:
        async def begin(manager: Manager) -> tuple[Manager, Any, pb.TaskStatus]:
            stream = manager.methods["Watch"](request, metadata=self.managers.metadata())
            return manager, stream, await stream.read()

        return await self._with_retries(begin)

    async def _call(
        self,
        method: str,
        request: object,
        headers: Iterator[Headers] | None = None,
        batches: int = 1,
        previous: ClientError | None = None,
        *,
        goes_on: Callable[[ClientError], bool] | None = None,
    ) -> Any:
        """``headers``: for each attempt, in turn. ``previous``: the error of the call that this one continues.

        ``goes_on`` sees each error, and says whether it is for the caller, who goes on with a new call.
        """
        headers = headers or attempt_headers()

        def call(manager: Manager) -> Any:
            metadata = [*self.managers.metadata(), *next(headers)]
            return manager.methods[method](request, metadata=metadata)

        return await self._with_retries(call, batches, previous, goes_on)

    async def _with_retries(
        self,
        call: Callable[[Manager], Awaitable[T]],
        batches: int = 1,
        previous: ClientError | None = None,
        goes_on: Callable[[ClientError], bool] | None = None,
    ) -> T:
        managers = self.managers  # a retry that outlives its test stays with the fixture
        until_s, attempt_s = time.monotonic() + self.target.patience_s, batches * ATTEMPT_S
        retries = Retries(GRPC_CALL, managers.failover, time.monotonic(), deadline_s=until_s)
        while True:
            attempt = retries.begin(time.monotonic())
            manager = managers.open()[attempt.index]
            timeout_s = min(until_s - attempt.began_s, attempt_s) if self.target.patience_s > 0 else attempt_s
            try:
                answer = await _answer(managers, manager, attempt, call(manager), timeout_s)
            except ClientError as error:
                error._in_doubt |= previous is not None and previous._in_doubt
                if (is_for_caller := goes_on and goes_on(error)) and is_throttled(error):
                    await asyncio.sleep(pause_before_retry(retries, error) or 0)
                if is_for_caller or (pause_s := pause_before_retry(retries, error)) is None:
                    if error.code == "DEADLINE_EXCEEDED" and previous is not None and is_throttled(previous):
                        raise _timed_out_after(previous) from error
                    raise
                previous = error
            else:
                retries.succeeded(time.monotonic())
                return answer
            await asyncio.sleep(pause_s)


async def _answer[T](
    managers: Channels, at: Manager, attempt: Attempt, call: Awaitable[T], timeout_s: float | None
) -> T:
    try:
        return await managers.prober.run(attempt, call, timeout_s)
    except grpc.aio.AioRpcError as failure:
        raise client_error(failure) from None
    except AttemptError as error:
        code = "DEADLINE_EXCEEDED" if error.cause is Cause.TIMED_OUT else "UNAVAILABLE"
        raise ClientError(code, f"manager {at.address}: {error}") from None


def _timed_out_after(throttled: ClientError) -> ClientError:
    """Keeps the first sentence, which names the resource. The others may say that nothing was executed."""
    reason = throttled.text.partition(". ")[0].removesuffix(".")
    error = ClientError(throttled.code, f"{reason}. The last attempt timed out, and may have been executed.")
    error.request_id, error.retry_after_s = throttled.request_id, throttled.retry_after_s
    return error


def _renumbered(text: str, places: list[int]) -> str:
    return re.sub(r"(?<=^tasks\[)\d+", lambda index: str(places[int(index[0])]), text)


def _chains(tasks: list[pb.NewTask], *, fifo: bool) -> tuple[list[list[list[int]]], int]:
    """Chains of parts, which have the places of one request's tasks; and how many chains may go at a time.

    A lane is never divided between chains. So a chain has several parts only if it is one long lane.
    """
    shares = [max(task.ByteSize(), PART_BYTES_MAX // SUBMIT_MAX) for task in tasks]
    lanes, share_of = lanes_of(tasks, fifo=fifo), shares.__getitem__
    bundles = in_batches(lanes, lambda lane: sum(map(share_of, lane)), SUBMIT_MAX, PART_BYTES_MAX)
    places = (sorted(place for lane in some for place in lane) for some in bundles)
    chains = [in_batches(some, share_of, SUBMIT_MAX, PART_BYTES_MAX) for some in places]
    largest = max((sum(tasks[one].ByteSize() for one in part) for chain in chains for part in chain), default=0)
    return chains, min(len(chains), SUBMITTING_CALLS_MAX, SUBMITTING_BYTES_MAX // (largest or 1) or 1)


async def _together[T](calls: Iterable[Awaitable[T]]) -> list[T]:
    """Unlike ``gather``, an error ends the other calls."""
    running = [asyncio.ensure_future(call) for call in calls]
    try:
        return await asyncio.gather(*running)
    finally:
        for one in running:
            one.cancel()


def _status(found: pb.TaskStatus) -> Status:
    state = pb.TaskStatus.State.Name(found.state).lower().replace("_", "-")
    failures = tuple(Failure(one.attempt, one.error, one.traceback) for one in found.failures)
    if found.result.startswith(NO_RESULT) or found.reason.startswith(UNSTORABLE):
        reason = found.result.removeprefix(NO_RESULT) or found.reason
        return _StatusWithoutResult(found.task, found.id, state, reason, found.attempts, found.progress, "", failures)
    return Status(found.task, found.id, state, found.reason, found.attempts, found.progress, found.result, failures)
