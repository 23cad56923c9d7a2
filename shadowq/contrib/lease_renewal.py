"""Keeps received messages from other consumers for as long as this process lives.

Model: a message is received with a short visibility timeout, its lease. A thread renews the leases, and deletes or
gives back what the application is done with, in batches. Leases belong to no connection: any manager renews them.
Each queue has its own thread, so a queue that has lost its quorum does not hold up the others.
Invariant: a message that this process holds, or is about to delete, is not handed to the application a second time.
"""

from __future__ import annotations

import logging
import threading
import time
from collections import defaultdict
from collections.abc import Iterable
from typing import Final, NamedTuple

from shadowq.contrib.queues import BATCH_MAX, Delivery
from shadowq.contrib.sqs_client import NoSuchQueueError, RefusedError, SqsClient, UnavailableError
from shadowq.contrib.threads import Pool

LEASE_S: Final = 10
LEASE_S_RANGE: Final = range(2, 3601)
HEARTBEATS_PER_LEASE: Final = 4
"""One interval is also the timeout of an attempt. So a lease outlasts two silent managers."""
RETRY_S: Final = 0.2
ROUND_S_MIN: Final = 0.02
"""So a busy consumer's acknowledgements fill their batches. An idle one's leave at once, as do all on ``flush``."""
CALLS_MAX: Final = 32
"""At once, for one queue. More than an inbox has receives, so that acknowledgements do not fall behind."""

log = logging.getLogger("shadowq.contrib.leases")  # as released: log settings may name it


class _Step(NamedTuple):
    """What to do with a message. ``visibility_s``: None deletes it. ``result``: for its status."""

    delivery: Delivery
    visibility_s: int | None
    result: str = ""


def checked_lease_s(value: object, setting: str) -> int:
    if not isinstance(value, int) or value not in LEASE_S_RANGE:
        raise ValueError(f"{setting} must be a whole number from {LEASE_S_RANGE[0]} to {LEASE_S_RANGE[-1]}")
    return value


