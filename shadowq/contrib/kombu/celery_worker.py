"""Ends the message of a Celery task by the task's outcome, which an acknowledgement does not tell.

Model: Celery acknowledges failed tasks too, and by default before they run. So its Request gets a subclass that *owns*
the message once the task has begun. Celery's acknowledgement then only makes room in the prefetch, and the lease goes
on. The message's progress counts how often the task has begun, which tells a crashed task from a prefetched one.
A lease also ends in an outage, while its task runs on. So a task that seems to have crashed first goes back for two
leases. If its worker lives, that renews the lease again, and in the end deletes the message.
Invariants: a message is deleted only if its task has succeeded, or was retried, revoked or ignored. Workers of other
brokers in the same process behave as before. The first outcome of a message counts (lease_renewal.py).
"""

import contextlib
import functools
import logging
import os
import re
import threading
import time
from collections.abc import Callable
from importlib import import_module
from typing import Any, Final, NamedTuple

from billiard.pool import ApplyResult  # type: ignore[import-untyped]
from celery import signals, states
from celery.app.task import Context, Task
from celery.backends.rpc import RPCBackend
from celery.concurrency import prefork
from celery.exceptions import Ignore, NotRegistered, Reject, Retry, TaskRevokedError, WorkerLostError
from celery.worker import state, strategy
from celery.worker.consumer import Consumer
from celery.worker.request import ExceptionInfo, ExceptionWithTraceback

from shadowq.contrib import relay_sender
from shadowq.contrib.celery import reruns
from shadowq.contrib.celery.backend import Backend
from shadowq.contrib.celery.reruns import FOLLOWS, RUN
from shadowq.contrib.kombu.channel import Channel
from shadowq.contrib.kombu.session import Session
from shadowq.contrib.queues import PROGRESS, REGIONS_PROPERTY, Delivery, Failure, Queues, kept_group
from shadowq.outbox import adapters, rows, transactions
from shadowq.outbox.relay import relaying
from shadowq.protocol.dead_letter_queues import RECEIVES_MAX
from shadowq.protocol.errors import ConfigError, ShadowQError
from shadowq.protocol.limits import BATCH_MESSAGES_MAX
from shadowq.protocol.reruns import RERUN
from shadowq.protocol.tasks import REDRIVEN, RETRIED, REVOKED

BEGUN: Final = "begun:"
"""Begins the progress of a task. The number of its runs that have not ended follows. If it has waited for its worker,
so do the number of waits, and the Unix time until which the last one counts."""
WAITS_MAX: Final = 5
"""A task that returns late from its wait may have met another outage, so it waits again, up to this often."""
CRASHES_MAX: Final = 5
"""A task with late acknowledgements may crash this often. Any other task begins only once."""
TO_SAVE: Final = "shadowq_beginning"
"""A property that is never sent. It takes a _Beginning to the pool."""
KEPT: Final = "shadowq_kept"
"""This property is never sent either. It has the options that a retry keeps, beyond those that Celery copies."""
QUICK_S: Final = 0.05
CREDIT_S_MAX: Final = 1.0
"""A task gains credit while its runs follow each other within QUICK_S, and loses it otherwise. With half of this, it
does not wait until its beginning is saved: a round trip before each run would undo read-ahead."""

log = logging.getLogger(__name__)
_parse_progress = re.compile(BEGUN + r"(\d+)(?: (\d+) (\d+))?").fullmatch
_is_number = re.compile(r"[0-9]{1,18}").fullmatch
_CeleryRequest: Any = object
"""Stands for the Request class that Celery has made for a task."""


class _Beginning(NamedTuple):
    """``flush``: only if the task runs in the process that holds the leases."""

    arguments: tuple[str, str, str, int]
    may_skip: bool
    flush: Callable[[], object] | None = None


class _Pace(threading.local):
    """For one place in the pool. ``tasks``: by name, (credit, when it last began)."""

    def __init__(self) -> None:
        self.tasks: dict[str, tuple[float, float]] = {}


