"""A route from one queue into the first healthy of its targets. docs/design/tasks.md has the argument.

Model: a route is some consumers of its source, the *pollers*, each with a thread. A poller receives, sends and deletes.
Bridges share nothing but their queues, so a poller of another process is like one of this.
A message's key is a hash of its source and its id there. A standard queue of ShadowQ gets every send as a retry of the
call with that key, even the first delivery, because SQS may hand out two copies with a receive count of 1.
Invariants: a message is deleted only after a target has stored it. No send begins after its visibility timeout,
or before the earlier messages of its FIFO group are stored.
"""

import logging
import math
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from threading import Event, Lock
from typing import Final, NamedTuple

from msgspec.structs import replace

from shadowq.client.backoff import Backoff, pauses
from shadowq.protocol.errors import ConfigError
from shadowq.protocol.moves import NO_CONSENT, Consent, Move
from shadowq.protocol.tasks import FAILURE_ATTRIBUTE
from shadowq.protocol.transfers import Message, Outcome
from shadowq_tools.bridge import metrics
from shadowq_tools.bridge.sqs import task_rules
from shadowq_tools.bridge.sqs.ends import End, EndError, ThrottledError, is_fifo
from shadowq_tools.bridge.sqs.held_messages import PARKED_BYTES_MAX, BatchLease, HeldMessages
from shadowq_tools.bridge.sqs.memory_budget import RECEIVE_BYTES_MAX, Budget
from shadowq_tools.bridge.sqs.target_failover import RETRY_GAP_S_MAX, Target, choose

TICK_S: Final = 0.2
PROBE_INTERVAL_S: Final = 2.0
LAG_AGE_S_MAX: Final = 30.0
"""After that the lag is unknown. One failed count must not reset the timer of an alert."""
POLL_S_MAX: Final = 5
SHORT_POLL_INTERVAL_S: Final = 1.0
BACKOFF: Final = Backoff(TICK_S, 4)
FAILING_TIMEOUTS_MAX: Final = 4
"""After failures for so many visibility timeouts, a poller gives uncounted messages back: another bridge may work."""
ADDED_ATTRIBUTES: Final = (FAILURE_ATTRIBUTE, "shadowq.progress", "shadowq-progress")
"""ShadowQ adds them to a message that may be at its limits already. A refused message loses them in this order."""

assert max(BACKOFF.longest_s, PROBE_INTERVAL_S) < RETRY_GAP_S_MAX

log = logging.getLogger(__name__)


class Rules(NamedTuple):
    visibility_s: int
    depth_max: float = math.inf
    pollers: int = 8
    budget: Budget = Budget()
    parking: Budget = Budget(PARKED_BYTES_MAX)
    move: Move = Move.BRIDGE
    without: Consent = NO_CONSENT


def _added_attribute(message: Message) -> str | None:
    return next((name for name in ADDED_ATTRIBUTES for one in message.attributes if one.name == name), None)


