"""Functions as tasks: several on one queue, with typed arguments and results.

Model: a call is a task whose metadata names the function, and whose body has the arguments (serialization.py). It waits
for the tasks whose results it takes, and its worker reads those from their statuses.
Invariants: a task can run only a function that was registered on its queue. A worker gives no call up that a newer one
may understand: neither while a newer one has declared the queue, nor while one may be about to start.
"""

import inspect
import re
from collections.abc import Awaitable, Callable, Collection, Coroutine, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial, update_wrapper
from typing import Any, ParamSpec, Protocol, TypeVar, Unpack, overload

from shadowq.client.backoff import Backoff
from shadowq.outbox import adapters
from shadowq.protocol.tasks import EXCLUSIVE_KEY_PREFIX
from shadowq.text.quoting import excerpt
from shadowq.v1 import DEPLOY_S_MAX, FUNCTION, FUNCTIONS
from shadowq.v1.unique_keys import key_of_function
from shadowq.worker.blocking import BlockingClient
from shadowq.worker.calls import Call, asubmit_many, submit_many
from shadowq.worker.client import Client, NewTask, Options, redrive_policy
from shadowq.worker.declaration_record import names_in
from shadowq.worker.handler import DEFAULT_BACKOFF, Decoding, Handler, Mismatch, NotHere, check_function, check_range
from shadowq.worker.jobs import Job
from shadowq.worker.queue_declarations import SCHEDULE_PREFIX, Declaration
from shadowq.worker.serialization import Signature, json_text, read_body
from shadowq.worker.task import Fail, ResultUnavailable, Task, Unstorable, text_of

ATTEMPTS_DEFAULT = 5
ATTEMPTS_MAX = 999
"""The queue allows one more: see Handler.is_exhausted."""

P = ParamSpec("P")
R = TypeVar("R")

_is_name = re.compile(r"[\w-]{1,70}", re.ASCII).fullmatch


@dataclass(eq=False, repr=False)
class Submitter[**P, R]:
    """Submits calls of a function, with some options."""

    name: str
    _queue: Queue
    _signature: Signature
    _client: BlockingClient = field(default_factory=BlockingClient)
    _options: Options = field(default_factory=Options)
    _key_is_shared: bool = False
    _transaction: object = None

    def using(
        self,
        *,
        client: BlockingClient | None = None,
        shared_key: str = "",
        transaction: object = None,
        **options: Unpack[Options],
    ) -> Submitter[P, R]:
        """``mail.using(delay=60, priority=5).submit(order)``

        A ``unique_key`` belongs to this function. A ``shared_key`` is one for all tasks of the queue.
        With a session or connection as ``transaction``, the task is sent when that commits; with False, at once.
        """
        if shared_key and "unique_key" in options:
            raise ValueError("give unique_key or shared_key, not both")
        is_shared = bool(shared_key) or (self._key_is_shared and "unique_key" not in options)
        if shared_key:
            options["unique_key"] = shared_key
        if FUNCTION in options.get("metadata", {}):
            raise ValueError(f"the metadata entry {FUNCTION!r} is reserved: it holds the function's name")
        adapters.note(transaction)
        chosen = self._transaction if transaction is None else transaction
        return Submitter(
            self.name, self._queue, self._signature, client or self._client, self._options | options, is_shared, chosen
        )

    def submit(self, /, *args: P.args, **kwargs: P.kwargs) -> Job[R]:
        """Returns once the task is stored, or is part of a transaction. Raises TypeError and ClientError."""
        return submit_many([self.prepare(*args, **kwargs)])[0]

    async def asubmit(self, /, *args: P.args, **kwargs: P.kwargs) -> Job[R]:
        return (await asubmit_many([self.prepare(*args, **kwargs)]))[0]

    def prepare(self, /, *args: P.args, **kwargs: P.kwargs) -> Call[R]:
        """A call for ``shadowq.submit_many``. Raises TypeError."""
        task = self._task(args, kwargs)
        return Call(task, self._queue.declaration(), self._client.target, self._transaction, self.job)

    def job(self, task: str) -> Job[R]:
        """An earlier call, by its id or name."""
        group, signature = self._options.get("group", ""), self._signature
        return Job(self._queue.name, task, group, self._client, signature.result, signature.result_type, self.name)

    def _task(self, args: Sequence[object], kwargs: Mapping[str, object]) -> NewTask:
        body = self._signature.body(args, kwargs, self._queue.name, self._options.get("group", ""))
        task = NewTask(json_text(body), **self._options)
        if (key := self._options.get("unique_key")) and not self._key_is_shared:
            task.message.unique_key = key_of_function(self.name, task.message.group, key)
        task.message.metadata[FUNCTION] = self.name
        task.message.after.extend(body.parents)
        task.message.needs_results = bool(body.results)
        return task


