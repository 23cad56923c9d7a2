"""What the relay of a database's outbox and a manager exchange, as msgpack. docs/design/tasks.md has the argument.

Model: the rows for one destination are a *stream* of batches. Each batch has a random stamp, and names that of the one
before it. A shard takes a batch only if it has that earlier stamp, and then stores its first rows, or all of them.
Invariant: a batch may be sent any number of times, to any manager. Each time, the outcome names the same stored rows.
"""

import base64
import re
from typing import Annotated, Final

import msgspec

from shadowq.protocol.commands import Content
from shadowq.protocol.errors import InvalidMessageError
from shadowq.protocol.limits import MESSAGE_BYTES_MAX, MIB
from shadowq.protocol.message_rules import (
    Attribute,
    check_attributes,
    check_characters,
    check_id,
    content_bytes,
    pack_attributes,
)
from shadowq.protocol.task_options import PREFIX, own_name
from shadowq.protocol.text_validation import is_queue_name, is_subject, is_topic_name
from shadowq.protocol.topics import TOPIC_PREFIX, is_topic
from shadowq.text.json_bounds import check_json_bounds
from shadowq.text.quoting import excerpt

TABLE_VERSION: Final = 1
BATCH_ROWS_MAX: Final = 100
BATCH_BYTES_MAX: Final = MIB
"""A larger row is a batch by itself."""
ROW_BYTES_MAX: Final = 3 * MIB
"""This counts all texts of a row, and has room for the largest message with its attributes in JSON."""
INQUIRY_ROWS_MAX: Final = 1_000
REPORT_S: Final = 10.0
GAPS_MAX: Final = 20
"""A report names so many destinations with a gap."""
ID_PATTERN: Final = "[0-9a-f]{8}-[0-9a-f]{4}-8[0-9a-f]{3}-[89ab][0-9a-f]{3}-[0-9a-f]{10}ff"
"""A row's id becomes its message's id. No send has the index that its last digits stand for (ids.py)."""
DELAY: Final = "shadowq.delay-seconds"
CLUSTER, RELEASED = "shadowq.cluster", "shadowq.released"
"""These attributes of a row are no part of its message. They have the id of the cluster for which it is meant, and the
time in milliseconds at which an operator has released it."""
UNKNOWN_REQUEST: Final = "This is no request of a relay"

is_row_id = re.compile(ID_PATTERN).fullmatch

Number = Annotated[int, msgspec.Meta(ge=0, le=2**62)]
Name = Annotated[str, msgspec.Meta(pattern=r"\A[\w.:-]{1,300}\Z")]


class Row(msgspec.Struct, frozen=True, array_like=True):
    """The fields are the table's columns (docs/outbox.md), except that ``age_s`` is the time since the insert."""

    id: str
    destination: str
    body: str
    attributes: str = "{}"
    group_id: str = ""
    deduplication_id: str = ""
    subject: str = ""
    traceparent: str = ""
    create_with: str = ""
    version: int = TABLE_VERSION
    age_s: Annotated[float, msgspec.Meta(ge=0, le=2**40)] = 0


class Batch(msgspec.Struct, frozen=True, tag=1):
    """``rows`` have rising numbers above ``after``. A source's first batch has ``after`` 0, and stores no row.

    That batch ends the source that it ``replaces``. ``now_ms`` is the database's time, from which the rows' ages count.
    Only the ``cluster`` with this id takes the batch, unless that is 0.
    """

    destination: str
    source: Number
    after: Number
    after_stamp: Number
    stamp: Annotated[int, msgspec.Meta(ge=1, le=2**62)]
    rows: Annotated[list[tuple[Number, Row]], msgspec.Meta(max_length=BATCH_ROWS_MAX)]
    cluster: Number = 0
    now_ms: Number = 0
    replaces: Number = 0


class Inquiry(msgspec.Struct, frozen=True, tag=3):
    """Asks whether rows were stored before. Each is (id, group, time of its insert), on the clock of ``now_ms``.

    A manager searches the history of one shard for a short time. The relay asks again with the outcome's ``resume``.
    """

    destination: str
    cluster: Number
    now_ms: Number
    rows: Annotated[list[tuple[str, str, Number]], msgspec.Meta(min_length=1, max_length=INQUIRY_ROWS_MAX)]
    resume: tuple[str, Number] = ("", 0)


class Greeting(msgspec.Struct, frozen=True, tag=4):
    """Asks only for the cluster's id."""


