"""The managers' admin API, for commands, scripts and tests.

Model: any manager can answer for the whole cluster. A client asks its managers in order until one answers. A refusal
(HTTP 4xx) is final. The client asks the next manager when one is unreachable, cannot answer yet (HTTP 5xx), has another
secret, or is of a release that does not know the request.
A stream that breaks continues at another manager, after the last record that was read.
"""

import http.client
import math
import random
import re
import ssl
import time
from collections.abc import Callable, Container, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from copy import copy
from dataclasses import replace
from typing import Any, Final, NamedTuple, TypeVar, Unpack, cast
from urllib.parse import urlencode, urlsplit

from shadowq.admin import routes
from shadowq.admin.access import CreatedKey, KeyList, NewKey, NewOperator, OperatorList
from shadowq.admin.checkup import Checkup
from shadowq.admin.log import (
    Line,
    LogLine,
    LogOptions,
    LogQuery,
    ReplayLine,
    ReplayOptions,
    ReplayQuery,
    TraceLine,
    TraceQuery,
    UndoQuery,
)
from shadowq.admin.messages import ActStep, MessagesQuery, NewMessage, SentMessage
from shadowq.admin.placement import DrainState, Promoted, PromoteOptions, PromoteQuery
from shadowq.admin.queues import QueueShards, ShardAttributes
from shadowq.admin.rollbacks import PutBack, PutBackQuery, RolledBackShard, UnlistedQueue, WithoutQuery
from shadowq.admin.route import Q, Request, Route
from shadowq.admin.status import Health, UpgradeState
from shadowq.client.failover import Failover
from shadowq.client.retry_policy import ADMIN_CALL, ADMIN_STREAM, AttemptError, Cause, Retries, asks_to_back_off
from shadowq.client.roll_call import ANSWER_S, RollCall
from shadowq.net.cluster_secret import ClusterSecret
from shadowq.protocol.answers import decode_json
from shadowq.protocol.errors import ProtocolError, ShadowQError
from shadowq.protocol.limits import FIRST_BODY_BYTES_MAX
from shadowq.protocol.versions import BOTH_WAYS

TIMEOUT_S: Final = 20.0
"""Longer than the slowest request: a manager works on a promotion for up to 15 s."""
HEALTH_TIMEOUT_S: Final = 5.0
CALLS_AT_ONCE_MAX: Final = 16
STREAM_SILENCE_S: Final = 30.0
"""A stream without data for this long is broken: managers send empty lines to keep it alive."""
_HAS_EXPIRED: Final = 10
"""OpenSSL's X509_V_ERR_CERT_HAS_EXPIRED."""
RENEW: Final = "in a cluster of shadowq init, run shadowq init DIR --renew and DIR/deploy.sh"

T = TypeVar("T")
L = TypeVar("L", bound=Line)
Record = dict[str, Any]
"""A JSON object."""


class ClusterError(ShadowQError):
    """A command on a cluster failed. The message is one line that says why, and what to do."""


class ClusterBusyError(ClusterError):
    """The cluster is overloaded. No other manager was asked: back off, and repeat the request."""


class RoleError(ClusterError):
    """The operator's role does not allow the request."""


class _UnavailableError(AttemptError):
    """This manager cannot answer, but another one may. ``reason`` is the manager's own, or "" if it is unreachable."""

    def __init__(self, url: str, problem: object, reason: str = "") -> None:
        super().__init__(f"{url}: {problem}", Cause.TIMED_OUT if isinstance(problem, TimeoutError) else Cause.FAILED)
        self.reason = reason


class _Request(NamedTuple):
    method: str
    path: str
    query: Record
    timeout_s: float = TIMEOUT_S
    body: bytes = b""


