"""AMQP's declarations on ShadowQ: which queues exist, for how long, and which exchanges lead to them.

Model: the sender routes. Bindings are in a shared table for each exchange. A temporary queue has an expiry time in
another table. Whoever has declared the queue keeps moving that time, and deletes the expired queues of others.
Temporary queues carry arguments and results of any task queue. So the first page of their table has the protection
of all served task queues, and each of them follows it. So does a durable queue for events or remote control,
which has a row there that never expires.
Invariant: only a queue that was created as ``exclusive`` or ``auto_delete`` is ever deleted without being asked.
"""

import contextlib
import logging
import threading
import time
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

from shadowq.contrib.kombu.tables import VALUE_CHARACTERS_MAX, Table
from shadowq.contrib.queues import REGIONS, Queues, digest
from shadowq.contrib.sqs_client import NoSuchQueueError, RefusedError, UnavailableError
from shadowq.contrib.threads import in_parallel
from shadowq.protocol.dead_letter_queues import PROTECT_LIKE
from shadowq.protocol.errors import ShadowQError

TEMPORARY_TAG: Final = "kombu:temporary"
DURABLE: Final = "durable"
RENEWAL_S: Final = 120.0
EXPIRY_S_MIN: Final = 600.0
"""It allows for some failed renewals, and for clients whose clocks differ by minutes."""
PROTECTION_CHECK_S: Final = 60.0
"""A worker checks so often that the shared queues follow its task queue, since one may have been created anew."""

log = logging.getLogger(__name__)


@dataclass(frozen=True)
class Declaration:
    """``expires_s``: how long a temporary queue outlives its last user. ``message_ttl_s``: 0 for no limit."""

    temporary: bool = False
    exclusive: bool = False
    expires_s: float = 0
    message_ttl_s: float = 0


class Binding(NamedTuple):
    """``kind``: the exchange's type. A sender need not have declared the exchange, so it may not know that."""

    exchange: str
    kind: str
    routing_key: str
    queue: str

    @property
    def row_key(self) -> str:
        return f"{self.kind} {self.queue} {digest(self.routing_key)}"

    def matches(self, routing_key: str) -> bool:
        if self.kind == "topic":
            return topic_matches(self.routing_key, routing_key)
        return self.kind == "fanout" or self.routing_key == routing_key


def is_celerys(exchange: str) -> bool:
    """Return whether the exchange carries Celery's events or remote control."""
    return exchange == "celeryev" or exchange.endswith(".pidbox")


def topic_matches(pattern: str, routing_key: str) -> bool:
    """As in AMQP, ``*`` stands for one word and ``#`` for any number of words."""
    words = routing_key.split(".") if routing_key else []
    matched = {0}  # the numbers of words that the pattern so far can stand for
    for part in pattern.split(".") if pattern else []:
        if part == "#" and matched:
            matched = set(range(min(matched), len(words) + 1))
        else:
            matched = {count + 1 for count in matched if count < len(words) and part in ("*", words[count])}
    return len(words) in matched


