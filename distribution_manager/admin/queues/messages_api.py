"""``/admin/messages``: GET gives a page of messages, POST does one step of an act, POST to ``send`` sends one.

GET of ``causes`` does one step of grouping them.
The OpenAPI file has the parameters. Without ``bodies=1``, which needs its own role, nothing tells what a message says:
neither an answer, nor whether a filter matches.
"""

from base64 import b64decode, b64encode
from typing import cast

import msgspec
from msgspec.structs import replace

from distribution_manager.access.access_control import AccessDeniedError
from distribution_manager.access.principals import INTERNAL
from distribution_manager.admin.handlers import AdminContext, Handlers
from distribution_manager.admin.queues.bounds import bound_of, ends_in
from distribution_manager.admin.queues.cause_groups import CauseGroups
from distribution_manager.admin.route_dispatch import Call, Errors, handles
from distribution_manager.service.browser import MOVES, Job, MessageBrowser, Step, Wanted
from distribution_manager.service.causes import cause_of
from distribution_manager.service.errors import NoSuchQueueError, OperationRefusedError
from shadowq.admin import routes
from shadowq.admin.causes import CausesQuery, CausesStep
from shadowq.admin.messages import (
    PAGE_MESSAGES_MAX,
    ActStep,
    AttributeValue,
    MessageRow,
    MessagesPage,
    MessagesQuery,
    SentMessage,
)
from shadowq.admin.queues import QueueContents, QueueQuery
from shadowq.protocol.browsing import Cursor, Filter, Found
from shadowq.protocol.commands import Content
from shadowq.protocol.errors import InvalidMessageError, ProtocolError
from shadowq.protocol.ids import derived_id, message_id
from shadowq.protocol.message_rules import (
    Attribute,
    check_attributes,
    check_characters,
    content_bytes,
    pack_attributes,
    unpack_attributes,
)
from shadowq.protocol.moves import ConsentError, consent_in
from shadowq.protocol.task_options import KEEP_ORIGINALS
from shadowq.protocol.tasks import Phase
from shadowq.protocol.topics import ATTRIBUTES_MAX, COPY_BYTES_MAX
from shadowq.runtime.slices import one_by_one
from shadowq.telemetry.logs import time_text

PAGE_MESSAGES_DEFAULT = PAGE_MESSAGES_MAX // 10
SENDER_ID = "shadowq-operator"
STATES = {"waiting": Phase.READY, "delayed": Phase.DELAYED, "blocked": Phase.BLOCKED, "in-flight": Phase.IN_FLIGHT}
_STATE_OF = {phase: state for state, phase in STATES.items()}
_MISTAKES = (msgspec.MsgspecError, ProtocolError, AccessDeniedError, InvalidMessageError, OperationRefusedError)
_ERRORS: Errors = {
    NoSuchQueueError: (404, "there is no queue {.args[0]!r}"),
    ConsentError: (409, "{}"),
    **dict.fromkeys(_MISTAKES, (400, "{}")),
}