class AdminClient:
    """Every method raises ClusterError. Threads may share a client: it keeps no connection."""

    def __init__(
        self,
        urls: Iterable[str],
        *,
        secret: ClusterSecret | None = None,
        tls: ssl.SSLContext | None = None,
        hint: str = "check the URLs",
        secret_hint: str = "give the managers' own",
    ) -> None:
        """``urls``: the managers' link addresses, such as ``http://manager-1.example.org:9424``.

        ``tls``: for https URLs. ``hint`` says what to do if no manager answers, ``secret_hint`` if one refuses us.
        """
        self._urls = list(urls)
        self._policy = ADMIN_CALL
        self._failover = Failover(len(self._urls), probes=False)
        self._headers = {} if secret is None else secret.headers
        self._tls = tls
        self._hint = hint
        self._secret_hint = secret_hint
        self._roll_call: RollCall | None = None
        self._is_pinned = self._has_answer = False
        self._on_answer: Callable[[Health], None] = lambda _: None

    def with_roll_call(
        self,
        answer_s: float = ANSWER_S,
        *,
        patient: bool = False,
        on_answer: Callable[[Health], None] = lambda _: None,
    ) -> AdminClient:
        """A client that skips silent managers, and prefers the best informed: see roll_call.py.

        ``on_answer`` gets the ``/healthz`` of each manager that carries out a request.
        """
        client = copy(self)
        client._roll_call, client._on_answer = RollCall(self._urls, self._ping, answer_s, patient=patient), on_answer
        return client

    def sticky(self, slow_s: float = math.inf) -> AdminClient:
        """A client for long-running work. Once a request times out or takes ``slow_s``, that manager is asked last."""
        client = self._at(self._urls)
        client._policy = replace(ADMIN_CALL, avoids=(Cause.TIMED_OUT,), slow_s=slow_s)
        return client

    def _at(self, urls: list[str]) -> AdminClient:
        client = copy(self)
        client._urls, client._failover = urls, Failover(len(urls), probes=False)
        return client

    @property
    def answer_s(self) -> float:
        """Timeout for a manager's first response."""
        return ANSWER_S if self._roll_call is None else self._roll_call.answer_s

    def heard(self) -> set[str]:
        """The names of the managers that have answered the last roll call so far."""
        return set() if self._roll_call is None else self._roll_call.names()

    def _ping(self, url: str, timeout_s: float) -> Health | None:
        try:
            with self._open(url, _Request("GET", routes.HEALTH.path, {}, timeout_s)) as response:
                return routes.HEALTH.decode_answer(response.read())
        except (_UnavailableError, ClusterError) as error:
            return None if isinstance(error.__cause__, TimeoutError) else {}

    def _managers(self) -> Iterator[tuple[str, Health]]:
        urls = [self._urls[index] for index in self._failover.ranked(time.monotonic())]
        if self._roll_call is None or (self._is_pinned and self._has_answer):
            return ((url, {}) for url in urls)
        return self._roll_call.answering(urls)

    def _answered(self, health: Health) -> None:
        self._has_answer = True
        self._on_answer(health)

    def call(self, request: Request[T], *, timeout_s: float = TIMEOUT_S) -> T:
        """Any route of shadowq/admin/routes.py but the streams: ``admin.call(routes.STATUS({"queue": "orders"}))``.

        Raises ProtocolError, too, if an answer that is no dict cannot be decoded.
        """
        route, query, body = request
        if route.answers_dict and route.method == "GET":
            return cast("T", self.get(route.path, query, timeout_s=timeout_s))
        if route.answers_dict:
            return self._ask(_Request("POST", route.path, query, timeout_s, body), route.decode_answer)
        if route.method == "GET":
            return route.decode_answer(self.get_bytes(request.target, timeout_s=timeout_s))
        return route.decode_answer(self.post_bytes(route.path, query, body, timeout_s=timeout_s))

    def get(self, path: str, query: Record | None = None, *, timeout_s: float = TIMEOUT_S) -> Record:
        """The JSON object at ``path``."""
        return self._ask(_Request("GET", path, query or {}, timeout_s), _json_object)

    def get_bytes(self, path: str, *, timeout_s: float = TIMEOUT_S) -> bytes:
        """The page at ``path``, such as ``/metrics``."""
        return self._ask(_Request("GET", path, {}, timeout_s), bytes)

    def rotated(self) -> AdminClient:
        """A client that asks our first manager last."""
        return self._at(self._urls[1:] + self._urls[:1])

    def without(self, addresses: Container[str]) -> AdminClient:
        """A client that leaves these managers out, unless we have no others."""
        return self._at([url for url in self._urls if urlsplit(url).netloc not in addresses] or self._urls)

    def post_bytes(self, path: str, query: Record, body: bytes, *, timeout_s: float = TIMEOUT_S) -> bytes:
        """Only for idempotent requests: it may be retried."""
        return self._ask(_Request("POST", path, query, timeout_s, body), bytes)

    def download(self, path: str, query: Record, take: Callable[[Callable[[int], bytes]], T]) -> T:
        """``take`` reads a streamed response through its argument. After a failover, it starts over."""
        return self._read(_Request("GET", path, query, STREAM_SILENCE_S), lambda response: take(response.read))

    def each(self) -> dict[str, AdminClient]:
        """A client for each manager alone, by its address. Once that has answered, it is waited for."""
        return {urlsplit(url).netloc: self._only(url) for url in self._urls}

    def _only(self, url: str) -> AdminClient:
        """Its errors say only what is wrong: what to do is for whoever asks all managers."""
        client = self._at([url])
        client._hint = client._secret_hint = ""
        client._is_pinned, client._has_answer = True, False
        return client

    def silent(self) -> list[str]:
        """The addresses at which no manager answers now."""

        def silent(item: tuple[str, AdminClient]) -> list[str]:
            address, client = item
            try:
                client.call(routes.HEALTH(), timeout_s=HEALTH_TIMEOUT_S)
            except ClusterError:
                return [address]
            return []

        clients = self.each()
        with ThreadPoolExecutor(len(clients)) as pool:
            return [address for found in pool.map(silent, clients.items()) for address in found]

    def checkup(self, manager: str = "") -> Checkup:
        """What a manager sees of the other processes and of itself. ``manager``: its name; "" for whichever answers."""
        return cast("Checkup", self.call(routes.CHECKUP({"manager": manager} if manager else {})))

    def promote(self, queue: str, region: str, **options: Unpack[PromoteOptions]) -> Promoted:
        """Moves a queue's primary and owner to a region."""
        query: PromoteQuery = {"queue": queue, "to": region, **options}
        return self._command(routes.PROMOTE(query), f"{queue} was not promoted")

    def shards(self, queue: str, **attributes: Unpack[ShardAttributes]) -> QueueShards:
        """A queue's shards. With attributes such as ``Shards``, sets these first; the shards follow later."""
        if not attributes:
            return self.call(routes.SHARDS({"queue": queue}))
        return self._command(routes.SET_SHARDS({"queue": queue, **attributes}), f"cannot set the shards of {queue}")

    def drain(self, name: str, *, undo: bool = False) -> DrainState:
        """Starts or ends the draining of a node or region. Returns at once: see ``drain_progress``."""
        return self._command(routes.DRAIN({"name": name, "undo": str(int(undo))}), f"{name} is not drained")

    def drain_progress(self, name: str) -> DrainState:
        """What remains on a node or region that is being drained."""
        return self.call(routes.DRAIN_PROGRESS({"name": name}))

    def evacuate(self, name: str, *, undo: bool = False) -> DrainState:
        """As ``drain``, and the replicas of the node or region move to others."""
        return self._command(routes.EVACUATE({"name": name, "undo": str(int(undo))}), f"{name} is not evacuated")

    def evacuation_progress(self, name: str) -> DrainState:
        """What remains on a node or region that is being evacuated."""
        return self.call(routes.EVACUATION_PROGRESS({"name": name}))

    def forget(self, node: str) -> None:
        """Removes the record of a node that will not return."""
        self._command(routes.FORGET({"node": node}), f"{node} is not forgotten")

    def upgrade_state(self) -> UpgradeState:
        """Whether all processes run the new release."""
        return self.call(routes.UPGRADE())

    def finish_upgrade(self) -> UpgradeState:
        """Raises the cluster's version, then that of some shards: repeat it while ``shards_behind`` is not 0."""
        return self._command(routes.FINISH_UPGRADE({}), "the upgrade is not finished")

    def restored(self, *, accept: bool = False, without: Iterable[str] = ()) -> list[RolledBackShard]:
        """Queues that are blocked because most of their disks were rolled back.

        ``accept``: they resume despite the data loss, except those with ``accepted`` False. ``without``: nodes that
        will not return. Queues with other nodes that are ``away`` are not accepted.
        """
        if accept:
            query: WithoutQuery = {"without": ",".join(without)}
            return list(self._command(routes.ACCEPT_ROLLBACK(query), "nothing is accepted")["queues"])
        return list(self.call(routes.ROLLED_BACK())["queues"])

    def unlisted(self) -> list[UnlistedQueue]:
        """Queues that nodes hold but etcd lacks."""
        return list(self.call(routes.UNLISTED())["queues"])

    def put_back(self, queue_id: str, name: str = "") -> PutBack:
        """Puts such a queue back into etcd. ``name``: its new name; "" leaves it as it was."""
        query: PutBackQuery = {"id": queue_id, "name": name} if name else {"id": queue_id}
        return self._command(routes.PUT_BACK(query), f"queue {queue_id} is not put back")

    def access_keys(self) -> KeyList:
        """``keys``: the clients' access keys, without their secrets. ``unreadable``: why others cannot be read."""
        return self.call(routes.KEYS())

    def create_access_key(self, key: NewKey) -> CreatedKey:
        """``key``: the record as in a keys file, with its id and secret."""
        return self._command(routes.CREATE_KEY({}, key), "no access key was created")

    def revoke_access_key(self, access_key_id: str) -> None:
        self._command(routes.REVOKE_KEY({"id": access_key_id}), f"{access_key_id} is not revoked")

    def operators(self) -> OperatorList:
        """``operators``: who may use this API. ``unreadable``: why others cannot be read."""
        return self.call(routes.OPERATORS())

    def add_operator(self, name: str, record: NewOperator) -> None:
        """``record``: the role, and the digest of the token."""
        self._command(routes.ADD_OPERATOR({"name": name}, record), f"{name} is not added")

    def remove_operator(self, name: str) -> None:
        self._command(routes.REMOVE_OPERATOR({"name": name}), f"{name} is not removed")

    def policy(self, queue: str) -> str | None:
        """The queue's ``Policy`` attribute."""
        return self.call(routes.QUEUE_SETTINGS({"queue": queue}))["policy"]

    def remove_policy(self, queue: str) -> None:
        """Works even if the policy denies everybody. It is idempotent."""
        self._command(routes.REMOVE_POLICY({"queue": queue}), f"the policy of {queue} is not removed")

    def act_on_messages(self, query: MessagesQuery) -> ActStep:
        """One step: see docs/messages.md. It is idempotent."""
        (route, asked, _), failures = routes.ACT_ON_MESSAGES(query), list[_UnavailableError]()
        step = self._read(_Request("POST", route.path, asked), lambda one: route.decode_answer(one.read()), failures)
        return step | {"repeated": True} if failures else step

    def send_message(self, queue: str, job: str, message: NewMessage | Record, *, dry_run: bool = False) -> SentMessage:
        """The same message with the same ``job`` is sent once, so retries are idempotent."""
        query: MessagesQuery = {"queue": queue, "job": job, "dry_run": dry_run}
        return self.call(routes.SEND_MESSAGE(query, cast("NewMessage", message)))

    def read_log(self, queue: str, options: LogOptions) -> Iterator[LogLine]:
        """The log of a queue: records of several types, up to one of type "end" or "failed".

        ``options``: the query parameters of ``GET /admin/log``.
        """
        query: LogQuery = {"queue": queue, **options}
        return self._stream(routes.LOG, query, _continue_log)

    def replay(self, source: str, target: str, options: ReplayOptions) -> Iterator[ReplayLine]:
        """Puts the messages that came into ``source`` into ``target``. The records are as of ``read_log``.

        ``options``: the query parameters of ``POST /admin/replay``.
        """
        query: ReplayQuery = {"source": source, "into": target, **options}
        return self._stream(routes.REPLAY, query, _continue_replay)

    def undo(self, query: UndoQuery) -> Iterator[ReplayLine]:
        """Put deleted messages back into their queue. The records are as of ``read_log``."""
        return self._stream(routes.UNDO, query, _continue_undo)

    def trace(self, query: TraceQuery) -> Iterator[TraceLine]:
        """Yield the stories of messages. After the loss of a manager, the search begins again."""
        return self._stream(routes.TRACE, query, lambda asked, _: asked)

    def _command(self, request: Request[T], failure: str) -> T:
        try:
            return self.call(request)
        except ClusterError as error:
            raise ClusterError(f"{failure}: {error}") from error

    def _ask(self, request: _Request, decode: Callable[[bytes], T]) -> T:
        return self._read(request, lambda response: decode(response.read()))

    def _read(
        self,
        request: _Request,
        take: Callable[[http.client.HTTPResponse], T],
        failures: list[_UnavailableError] | None = None,
    ) -> T:
        """``failures`` gets the error of each attempt that has failed."""
        retries = Retries(self._policy, self._failover, time.monotonic())
        failures = [] if failures is None else failures
        for url, health in self._attempts(retries, failures):
            try:
                with self._open(url, request) as response:
                    self._answered(health)
                    answer = take(response)
                retries.succeeded(time.monotonic())
                return answer
            except _UnavailableError as error:
                failures.append(error)
        raise self._no_answer(failures)

    def _stream(self, route: Route[Q, None, L], query: Q, continue_after: Callable[[Q, L], Q]) -> Iterator[L]:
        """``continue_after``: from a query and the last record read, the query for what follows this record."""
        policy = ADMIN_STREAM if self._roll_call is None else ADMIN_CALL  # a command that cannot begin says so at once
        retries, failures = Retries(policy, self._failover, time.monotonic()), list[_UnavailableError]()
        for url, health in self._attempts(retries, failures):
            request = _Request(route.method, route.path, route(query).query, STREAM_SILENCE_S)
            try:
                with self._open(url, request) as response:
                    retries.policy = ADMIN_STREAM
                    self._answered(health)
                    # an incomplete last line is left out: the manager died while it wrote
                    lines = (line for line in response if line.strip() and line[-1:] == b"\n")
                    for record in map(route.decode_answer, lines):
                        query = continue_after(query, record)
                        retries.progressed()
                        failures.clear()
                        yield record
                        if record["type"] in {"end", "failed"}:
                            return
                raise _UnavailableError(url, "the stream has broken off")
            except _UnavailableError as error:
                failures.append(error)
        raise self._no_answer(failures)

    def _attempts(self, retries: Retries, failures: list[_UnavailableError]) -> Iterator[tuple[str, Health]]:
        """The manager for each attempt. Before the caller takes the next, it adds to ``failures``."""
        while True:
            for url, health in self._managers():
                if re.match(r"0\.[1-5]\.", release := health.get("version", "")):
                    raise ClusterError(f"{url} runs release {release}: use that release's command, or {BOTH_WAYS}")
                retries.begin(time.monotonic(), self._urls.index(url))
                yield url, health
                if (pause_s := retries.failed(failures[-1].cause, time.monotonic(), random.random())) != 0:
                    break
            else:
                pause_s = retries.end_round(time.monotonic(), random.random())
            if pause_s is None:
                return
            time.sleep(pause_s)

    @contextmanager
    def _open(self, url: str, request: _Request) -> Iterator[http.client.HTTPResponse]:
        """A successful response. Raises _UnavailableError, also for errors while the response is read."""
        parts = urlsplit(url)
        host, port = parts.hostname or "", parts.port
        if parts.scheme == "https":
            connection: http.client.HTTPConnection = http.client.HTTPSConnection(
                host, port, timeout=request.timeout_s, context=self._tls
            )
        else:
            connection = http.client.HTTPConnection(host, port, timeout=request.timeout_s)
        try:
            if len(request.body) > FIRST_BODY_BYTES_MAX:  # http.client cannot wait for a "100 Continue"
                connection.request("GET", routes.HEALTH.path, None, self._headers)
                connection.getresponse().read()
            target = f"{request.path}?{urlencode(request.query)}" if request.query else request.path
            connection.request(request.method, target, request.body or None, self._headers)
            response = connection.getresponse()
            if response.status != http.HTTPStatus.OK:
                refusal = response.read()
                if response.status == http.HTTPStatus.NOT_FOUND and not refusal.startswith(b"{"):
                    reason = f"{url} does not know this command: is it a manager of an older release, or a node?"
                    raise _UnavailableError(url, reason, reason)
                reason = _reason(refusal) or f"{url} answers with HTTP status {response.status}"
                if response.status == http.HTTPStatus.UNAUTHORIZED:
                    reason = _joined(reason, self._secret_hint)
                    raise _UnavailableError(url, reason, reason)
                if asks_to_back_off(response.status, response.getheader("Retry-After")):
                    raise ClusterBusyError(reason)
                if response.status < http.HTTPStatus.INTERNAL_SERVER_ERROR:
                    raise (RoleError if response.status == http.HTTPStatus.FORBIDDEN else ClusterError)(reason)
                raise _UnavailableError(url, reason, reason)
            yield response
        except (OSError, http.client.HTTPException, ProtocolError) as error:
            if isinstance(error, ssl.SSLCertVerificationError) and error.verify_code == _HAS_EXPIRED:
                reason = f"the certificate of {url}, or its CA, has expired: renew it; {RENEW}"
                raise _UnavailableError(url, reason, reason) from error
            raise _UnavailableError(url, error or type(error).__name__) from error
        finally:
            connection.close()

    def _no_answer(self, failures: list[_UnavailableError]) -> ClusterError:
        reasons = [failure.reason for failure in failures if failure.reason]
        if reasons:
            return ClusterError(reasons[-1 if self._roll_call is None else 0])
        last = f" ({failures[-1]})" if failures else ""
        if not failures and self._roll_call is not None:
            last = f" within {self._roll_call.answer_s:g} s"
        return ClusterError(_joined(f"no manager answers{last}", self._hint))


