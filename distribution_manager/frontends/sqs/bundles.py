"""Makes batches of a client's single sends, and of its single deletes, as the client itself could have done.

Model: calls that come in one turn (driver.py), from one caller, for one queue, wait until the end of the turn. That
delays no call: nothing leaves the manager earlier. Their queue is then found once, and access is checked once. Those
for one shard are a *bundle*, which becomes one operation. A call that could harm the others goes alone.
Invariants: a bundle is no larger than a batch of SQS. None of its calls was answered before another began, so any order
among them is right. The operation log knows the request of each call.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Sequence
from functools import partial
from typing import Any, NamedTuple, Protocol

import msgspec

from distribution_manager.core.cluster.manager_messages import Origin
from distribution_manager.core.cluster.records import QueueMetadata
from distribution_manager.driver import ORIGIN, ManagerDriver
from distribution_manager.frontends.http.messages import HttpResponse
from distribution_manager.frontends.sqs.call import Call
from distribution_manager.frontends.sqs.models import ApiResult
from distribution_manager.later import Later
from distribution_manager.usage.counts import Counts
from shadowq.protocol.commands import ShardKey
from shadowq.protocol.limits import BATCH_MESSAGES_MAX


class Bundling(NamedTuple):
    """The steps of an operation whose calls can be bundled. Each raises what the operation alone would.

    ``prepare``: the call's shard and its *item*; None if it has to go alone. ``carry_out``: one outcome for each item.
    ``result``: of one call, from its item and its outcome. It adds to the usage.
    """

    prepare: Callable[[Call, QueueMetadata], tuple[ShardKey, Any] | None]
    carry_out: Callable[[Call, QueueMetadata, ShardKey, list[Any]], Later[list[Any]]]
    result: Callable[[Counts, Any, Any], ApiResult | None]


class Member(msgspec.Struct, eq=False):
    """A call that waits for others. ``response``: its client cancels it by hanging up."""

    call: Call
    response: Later[HttpResponse]
    item: Any = None


class Endpoint(Protocol):
    def run_alone(self, call: Call) -> Later[HttpResponse]: ...

    def answer_bundle(self, bundling: Bundling, members: list[Member], outcomes: Sequence[Any] | BaseException) -> None:
        """One outcome for each member, or one error for all."""


class Bundles:
    def __init__(self, driver: ManagerDriver, endpoint: Endpoint, request_prefix: str) -> None:
        self._driver = driver
        self._endpoint = endpoint
        self._request_prefix = request_prefix
        self._waiting: dict[Hashable, tuple[Bundling, list[Member]]] = {}
        """By all that decides whether the calls are allowed, and what the operation log says of their caller."""

    def add(self, bundling: Bundling, call: Call) -> Later[HttpResponse]:
        member = Member(call, Later())
        self._driver.calls_in_turn += 1
        key = call.action, call.asked.queue_url, call.principal, call.request.remote, *call.conditions.items()
        if key in self._waiting:
            self._waiting[key][1].append(member)
        else:
            if not self._waiting:
                self._driver.at_end_of_turn(self._close)
            self._waiting[key] = bundling, [member]
        return member.response

    def _close(self) -> None:
        waiting, self._waiting = self._waiting, {}
        for bundling, members in waiting.values():
            first = members[0].call
            try:
                queue = first.known_queue(first.asked.queue_url)
            except Exception:
                queue = None
            if queue is None:
                for member in members:
                    self._run_alone(member)
                continue
            for shard, some in self._by_shard(bundling, queue, members).items():
                for start in range(0, len(some), BATCH_MESSAGES_MAX):
                    self._carry_out(bundling, queue, shard, some[start : start + BATCH_MESSAGES_MAX])

    def _by_shard(
        self, bundling: Bundling, queue: QueueMetadata, members: list[Member]
    ) -> dict[ShardKey, list[Member]]:
        """Those that it leaves out go alone, and so does a call that fails: then it gets its own error."""
        found: dict[ShardKey, list[Member]] = {}
        for member in members:
            try:
                prepared = bundling.prepare(member.call, queue)
            except Exception:
                prepared = None
            if prepared is None:
                self._run_alone(member)
            else:
                shard, member.item = prepared
                member.call.queue_name = queue.name
                found.setdefault(shard, []).append(member)
        return found

    def _run_alone(self, member: Member) -> None:
        work, response = self._endpoint.run_alone(member.call), member.response
        if response.waits:
            response.on_cancel = work.cancel
            work.always(response.settle)
        else:
            work.cancel()

    def _carry_out(self, bundling: Bundling, queue: QueueMetadata, shard: ShardKey, members: list[Member]) -> None:
        first, answer = members[0].call, partial(self._endpoint.answer_bundle, bundling, members)
        others = tuple([member.call.number for member in members[1:]])
        before = ORIGIN.set(Origin(first.request.remote, self._request_prefix, first.number, bundled=others))
        try:
            bundling.carry_out(first, queue, shard, [member.item for member in members]).always(answer)
        except Exception as error:
            answer(error)
        finally:
            ORIGIN.reset(before)
