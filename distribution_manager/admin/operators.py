"""``/admin/operators``: who may use the admin API. GET lists them, POST adds one, POST to ``remove`` removes one.

Model: an operator is a person or a script, with a token and a role. Requests carry the token where members of the
cluster carry its secret. Each role includes those before it.
Invariant: etcd and managers have only digests of tokens. Whoever knows the cluster's secret may do everything.
"""

from __future__ import annotations

import logging
import re
from collections.abc import Mapping
from typing import Any, Final, NamedTuple

from aiohttp import web

from distribution_manager.admin.refusal import refusal
from distribution_manager.core.cluster.records import (
    ROLES,
    OperatorRecord,
    Role,
    encode_record,
    operator_key,
    token_digest,
)
from distribution_manager.core.cluster.transactions import ABSENT, Compare, Put, Remove, Transaction
from distribution_manager.driver import ManagerDriver
from shadowq.net.cluster_secret import ClusterSecret
from shadowq.now import utc_text
from shadowq.protocol.answers import decode_json
from shadowq.protocol.errors import ProtocolError
from shadowq.protocol.joining import JOIN_PATH

OPERATORS_PATH: Final = "/admin/operators"
REMOVE_PATH: Final = "/admin/operators/remove"

OPERATE_PATHS: Final = frozenset({"/admin/promote", "/admin/drain", "/admin/evacuate", "/admin/replay"})
"""Changes that an operator undoes as easily. All others need an administrator."""
_NAME: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9._@-]{0,63}")
_NO_ANSWER: Final = "etcd did not answer: repeat the command"

log = logging.getLogger(__name__)


class Caller(NamedTuple):
    """``operator``: its name; "" for a member of the cluster."""

    operator: str
    role: Role


def needed_role(method: str, path: str, query: Mapping[str, str]) -> Role:
    if method in {"GET", "HEAD"}:
        return "read" if query.get("bodies") == "1" else "look"
    return "operate" if path in OPERATE_PATHS else "administer"


class Operators:
    def __init__(self, driver: ManagerDriver, secret: ClusterSecret) -> None:
        self._driver = driver
        self._directory = driver.core.directory
        self._secret = secret

    def find(self, request: web.Request) -> Caller | None:
        """Who has sent the request."""
        authorization = request.headers.get("Authorization", "")
        if self._secret.accepts(authorization):
            return Caller("", "administer")
        found = token_digest(authorization.removeprefix("Bearer "))
        for name, record in self._directory.operators.items():
            if record.token_sha256 == found:
                return Caller(name, record.role)
        return None

    def refuse(self, request: web.Request) -> web.Response | None:
        """The answer to somebody unknown, or whose role is too low. Logs who changes what, or reads bodies."""
        if not self._directory.synchronized:
            return refusal(503, "this manager has not read etcd yet: try again, or see in its log what is wrong")
        caller = self.find(request)
        if caller is None:
            return web.Response(status=401, text="the request has another secret than this manager, or none\n")
        needed = needed_role(request.method, request.path, request.query)
        allowed = ROLES.index(caller.role) >= ROLES.index(needed)
        if needed != "look" and (caller.operator or request.path != JOIN_PATH):  # nodes announce themselves all day
            who = f"operator {caller.operator}" if caller.operator else "a holder of the cluster's secret"
            fields = {"operator": caller.operator, "client": request.remote}
            log.info("%s%s: %s", who, "" if allowed else " is refused", request.path_qs, extra=fields)
        if not allowed:
            return refusal(
                403,
                f"operator {caller.operator} has the role {caller.role}, and this needs {needed}: "
                "ask an administrator of the cluster",
            )
        return None

    def add_to(self, app: web.Application) -> None:
        app.router.add_get(OPERATORS_PATH, self._list)
        app.router.add_post(OPERATORS_PATH, self._add)
        app.router.add_post(REMOVE_PATH, self._remove)

    async def _list(self, _: web.Request) -> web.Response:
        unreadable = sorted(self._directory.unreadable.items())
        return web.json_response(
            {
                "operators": [_shown(name, record) for name, record in sorted(self._directory.operators.items())],
                "unreadable": [item.reason for key, item in unreadable if key.startswith(operator_key(""))],
            }
        )

    async def _add(self, request: web.Request) -> web.Response:
        """Whoever adds an operator makes the token, so that the request can be repeated at another manager."""
        name = request.query.get("name", "")
        if not _NAME.fullmatch(name):
            text = "has up to 64 letters, digits and . _ @ -, and begins with a letter or digit"
            return refusal(400, f"{name!r} is no name of an operator: that {text}")
        key = operator_key(name)
        try:
            record = decode_json(await request.read(), OperatorRecord)
        except ProtocolError as error:
            return refusal(400, str(error))
        outcome = await self._driver.transact(
            Transaction([Compare(key, ABSENT)], [Put(key, encode_record(record))], [key])
        )
        if outcome is None:
            return refusal(503, _NO_ANSWER)
        if not outcome.succeeded and self._directory.operators.get(name) != record:
            return refusal(409, f"there is an operator {name} already: remove it first, or choose another name")
        return web.json_response({})

    async def _remove(self, request: web.Request) -> web.Response:
        name = request.query.get("name", "")
        key = operator_key(name)
        if name not in self._directory.operators and key not in self._directory.unreadable:
            return refusal(404, f"there is no operator {name!r}: see shadowq operators list")
        if await self._driver.transact(Transaction([], [Remove(key)])) is None:
            return refusal(503, _NO_ANSWER)
        return web.json_response({})


def _shown(name: str, record: OperatorRecord) -> dict[str, Any]:
    return {"name": name, "role": record.role, "created": utc_text(record.created_ms)}
