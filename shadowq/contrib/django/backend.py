"""Django's task backend on ShadowQ.

Model: a task is a named message, and its TaskResult is that message's status (records.py). A result's id is the name
of the queue and the name of the message.
"""

import bisect
import contextlib
import dataclasses
import re
import secrets
import time
from collections.abc import Iterator, Mapping
from datetime import UTC, datetime
from typing import Any, Final, NoReturn

from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.utils.module_loading import import_string
from django.views.decorators.debug import sensitive_variables

from shadowq.client.tracing import current_trace
from shadowq.contrib.django.apps import hide_secret
from shadowq.contrib.django.framework import (
    BaseTaskBackend,
    InvalidTask,
    base,
    exceptions,
    normalize_json,
    signals,
    task_backends,
)
from shadowq.contrib.django.records import TOO_LARGE, Call, Outcome, decode
from shadowq.contrib.lease_renewal import LEASE_S, checked_lease_s
from shadowq.contrib.queues import Failure, Queues
from shadowq.contrib.relay_sender import call_target
from shadowq.contrib.sqs_client import (
    DEFAULT_REGION,
    Address,
    NoSuchQueueError,
    RefusedError,
    UnavailableError,
    managers_at,
)
from shadowq.outbox import OutboxError, adapters, rows, transactions

LEVEL_STARTS: Final = (-100, -49, 0, 1, 50)
"""The lowest of Django's priorities for each of ShadowQ's five."""
RESULT_S: Final = 86_400
ATTEMPTS_RANGE: Final = range(1, 51)
DEFAULTS: Final[dict[str, Any]] = {
    "URL": "shadowq://localhost",
    "SECRET": "",
    "LEASE_SECONDS": LEASE_S,
    "MAX_ATTEMPTS": 5,
    "QUEUE_ATTRIBUTES": {},
    "REGION": DEFAULT_REGION,
}

_split_id = re.compile(r"(.+):([0-9a-f]{24})").fullmatch


class BackendUnavailable(exceptions.TaskException):
    """No manager has answered. A task may have been enqueued all the same."""


class TaskAbandoned(exceptions.TaskException):
    """The error of a task that has ended without a worker's report."""


class ReturnValueLost(exceptions.TaskException, ValueError):
    """The task has run to its end, but its return value could not be stored."""


class ArgumentsUnavailable(exceptions.TaskException, ValueError):
    """The task's arguments were too large to be kept with its result. The task itself gets them in full."""


class _MissingArguments(Mapping[Any, Any]):
    """Stands for ``args`` and ``kwargs``. Any use raises, but its result can be printed, compared and pickled."""

    def __init__(self, result_id: str) -> None:
        self._id = result_id

    def _refuse(self, *_: object) -> NoReturn:
        raise ArgumentsUnavailable(
            f"The arguments of task {self._id} were too large to be kept with its result. Redrive its dead letter to "
            "run it again, or store large values elsewhere and pass where they are."
        )

    __getitem__ = __iter__ = __len__ = __hash__ = _refuse

    def __eq__(self, other: object) -> bool:
        return (isinstance(other, _MissingArguments) and other._id == self._id) or self._refuse()

    def __repr__(self) -> str:
        return TOO_LARGE


class _TaskResult(base.TaskResult):
    """``refresh`` copies only Django's own fields, so a ReturnValueLost takes the place of the value."""

    __slots__ = ()

    @property
    def return_value(self) -> Any:
        if self.errors and self.errors[-1].exception_class_path == f"{__name__}.{ReturnValueLost.__name__}":
            raise ReturnValueLost(self.errors[-1].traceback)
        if isinstance(value := super().return_value, ReturnValueLost):
            raise ReturnValueLost(*value.args)
        return value


@contextlib.contextmanager
def django_errors() -> Iterator[None]:
    try:
        yield
    except UnavailableError as error:
        raise BackendUnavailable(str(error)) from None
    except RefusedError as error:
        by_settings = error.status == 403 or error.code.startswith("InvalidAttribute")
        raise (ImproperlyConfigured if by_settings else InvalidTask)(f"ShadowQ refuses: {error}") from None


