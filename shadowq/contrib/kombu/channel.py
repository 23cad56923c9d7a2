"""AMQP's methods, as kombu calls them.

Model: a publish returns when a quorum has the message on disk. Acknowledgements and Celery's events are sent in the
background. A message that is not acknowledged stays in its queue all the time: to restore it is to give back its lease.
A rejected message becomes a dead letter, unless its queue is temporary. celery_worker.py ends the tasks that it *owns*.
"""

import contextlib
import logging
import sys
import time
import uuid
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, Final

from amqp import exceptions
from amqp.protocol import queue_declare_ok_t
from kombu.transport import base, virtual
from kombu.utils import json

from shadowq.contrib.kombu import messages
from shadowq.contrib.kombu.events import Event
from shadowq.contrib.kombu.exchanges_and_queues import Binding, Declaration, is_celerys
from shadowq.contrib.kombu.session import Session
from shadowq.contrib.multi_queue_poll import Subscription
from shadowq.contrib.queues import PROGRESS, Delivery, Failure, Sends
from shadowq.contrib.read_ahead import ReadAhead
from shadowq.contrib.relay_sender import call_target
from shadowq.contrib.sqs_client import NoSuchQueueError, RefusedError, ThrottledError, UnavailableError
from shadowq.contrib.threads import in_parallel
from shadowq.outbox import rows, transactions
from shadowq.protocol.limits import BATCH_MESSAGES_MAX, RETENTION_SECONDS_MAX, RETENTION_SECONDS_MIN
from shadowq.protocol.tasks import ANY_SHARD_KEY_PREFIX

EXCHANGE_TYPES: Final = frozenset({"direct", "topic", "fanout"})
UNANSWERED: Final = "shadowq_unanswered"
"""A property that is never sent: the Sends of a publish without an answer. kombu repeats a publish with the same
dictionary of properties, so the message is stored once."""
PARKED: Final = "failed:"
"""Begins the progress of a parked message (lease_renewal.py). Its Failure follows, in JSON."""
QUEUE_ARGUMENTS: Final = ("x-expires", "x-max-priority", "x-message-ttl", "x-queue-type")
"""Every queue has priorities, and is replicated."""
PURGE_PAUSE_S: Final = 1.0

log = logging.getLogger(__name__)


def _is_in_worker_task() -> bool:
    """Celery drops a task whose retry it cannot publish, and likewise the rest of a chain."""
    task = getattr(sys.modules.get("celery"), "current_task", None)
    return bool(task and not (task.request.called_directly or task.request.is_eager))


def _is_in_transaction() -> bool:
    """A worker sends the rest of a chain after its task's last commit, so there autocommit off does not count."""
    return transactions.is_open(only_blocks="celery.apps.worker" in sys.modules)


@contextlib.contextmanager
def amqp_errors() -> Iterator[None]:
    """kombu repeats a call after the first of these, and then raises OperationalError. The others are final."""
    try:
        yield
    except UnavailableError as error:
        raise exceptions.RecoverableConnectionError(str(error)) from None
    except NoSuchQueueError as error:
        raise exceptions.NotFound(str(error)) from None
    except RefusedError as error:
        raise (exceptions.AccessRefused if error.status == 403 else exceptions.PreconditionFailed)(str(error)) from None


def _declaration(queue: str, options: dict[str, Any]) -> Declaration:
    """Raises RefusedError for an argument that would have no effect."""
    arguments = {name: value for name, value in (options.get("arguments") or {}).items() if value is not None}
    if unknown := sorted(arguments.keys() - QUEUE_ARGUMENTS):
        raise RefusedError(
            f"queue {queue}: ShadowQ has no argument {unknown[0]}. Remove it. For size limits and dead letters, use "
            "MaxMessagesPerShard, MaxBytesPerShard and RedrivePolicy in the transport option queue_attributes"
        )
    temporary = bool(options.get("exclusive") or options.get("auto_delete"))
    ttl_s = arguments.get("x-message-ttl", 0) / 1000
    if not (temporary or queue.endswith(".pidbox") or queue.startswith("celeryev.")):
        if "x-expires" in arguments:
            raise RefusedError(f"queue {queue}: x-expires needs auto_delete=True")
        if "x-message-ttl" in arguments and not RETENTION_SECONDS_MIN <= ttl_s <= RETENTION_SECONDS_MAX:
            raise RefusedError(f"queue {queue}: x-message-ttl must be from a minute to 14 days. Tasks can use expires")
    return Declaration(temporary, bool(options.get("exclusive")), arguments.get("x-expires", 0) / 1000, ttl_s)