class Topology:
    """What one connection has declared. Queues have ShadowQ's names here."""

    def __init__(self, queues: Queues) -> None:
        self.declared: dict[str, Declaration] = {}
        self._queues = queues
        self._bound: set[Binding] = set()
        self._postponed: set[str] = set()
        self._applied_regions: dict[str, str] = {}
        self._protected_until: dict[str, float] = {}
        self._expiries = Table(queues, "temporary")
        self._closed = threading.Event()
        self._renewing = False
        self._renewal_failed = False

    def declare(self, queue: str, declaration: Declaration, *, later: bool = False) -> int:
        """Returns the number of messages that wait. With ``later``, a lasting queue is made by its next use."""
        if later and not declaration.temporary:
            self.declared[queue] = declaration
            self._postponed.add(queue)
            return 0
        self._catch_up(queue)
        if queue not in self.declared:
            if declaration.exclusive:  # or a worker would obey commands that were sent while it was dead
                self._delete_if_temporary(queue)
            if declaration.temporary:
                self._extend(queue, declaration)
                if not self._renewing:
                    self._renewing = True
                    threading.Thread(target=self._keep_renewing, name="shadowq-renew", daemon=True).start()
        self.declared[queue] = declaration
        try:
            return self._queues.count(queue)
        except NoSuchQueueError:
            self.create(queue)
            return 0

    def _catch_up(self, queue: str) -> None:
        """Make a postponed queue and its bindings, since kombu does not declare a queue twice."""
        if queue in self._postponed:
            if not self._exists(queue):
                self._queues.create(queue, self.declared[queue].message_ttl_s)
            for binding in self._bindings_of(queue):
                self._store(binding)
            self._postponed.discard(queue)

    def reaches(self, binding: Binding) -> bool:
        """Return whether ``send`` would store a message. As there, the binding of a consumer that is gone ends."""
        if not (is_there := binding.queue in self.declared or self._exists(binding.queue)):
            self.unbind(binding)
        return is_there

    def _exists(self, queue: str) -> bool:
        with contextlib.suppress(NoSuchQueueError):
            return self._queues.count(queue) >= 0
        return False

    def create(self, queue: str) -> None:
        """Creates the queue as it was declared, with its bindings."""
        declaration, queues, page = self.declared.get(queue, Declaration()), self._queues, self._expiries.first_page
        if declaration.temporary:
            self._expiries.create()
            queues.create(queue, declaration.message_ttl_s, {TEMPORARY_TAG: "true"}, like=page)
            self._follow_regions(queue)  # A worker may just have started.
        else:
            queues.create(queue, declaration.message_ttl_s)
        for binding in self._bindings_of(queue):
            self._store(binding)

    def _follow_regions(self, queue: str) -> None:
        self._expiries.create()
        page = self._queues.attributes(self._expiries.first_page, "All")
        self._queues.narrow(queue, page.get(REGIONS, ""))
        if PROTECT_LIKE in page:
            self._queues.protect(queue, self._expiries.first_page)

    def prepare(self, queue: str) -> None:
        """Called by a worker that takes tasks from the queue."""
        if not (declaration := self.declared.get(queue, Declaration())).temporary:
            self._queues.prepare(queue, declaration.message_ttl_s)
            self._applied_regions.pop(queue, None)

    def confine(self, queue: str) -> str:
        """Keeps temporary queues within the regions of a served task queue. Returns those if they are new.

        If they cannot follow, a starting worker gets RefusedError. A running one gets UnavailableError, and waits.
        """
        if self.declared.get(queue, Declaration()).temporary:  # It only follows the regions of other task queues.
            return ""
        regions = self._queues.recent_regions(queue)
        if is_new := regions and regions != self._applied_regions.get(queue):
            try:
                self._narrow_temporary(regions)
            except RefusedError as error:
                if queue in self._applied_regions:
                    raise UnavailableError(str(error)) from error
                raise
        self._applied_regions[queue] = regions
        return regions if is_new else ""

    def _narrow_temporary(self, regions: str) -> None:
        self._expiries.create()
        self._queues.narrow(self._expiries.first_page, regions)
        in_parallel(lambda one: self._queues.narrow(one, regions), self._following())

    def protect(self, queue: str) -> bool:
        """Lets temporary queues follow a served task queue. Returns False if that needs no check now."""
        is_temporary = self.declared.get(queue, Declaration()).temporary
        if is_temporary or time.monotonic() < self._protected_until.get(queue, 0):
            return False
        with contextlib.suppress(RefusedError):  # A key that may not use the table has no temporary queues.
            self._expiries.create()
            if self._queues.protect(page := self._expiries.first_page, queue):
                in_parallel(lambda one: self._queues.protect(one, page), self._following())
        self._protected_until[queue] = time.monotonic() + PROTECTION_CHECK_S
        return True

    def _following(self) -> list[str]:
        rows = dict(self._expiries.rows()).items()
        return [one for one, expiry in rows if expiry == DURABLE or self._is_temporary(one)]

    def delete(self, queue: str) -> None:
        for binding in self._bindings_of(queue):
            self.unbind(binding)
        self._queues.delete(queue)
        self._postponed.discard(queue)
        self.declared.pop(queue, None)
        self._expiries.remove(queue)

    def bind(self, binding: Binding, *, later: bool = False) -> None:
        if len(binding.routing_key) > VALUE_CHARACTERS_MAX:
            raise RefusedError(f"a routing key has at most {VALUE_CHARACTERS_MAX} characters")
        if is_celerys(binding.exchange) and not self.declared.get(binding.queue, Declaration()).temporary:
            self._expiries.put(binding.queue, DURABLE)
            self._follow_regions(binding.queue)
        if binding not in self._bound and binding != self._implied(binding.exchange, binding.routing_key):
            if not (later and binding.queue in self._postponed):
                self._store(binding)
            self._bound.add(binding)

    def unbind(self, binding: Binding) -> None:
        self._bound.discard(binding)
        self._table(binding.exchange).remove(binding.row_key)

    def bindings(self, exchange: str) -> set[Binding]:
        """Our own count even if the manager has not seen them yet."""
        found = {binding for binding in list(self._bound) if binding.exchange == exchange}
        for key, routing_key in self._table(exchange).rows():
            with contextlib.suppress(ValueError):  # an operator's own tag
                kind, queue, _ = key.split(" ")
                found.add(Binding(exchange, kind, routing_key, queue))
        return found

    def route(self, exchange: str, routing_key: str, bindings: Iterable[Binding]) -> list[Binding]:
        """One binding for each queue that gets the message."""
        found = [self._implied(exchange, routing_key), *bindings]
        return list({binding.queue: binding for binding in found if binding and binding.matches(routing_key)}.values())

    def send(self, binding: Binding, *message: Any, create: bool = False) -> bool:
        """Passes ``message`` to ``Queues.send``. Returns False if the queue is missing.

        ``create``: makes it even if this connection has not declared it.
        """
        self._catch_up(binding.queue)
        try:
            self._queues.send(binding.queue, *message)
        except NoSuchQueueError:
            if not create and binding.queue not in self.declared:
                if binding.exchange:  # its consumer is gone
                    self.unbind(binding)
                return False
            self.create(binding.queue)
            self._queues.send(binding.queue, *message)
        return True

    def renew(self) -> None:
        """Keeps our temporary queues, and deletes those that nobody has kept."""
        after_outage, self._renewal_failed = self._renewal_failed, True
        for queue, declaration in list(self.declared.items()):
            if declaration.temporary:
                self._extend(queue, declaration)
                for binding in self._bindings_of(queue):  # a sender removes it if it finds the queue missing
                    self._store(binding)
        self._renewal_failed = False
        if after_outage:  # the others could not renew either
            return
        expiries = sorted((int(text), queue) for queue, text in self._expiries.rows() if text.isdecimal())
        for queue, latest_unix_s in {queue: unix_s for unix_s, queue in expiries}.items():
            if latest_unix_s < time.time():
                self._delete_if_temporary(queue)
                self._expiries.remove(queue)

    def close(self) -> None:
        self._closed.set()
        with contextlib.suppress(ShadowQError):  # then they expire
            for queue, declaration in list(self.declared.items()):
                if declaration.exclusive and self._is_temporary(queue):
                    self.delete(queue)

    def _implied(self, exchange: str, routing_key: str) -> Binding | None:
        """Two kinds of bindings follow from names, and are not stored.

        Celery gives each queue an exchange and a routing key of the same name: each would need a table. And the queue
        for the replies to a command is so new that the worker's manager might not see its binding yet.
        """
        if exchange == routing_key:
            return Binding(exchange, "direct", routing_key, self._queues.name_for(exchange))
        if exchange.startswith("reply.") and exchange.endswith(".pidbox"):
            return Binding(exchange, "direct", routing_key, self._queues.name_for(f"{routing_key}.{exchange}"))
        return None

    def _is_temporary(self, queue: str) -> bool:
        """Whether it was created so. A later declaration must not turn a queue full of tasks into a temporary one."""
        try:
            return TEMPORARY_TAG in self._queues.managers.call("ListQueueTags", QueueUrl=queue).get("Tags", {})
        except NoSuchQueueError:
            return False

    def _delete_if_temporary(self, queue: str) -> None:
        if self._is_temporary(queue):
            self._queues.delete(queue)

    def _table(self, exchange: str) -> Table:
        return Table(self._queues, f"exchange.{exchange}")

    def _store(self, binding: Binding) -> None:
        self._table(binding.exchange).put(binding.row_key, binding.routing_key)

    def _bindings_of(self, queue: str) -> list[Binding]:
        return [binding for binding in list(self._bound) if binding.queue == queue]

    def _extend(self, queue: str, declaration: Declaration) -> None:
        self._expiries.put(queue, str(round(time.time() + max(declaration.expires_s, EXPIRY_S_MIN))))

    def _keep_renewing(self) -> None:
        while not self._closed.wait(RENEWAL_S):
            try:
                self.renew()
            except ShadowQError as error:
                log.warning("cannot renew temporary queues, and will try again: %s", error)