_pace = _Pace()
_relays = contextlib.ExitStack()


class _OwningRequest(_CeleryRequest):
    _beginning: _Beginning | None = None
    _has_expired = _has_recovered = _is_prepared = _is_stranded = False

    def __init__(self, message: Any, *arguments: Any, **options: Any) -> None:
        super().__init__(message, *arguments, **options)
        self._channel: Channel = message.channel
        self._delivery: Delivery = self._channel.qos.unacknowledged[message.delivery_tag]
        self._leases = self._channel.session.leases
        properties = self.request_dict["properties"]
        if regions := self._channel.session.queues.regions.get(self._delivery.queue):
            properties[REGIONS_PROPERTY] = regions
        self._run = _number(properties.get(RUN))
        if marked := _number(self._delivery.attributes.get(RERUN)):  # A worker's clock may be ahead of the manager's.
            self._run = max(marked, self._run + 1)
        properties[RUN] = self._run
        kept = kept_group(self._delivery) | {RUN: self._run, FOLLOWS: properties.get(FOLLOWS)}
        properties[KEPT] = {name: value for name, value in kept.items() if value}
        self._crashes = self._waits = 0
        self._has_waited = False
        if progress := _parse_progress(self._delivery.attributes.get(PROGRESS, "")):
            self._crashes, self._waits, until_unix_s = map(int, progress.groups("0"))
            self._has_waited = time.time() < until_unix_s or self._waits >= WAITS_MAX

    def execute_using_pool(self, pool: Any, **options: Any) -> Any:
        delivery, is_late = self._delivery, self.task.acks_late
        if self._crashes >= (CRASHES_MAX if is_late else 1) and not self.revoked():
            (self._give_up if self._has_waited else self._wait_for_its_worker)()
            raise TaskRevokedError(self.id)  # Celery then frees the task's place in the pool
        is_first, prefetch = delivery.receive_count == 1 and not self._run, self._channel.qos.prefetch_count
        if not (is_first and is_late):
            may_skip = is_first and self._channel.session.options.read_ahead and prefetch >= BATCH_MESSAGES_MAX
            arguments = delivery.queue, delivery.handle, f"{BEGUN}{self._crashes + 1}", self._leases.lease_s
            self._beginning = self.request_dict["properties"][TO_SAVE] = _Beginning(arguments, may_skip)
        return super().execute_using_pool(pool, **options)

    def revoked(self) -> bool:
        """Celery asks this before it passes a task to the pool, and may store a result. So old ones must go first."""
        if not self._is_prepared and (self._run or REDRIVEN in self._delivery.attributes):
            self._is_prepared = True
            if not self._may_run_again():
                self._leave()
                self._already_revoked = True
        return bool(super().revoked())

    def _may_run_again(self) -> bool:
        """Prepare the run of a task that has come back. If the backend fails, the task waits in its queue."""
        backend = self.task.backend
        try:
            entry = reruns.stored(backend, self.id)
            if reruns.is_revoked(entry):
                state.revoked.add(self.id)
            elif isinstance(backend, Backend) and backend.is_outdated(self._context):
                self._leases.finish(self._delivery, RETRIED)
                return False
            elif self._run and PROGRESS not in self._delivery.attributes and entry.get(RUN, 0) < self._run:
                self._forget_earlier_runs(backend, entry)
        except Exception as error:  # Each backend has errors of its own.
            if self.ignore_result:  # Its worker needs no access to results.
                return True
            log.error("task %s waits, since its earlier result cannot be read or removed: %r", self.id, error)
            self._leases.give_back(self._delivery, self._leases.lease_s)
            return False
        # The success of a redriven first run is its own, from a worker that was only cut off.
        return bool(self._run or entry["status"] != states.SUCCESS)

    def _forget_earlier_runs(self, backend: Any, entry: dict[str, Any]) -> None:
        """The tasks that follow run again too. So their callers wait for them, and learn if this one fails."""
        request = self._context
        followers = [*(request.chain or ()), *(request.callbacks or ())]
        if request.chord and isinstance(backend, Backend):
            backend.reopen_chord(request)
            followers.append(request.chord)
        if RERUN in self._delivery.attributes:
            for one in reruns.ids_in(followers):
                reruns.forget_earlier(backend, one, reruns.stored(backend, one), self._run)
        reruns.forget_earlier(backend, self.id, entry, self._run)
        state.successful_requests.discard(self.id)  # These two lines are for worker_deduplicate_successful_tasks.
        self.delivery_info["redelivered"] = False

    def on_accepted(self, pid: int, time_accepted: float) -> None:
        self._own()
        at_once = bool(self._beginning and self._beginning.may_skip)
        self._leases.note_progress(self._delivery, f"{BEGUN}{self._crashes + 1}", at_once=at_once)
        if self._beginning and pid == os.getpid():
            self.request_dict["properties"][TO_SAVE] = self._beginning._replace(flush=self._leases.flush)
        super().on_accepted(pid, time_accepted)

    def on_success(self, outcome: Any, **options: Any) -> None:
        """Celery calls this after any run that has returned to it, and passes failures on to ``on_failure``."""
        if isinstance(outcome, ExceptionInfo):  # a pool without processes tells of SystemExit in this way
            self.on_failure(outcome)
            return
        if not outcome[0]:
            self._leases.finish(self._delivery)
        super().on_success(outcome, **options)

    def on_failure(self, exc_info: Any, *arguments: Any, **options: Any) -> None:
        self._own()
        error = exc_info.exception
        error = error.exc if isinstance(error, ExceptionWithTraceback) else error
        if isinstance(error, Reject):  # to ask for another run is no crash
            self._leases.note_progress(self._delivery, f"{BEGUN}{self._crashes}", at_once=False)
        try:
            super().on_failure(exc_info, *arguments, **options)
            if self._is_stranded:
                self.task.backend.mark_as_failure(self.id, error, request=self._context, store_result=self.store_errors)
        finally:
            if self._has_recovered or isinstance(error, Ignore | Retry):
                self._leases.finish(self._delivery, RETRIED if isinstance(error, Retry) else "")
            elif not self._already_cancelled:  # a cancelled task goes back when its connection is closed
                self._channel.fail(self._delivery, Failure.of(error, exc_info.traceback))

    def send_event(self, type: str, **fields: Any) -> None:
        """After the loss of a pool's process, only these events tell that the task has not failed."""
        self._has_recovered |= type in ("task-succeeded", "task-retried")
        super().send_event(type, **fields)

    def reject(self, requeue: bool = False) -> None:
        """After an acknowledgement, Celery neither requeues a task nor stores its failure.

        After its last receive, the queue would make a dead letter of it, and nobody would store that failure either.
        """
        receives_max = self._channel.session.queues.receives_max.get(self._delivery.queue) or RECEIVES_MAX
        self._is_stranded = requeue and (self.acknowledged or self._delivery.receive_count >= receives_max)
        requeue = requeue and not self._is_stranded
        if requeue:
            self._leases.give_back(self._delivery)
        super().reject(requeue)

    def maybe_expire(self) -> bool:
        """Celery would remember an expired task as revoked, and discard it after a redrive."""
        if self.id not in state.revoked and super().maybe_expire():
            state.revoked.discard(self.id)
            self._has_expired = True
        return self._has_expired

    def _announce_cancelled(self, *arguments: Any, **options: Any) -> None:
        """A shutdown that interrupts a task is no crash, if the task may run again."""
        if self.task.acks_late:
            self._leases.note_progress(self._delivery, f"{BEGUN}{self._crashes}", at_once=False)
        super()._announce_cancelled(*arguments, **options)

    def _announce_revoked(self, *arguments: Any, **options: Any) -> None:
        self._own()
        try:
            super()._announce_revoked(*arguments, **options)
        finally:
            if self._has_expired:
                self._channel.fail(self._delivery, Failure("it has expired"))
            else:
                self._leases.finish(self._delivery, REVOKED)

    def _own(self) -> None:
        if not self.acknowledged:
            self._channel.qos.owned.add(self.message.delivery_tag)

    def _wait_for_its_worker(self) -> None:
        wait_s = 2 * self._leases.lease_s
        until_unix_s = round(time.time()) + wait_s + self._leases.lease_s
        self._leases.give_back(self._delivery, wait_s, f"{BEGUN}{self._crashes} {self._waits + 1} {until_unix_s}")
        self._leave()

    def _leave(self) -> None:
        """Celery forgets the task. Its message is deleted, unless it has another outcome already."""
        state.task_ready(self)
        self.acknowledge()

    def _give_up(self) -> None:
        """Celery stores the failure and calls the errbacks, unless the task has stored its success before the crash."""
        self._own()
        self.acknowledge()
        try:
            raise WorkerLostError("Its worker was lost while the task ran.")
        except WorkerLostError:
            self.on_failure(ExceptionInfo())


