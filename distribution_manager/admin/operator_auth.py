"""``/admin/operators``: who may use the admin API. GET lists them, POST adds one, POST to ``remove`` removes one.

Model: an operator is a person or a script, with a token and a role. Requests carry the token where members of the
cluster carry its secret. Each role includes those before it.
Invariants: etcd and managers have only digests of tokens. Whoever knows the cluster's secret may do everything.
A token that is removed starts no more work, and its open requests are cut off.
"""

import asyncio
import logging
import re
import time
from contextvars import ContextVar
from typing import Final, NamedTuple

import msgspec
from aiohttp import web
from aiohttp.typedefs import Handler

from distribution_manager.admin.handlers import transact
from distribution_manager.admin.route_dispatch import AnyRoute, Call, RefusalError, find_route, handles, refusal
from distribution_manager.core.etcd.records import (
    ROLES,
    OperatorRecord,
    Role,
    operator_key,
    token_digest,
)
from distribution_manager.core.metadata.revocations import add, revoke
from distribution_manager.driver import ManagerDriver
from distribution_manager.service.errors import QueueUnavailableError, ShardNotNamedError, UnreadableValueError
from shadowq.admin import routes
from shadowq.admin.access import OperatorList, OperatorRow
from shadowq.admin.route import Empty, Named
from shadowq.net.certificates import is_operators
from shadowq.net.cluster_secret import ClusterSecret
from shadowq.net.link_listener import CONNECTIONS_MAX
from shadowq.now import utc_text
from shadowq.protocol.answers import decode_json
from shadowq.protocol.errors import ProtocolError
from shadowq.telemetry.logs import audit_log
from shadowq.text.quoting import excerpt

BRIDGES_REMEMBERED_MAX: Final = 1_000
OPERATOR_CONNECTIONS_MAX: Final = CONNECTIONS_MAX // 4
"""Of all operators together. Further ones are served within the bounds for strangers, so links always find room."""
RECHECK_SECONDS: Final = 1.0
"""How often the token of a long request is checked again."""
OPERATOR_BYTES_MAX: Final = 1_024
AUDITED_CHARACTERS_MAX: Final = 65 * 1024
"""Of a request's body in the log: more than any request that is carried out can grant."""
_NAME: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9._@-]{0,63}")
_NO_OPERATORS: Final = " (its etcd has no operators, so no token works: only the cluster's secret, with --secret-file)"
_NO_ETCD: Final = " (it cannot reach etcd, so it does not know of new operators)"

log = logging.getLogger(__name__)


class Caller(NamedTuple):
    """``operator``: its name; "" for a member of the cluster."""

    operator: str
    role: Role

    def __str__(self) -> str:
        return f"operator {self.operator}" if self.operator else "a holder of the cluster's secret"


CALLER: ContextVar[Caller] = ContextVar("caller")
"""Of the request that a handler serves, by token or by a session of the console."""


class _Granted(msgspec.Struct, omit_defaults=True):
    """What the log shows of a request's body. Nothing here is secret. Raw: no odd value can hide the others."""

    role: msgspec.Raw = msgspec.Raw()
    access_key_id: msgspec.Raw = msgspec.Raw()
    user: msgspec.Raw = msgspec.Raw()
    account: msgspec.Raw = msgspec.Raw()
    grants: msgspec.Raw = msgspec.Raw()
    expires_ms: msgspec.Raw = msgspec.Raw()