class Route:
    def __init__(
        self, source: End, targets: Sequence[End], labels: tuple[str, str, str], rules: Rules, stop: Event
    ) -> None:
        """Set up a route from the source to the targets. ``labels`` label its metrics. Raises ConfigError."""
        for target in targets:
            if is_fifo(source.name) and not is_fifo(target.name):
                raise ConfigError(f"{source} is a FIFO queue, and {target} would lose its order: name a FIFO target")
            if is_fifo(target.name) and not is_fifo(source.name):
                raise ConfigError(f"{source} has no message groups, which {target} needs: name a standard target")
        self.direction, self.topic, self.queue = self._labels = labels
        self.messages = 0
        """How many this process has delivered, including those that the target had already."""
        self.refusal = ""
        """Why the latest message that had to stay in the source did so."""
        self._source = source
        self._targets = [Target(end) for end in targets]
        self._rules = rules
        self._stop = stop
        self._leases = HeldMessages(source, rules.visibility_s, rules.parking)
        self._running = rules.pollers + 1
        self._has_backlog = Event()
        """Without one, only the first poller polls: SQS charges for each call."""
        self._receives = self._deletes = True
        self._lock = Lock()
        for counter in (metrics.MESSAGES, metrics.FAILURES, metrics.REFUSED, metrics.THROTTLED):
            counter.labels(*labels)
        metrics.UP.labels(*labels).set_function(self._is_up)
        metrics.HELD_BACK.labels(*labels).set_function(lambda: self._is_too_deep(choose(self._targets)))

    def __str__(self) -> str:
        return f"{self._source} to {' or '.join(str(target.end) for target in self._targets)}"

    @property
    def is_obstructed(self) -> bool:
        """Whether it waits for a queue that fails or is full."""
        return self._leases.any_obstructed or not (self._receives and choose(self._targets).answers)

    def work(self) -> list[Callable[[], None]]:
        """Each needs a thread, and runs until the bridge stops."""
        probes = [partial(self._probe, target) for target in self._targets]
        pollers = [partial(self._run_poller, poller) for poller in range(self._rules.pollers)]
        return [*probes, self._renew, self._retry_parked, *pollers]

    def measure(self) -> None:
        """Until the bridge stops."""
        lag, expires_s = 0, -math.inf
        metrics.LAG.labels(*self._labels).set_function(lambda: lag if time.monotonic() < expires_s else math.nan)
        while not self._stop.is_set():
            with suppress(EndError):  # the pollers report it
                lag, expires_s = self._source.depth(), time.monotonic() + LAG_AGE_S_MAX
            self._stop.wait(PROBE_INTERVAL_S)

    def _is_up(self) -> bool:
        return self._receives and self._deletes and self._leases.can_hold_more and choose(self._targets).is_up

    def _is_too_deep(self, target: Target) -> bool:
        return target.depth >= self._rules.depth_max

    def _probe(self, target: Target) -> None:
        metrics.TARGET_UP.labels(*self._labels, str(target.end)).set_function(lambda: target.is_up)
        due_s, was_down = 0.0, False
        while not self._stop.wait(TICK_S if due_s else 0):
            if (began_s := time.monotonic()) >= due_s or (target.answers and self._is_too_deep(target)):
                try:
                    target.probed(target.end.depth(), time.monotonic())
                except ThrottledError:
                    target.probed(target.depth, time.monotonic())
                    self._stop.wait(PROBE_INTERVAL_S)
                except EndError as error:
                    target.answers = False
                    target.failed(began_s, time.monotonic())
                    self._report(str(error))
                due_s = time.monotonic() + PROBE_INTERVAL_S
            if was_down != target.is_down:
                was_down = not was_down
                log.warning("%s is %s", str(target.end), "down" if was_down else "healthy again")

    def _renew(self) -> None:
        while not self._stop.wait(self._rules.visibility_s / 10):
            try:
                self._leases.renew()
            except EndError as error:
                self._report(str(error))

    def _retry_parked(self) -> None:
        while not self._stop.wait(self._rules.visibility_s):
            for lease in self._leases.to_retry():
                if not self._stop.is_set():
                    self._deliver(lease)
        self._leave()

    def _leave(self) -> None:
        """The last thread gives all messages back. Before that, a poller's long poll would receive them again."""
        with self._lock:
            self._running -= 1
            if self._running:
                return
        self._leases.release_all()

    def _run_poller(self, poller: int) -> None:
        budget, pauses_s = self._rules.budget, pauses(BACKOFF)
        while not self._stop.is_set():
            if poller and not self._has_backlog.wait(TICK_S):
                continue
            target = choose(self._targets)
            is_open = target.answers and not self._is_too_deep(target) and self._leases.can_hold_more
            if not is_open or not budget.reserve(RECEIVE_BYTES_MAX):
                self._stop.wait(TICK_S)
                continue
            wait_s = 0 if budget.is_tight else min(POLL_S_MAX, self._rules.visibility_s // 4)
            try:
                lease = self._receive(wait_s)
            except ThrottledError as error:
                budget.release(RECEIVE_BYTES_MAX)
                self._has_backlog.clear()
                self._note_throttling(str(error))
                self._stop.wait(next(pauses_s))
                continue
            size_bytes = sum(message.size_bytes for message in lease.messages)
            budget.release(RECEIVE_BYTES_MAX - size_bytes)
            if self._receives:
                pauses_s = pauses(BACKOFF)
            if lease.messages:
                self._leases.add(lease)
                self._has_backlog.set()
                self._deliver(lease)
                budget.release(size_bytes)
            else:
                self._has_backlog.clear()
                if not self._receives:
                    self._stop.wait(next(pauses_s))
                elif not wait_s:
                    self._stop.wait(SHORT_POLL_INTERVAL_S)
        self._leave()

    def _receive(self, wait_s: int) -> BatchLease:
        lease = BatchLease([], until_s=time.monotonic() + self._rules.visibility_s)
        try:
            received = self._source.receive(self._rules.visibility_s, wait_s)
        except ThrottledError:
            raise
        except EndError as error:
            self._receives = False
            self._report(str(error))
        else:
            self._receives = True
            lease.messages, lease.received_unix_ms = received, 1000 * time.time()
        return lease

    def _deliver(self, lease: BatchLease) -> None:
        """A bridge that stops goes on with its messages until the first obstacle."""
        lease.pending = list(self._leaving(lease))
        timeout_s = math.inf if lease.is_counted else FAILING_TIMEOUTS_MAX * self._rules.visibility_s
        give_up_s = time.monotonic() + timeout_s
        for pause_s in pauses(BACKOFF):
            obstacle = None
            while lease.pending and obstacle is None:
                obstacle = self._send(lease)
            try:
                self._delete(lease)
            except ThrottledError as error:
                obstacle = Outcome("busy", str(error))
                self._note_throttling(obstacle.reason)
            lease.is_obstructed = bool(lease.pending or lease.stored)
            if obstacle is not None and obstacle.verdict == "busy":
                give_up_s = time.monotonic() + timeout_s
            if not lease.is_obstructed or self._stop.wait(pause_s):
                self._leases.park(lease)
                return
            if time.monotonic() > give_up_s:
                self._leases.release(lease)
                return

    def _leaving(self, lease: BatchLease) -> Iterator[Message]:
        blocked = set[str]()
        for message in lease.messages:
            if reason := task_rules.reason_to_stay(message, self._rules.move, self._rules.without):
                self._refuse(message, reason, blocked)
            elif message.group_id not in blocked:
                yield task_rules.for_target(self._rules.move, message, lease.received_unix_ms)

    def _refuse(self, message: Message, reason: str, blocked_groups: set[str]) -> None:
        self.refusal = reason
        metrics.REFUSED.labels(*self._labels).inc()
        log.warning("message %s stays in %s: %s", message.message_id, str(self._source), reason)
        if is_fifo(self._source.name):
            blocked_groups.add(message.group_id)

    def _send(self, lease: BatchLease) -> Outcome | None:
        """One call. Returns what the poller has to wait for, if anything."""
        is_valid = (began_s := time.monotonic()) < lease.until_s
        held = [message for message in lease.pending if is_valid and message.receipt not in lease.lost]
        if lost := len(lease.pending) - len(held):
            self._report(f"{lost} messages became visible again: if that recurs, raise --visibility-timeout")
            lease.pending = held
            return None
        target = choose(self._targets)
        batch = target.end.next_batch(lease.pending)
        try:
            outcomes = target.end.send(self._source.name, batch)
        except EndError as error:
            outcomes = [Outcome("busy" if isinstance(error, ThrottledError) else "failed", str(error))] * len(batch)
        obstacle = self._settle(lease, target, list(zip(batch, outcomes, strict=True)))
        if obstacle is not None and obstacle.verdict == "failed":
            target.failed(began_s, time.monotonic())
            self._report(obstacle.reason)
        elif obstacle is not None:
            self._note_throttling(obstacle.reason)
        return obstacle

    def _settle(self, lease: BatchLease, target: Target, sent: list[tuple[Message, Outcome]]) -> Outcome | None:
        """A refused message stays in its lease, and so does what follows it in its FIFO group."""
        stored, ended, blocked, obstacle = list[str](), set[str](), set[str](), None
        for message, outcome in sent:
            if outcome.verdict == "stored":
                stored.append(message.receipt)
                ended.add(message.receipt)
            elif outcome.verdict == "refused" and (name := _added_attribute(message)):
                log.warning("message %s is retried without %s: %s", message.message_id, name, outcome.reason)
                smaller = replace(message, attributes=[one for one in message.attributes if one.name != name])
                lease.pending = [smaller if one is message else one for one in lease.pending]
            elif outcome.verdict == "refused":
                self._refuse(message, outcome.reason, blocked)
                ended.add(message.receipt)
            elif message.group_id not in blocked:
                obstacle = obstacle or outcome
        lease.stored = lease.stored + stored
        lease.pending = [one for one in lease.pending if one.receipt not in ended and one.group_id not in blocked]
        if stored:
            metrics.MESSAGES.labels(*self._labels).inc(len(stored))
            with self._lock:
                self.messages += len(stored)
                target.stored(len(stored))
        return obstacle

    def _delete(self, lease: BatchLease) -> None:
        if lease.stored:
            try:
                self._source.delete(lease.stored)
            except ThrottledError:
                raise
            except EndError as error:
                self._report(str(error))
            else:
                deleted = set(lease.stored)
                lease.messages = [message for message in lease.messages if message.receipt not in deleted]
                lease.stored = []
            self._deletes = not lease.stored

    def _note_throttling(self, reason: str) -> None:
        metrics.THROTTLED.labels(*self._labels).inc()
        log.info("%s is backing off: %s", str(self), reason)

    def _report(self, problem: str) -> None:
        metrics.FAILURES.labels(*self._labels).inc()
        log.warning("%s: %s", str(self), problem)