class QoS(virtual.QoS):
    """The messages of a channel that are not acknowledged yet."""

    def __init__(self, channel: Channel, prefetch_count: int = 0) -> None:
        super().__init__(channel, prefetch_count)
        self.unacknowledged: dict[str, Delivery] = {}
        self.owned: set[str] = set()
        """To acknowledge or reject one of these only makes room."""
        self.read_ahead = ReadAhead(lambda: self.prefetch_count)

    def room(self) -> int:
        return int(self.prefetch_count - len(self.unacknowledged) if self.prefetch_count else BATCH_MESSAGES_MAX)

    def can_consume(self) -> bool:
        return self.room() > 0

    def ack(self, delivery_tag: str) -> None:
        self._end(delivery_tag, self.channel.session.leases.finish)

    def reject(self, delivery_tag: str, requeue: bool = False) -> None:
        if not requeue:
            failure = Failure.of(error) if (error := sys.exception()) else Failure("its consumer has rejected it")
            self._end(delivery_tag, partial(self.channel.fail, failure=failure))
        elif (delivery := self.unacknowledged.pop(delivery_tag, None)) is not None:
            self.owned.discard(delivery_tag)
            self.channel.session.leases.give_back(delivery)
            self.channel.session.inbox.look_again()

    def _end(self, delivery_tag: str, how: Callable[[Delivery], None]) -> None:
        if (delivery := self.unacknowledged.pop(delivery_tag, None)) is not None:
            if delivery_tag in self.owned:
                self.owned.discard(delivery_tag)
            else:
                how(delivery)
            self.channel.session.inbox.acknowledged(self.read_ahead)

    def restore_unacked(self) -> None:
        for delivery_tag in list(self.unacknowledged):
            self.reject(delivery_tag, requeue=True)

    def restore_unacked_once(self, stderr: object = None) -> None:
        """kombu calls this when the channel is closed, or the process exits."""
        self._on_collect.cancel()
        self.channel.cancel_consumers()
        self.restore_unacked()
        self.channel.session.leases.flush()
        self.channel.session.events.flush()