def _joined(problem: str, hint: str) -> str:
    return f"{problem}: {hint}" if hint else problem


def _json_object(body: bytes) -> Record:
    """Raises ProtocolError."""
    return decode_json(body, dict[str, Any])


def _reason(body: bytes) -> str:
    """Why a request was refused: the ``error`` of a JSON object, or plain text, but not a gateway's HTML."""
    try:
        return str(_json_object(body)["error"])
    except ProtocolError, KeyError:
        return "" if body.lstrip().startswith(b"<") else body.decode(errors="replace").strip()


def _continue_log(query: LogQuery, last: LogLine) -> LogQuery:
    """``after_index`` leaves out the operations of the last log entry that were read already."""
    if last["type"] != "operation":
        return query
    following = query | {"from": str(last["seq"]), "after_index": str(last["index"])}
    following.pop("since_ms", None)
    return following


def _continue_replay(query: ReplayQuery, last: ReplayLine) -> ReplayQuery:
    """The replay's id prevents duplicates. Its end stays where it was when the replay began."""
    if last["type"] == "replay":
        return query | {"id": last["id"], "from": str(last["from"]), "to": str(last["to"])}
    return query | {"from": str(last["next"])} if "next" in last else query


def _continue_undo(query: UndoQuery, last: ReplayLine) -> UndoQuery:
    """Its end stays where it was when the undo began."""
    return query | {"until_ms": str(last["until_ms"])} if last["type"] == "replay" else query