class Function[**P, R, D](Submitter[P, R]):
    """``R``: its result. ``D``: what a direct call returns, which for an ``async def`` is a coroutine."""

    def __init__(self, name: str, queue: Queue, function: Callable[P, D], removed: Collection[str] = ()) -> None:
        update_wrapper(self, function, updated=())
        adapters.watch_sessions()
        super().__init__(name, queue, Signature(name, function, removed))
        self._function = function

    def __call__(self, /, *args: P.args, **kwargs: P.kwargs) -> D:
        """Calls the function directly, without the queue."""
        return self._function(*args, **kwargs)

    def __reduce__(self) -> str:
        """A handler's process finds it by importing its module."""
        return self._function.__qualname__

    def _decode(self, task: Task) -> Callable[[Task], object]:
        return partial(self._call, self._signature.arguments(task.body, self._queue._signatures))

    def _call(self, arguments: dict[str, Any], _: Task) -> object:
        function: Callable[..., object] = self._function
        result = function(**arguments)
        return self._awaited(result) if inspect.isawaitable(result) else self._result(result)

    async def _awaited(self, result: Awaitable[object]) -> str | Unstorable:
        return self._result(await result)

    def _result(self, value: object) -> str | Unstorable:
        """Hooks and middleware must see a success. They could roll the work back otherwise."""
        try:
            return self._signature.result_text(value)
        except Unstorable as error:
            return error


class Decorator(Protocol):
    @overload
    def __call__(self, function: Callable[P, Coroutine[Any, Any, R]], /) -> Function[P, R, Coroutine[Any, Any, R]]: ...
    @overload
    def __call__(self, function: Callable[P, R], /) -> Function[P, R, R]: ...


