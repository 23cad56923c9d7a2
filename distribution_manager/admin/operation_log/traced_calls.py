"""What a trace reads from a task: its call, and the tasks that it follows. It does no I/O.

Invariant: senders control all that is read here, so nothing raises.
"""

import json
from base64 import b64decode
from contextlib import suppress
from typing import Any

import msgspec

from distribution_manager.admin.operation_log.selection import Arrival
from distribution_manager.service.causes import function_of
from shadowq.protocol.commands import Content
from shadowq.protocol.ids import message_id
from shadowq.protocol.reruns import envelope_of
from shadowq.protocol.tasks import NO_OPTIONS


class _Call(msgspec.Struct):
    """A function has the first two fields, a task of Django the next two, and Celery's envelope the others."""

    arguments: dict[str, Any] = {}
    results: dict[str, str | list[str]] = {}
    args: list[Any] = []
    kwargs: dict[str, Any] = {}
    body: bytes = b""
    headers: dict[str, Any] = {}


def call_of(content: Content) -> str:
    """Return a text such as ``charge(4711, currency="EUR")``, or "" if the message calls no function."""
    if not (function := function_of(content)):
        return ""
    with suppress(msgspec.MsgspecError, ValueError, RecursionError):
        body = content.body if content.body.startswith("{") else b64decode(content.body)
        return f"{function}({', '.join(_arguments(msgspec.json.decode(body, type=_Call)))})"
    return f"{function}(…)"


def _arguments(call: _Call) -> list[str]:
    args, kwargs = call.args, call.kwargs | call.arguments
    if call.headers:
        try:
            args, kwargs, _ = msgspec.json.decode(call.body, type=tuple[list[Any], dict[str, Any], Any])
        except msgspec.MsgspecError:  # They are pickled or compressed.
            return [f"*{call.headers.get('argsrepr', '…')}", f"**{call.headers.get('kwargsrepr', '…')}"]
    texts = [json.dumps(one, ensure_ascii=False) for one in args]
    texts += (f"{name}={json.dumps(one, ensure_ascii=False)}" for name, one in kwargs.items())
    for name, tasks in call.results.items():
        texts.append(f"{name}=<result of {tasks if isinstance(tasks, str) else ', '.join(tasks)}>")
    return texts


class Parent:
    """Recognises the tasks that depend on one task. Each of them has one of the ``references`` in its message."""

    def __init__(self, arrival: Arrival, *, keeps_statuses: bool, bodies: bool) -> None:
        self._arrival, self._name = arrival, (arrival.content.task or NO_OPTIONS).name
        self._own = {message_id(*arrival.identity), self._name} - {""} if keeps_statuses else set()
        envelope = envelope_of(arrival.content) if bodies else None
        self._celerys = {one for one in (envelope.headers.id, envelope.headers.group) if one} if envelope else set()
        self.references = sorted(self._own | self._celerys)

    def dependents_among(self, arrivals: list[Arrival]) -> list[Arrival]:
        """Call it for each entry in order. Once a later task has taken the name, the name refers to that task."""
        found = []
        for one in arrivals:
            options, envelope = one.content.task or NO_OPTIONS, envelope_of(one.content) if self._celerys else None
            is_in_group = one.content.group_id == self._arrival.content.group_id
            if one.identity == self._arrival.identity:
                continue
            if (is_in_group and not self._own.isdisjoint(options.after)) or (
                envelope and envelope.properties.shadowq_follows in self._celerys
            ):
                found.append(one)
            if is_in_group and options.name == self._name and one.number > self._arrival.number:
                self._own.discard(self._name)
        return found