class LeaseRenewer:
    """For one process. Threads may share it. Only ``flush`` and ``close`` wait for the network."""

    def __init__(self, managers: SqsClient, lease_s: int) -> None:
        self.lease_s = lease_s
        self._interval_s = lease_s / HEARTBEATS_PER_LEASE
        self._managers = managers
        self._changed = threading.Condition()
        self._held: dict[tuple[str, str], Delivery] = {}
        self._lost: set[Delivery] = set()
        self._ending: dict[Delivery, _Step] = {}
        self._queues_with_thread: set[str] = set()
        self._queues_with_news: set[str] = set()
        self._queues_in_a_hurry: set[str] = set()

    def hold(self, deliveries: Iterable[Delivery]) -> list[Delivery]:
        """Returns those that are new. The others have come back because their leases ran out in an outage."""
        new = []
        with self._changed:
            for delivery in deliveries:
                known = self._held.setdefault(_key(delivery), delivery)
                known.handle = delivery.handle
                self._lost.discard(known)
                if known is delivery:
                    new.append(delivery)
                if known.queue not in self._queues_with_thread:
                    threading.Thread(target=self._run, args=[known.queue], name="shadowq-leases", daemon=True).start()
                    self._queues_with_thread.add(known.queue)
        return new

    def finish(self, delivery: Delivery, result: str = "") -> None:
        self._end(_Step(delivery, None, result))

    def give_back(self, delivery: Delivery, after_s: int = 0) -> None:
        self._end(_Step(delivery, after_s))

    def flush(self) -> bool:
        """Waits, for one lease at most, until the cluster knows what was finished or given back so far."""
        with self._changed:
            waiting = list(self._ending)
            self._queues_in_a_hurry |= self._queues_with_news
            self._changed.notify_all()
            return self._changed.wait_for(lambda: self._ending.keys().isdisjoint(waiting), self.lease_s)

    def close(self) -> None:
        """Gives back what is still held."""
        with self._changed:
            for delivery in list(self._held.values()):
                self.give_back(delivery)
            if not self.flush():
                log.warning("ShadowQ is unreachable: %d messages will be delivered again", len(self._ending))

    def _end(self, step: _Step) -> None:
        with self._changed:
            if self._held.get(_key(step.delivery)) is step.delivery and step.delivery not in self._ending:
                self._ending[step.delivery] = step
                if step.visibility_s is not None:  # it may come back before the answer does
                    del self._held[_key(step.delivery)]
                if step.delivery.queue not in self._queues_with_news:
                    self._queues_with_news.add(step.delivery.queue)
                    self._changed.notify_all()

    def _run(self, queue: str) -> None:
        with Pool(CALLS_MAX) as pool:
            self._make_rounds(queue, pool)

    def _make_rounds(self, queue: str, pool: Pool) -> None:
        """Ends when nothing is held at a heartbeat. One round at a time, so no renewal overtakes a giving back."""
        heartbeat_s, began_s, failing = time.monotonic() + self._interval_s, 0.0, False
        while True:
            with self._changed:
                if not failing:
                    self._changed.wait_for(lambda: queue in self._queues_with_news, heartbeat_s - time.monotonic())
                pause_s = began_s + ROUND_S_MIN - time.monotonic() if began_s else 0
                self._changed.wait_for(lambda: queue in self._queues_in_a_hurry, pause_s)
                self._queues_with_news.discard(queue)
                self._queues_in_a_hurry.discard(queue)
                ending = {one: step for one, step in self._ending.items() if one.queue == queue}
                held = [one for one in self._held.values() if one.queue == queue]
                if not held and not ending:
                    self._queues_with_thread.remove(queue)
                    return
                began_s = time.monotonic()
                due = held if began_s >= heartbeat_s else ()
                steps = {one: _Step(one, self.lease_s) for one in due if one not in self._lost} | ending
            try:
                pool.run(self._carry_out, _batches(steps.values()))
            except UnavailableError as error:
                if not failing:
                    log.warning("cannot renew or acknowledge messages, and will keep trying: %s", error)
                failing = True
                time.sleep(RETRY_S)
            else:
                failing = False
                if began_s >= heartbeat_s:
                    heartbeat_s = began_s + self._interval_s

    def _carry_out(self, batch: list[_Step]) -> None:
        handles = [step.delivery.handle for step in batch]
        refusals = self._call(batch, handles)
        with self._changed:
            for place, step in enumerate(batch):
                delivery = step.delivery
                refusal = refusals.get(place) if delivery.handle == handles[place] else None
                if refusal:
                    log.warning("message %s of %s may run twice: %s", delivery.message_id, delivery.queue, refusal)
                    self._lost.add(delivery)
                if self._ending.get(delivery) is step:
                    del self._ending[delivery]
                    self._lost.discard(delivery)
                    if step.visibility_s is None:
                        del self._held[_key(delivery)]
            self._changed.notify_all()

    def _call(self, batch: list[_Step], handles: list[str]) -> dict[int, str]:
        """Returns why steps were refused, by their places in the batch."""
        entries: list[dict[str, object]] = []
        for step, handle in zip(batch, handles, strict=True):
            entries.append({"Id": str(len(entries)), "ReceiptHandle": handle + (step.result and f"#{step.result}")})
            if step.visibility_s is not None:
                entries[-1]["VisibilityTimeout"] = step.visibility_s
        action = "DeleteMessageBatch" if batch[0].visibility_s is None else "ChangeMessageVisibilityBatch"
        queue = batch[0].delivery.queue
        try:
            answer = self._managers.call(action, timeout_s=self._interval_s, QueueUrl=queue, Entries=entries)
        except NoSuchQueueError:
            return {}
        except RefusedError as error:
            # This is about the key or the clock. The leases are not lost, and the next renewal may succeed.
            log.warning("%d messages of %s may run twice: %s", len(batch), queue, error)
            return {}
        refusals = {}
        for failure in answer.get("Failed", ()):
            reason = refusals[int(failure["Id"])] = failure.get("Message") or failure["Code"]
            if not failure["SenderFault"]:
                raise UnavailableError(reason)
        return refusals


def _key(delivery: Delivery) -> tuple[str, str]:
    """Copies of a message in other queues have the same id."""
    return delivery.queue, delivery.message_id


def _batches(steps: Iterable[_Step]) -> list[list[_Step]]:
    alike = defaultdict(list)
    for step in steps:
        alike[step.visibility_s is None].append(step)
    return [some[start : start + BATCH_MAX] for some in alike.values() for start in range(0, len(some), BATCH_MAX)]
