"""Waits for messages of several queues at once.

Model: each subscription has a thread that makes long polls, while its consumer has room and has taken all earlier
messages. Subscriptions take turns. An outage is logged and waited out: the consumer keeps what it is working on.
Invariant: every message in the inbox has a lease. It is either taken or given back.
"""

from __future__ import annotations

import logging
import threading
import time
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

from shadowq.contrib.connections import HangUp
from shadowq.contrib.leases import Leases
from shadowq.contrib.managers import NoSuchQueueError, UnavailableError
from shadowq.contrib.queues import Delivery, Queues
from shadowq.contrib.threads import in_parallel

POLL_S: Final = 10
RETRY_S: Final = 1.0
HANG_UP_S: Final = 2.0
"""How long a consumer waits for its long polls to end."""

log = logging.getLogger(__name__)


@dataclass(eq=False)
class Subscription:
    """``room``: how many more messages the consumer can take. ``create``: makes the queue if it is missing.

    ``lingers``: when it is cancelled, its last poll goes on, and gives back what it gets. A poll that is hung up just
    as it takes a message hides that for one lease. Consumers of replies would often meet this: they cancel after each.
    """

    queue: str
    room: Callable[[], int]
    create: Callable[[], object]
    deliver: Callable[[Delivery], object]
    lingers: bool = False
    cancelled: bool = False
    delivering: int = 0
    """Messages that have left ``waiting``, and that ``room`` may not count yet."""
    waiting: deque[Delivery] = field(default_factory=deque)
    error: Exception | None = None
    hang_up: HangUp = field(default_factory=HangUp)


class Inbox:
    """For one process, and one thread that calls ``deliver_one``."""

    def __init__(self, queues: Queues, leases: Leases) -> None:
        self.on_ready: Callable[[], object] = lambda: None
        """Called, by any thread, when ``deliver_one`` would not have to wait."""
        self._queues = queues
        self._leases = leases
        self._changed = threading.Condition()
        self._pollers: dict[Subscription, threading.Thread] = {}

    def subscribe(self, subscription: Subscription) -> None:
        poller = threading.Thread(target=self._poll, args=[subscription], name="shadowq-poll", daemon=True)
        with self._changed:
            self._pollers[subscription] = poller
        poller.start()

    def cancel(self, subscription: Subscription) -> None:
        with self._changed:
            poller = self._pollers.get(subscription)
            if poller is None:
                return
            subscription.cancelled = True
            self._give_back(subscription)
            self._changed.notify_all()
        if not subscription.lingers:
            subscription.hang_up()
            poller.join(HANG_UP_S)

    def close(self) -> None:
        subscriptions = list(self._pollers)
        for subscription in subscriptions:
            subscription.lingers = False
        in_parallel(self.cancel, subscriptions)

    def look_again(self) -> None:
        """To be called when a consumer has more room."""
        with self._changed:
            self._changed.notify_all()
            if self._next() is not None:
                self.on_ready()

    def deliver_one(self, timeout_s: float | None) -> bool:
        """False: nothing came in time. Raises RefusedError if a queue cannot be polled."""
        with self._changed:
            subscription = self._changed.wait_for(self._next, timeout_s)
            if subscription is None:
                return False
            self._pollers[subscription] = self._pollers.pop(subscription)  # its next turn is after the others
            error, subscription.error = subscription.error, None
            if error is not None:
                raise error
            delivery = subscription.waiting.popleft()
            subscription.delivering += 1
        try:
            subscription.deliver(delivery)
        finally:
            with self._changed:
                subscription.delivering -= 1
                self.look_again()
        return True

    def _next(self) -> Subscription | None:
        active = (one for one in self._pollers if not one.cancelled)
        return next((one for one in active if one.error or (one.waiting and one.room() > 0)), None)

    def _give_back(self, subscription: Subscription) -> None:
        while subscription.waiting:
            self._leases.give_back(subscription.waiting.popleft())

    def _poll(self, subscription: Subscription) -> None:
        failing = False
        while count := self._wait_for_room(subscription):
            try:
                deliveries = self._leases.hold(self._receive(subscription, count))
            except UnavailableError as error:
                if not failing:
                    log.warning("cannot receive from %s, and will keep trying: %s", subscription.queue, error)
                failing, deliveries = True, []
            except Exception as error:
                failing, deliveries, subscription.error = True, [], error
            else:
                if failing:
                    log.info("receiving from %s again", subscription.queue)
                failing = False
            with self._changed:
                subscription.waiting.extend(deliveries)
                self.look_again()
            if failing:
                subscription.hang_up.wanted.wait(RETRY_S)

    def _receive(self, subscription: Subscription, count: int) -> list[Delivery]:
        try:
            return self._queues.receive(subscription.queue, count, self._leases.lease_s, POLL_S, subscription.hang_up)
        except NoSuchQueueError:
            if not subscription.cancelled:
                subscription.create()
            return []

    def _wait_for_room(self, subscription: Subscription) -> int:
        """0: the subscription is cancelled.

        The polls of several queues can together bring more than there is room for. Such messages go back after one
        lease, or they would wait behind a long task while other workers are idle.
        """
        keep_until_s = time.monotonic() + self._leases.lease_s
        with self._changed:
            while True:
                cancelled, room = subscription.cancelled, subscription.room()
                if cancelled or (room <= 0 and time.monotonic() >= keep_until_s):
                    self._give_back(subscription)
                if cancelled:
                    del self._pollers[subscription]
                    return 0
                if room > subscription.delivering and not subscription.waiting:
                    return room - subscription.delivering
                self._changed.wait(self._leases.lease_s)