class Channel(virtual.Channel):
    QoS = QoS
    supports_fanout = True
    serves_celery = False
    """Whether a Celery worker takes its tasks from it."""
    confine_results: Callable[[str], None] | None = None
    """That worker's result backend learns new regions of a task queue through it."""
    protect_results: Callable[[str], None] | None = None
    """That backend learns through this which task queue's protection it has to follow."""
    _joins = False
    """This tells whether kombu is publishing a task in a transaction, which must not wait for declarations."""

    def __init__(self, connection: Any, **options: Any) -> None:
        super().__init__(connection, **options)
        self._transport = connection  # kombu forgets ``connection`` when the channel is closed
        self._qos = QoS(self)
        self._subscriptions: dict[str, Subscription] = {}

    @property
    def session(self) -> Session:
        session: Session = self._transport.session
        return session

    # --- declarations ------------------------------------------------------------------------------------------------

    def prepare_queue_arguments(self, arguments: dict[str, Any], **options: Any) -> Any:
        return base.to_rabbitmq_queue_arguments(arguments, **options)

    @amqp_errors()
    def queue_declare(self, queue: str = "", passive: bool = False, **options: Any) -> Any:
        queue, session = queue or f"amq.gen-{uuid.uuid4()}", self.session
        session.leases.flush()
        if passive:
            return queue_declare_ok_t(queue, session.queues.count(self._name(queue)), 0)
        count = session.topology.declare(self._name(queue), _declaration(queue, options), later=self._joins)
        return queue_declare_ok_t(queue, count, 0)

    @amqp_errors()
    def queue_delete(self, queue: str, if_unused: bool = False, if_empty: bool = False, **_: Any) -> None:
        name = self._name(queue)
        with contextlib.suppress(NoSuchQueueError):
            if if_empty and self.session.queues.count(name, delayed_too=True):
                return
        for consumer_tag in [tag for tag, subscription in self._subscriptions.items() if subscription.queue == name]:
            if if_unused:
                return
            self.basic_cancel(consumer_tag)
        self.session.topology.delete(name)

    @amqp_errors()
    def queue_purge(self, queue: str, **_: Any) -> int:
        name, queues, leases = self._name(queue), self.session.queues, self.session.leases
        leases.flush()
        count = queues.count(name, delayed_too=True)
        if not count or queues.purge(name):
            return count
        # SQS allows one purge in a minute. Only tasks that cannot be received have to wait for the next.
        taken = sum(1 for _ in zip(range(count), iter(lambda: self.basic_get(queue, True), None), strict=False))
        leases.flush()
        while taken < count and (left := queues.count(name, delayed_too=True)):
            if queues.purge(name):
                return taken + left
            time.sleep(PURGE_PAUSE_S)
        return taken

    @amqp_errors()
    def queue_bind(self, queue: str, exchange: str = "", routing_key: str = "", *_: Any, **__: Any) -> None:
        if exchange:
            self.session.topology.bind(self._binding(queue, exchange, routing_key), later=self._joins)

    @amqp_errors()
    def queue_unbind(self, queue: str, exchange: str = "", routing_key: str = "", *_: Any, **__: Any) -> None:
        self.session.topology.unbind(self._binding(queue, exchange, routing_key))

    @amqp_errors()
    def exchange_delete(self, exchange: str, if_unused: bool = False, nowait: bool = False) -> None:
        for binding in self.session.topology.bindings(exchange):
            if if_unused:
                return
            self.session.topology.unbind(binding)
        self.state.exchanges.pop(exchange, None)

    def _name(self, queue: str) -> str:
        return self.session.queues.name_for(queue)

    def _binding(self, queue: str, exchange: str, routing_key: str | None) -> Binding:
        kind = self.state.exchanges.get(exchange, {}).get("type", "direct")
        if kind not in EXCHANGE_TYPES:
            raise RefusedError(f"exchange {exchange} has the type {kind}: ShadowQ has direct, topic and fanout")
        return Binding(exchange, kind, routing_key or "", self._name(queue))

    # --- publishing --------------------------------------------------------------------------------------------------

    def prepare_message(self, *arguments: Any, **options: Any) -> Any:
        """A producer calls this, then declares the message's queue, and then publishes."""
        message = super().prepare_message(*arguments, **options)
        self._joins = "task" in message["headers"] and _is_in_transaction()
        return message

    @amqp_errors()
    def basic_publish(self, message: messages.Envelope, exchange: str, routing_key: str, **_: Any) -> None:
        self._joins = False
        if event := Event.of(message, exchange, routing_key or ""):
            self.session.events.publish(event)
            return
        self._inplace_augment_message(message, exchange, routing_key)
        made = message["properties"].pop(UNANSWERED, {})
        stored = None
        while stored is None:
            try:
                stored = self._publish(message, exchange, routing_key, made)
            except UnavailableError as error:
                if not (isinstance(error, ThrottledError) and _is_in_worker_task()):
                    message["properties"][UNANSWERED] = made
                    raise
                log.warning("a task waits to publish: %s", error)
        if not stored and "task" in message["headers"]:
            raise NoSuchQueueError(
                f"no queue is bound to exchange {exchange!r} with key {routing_key!r}, so the task was not sent. "
                "Correct its route, or declare its queue first"
            )

    def _publish(self, message: messages.Envelope, exchange: str, routing_key: str, made: Sends) -> bool:
        """Returns whether any queue has the message."""
        topology = self.session.topology
        attributes = messages.attributes_of(message, zero_first=self.session.options.priority_zero_first)
        attributes["shadowq.unique-key"] = ANY_SHARD_KEY_PREFIX + uuid.uuid4().hex
        content = json.dumps(message), attributes, messages.due_unix_s(message), made
        task_id = message["headers"].get("id") or message["properties"].get("correlation_id")
        alias = rows.id_for(str(task_id))  # By this, the result backend finds the transaction.
        rows.recent.pop(alias, None)
        persistent = message["properties"].get("delivery_mode") != messages.TRANSIENT
        joins = not is_celerys(exchange or "") and _is_in_transaction()
        if joins and (transaction := transactions.current()) is not None:
            queues = self._routed(exchange, routing_key) if exchange else [self._binding(routing_key, "", "")]
            if exchange or not (persistent or "task" in message["headers"]):
                queues = list(filter(topology.reaches, queues))
            retentions_s = {one.queue: topology.declared.get(one.queue, Declaration()).message_ttl_s for one in queues}
            row = self.session.queues.row
            new_rows = [row(queue, *content[:3], retention_s=one) for queue, one in retentions_s.items()]
            rows.insert(transaction, new_rows, call_target(self.session.queues.managers), alias)
            return bool(queues)
        if not exchange:
            return topology.send(self._binding(routing_key, "", ""), *content, create=persistent)
        bindings = self._routed(exchange, routing_key)
        stored: list[bool] = []
        in_parallel(lambda binding: stored.append(topology.send(binding, *content)), bindings)
        return any(stored)

    def _routed(self, exchange: str, routing_key: str | None) -> list[Binding]:
        """There is no cache: a queue that was just bound would miss its task, or a new worker a revoke."""
        topology = self.session.topology
        return topology.route(exchange, routing_key or "", topology.bindings(exchange))

    # --- consuming ---------------------------------------------------------------------------------------------------

    def basic_consume(
        self, queue: str, no_ack: bool, callback: Callable[[Any], object], consumer_tag: str, **_: Any
    ) -> str:
        name, session = self._name(queue), self.session
        self.basic_cancel(consumer_tag)
        subscription = self._subscriptions[consumer_tag] = Subscription(
            name,
            room=(lambda: BATCH_MESSAGES_MAX) if no_ack else self._qos.room,
            create=lambda: session.topology.create(name),
            deliver=lambda delivery: self._parks_again(delivery) or callback(self._hand_out(delivery, no_ack)),
            lingers=bool(no_ack),
            in_order=lambda: no_ack or not self._qos.prefetch_count,
            read_ahead=self._qos.read_ahead if session.options.read_ahead else None,
            prepare=lambda: session.topology.prepare(name) if self.serves_celery else None,
            check=partial(self._confine, name),
        )
        session.inbox.subscribe(subscription)
        return consumer_tag

    def _confine(self, queue: str) -> None:
        if self.serves_celery and (regions := self.session.topology.confine(queue)) and self.confine_results:
            self.confine_results(regions)
        if self.serves_celery and self.session.topology.protect(queue) and self.protect_results:
            self.protect_results(queue)

    def basic_cancel(self, consumer_tag: str) -> None:
        if (subscription := self._subscriptions.pop(consumer_tag, None)) is not None:
            self.session.inbox.cancel(subscription)

    def cancel_consumers(self) -> None:
        in_parallel(self.basic_cancel, list(self._subscriptions))

    @amqp_errors()
    def basic_get(self, queue: str, no_ack: bool = False, **_: Any) -> Any:
        leases = self.session.leases
        leases.flush()
        while deliveries := leases.hold(self.session.queues.receive(self._name(queue), 1, leases.lease_s)):
            if not self._parks_again(deliveries[0]):
                return self._hand_out(deliveries[0], no_ack)
        return None

    def basic_ack(self, delivery_tag: str, multiple: bool = False) -> None:
        if multiple and delivery_tag in (tags := list(self._qos.unacknowledged)):
            for earlier in tags[: tags.index(delivery_tag)]:
                self._qos.ack(earlier)
        self._qos.ack(delivery_tag)

    def basic_qos(self, prefetch_size: int = 0, prefetch_count: int = 0, apply_global: bool = False) -> None:
        self._qos.prefetch_count = prefetch_count
        self.session.inbox.look_again()

    def drain_events(self, timeout: float | None = None) -> None:
        self._transport.drain_events(self._transport, timeout)

    def fail(self, delivery: Delivery, failure: Failure) -> None:
        if self.session.topology.declared.get(delivery.queue, Declaration()).temporary:
            self.session.leases.finish(delivery)
        else:
            self.session.leases.fail(delivery, failure, PARKED + json.dumps(failure, ensure_ascii=False))

    def _parks_again(self, delivery: Delivery) -> bool:
        if (progress := delivery.attributes.get(PROGRESS, "")).startswith(PARKED):
            with contextlib.suppress(ValueError, TypeError):  # the progress may be another application's
                self.fail(delivery, Failure(*map(str, json.loads(progress.removeprefix(PARKED)))))
                return True
        return False

    def _hand_out(self, delivery: Delivery, no_ack: bool) -> Any:
        try:
            message = self.Message(messages.envelope_of(delivery), channel=self)
        except Exception:  # whatever the body is, it must not stop the consumer
            message = self.Message(messages.plain_envelope_of(delivery), channel=self)
        if no_ack:
            self.session.leases.finish(delivery)
        else:
            self._qos.unacknowledged[message.delivery_tag] = delivery
        return message