def _number(value: object) -> int:
    return int(text) if _is_number(text := str(value)) else 0


def _mark_followers(task: Any, **_: object) -> None:
    if KEPT in (task.request.properties or {}):
        reruns.mark_followers(task.request)


def _retry_options(request: Any, celerys: Callable[[Any], dict[str, Any]] = Context.as_execution_options) -> Any:
    return celerys(request) | (request.properties or {}).get(KEPT, {})


def _replace(task: Any, sig: Any, replace: Callable[[Any, Any], Any] = Task.replace) -> Any:
    """A replacement stays in the task's message group, unless it has its own."""
    if (kept := (task.request.properties or {}).get(KEPT)) is not None:
        sig.options.update(kept | sig.options | {FOLLOWS: task.request.id} | reruns.inherited(task.request))
    return replace(task, sig)


def _save_beginning(task: Any, **_: object) -> None:
    """It runs in the pool, so that tasks do not wait for each other's round trips."""
    if (beginning := (task.request.properties or {}).pop(TO_SAVE, None)) is None:
        return
    credit_s, begun_s = _pace.tasks.get(task.name, (0, 0))
    credit_s = min(max(credit_s + QUICK_S - (time.monotonic() - begun_s), 0), CREDIT_S_MAX)
    if not (beginning.may_skip and credit_s > CREDIT_S_MAX / 2):
        try:
            _queues_of(task.app).save_progress(*beginning.arguments)
            if beginning.flush:  # or a crash would make dead letters of the tasks that have just succeeded
                beginning.flush()
        except ShadowQError as error:
            log.warning("task %s may run again if its worker dies: %s", task.request.id, error)
    _pace.tasks[task.name] = credit_s, time.monotonic()