class ShadowQBackend(BaseTaskBackend):
    supports_defer = True
    supports_async_task = True
    supports_get_result = True
    supports_priority = True

    @sensitive_variables()  # type: ignore[untyped-decorator]
    def __init__(self, alias: str, params: dict[str, Any]) -> None:
        super().__init__(alias, params)
        hide_secret(self.options)
        options = DEFAULTS | self.options
        try:
            if unknown := sorted(options.keys() - DEFAULTS.keys()):
                raise ValueError(f"there is no option {unknown[0]}; there are {', '.join(DEFAULTS)}")
            if options["MAX_ATTEMPTS"] not in ATTEMPTS_RANGE:
                raise ValueError(f"MAX_ATTEMPTS must be a whole number from 1 to {ATTEMPTS_RANGE[-1]}")
            self.lease_s = checked_lease_s(options["LEASE_SECONDS"], "LEASE_SECONDS")
            address = Address.parse(options["URL"] or "")
            secret = options["SECRET"] or ""
            if secret and not address.key:
                raise ValueError("SECRET needs its key in the URL: write shadowqs://KEY@HOST")
            if not isinstance(options["QUEUE_ATTRIBUTES"], dict):
                raise ValueError("QUEUE_ATTRIBUTES must be a dictionary")
            managers = managers_at(dataclasses.replace(address, secret=secret, region=options["REGION"]))
        except ValueError as error:
            raise ImproperlyConfigured(f"TASKS[{alias!r}]['OPTIONS']: {error}") from None
        self.attempts_max: int = options["MAX_ATTEMPTS"]
        self.cluster = Queues(managers, options["QUEUE_ATTRIBUTES"], StatusRetentionSeconds=RESULT_S)

    def enqueue(self, task: Any, args: Any, kwargs: Any) -> Any:
        self.validate_task(task)
        name, queue = secrets.token_hex(12), self.cluster.name_for(task.queue_name)
        call = Call(
            f"{task.queue_name}:{name}",
            task.module_path,
            normalize_json(args),
            normalize_json(kwargs),
            task.queue_name,
            int(task.priority),
            task.run_after and task.run_after.timestamp(),
            time.time(),
            current_trace(),
        )
        attributes = {
            "shadowq.name": name,
            "shadowq.priority": bisect.bisect(LEVEL_STARTS, task.priority),
            "shadowq.first-progress": call.progress(),
        }
        message = queue, call.body(), attributes, call.run_after or 0
        with django_errors():
            try:
                if (transaction := transactions.current()) is not None:
                    row, managers = self.cluster.row(*message, row_id=rows.id_for(name)), self.cluster.managers
                    rows.insert(
                        transaction, [row], call_target(managers, is_second=is_second_cluster(managers.address))
                    )
                else:
                    self.cluster.send(*message)
            except NoSuchQueueError:
                self.cluster.create(queue)
                self.cluster.send(*message)
        result = self.result_of(task, call)
        signals.task_enqueued.send(type(self), task_result=result)
        return result

    def get_result(self, result_id: str) -> Any:
        parts = _split_id(str(result_id))
        if not parts or (self.queues and parts[1] not in self.queues):
            raise exceptions.TaskResultDoesNotExist(result_id)
        row_id = rows.id_for(parts[2])
        status = {} if row_id in rows.recent else self._status(*parts.groups())
        if not status and rows.may_wait(row_id):
            try:
                if body := _body_in_outbox(row_id):
                    call = decode(body, Call)
                    return self.result_of(self.task_of(call), call)
                status = self._status(*parts.groups())
            except OutboxError:
                if not (status := self._status(*parts.groups())):
                    raise
            rows.recent.pop(row_id, None)
        if not status:
            raise exceptions.TaskResultDoesNotExist(result_id)
        call, outcome = decode(status["progress"], Call), None
        if "result" in status:
            outcome = Outcome.of(status["result"], status["endedTimestamp"] / 1000)
        elif call.parked:
            outcome = Outcome.failure(call.parked[0], Failure(*call.parked[1:]))
        elif status.get("reason") == "failed" and "failures" in status:
            last = status["failures"][-1]
            outcome = Outcome.failure(status["endedTimestamp"] / 1000, Failure(last["error"], last["traceback"]))
        elif "endedTimestamp" in status:
            error = TaskAbandoned(f"Its message is {status['state']}: {status.get('reason', 'no worker did that')}.")
            outcome = Outcome.failure(status["endedTimestamp"] / 1000, Failure.of(error))
        running = status["state"] == "in-flight" and bool(call.attempts)
        result = self.result_of(self.task_of(call), call, outcome, running=running)
        for name in ("args", "kwargs") if call.args == [TOO_LARGE] else ():
            object.__setattr__(result, name, _MissingArguments(call.id))
        return result

    def _status(self, queue_name: str, name: str) -> dict[str, Any]:
        """It is empty if the queue does not know the task."""
        with django_errors(), contextlib.suppress(NoSuchQueueError):
            status = self.cluster.status(self.cluster.name_for(queue_name), name)
            return status if "progress" in status else {}
        return {}

    def task_of(self, call: Call) -> Any:
        """Raises InvalidTask. A message cannot make a worker call a function that is not a task."""
        try:
            task = import_string(call.path)
        except ImportError as error:
            raise InvalidTask(f"The task {call.path} cannot be imported: {error}") from error
        if not isinstance(task, base.Task):
            raise InvalidTask(f"{call.path} is not a task.")
        run_after = _datetime(call.run_after)
        return task.using(priority=call.priority, queue_name=call.queue_name, run_after=run_after, backend=self.alias)

    def result_of(self, task: Any, call: Call, outcome: Outcome | None = None, *, running: bool = False) -> Any:
        errors, status = [], "RUNNING" if running else "READY"
        if outcome is not None:
            status = "FAILED" if outcome.error else "SUCCESSFUL"
            if outcome.error:
                errors.append(base.TaskError(exception_class_path=outcome.error, traceback=outcome.traceback))
        result = _TaskResult(
            task=task,
            id=call.id,
            status=base.TaskResultStatus(status),
            enqueued_at=_datetime(call.enqueued),
            started_at=_datetime(call.attempts[0][1]) if call.attempts else None,
            last_attempted_at=_datetime(call.attempts[-1][1]) if call.attempts else None,
            finished_at=_datetime(outcome.finished) if outcome else None,
            args=call.args,
            kwargs=call.kwargs,
            backend=self.alias,
            errors=errors,
            worker_ids=[worker_id for worker_id, _ in call.attempts],
        )
        if outcome is not None:
            lost = outcome.lost and f"The task has succeeded, but its return value was not stored: {outcome.lost}"
            value = ReturnValueLost(lost) if lost else outcome.value
            object.__setattr__(result, "_return_value", value)  # as Django's own backends do
        return result


def is_second_cluster(address: Address) -> bool:
    """Return whether a backend has this cluster, but the outbox feeds another: that of the default or first backend."""
    ours = [one for one in task_backends.all() if isinstance(one, ShadowQBackend)]
    ours.sort(key=lambda one: one.alias != "default")
    are_there = [not {*one.cluster.managers.address.hosts}.isdisjoint(address.hosts) for one in ours]
    return any(are_there) and not are_there[0]


def _body_in_outbox(row_id: str) -> str | None:
    """Within its own transaction, a task that was just enqueued is ready, too."""
    app = adapters.django_app()
    for connection in filter(app.has_outbox, app.in_transaction()) if app and row_id in rows.recent else ():
        if body := rows.body_in(app.transaction_of(connection), row_id):
            return body
    with contextlib.suppress(rows.UncommittedError):
        return (waiting := rows.find(row_id)) and waiting.body
    return None


def _datetime(unix_s: float | None) -> datetime | None:
    return None if unix_s is None else datetime.fromtimestamp(unix_s, UTC if settings.USE_TZ else None)