class Outcome(msgspec.Struct):
    """Rows go by their ids. Those that are neither stored nor refused belong into a later batch.

    ``waits_for`` says why, if the queue is the cause. ``diverged`` means that the stream needs a new source, since the
    queue or the database has gone back in time. The queue then ``lacks`` up to so many rows that it had stored.
    ``cluster`` is the id of the cluster that answers, or 0 before version 7. After a source's first batch, no row
    that the queue has had is newer than ``newest_ms``, and a former queue of its name may have had those before
    ``forgotten_ms``. An inquiry's rows are ``stored``, ``absent`` or ``unknown``.
    """

    stored: list[str] = []
    refused: dict[str, str] = {}
    waits_for: str = ""
    diverged: bool = False
    lacks: int = 0
    cluster: int = 0
    newest_ms: int = 0
    absent: list[str] = []
    unknown: list[str] = []
    resume: tuple[str, int] = ("", 0)
    forgotten_ms: int = 0


class Report(msgspec.Struct, frozen=True, tag=2):
    """The state of one outbox. ``refused`` counts the rows with an error that are not ``held`` for an operator.

    ``gaps`` has ``Outcome.lacks`` by queue.
    """

    database: Name
    oldest_s: Annotated[float, msgspec.Meta(ge=0, le=2**40)]
    refused: Number
    gaps: Annotated[dict[Name, Number], msgspec.Meta(max_length=GAPS_MAX)]
    held: Number = 0


Request = Batch | Inquiry | Greeting | Report


class Typed(msgspec.Struct, rename="pascal", forbid_unknown_fields=True):
    """An attribute with its data type, as in an SNS envelope. A binary value is in base64."""

    type: str
    value: str


_decode_object = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode
_decode_value = msgspec.json.Decoder(str | float | Typed).decode


def content_of(row: Row) -> Content:
    """Return the row's message, checked as far as that needs no queue. Raises InvalidMessageError."""
    name, fifo = row.destination, row.destination.endswith(".fifo")
    if row.version != TABLE_VERSION:
        raise InvalidMessageError(f"The row has version {row.version}, and this release knows only {TABLE_VERSION}.")
    if not (is_topic_name(name.removeprefix(TOPIC_PREFIX)) if is_topic(name) else is_queue_name(name)):
        raise InvalidMessageError(f"{excerpt(ascii(name))} is not the name of a queue or topic.")
    if not is_row_id(row.id):
        raise InvalidMessageError("The row's id does not have the form of the table's default.")
    if not row.body or (fifo and not row.group_id):
        raise InvalidMessageError("A message needs a body, and for a FIFO queue or topic a group.")
    if row.deduplication_id and not fifo:
        raise InvalidMessageError("Only FIFO queues and topics take a deduplication id.")
    if row.subject and not (is_topic(name) and is_subject(row.subject)):
        raise InvalidMessageError("Only topics take a subject. It is one line of up to 100 characters.")
    check_characters(row.body)
    for parameter, value in ("MessageGroupId", row.group_id), ("MessageDeduplicationId", row.deduplication_id):
        if value:
            check_id(value, parameter)
    attributes = sorted(_attributes_of(row))
    check_attributes(attributes)
    if is_topic(name) and any(one[0].lower().startswith(PREFIX) for one in attributes):
        raise InvalidMessageError(f"Attributes that begin with {PREFIX} are options of tasks, which topics refuse.")
    content = Content(row.body, pack_attributes(attributes) if attributes else b"", row.group_id, row.deduplication_id)
    if content_bytes(content) > MESSAGE_BYTES_MAX:
        raise InvalidMessageError(f"A message has at most {MESSAGE_BYTES_MAX} bytes, not {content_bytes(content)}.")
    return content


def _attributes_of(row: Row) -> list[Attribute]:
    """A delay counts from the insert."""
    found: list[Attribute] = []
    try:
        check_json_bounds(data := row.attributes.encode())
        for name, raw in _decode_object(data).items():
            if name in (CLUSTER, RELEASED):  # A relay of 0.6 passes them on.
                continue
            given = _decode_value(raw)
            if not isinstance(given, Typed):
                given = Typed("String", given) if isinstance(given, str) else Typed("Number", bytes(raw).decode())
            if own_name(name) == DELAY and row.age_s and (delay_s := float(given.value)) > 0:
                given.value = f"{max(delay_s - row.age_s, 0):.3f}"
            is_binary = given.type.startswith("Binary")
            found.append((name, given.type, base64.b64decode(given.value, validate=True) if is_binary else given.value))
    except (ValueError, msgspec.MsgspecError, RecursionError) as error:
        raise InvalidMessageError(f"The attributes are not an object of texts and numbers: {excerpt(error)}") from None
    return found