@functools.lru_cache(maxsize=1)
def _queues_of(app: Any) -> Queues:
    queues: Queues = app.connection_for_read().transport.session.queues
    return queues


def _delivery_of(message: Any) -> Delivery | None:
    """None: it is from another broker, or its consumer has ``no_ack``."""
    channel = getattr(message, "channel", None)
    return channel.qos.unacknowledged.get(message.delivery_tag) if isinstance(channel, Channel) else None


def _failing(handler: Callable[..., Any]) -> Callable[..., Any]:
    """``handler``: one of the Consumer's for a message that it cannot run. Its last argument may be an error."""

    @functools.wraps(handler)
    def handle(consumer: Any, *arguments: Any) -> Any:
        error = NotRegistered(*arguments[-1].args) if type(arguments[-1]) is KeyError else arguments[-1]
        for message in arguments:
            if delivery := _delivery_of(message):
                message.channel.fail(
                    delivery, Failure("it is no Celery task") if error is message else Failure.of(error)
                )
        return handler(consumer, *arguments)

    return handle


def _discard_unless_sent(job: Any, discard: Callable[[Any], None] = ApplyResult.discard) -> None:
    """A stopping prefork pool forgets each job whose acceptance it has not read yet, though a process may run it.

    Nobody would learn that task's outcome, so it would run again or count as crashed.
    """
    is_ours = isinstance(getattr(job._accept_callback, "__self__", None), _OwningRequest)
    if not (is_ours and job._write_to and job._write_to._is_alive()):
        discard(job)