class MessagesApi(Handlers):
    def __init__(self, context: AdminContext) -> None:
        super().__init__(context)
        self._browser = MessageBrowser(context.driver, self._queues, self._peers)

    @handles(routes.MESSAGES, _ERRORS)
    async def _page(self, call: Call[MessagesQuery]) -> MessagesPage:
        query = call.query
        queue, bodies = await self._only_queue(query["queue"]), query.get("bodies") == "1"
        limit = query.get("limit", PAGE_MESSAGES_DEFAULT)
        found, step = await self._browser.page(queue, _wanted(query), _start(query), limit, contents=bodies)
        messages = [shown_message(one, bodies=bodies) async for one in one_by_one(found, rest_s=0)]
        return {"messages": messages, "examined": step.examined, "held": step.held, "cursor": _cursor_text(step)}

    @handles(routes.CAUSES, _ERRORS)
    async def _causes(self, call: Call[CausesQuery]) -> CausesStep:
        query = call.query
        queue, bodies = await self._only_queue(query["queue"]), query.get("bodies") == "1"
        if "by" in query and not bodies:
            raise InvalidMessageError("grouping by an attribute needs bodies=1")
        causes = CauseGroups(query.get("by", ""), bodies=bodies)
        step = await self._browser.scan(queue, _start(query), causes.add, contents=bodies)
        return {"groups": causes.groups(), "examined": step.examined, "held": step.held, "cursor": _cursor_text(step)}

    @handles(routes.QUEUE_CONTENTS, _ERRORS)
    async def _contents(self, call: Call[QueueQuery]) -> QueueContents:
        queue = await self._only_queue(call.query["queue"])
        bound = bound_of(queue, await self._browser.ends(queue))  # first, so that the count has all that it covers
        counts = await self._queues.counts(queue)
        held = counts.waiting + counts.in_flight + counts.delayed
        return {"id": queue.queue_id, "messages": held, "in_flight": counts.in_flight, "bound": bound}

    @handles(routes.ACT_ON_MESSAGES, _ERRORS)
    async def _act(self, call: Call[MessagesQuery]) -> ActStep:
        query = call.query
        if "act" not in query or "job" not in query or ("to" in query) != (query["act"] in {"copy", "move"}):
            raise InvalidMessageError("give the parameters act and job; to is for copy and move, which need it")
        queue = await self._only_queue(query["queue"])
        target = await self._only_queue(query["to"]) if "to" in query else None
        if target is not None and (target.name == queue.name or target.fifo != queue.fifo):
            raise InvalidMessageError(f"the target must be another {'FIFO' if queue.fifo else 'standard'} queue")
        if target is not None and target.attributes.get(KEEP_ORIGINALS) == "false":
            raise InvalidMessageError(f"{target.name} is a topic, and would not pass them on: name a subscriber")
        job = Job(query["job"], query["act"], _wanted(query), target, query.get("dry_run", False), query.get("rate", 0))
        ends = ends_in(query["bound"], queue) if "bound" in query else ()
        job = replace(job, ends=ends, most=query.get("most", job.most))
        if job.verb in MOVES:
            job = replace(job, without=consent_in(query.get("without", ""), MOVES[job.verb]))
        step = await self._browser.act(queue, job, _start(query))
        answer = cast("ActStep", msgspec.structs.asdict(step) | {"cursor": _cursor_text(step)})
        if step.cursor and step.cursor.ends:
            answer["bound"] = bound_of(queue, step.cursor.ends)
        return answer

    @handles(routes.SEND_MESSAGE, _ERRORS)
    async def _send(self, call: Call[MessagesQuery]) -> SentMessage:
        query = call.query
        new, queue = routes.SEND_MESSAGE.decode_body(call.body), await self._only_queue(query["queue"])
        if "job" not in query:
            raise InvalidMessageError("give the parameter job: a random string, the same if you retry the request")
        if queue.fifo and not new.group:
            raise InvalidMessageError("a message for a FIFO queue needs a group")
        attributes = [given_attribute(name, new.attributes[name]) for name in sorted(new.attributes)]
        if not new.published:
            check_attributes(attributes)
        packed = pack_attributes(attributes) if attributes else b""
        identity = derived_id(msgspec.msgpack.encode((queue.queue_id, query["job"], new.body, packed, new.group)))
        deduplication_id = (new.deduplication_id or message_id(*identity)) if queue.fifo else ""  # consumers expect one
        content = Content(new.body, packed, new.group, deduplication_id, SENDER_ID, new.trace_header, new.delay_ms)
        if new.published:  # The queue's rules apply only to its ids.
            _check_copy(content, attributes)
            await self._queues.check_message(queue, replace(content, body="-", attributes=b""), (INTERNAL, {}))
        else:
            content = await self._queues.check_message(queue, content, (INTERNAL, {}))
        if query.get("dry_run", False):
            return {}
        await self._queues.send_once(queue, content, identity)
        return {"id": message_id(*identity)}


