"""Clients' access keys, and operators."""

from collections.abc import Sequence
from typing import NotRequired, Required, TypedDict

from shadowq.admin.route import OperatorRole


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
    """The caller chooses id and secret, which makes the request idempotent."""

    secret: str
    created_ms: NotRequired[int]


class CreatedKey(TypedDict):
    encrypted: bool


class KeyRow(KeyFields):
    """A limit of 0 stands for the manager's default."""

    created: str
    encrypted: bool


class KeyList(TypedDict):
    """``unreadable``: why other records cannot be read."""

    keys: list[KeyRow]
    unreadable: list[str]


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