class Queue:
    """The functions of one queue. ``Worker.queue`` makes it."""

    def __init__(self, declared: Declaration, weight: int, process: bool) -> None:
        self.name = declared.queue
        self.fallback = Handler(self._unknown, weight, None, DEFAULT_BACKOFF, process, prepare=self._leave_to_others)
        self._declared = self._applied = declared
        self._handlers: dict[str | bytes, Handler] = {}
        self._signatures: dict[str, Signature] = {}
        self._schedules: dict[str, str] = {}
        self._declaration: Declaration | None = None

    def task(
        self,
        name: str = "",
        *,
        attempts: int = ATTEMPTS_DEFAULT,
        backoff: Backoff = DEFAULT_BACKOFF,
        timeout_s: float | None = None,
        cron: str = "",
        time_zone: str = "UTC",
        overlap: bool = True,
        removed: Collection[str] = (),
    ) -> Decorator:
        """``name``: by default the function's. Stored tasks have it, so keep it when you rename the function.

        ``overlap`` False: the schedule skips its runs while an earlier one has not ended.
        ``removed``: former parameters and fields that stored calls may still have, such as "note" or "order.note".
        """
        if not isinstance(name, str):
            raise TypeError("write the decorator with parentheses: @queue.task()")
        check_range("attempts", attempts, 1, ATTEMPTS_MAX)
        if not (overlap or cron):
            raise ValueError("overlap=False is for a function with cron=. For other calls, use a unique_key")

        def register(function: Callable[..., Any], /) -> Any:
            check_function(function, process=self.fallback.process)
            made: Function[..., Any, Any] = Function(name or function.__name__, self, function, removed)
            if not _is_name(made.name):
                raise ValueError(f"give {made.name} a name= of 1 to 70 ASCII letters, digits, - and _")
            if made.name in self._handlers:
                raise ValueError(f"queue {self.name} has a function {made.name} already: give one of them a name=")
            if cron:
                self._schedule(made, cron, time_zone, overlap=overlap)
            self._handlers[made.name] = replace(
                self.fallback,
                function=Decoding(made._decode, inspect.iscoroutinefunction(function)),
                timeout_s=timeout_s,
                backoff=backoff,
                attempts=attempts,
                prepare=fetch_results,
                on_mismatch=self._leave_to_newer,
            )
            self._signatures[made.name] = made._signature
            self._declared.modules[made.name] = re.sub(r"[^\w.]", "_", made.__module__ or "")
            self._declaration = None
            return made

        return register

    def handler_of(self, task: Task) -> Handler:
        return self._handlers.get(task.metadata.get(FUNCTION, "")) or replace(self.fallback, process=False)

    def declaration(self) -> Declaration:
        if self._declaration is None:
            attempts = max([ATTEMPTS_DEFAULT, *(handler.attempts + 1 for handler in self._handlers.values())])
            redrive = {"RedrivePolicy": redrive_policy(self._declared.dead_letter_queue, attempts)}
            attributes = self._declared.attributes | redrive | self._schedules
            self._declaration = replace(self._declared, attributes=attributes, functions=frozenset(self._signatures))
        return self._declaration

    def _workers_declaration(self) -> Declaration:
        """Raises TypeError for bad annotations."""
        shapes = {name: one.shape() for name, one in self._signatures.items()}
        self._applied = replace(self.declaration(), shapes=shapes)
        return self._applied

    async def declare(self, client: Client, *, force: bool = False) -> None:
        """``force``: overwrite even newer declarations. Raises ClientError, and TypeError for bad annotations."""
        await self._workers_declaration().apply(client, force=force)

    def _schedule(self, function: Submitter[..., Any], cron: str, time_zone: str, *, overlap: bool) -> None:
        try:
            body = json_text(function._signature.body((), {}))
        except TypeError as error:
            raise TypeError(f"cron passes no arguments: {error}") from None
        zone = {} if time_zone == "UTC" else {"timeZone": time_zone}  # as the queue stores it
        key = {} if overlap else {"shadowq.unique-key": EXCLUSIVE_KEY_PREFIX + function.name}
        schedule = {"cron": cron, "body": body, **zone, "attributes": {FUNCTION: function.name, **key}}
        self._schedules[SCHEDULE_PREFIX + function.name] = text_of(schedule)

    async def _leave_to_others(self, task: Task, client: Client) -> None:
        if (name := task.metadata.get(FUNCTION)) and (
            task.offered_s < DEPLOY_S_MAX or name in names_in(await client.attributes(self.name), FUNCTIONS)
        ):
            raise NotHere(f"this worker lacks the function {excerpt(repr(name))} of queue {self.name}")

    async def _leave_to_newer(self, mismatch: Mismatch, task: Task, client: Client) -> None:
        """Newer code may not have started, or may differ only in its validators, which no declaration shows.

        But a call of the wrong type is more likely a bug.
        """
        is_early = task.offered_s < DEPLOY_S_MAX and not mismatch.is_of_type
        if is_early or self._applied.is_outdated(await client.attributes(self.name), str(task.metadata[FUNCTION])):
            raise NotHere(f"this worker does not understand a call on queue {self.name}: {mismatch}")

    async def _unknown(self, task: Task) -> None:
        if FUNCTION not in task.metadata:
            raise LookupError(f"the task names no function: it lacks the message attribute {FUNCTION!r}")
        raise LookupError(
            f"this worker has no function {excerpt(repr(task.metadata.get(FUNCTION)))} on queue {self.name}"
        )


async def fetch_results(task: Task, client: Client) -> None:
    """Puts the results of the task's parents into its body. Raises Fail, ClientError."""
    body, texts = read_body(task.body), {}
    if not body.results:
        return
    async for parent in client.watch(task.queue, *body.parents, group=task.group):
        if parent.state == "done":
            try:
                texts[parent.task] = parent.result or "null"
            except ResultUnavailable as error:
                raise Fail(f"it needs the result of {error}") from None
        elif parent.ended:
            raise Fail(f"it needs the result of task {parent.task}, which is {parent.state}")
        else:  # an operator has released it. To wait here could take the parent's place
            raise LookupError(f"task {parent.task} has no result yet")
    task.body = json_text(body.filled(texts))
