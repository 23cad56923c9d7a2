"""Clients' access keys, and operators."""

from collections.abc import Sequence
from typing import Annotated, Final, NotRequired, Required, TypedDict

import msgspec

from shadowq.admin.route import OperatorRole

OVERLAP_SECONDS_MAX: Final = 366 * 86_400


class KeyQuery(TypedDict):
    """``id``: the access key id."""

    id: str


class GrantRow(TypedDict):
    """``*`` and ``?`` are wildcards. Without ``topics``, only the action ``*`` on the queues ``*`` covers topics."""

    actions: Sequence[str]
    queues: Sequence[str]
    topics: NotRequired[Sequence[str]]


class KeyFields(TypedDict, total=False):
    access_key_id: Required[str]
    user: Required[str]
    account: str
    grants: Required[list[GrantRow]]
    requests_per_second: int
    bytes_per_second: int
    connections_max: int


class NewKey(KeyFields):
    """The caller chooses id and secret, which makes the request idempotent. ``expires_ms``: Unix time."""

    secret: str
    created_ms: NotRequired[int]
    expires_ms: NotRequired[int]


class CreatedKey(TypedDict):
    encrypted: bool


class RotateQuery(KeyQuery):
    """``overlap_s``: the old key expires after this time, unless it does so sooner."""

    overlap_s: Annotated[int, msgspec.Meta(ge=0, le=OVERLAP_SECONDS_MAX)]


class Successor(TypedDict):
    """The caller chooses id and secret. ``expires_ms``: Unix time, or 0 for never.

    Without it, the new key lasts as long as the old one was to last.
    """

    access_key_id: str
    secret: str
    expires_ms: NotRequired[int]


class KeyChange(TypedDict, total=False):
    """``grants`` replace all that the key has. ``expires_ms``: Unix time, or 0 for never."""

    grants: list[GrantRow]
    expires_ms: int


class KeyRow(KeyFields):
    """A limit of 0 stands for the manager's default. ``successor``: the id of the key that a rotation has made.

    ``last_used``: to about a minute, or null if no use is recorded. It is missing if it cannot be read now.
    """

    created: str
    encrypted: bool
    expires: str | None
    expired: bool
    successor: str | None
    last_used: NotRequired[str | None]


class RotatedKey(TypedDict):
    old: KeyRow
    new: KeyRow


class KeyList(TypedDict):
    """``unreadable``: why other records cannot be read.

    ``checked`` False: the answering manager lacks ``--require-auth``, so its clients need no key. ``file``: it takes
    keys from this file instead.
    """

    keys: list[KeyRow]
    unreadable: list[str]
    checked: bool
    file: str | None


class NewOperator(TypedDict):
    """The caller makes the token, and sends its SHA-256 in hexadecimal."""

    role: OperatorRole
    token_sha256: str
    created_ms: NotRequired[int]


class OperatorRow(TypedDict):
    name: str
    role: OperatorRole
    created: str


class OperatorList(TypedDict):
    """``unreadable``: why other records cannot be read."""

    operators: list[OperatorRow]
    unreadable: list[str]