class Operators:
    def __init__(self, driver: ManagerDriver, secret: ClusterSecret) -> None:
        self._driver = driver
        self._etcd_split = driver.core.etcd_split
        self._directory = driver.directory
        self._secret = secret
        self._connections: list[asyncio.Transport] = []
        self._logged_minute: dict[tuple[str, str | None, str], float] = {}

    def caller(self, request: web.Request) -> Caller | None:
        """Who has sent the request."""
        authorization = request.headers.get("Authorization", "")
        if self._secret.accepts(authorization):
            return Caller("", "administer")
        found = token_digest(authorization.removeprefix("Bearer "))
        for name, record in self._directory.operators.items():
            if record.token_sha256 == found:
                return Caller(name, record.role)
        return None

    def may_see_open_pages(self, request: web.Request) -> bool:
        """Probes and Prometheus need no token, but the holder of an operator's certificate does."""
        return not is_operators(request.get_extra_info("peercert")) or self.caller(request) is not None

    def admit_connection(self, request: web.Request) -> bool:
        """Whether the request's connection is freed from the bounds for strangers (link_listener.py)."""
        caller = self.caller(request)
        if caller is None or request.transport is None:
            return False
        if caller.operator:
            self._connections = [one for one in self._connections if not one.is_closing()]
            if len(self._connections) >= OPERATOR_CONNECTIONS_MAX:
                return False
            self._connections.append(request.transport)
        return True

    async def serve(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        """Calls the handler if the caller's role allows it. Logs who changes what, reads bodies, or is refused."""
        if not self._directory.synchronized:
            return refusal(503, "this manager has not read etcd yet: try again, or see in its log what is wrong")
        caller = self.caller(request)
        if caller is None:
            hint = _NO_ETCD if self._directory.age_ms else "" if self._directory.operators else _NO_OPERATORS
            return _unknown_caller(request, hint)
        route = find_route(request.method, request.path)
        needed = _needed_role(route, request)
        if ROLES.index(caller.role) < ROLES.index(needed):
            return _role_too_low(request, caller, needed)
        if route is not None and route.body_bytes_max > request.client_max_size:
            request = request.clone(client_max_size=route.body_bytes_max)
        body = await request.read()
        if self.caller(request) != caller:  # a caller can hold the body back until after its removal
            return _unknown_caller(request)
        if needed != "look" and (outdated := self._outdated_for(route)):
            return refusal(503, outdated)
        if needed != "look" and not (route and self._is_routine(route, request, caller)):
            _audit(request, caller, body)
        CALLER.set(caller)
        watching = asyncio.create_task(self._cut_off_when_removed(request, caller))
        try:
            return await _answer(request, handler)
        finally:
            watching.cancel()

    def _outdated_for(self, route: AnyRoute | None) -> str:
        """With the wrong etcd, the token may be revoked, and a change would be lost. Only a recovery may go on.

        That needs nodes to join an etcd that has replaced the cluster's. During a split they must join the other side.
        """
        if route is routes.RECOVER:
            return ""
        return self._etcd_split.isolated if route is routes.JOIN else self._driver.outdated_etcd

    def _is_routine(self, route: AnyRoute, request: web.Request, caller: Caller) -> bool:
        if route.audit != "each minute":
            return not caller.operator and route.audit == "operators"
        if len(self._logged_minute) >= BRIDGES_REMEMBERED_MAX:
            self._logged_minute.clear()
        key, minute = (caller.operator, request.remote, request.path_qs), time.monotonic() // 60
        logged, self._logged_minute[key] = self._logged_minute.get(key), minute
        return logged == minute

    async def _cut_off_when_removed(self, request: web.Request, caller: Caller) -> None:
        while True:
            await asyncio.sleep(RECHECK_SECONDS)
            if self.caller(request) != caller and request.transport is not None:
                request.transport.abort()

    @handles(routes.OPERATORS)
    async def _list(self, _: Call[Empty]) -> OperatorList:
        unreadable = sorted(self._directory.unreadable.items())
        return {
            "operators": [_shown(name, record) for name, record in sorted(self._directory.operators.items())],
            "unreadable": [item.reason for key, item in unreadable if key.startswith(operator_key(""))],
        }

    @handles(routes.ADD_OPERATOR, {ProtocolError: (400, "{}")})
    async def _add(self, call: Call[Named]) -> Empty:
        """Whoever adds an operator makes the token, so that the request can be repeated at another manager."""
        name = call.query["name"]
        if not _NAME.fullmatch(name):
            text = "has up to 64 letters, digits and . _ @ -, and begins with a letter or digit"
            raise RefusalError(400, f"{name!r} is not a valid operator name: a name {text}")
        key = operator_key(name)
        if len(call.body) > OPERATOR_BYTES_MAX:
            raise RefusalError(400, f"the record of an operator has at most {OPERATOR_BYTES_MAX} bytes")
        record = decode_json(call.body, OperatorRecord)
        outcome = await transact(self._driver, add(key, record))
        if key not in outcome.found:
            raise RefusalError(409, f"the operator {name} was removed: add it with a new token")
        if not outcome.succeeded and self._directory.operators.get(name) != record:
            raise RefusalError(409, f"there is an operator {name} already: remove it first, or choose another name")
        return {}

    @handles(routes.REMOVE_OPERATOR)
    async def _remove(self, call: Call[Named]) -> Empty:
        name = call.query["name"]
        key = operator_key(name)
        if name not in self._directory.operators and key not in self._directory.unreadable:
            raise RefusalError(404, f"there is no operator {name!r}: see shadowq operators list")
        await transact(self._driver, revoke(self._directory, key))
        return {}


def _needed_role(route: AnyRoute | None, request: web.Request) -> Role:
    """What is served beside the table needs the highest role. Any operator may learn that a page does not exist."""
    if route is None:
        return "look" if request.match_info.http_exception and request.method in {"GET", "HEAD"} else "administer"
    needed = route.needed_role(request.query)
    return "look" if needed == "anyone" else needed


async def _answer(request: web.Request, handler: Handler) -> web.StreamResponse:
    try:
        return await handler(request)
    except UnreadableValueError as error:
        return refusal(503, f"{error}: correct it first")
    except QueueUnavailableError as error:
        return refusal(503, str(error))
    except ShardNotNamedError as error:
        return refusal(400, str(error))


def _unknown_caller(request: web.Request, hint: str = "") -> web.Response:
    log.info("an unknown caller is refused: %.200s", request.path, extra={"client": request.remote})
    return web.Response(status=401, text=f"the request's secret or token is wrong or missing{hint}\n")


def _role_too_low(request: web.Request, caller: Caller, needed: Role) -> web.Response:
    fields = {"operator": caller.operator, "client": request.remote}
    log.warning("operator %s is refused: %.200s", caller.operator, request.path_qs, extra=fields)
    text = f"operator {caller.operator} has the role {caller.role}, and this needs {needed}"
    return refusal(403, f"{text}: ask an administrator of the cluster")


def _audit(request: web.Request, caller: Caller, body: bytes) -> None:
    try:
        granted = " " + msgspec.json.encode(decode_json(body, _Granted)).decode(errors="replace")
    except ProtocolError:
        granted = ""
    fields = {"operator": caller.operator, "client": request.remote}
    audit_log.info("%s: %s%s", caller, request.path_qs, excerpt(granted, AUDITED_CHARACTERS_MAX), extra=fields)


def _shown(name: str, record: OperatorRecord) -> OperatorRow:
    return {"name": name, "role": record.role, "created": utc_text(record.created_ms)}