def _check_copy(content: Content, attributes: list[Attribute]) -> None:
    """Raises InvalidMessageError unless a topic could have made this copy."""
    check_characters(content.body)
    if content_bytes(content) > COPY_BYTES_MAX or len(attributes) > ATTRIBUTES_MAX:
        raise InvalidMessageError(f"a topic's copy has at most {COPY_BYTES_MAX} bytes and {ATTRIBUTES_MAX} attributes")
    for name, data_type, value in attributes:
        if name.lower().startswith("shadowq."):
            raise InvalidMessageError("a topic's copy is no task, so no name of an attribute begins with shadowq.")
        check_attributes([(name.lower().removeprefix("aws."), data_type, value)])  # SNS allows some of these.


def _wanted(query: MessagesQuery) -> Wanted:
    body, attributes = (
        query.get("body", ""),
        msgspec.json.decode(query.get("attributes", "{}"), type=dict[str, list[str]]),
    )
    if (body or attributes) and query.get("bodies") != "1":
        raise InvalidMessageError("a filter by body or attributes needs bodies=1")
    if "cause" in query and query.get("bodies") != "1":
        raise InvalidMessageError("a filter by cause needs bodies=1")
    if "by" in query and "cause" not in query:
        raise InvalidMessageError("by is no filter: give it together with the cause of a group")
    phases: tuple[Phase, ...] = (STATES[query["state"]],) if "state" in query else ()
    if query.get("act") == "release" and not phases:
        phases = (Phase.DELAYED, Phase.BLOCKED, Phase.IN_FLIGHT)
    names = query.get("id", ""), query.get("group", ""), query.get("source", "")
    for_nodes = Filter(*names, phases, query.get("since_ms", 0), query.get("until_ms", 0), body, attributes)
    for_nodes = replace(for_nodes, loosely=query.get("loosely", False))
    return Wanted(for_nodes, query.get("cause", ""), query.get("by", ""))


def _start(query: MessagesQuery | CausesQuery) -> Cursor:
    place, _, ends = query.get("cursor", "0").partition("-")
    return msgspec.convert([*place.split("."), ends.split(".")] if ends else place.split("."), Cursor, strict=False)


def _cursor_text(step: Step) -> str | None:
    if step.cursor is None:
        return None
    *place, ends = msgspec.structs.astuple(step.cursor)
    return "-".join(".".join(map(str, numbers)) for numbers in (place, ends) if numbers)


def given_attribute(name: str, given: str | AttributeValue) -> Attribute:
    kind, value = ("String", given) if isinstance(given, str) else (given["type"], given["value"])
    try:
        return name, kind, b64decode(value, validate=True) if kind.startswith("Binary") else value
    except ValueError:
        raise InvalidMessageError("the value of a binary attribute must be base64") from None


def _shown_attribute(kind: str, value: str | bytes) -> AttributeValue:
    return {"type": kind, "value": value if isinstance(value, str) else b64encode(value).decode()}


def shown_message(found: Found, *, bodies: bool) -> MessageRow:
    message, content = found.message, found.message.content
    shown: MessageRow = {
        "id": message_id(*message.message_id),
        "number": message.key,
        "shard": found.shard,
        "state": _STATE_OF[found.phase],
        "until": time_text(found.until_unix_ms / 1000) if found.until_unix_ms else None,
        "sent": time_text(message.sent_ms / 1000),
        "receives": message.receive_count,
        "group": content.group_id or None,
        "source": message.source or None,
        "worker": found.consumer or None,
    }
    if not bodies:
        return shown
    cause = cause_of(found)
    return shown | {
        "function": cause.function or None,
        "error": cause.error or None,
        "body": content.body,
        "attributes": {name: _shown_attribute(kind, one) for name, kind, one in unpack_attributes(content.attributes)},
        "progress": message.progress or None,
        "reason": cause.story.reason or None,
        "failures": cause.story.failures or None,
    }
