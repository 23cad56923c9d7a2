"""Plain messages and publishes in a transaction. Each function returns the message's id, and raises ValueError."""

import base64
import json
from collections.abc import Mapping
from typing import TypedDict, Unpack

import msgspec

from shadowq.client.tracing import current_trace
from shadowq.outbox import rows
from shadowq.outbox.adapters import Transaction, django_app
from shadowq.outbox.transactions import acurrent, current
from shadowq.protocol.errors import InvalidMessageError
from shadowq.protocol.relaying import DELAY, Row
from shadowq.protocol.task_options import queue_name_in
from shadowq.protocol.topics import TOPIC_PREFIX

Attributes = Mapping[str, str | float | bytes]


class Options(TypedDict, total=False):
    """``transaction``: by default, that of ``using`` or of Django. A queue takes a ``delay``, a topic a ``subject``."""

    transaction: object
    attributes: Attributes
    group: str
    deduplication_id: str
    delay: float
    subject: str


def send(queue: str, body: object, **options: Unpack[Options]) -> str:
    """``queue`` is a name, URL or ARN. A ``body`` that is no string becomes JSON."""
    return _insert(_row(queue_name_in(queue), body, options), options)


def publish(topic: str, body: object, **options: Unpack[Options]) -> str:
    """``topic`` is a name or ARN."""
    return _insert(_row(TOPIC_PREFIX + queue_name_in(topic), body, options), options)


async def asend(queue: str, body: object, **options: Unpack[Options]) -> str:
    """This is ``send`` for asynchronous code."""
    return await _ainsert(_row(queue_name_in(queue), body, options), options)


async def apublish(topic: str, body: object, **options: Unpack[Options]) -> str:
    """This is ``publish`` for asynchronous code."""
    return await _ainsert(_row(TOPIC_PREFIX + queue_name_in(topic), body, options), options)


def _insert(row: Row, options: Options) -> str:
    rows.insert(current(options.get("transaction")) or _default(), [row])
    return row.id


async def _ainsert(row: Row, options: Options) -> str:
    found = await acurrent(options.get("transaction"))
    await rows.ainsert(found or (await django_app().in_its_thread(_default)() if django_app() else _default()), [row])
    return row.id


def _default() -> Transaction:
    """These functions know no cluster, so outside a transaction the row is committed by itself."""
    if django_app() is None:
        raise TypeError("pass the session or connection as transaction=, or use outbox.using()")
    return django_app().default_transaction()  # type: ignore[no-any-return]


def _row(destination: str, body: object, options: Options) -> Row:
    if unknown := options.keys() - Options.__annotations__.keys():
        raise TypeError(f"there is no option {min(unknown)}; there are {', '.join(Options.__annotations__)}")
    if isinstance(body, bytes | bytearray):
        raise TypeError("a body is text: encode bytes, for example in base64")
    delay = {DELAY: f"{options['delay']:.3f}"} if "delay" in options else {}
    return new_row(
        destination,
        body if isinstance(body, str) else msgspec.json.encode(body).decode(),
        {**options.get("attributes", {}), **delay},
        group_id=options.get("group", ""),
        deduplication_id=options.get("deduplication_id", ""),
        subject=options.get("subject", ""),
    )


def new_row(destination: str, body: str, attributes: Attributes, row_id: str = "", **columns: str) -> Row:
    """Return a row that any queue may take, with the current trace. Raises ValueError."""
    typed = {
        name: {"Type": "Binary", "Value": base64.b64encode(value).decode()} if isinstance(value, bytes) else value
        for name, value in attributes.items()
    }
    fields = {
        "attributes": json.dumps(typed, ensure_ascii=False),
        "traceparent": current_trace().get("traceparent", ""),
    }
    fields |= {"id": row_id or rows.new_id(), "destination": destination, "body": body}
    try:
        row = Row(**fields, **columns)  # type: ignore[arg-type]
        rows.check(row)
    except InvalidMessageError as error:
        raise ValueError(str(error)) from None
    return row
