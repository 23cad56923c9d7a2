"""Runs Django's tasks, each in a thread.

Model: an attempt is recorded before it begins, so a delivery that is lost on its way is no attempt. The record is
refused if another worker has finished the task meanwhile.
Invariants: a task that kills its workers ends after MAX_ATTEMPTS. No task is abandoned without a recorded attempt.
A message is deleted only together with its result: a failed task is a dead letter. A recent task that this worker does
not know is left for another one.
A task that may have crashed earlier workers runs alone.
"""

import contextlib
import inspect
import logging
import threading
import time
from annotationlib import Format
from collections.abc import Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any, Final

from django.db import close_old_connections
from django.utils.crypto import get_random_string
from msgspec.structs import replace

from shadowq.client.poison_tasks import is_suspect
from shadowq.client.tracing import consumer_span
from shadowq.contrib.django.backend import ReturnValueLost, ShadowQBackend, TaskAbandoned, is_second_cluster
from shadowq.contrib.django.framework import base, normalize_json, signals
from shadowq.contrib.django.records import Call, Outcome, decode
from shadowq.contrib.lease_renewal import LeaseRenewer
from shadowq.contrib.multi_queue_poll import Inbox, Subscription
from shadowq.contrib.queues import PROGRESS, Delivery, Failure
from shadowq.contrib.relay_sender import sender
from shadowq.contrib.sqs_client import ThrottledError, UnavailableError
from shadowq.outbox import rows
from shadowq.outbox.relay import relaying
from shadowq.v1 import DEPLOY_S_MAX

UNKNOWN_TASK_PAUSE_S: Final = 60
"""During a deployment, a newer worker may know the task."""
STOP_CHECK_S: Final = 0.2

log = logging.getLogger(__name__)