def _start_relays(sender: Any, **_: object) -> None:
    """``sender`` is the worker's consumer, whose connection comes and goes. Its managers stay."""
    if (session := getattr(sender.connection.transport, "session", None)) and isinstance(session, Session):
        if adapters.django_app() and _is_second_cluster(session):
            return
        try:
            databases = rows.configured(session.options.outbox)
        except ConfigError as error:  # Celery would log it, and go on without a relay.
            log.critical("%s", error)
            raise SystemExit(1) from None
        _relays.enter_context(relaying(databases, relay_sender.sender(session.queues.managers)))


def _is_second_cluster(session: Session) -> bool:
    with contextlib.suppress(ImportError):  # This release of Django has no tasks.
        return bool(import_module("shadowq.contrib.django.backend").is_second_cluster(session.queues.managers.address))
    return False


def _stop_relays(**_: object) -> None:
    _relays.close()


def _bypassing_outbox(method: Callable[..., Any]) -> Callable[..., Any]:
    """A retry or replacement ends with an exception. That rolls a surrounding transaction back, but not the task."""

    @functools.wraps(method)
    def bypassing(*arguments: Any, **options: Any) -> Any:
        with transactions.bypass():
            return method(*arguments, **options)

    return bypassing


def _initialize_process(*arguments: Any, initialize: Callable[..., None] = prefork.process_initializer) -> None:
    """A spawned process of the pool has none of its parent's changes, and must have them before its first task."""
    initialize(*arguments)
    import_module("celery.apps.worker")  # By this module, channel.py knows a worker.
    install()


@functools.cache
def install() -> None:
    """Celery has no hook that tells the outcome of every task to the process that holds its message."""
    create_request_cls, create_task_handler = strategy.create_request_cls, Consumer.create_task_handler

    def create_class(base: Any, task: Any, *arguments: Any, **options: Any) -> Any:
        plain = create_request_cls(base, task, *arguments, **options)
        owning = type(plain.__name__, (_OwningRequest, plain), {})
        return lambda message, **given: (owning if _delivery_of(message) else plain)(message, **given)

    def create_handler(consumer: Any, *arguments: Any, **options: Any) -> Any:
        if isinstance(channel := getattr(consumer.task_consumer, "channel", None), Channel):
            channel.serves_celery, channel.confine_results = True, getattr(consumer.app.backend, "confine", None)
            channel.protect_results = getattr(consumer.app.backend, "protect_like", None)
        return create_task_handler(consumer, *arguments, **options)

    strategy.create_request_cls, Consumer.create_task_handler = create_class, create_handler
    for name in ("on_decode_error", "on_invalid_task", "on_unknown_message", "on_unknown_task"):
        setattr(Consumer, name, _failing(getattr(Consumer, name)))
    ApplyResult.discard, prefork.process_initializer = _discard_unless_sent, _initialize_process
    if "CELERY_WORKER_REVOKE_EXPIRES" not in os.environ:  # A task may wait for longer than Celery's three hours.
        state.revoked.expires = 0
    signals.task_prerun.connect(_save_beginning)
    signals.task_prerun.connect(_mark_followers)
    signals.worker_ready.connect(_start_relays)
    signals.worker_shutdown.connect(_stop_relays)
    Task.retry, Task.replace = _bypassing_outbox(Task.retry), _bypassing_outbox(_replace)
    Context.as_execution_options = _retry_options
    RPCBackend.store_result = _bypassing_outbox(RPCBackend.store_result)  # or a state could arrive after the result
