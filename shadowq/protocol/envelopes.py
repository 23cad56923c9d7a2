"""Opens the envelopes in which Celery and topics hide a message's text and attributes, so that searches see them."""

from base64 import b64decode
from contextlib import suppress

import msgspec
from msgspec.structs import replace

from shadowq.protocol.commands import Content, encode

ENCODED_MARKS = _IN_BASE64, _CELERY = "eyJib2R5Ijo", '"body_encoding"'
"""A body that has neither hides no text. Celery's own SQS transport wraps its whole envelope in Base64."""
_NOTIFICATION = '"Notification"'


class _Attribute(msgspec.Struct, rename="pascal"):
    type: str
    value: str


class _Envelope(msgspec.Struct):
    body: bytes = b""
    attributes: dict[str, _Attribute] = msgspec.field(default_factory=dict, name="MessageAttributes")


class _Attempt(msgspec.Struct):
    id: str
    retries: int


class _Task(msgspec.Struct):
    headers: _Attempt


_decode = msgspec.json.Decoder(_Envelope).decode


def celery_attempt(content: Content) -> tuple[str, int] | None:
    """Return the id and the retries of a task of Celery's own SQS transport. Each retry is a new message."""
    with suppress(ValueError, RecursionError):
        if content.body.startswith(_IN_BASE64):
            headers = msgspec.json.decode(b64decode(content.body), type=_Task).headers
            return headers.id, headers.retries
    return None


def opened(content: Content) -> Content:
    """Return it with a Celery task's arguments after its body, or with the attributes of an SNS envelope."""
    with suppress(ValueError, RecursionError):
        body = b64decode(content.body).decode() if content.body.startswith(_IN_BASE64) else content.body
        if _CELERY in body:
            return replace(content, body=body + _decode(body).body.decode(errors="replace"))
        if _NOTIFICATION in body and (found := _decode(body).attributes):
            return replace(content, attributes=encode([(name, one.type, one.value) for name, one in found.items()]))
    return content