class Worker:
    def __init__(self, backend: ShadowQBackend, queue_names: Iterable[str], threads: int) -> None:
        self.id: str = get_random_string(32)
        self.stopping = False
        """A signal handler may set it."""
        self._backend = backend
        self._cluster = backend.cluster
        self._queues = [self._cluster.name_for(name) for name in queue_names]
        self._threads = threads
        self._leases = LeaseRenewer(self._cluster.managers, backend.lease_s)
        self._inbox = Inbox(self._cluster, self._leases)
        self._running: set[Delivery] = set()
        self._pool = ThreadPoolExecutor(threads, "shadowq-task")
        self._entrance = threading.Lock()
        self._places = threading.Semaphore(threads)

    def run(self) -> None:
        """Returns once ``stopping`` is set and the running tasks have ended. Raises RefusedError."""
        for queue in self._queues:
            create, prepare = partial(self._cluster.create, queue), partial(self._cluster.prepare, queue)
            self._inbox.subscribe(Subscription(queue, self._room, create, self._start, prepare=prepare))
        databases = [] if is_second_cluster(self._cluster.managers.address) else rows.configured()
        try:
            with relaying(databases, sender(self._cluster.managers)):
                while not self.stopping:
                    self._inbox.deliver_one(STOP_CHECK_S)
        finally:
            self._inbox.close()
            self._pool.shutdown()
            self._leases.close()

    def _room(self) -> int:
        return 0 if self.stopping else self._threads - len(self._running)

    def _start(self, delivery: Delivery) -> None:
        self._running.add(delivery)
        self._pool.submit(self._work, delivery)

    def _work(self, delivery: Delivery) -> None:
        try:
            close_old_connections()
            self._attempt(delivery)
            close_old_connections()
        except BaseException as error:
            pause_s = 0 if isinstance(error, UnavailableError) else UNKNOWN_TASK_PAUSE_S
            log.error("message %s goes back to %s for %d s: %s", delivery.message_id, delivery.queue, pause_s, error)
            self._leases.give_back(delivery, pause_s)
        finally:
            self._running.discard(delivery)
            self._inbox.look_again()

    def _attempt(self, delivery: Delivery) -> None:
        call = None
        try:
            call = decode(delivery.body, Call)
            saved = decode(delivery.attributes.get(PROGRESS, delivery.body), Call)
            if saved.parked:
                self._leases.fail(delivery, Failure(*saved.parked[1:]))
                return
            task = self._backend.task_of(call)
        except Exception as error:  # an import may raise anything
            if call and _is_recent(call):
                raise
            log.error("message %s of %s cannot run: %s", delivery.message_id, delivery.queue, error)
            self._leases.fail(delivery, Failure.of(error))
            return
        _leave_to_newer(task, call)
        call = replace(call, attempts=saved.attempts)
        lost, attempts_max = len(call.attempts), self._backend.attempts_max
        alone = lost < attempts_max and is_suspect(lost + 1, lost, attempts_max)
        if alone:
            log.warning("task %s may have crashed a worker: it will run alone", call.id)
        with self._taking(self._threads if alone else 1):
            self._begin(delivery, task, call)

    @contextlib.contextmanager
    def _taking(self, places: int) -> Iterator[None]:
        with self._entrance:
            for _ in range(places):
                self._places.acquire()
        try:
            yield
        finally:
            self._places.release(places)

    def _begin(self, delivery: Delivery, task: Any, call: Call) -> None:
        exhausted = len(call.attempts) >= self._backend.attempts_max
        if not exhausted:
            call = self._record_attempt(delivery, call)
        try:
            if exhausted:
                raise TaskAbandoned(f"Its worker was lost in each of {len(call.attempts)} attempts.")
            with consumer_span(call.path, call.trace):
                value = self._call(task, call)
            outcome, result = _success(value)
        except BaseException as error:  # Django logs the exception that is being handled
            now_s, failure = time.time(), Failure.of(error)
            self._leases.fail(delivery, failure, replace(call, parked=(now_s, *failure)).progress())
            self._leases.flush()
            self._announce(task, call, Outcome.failure(now_s, failure))
        else:
            self._leases.finish(delivery, result)
            self._leases.flush()  # before the next task, which may kill the process
            self._announce(task, call, outcome)

    def _record_attempt(self, delivery: Delivery, earlier: Call) -> Call:
        """Waits throttling out: a task that went back could become a dead letter without ever having run."""
        while True:
            call = replace(earlier, attempts=[*earlier.attempts, (self.id, time.time())])
            try:
                self._cluster.save_progress(delivery.queue, delivery.handle, call.progress(), self._leases.lease_s)
            except UnavailableError as error:
                if self.stopping or not isinstance(error, ThrottledError):
                    self._leases.give_back(delivery, 0, earlier.progress())  # the record may have been stored
                    raise
            else:
                return call

    def _call(self, task: Any, call: Call) -> object:
        result = self._backend.result_of(task, call, running=True)
        signals.task_started.send_robust(type(self._backend), task_result=result)
        context = [base.TaskContext(task_result=result)] if task.takes_context else []
        return task.call(*context, *result.args, **result.kwargs)

    def _announce(self, task: Any, call: Call, outcome: Outcome) -> None:
        signals.task_finished.send_robust(type(self._backend), task_result=self._backend.result_of(task, call, outcome))


def _success(value: object) -> tuple[Outcome, str]:
    """Returns the outcome, and the text that stores it. Raises ReturnValueLost."""
    try:
        outcome = Outcome(time.time(), normalize_json(value))
        return outcome, outcome.result()
    except Exception as error:
        raise ReturnValueLost(f"The task has run, but its return value cannot be stored: {error}") from None


def _is_recent(call: Call) -> bool:
    """Whether a deployment may still be under way, whose newer workers understand the call."""
    return time.time() < max(call.enqueued, call.run_after or 0) + DEPLOY_S_MAX


def _leave_to_newer(task: Any, call: Call) -> None:
    """Raises TypeError for a recent call with an argument that the task lacks. An older one runs, and fails."""
    if _is_recent(call):
        context = [None] if task.takes_context else []
        # Annotations may name what only a type checker imports.
        signature = inspect.signature(task.func, follow_wrapped=False, annotation_format=Format.STRING)
        signature.bind_partial(*context, *call.args, **call.kwargs)
