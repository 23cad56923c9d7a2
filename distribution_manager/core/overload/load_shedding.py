"""What all fair queues of a manager share: the decision to refuse a call, and the report on what is saturated.

Invariant: the memory for reports is bounded, and they name only queues that exist.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from typing import Any

import msgspec

from distribution_manager.core.environment import Environment
from distribution_manager.core.limits import ADMISSION_WAIT_MS
from distribution_manager.core.overload.fair_queue import FairQueue, FlowId, Waiter
from distribution_manager.core.overload.newcomers import user_of
from distribution_manager.core.overload.quiet_clients import QuietClients
from distribution_manager.core.overload.waiting_limits import WaitingBytes, WaitingCalls
from shadowq.protocol.saturation import (
    MANAGER_CPU,
    MANAGER_MEMORY,
    SATURATIONS_MAX,
    TOP_USERS_MAX,
    Bottleneck,
    Saturation,
    TopUser,
)

REFUSED_EARLY_MS = 50
"""For so long after a fair queue has refused a flow, front ends refuse its calls before they decode them."""
REFUSED_EARLY_SHARE = 0.1
"""Of the flow's wait, if that is more: its backlog keeps the resource busy meanwhile."""
SATURATED_AFTER_MS = 1_000
"""A resource is reported when calls have waited for it this long, and until none has for as long."""


class _Episode(msgspec.Struct):
    since_ms: int
    seen_ms: int
    wait_ms: int = 0
    refused: int = 0
    users: tuple[TopUser, ...] = ()


class LoadShedding:
    """``refused_early``: until when, and for what."""

    def __init__(self, env: Environment) -> None:
        self.waiting_bytes = WaitingBytes()
        self.waiting_calls = WaitingCalls()
        self.quiet_clients = QuietClients()
        self.refused_early: dict[FlowId, tuple[int, Bottleneck]] = {}
        self.refuses_until_ms = 0
        """The latest of those times."""
        self.is_paced = False
        """Whether the event loop's rounds are."""
        self.round_ms = 0.0
        """How late the event loop is while calls wait for it; otherwise 0."""
        self.cpu = Bottleneck(MANAGER_CPU, env.me.manager)
        self.memory = Bottleneck(MANAGER_MEMORY, env.me.manager)
        self._env = env
        self._episodes: dict[Bottleneck, _Episode] = {}

    def isolates(self) -> bool:
        """Whether low latency matters more than large batches."""
        return self.quiet_clients.exist or self.is_paced

    def must_refuse(self, queue: FairQueue[Any], waiter: Waiter[Any], margin: float = 1) -> bool:
        if not waiter.refusable:
            return False
        return queue.is_too_long(waiter.flow, waiter.cost, waiter.since_ms, margin) or not queue.has_room(waiter.flow)

    def refuse_early(self, flow: FlowId, bottleneck: Bottleneck, waited_ms: int = 0) -> None:
        """``waited_ms``: by the flow's oldest call."""
        lasts_ms = max(REFUSED_EARLY_MS, int(REFUSED_EARLY_SHARE * min(waited_ms, ADMISSION_WAIT_MS)))
        until_ms = self._env.now.monotonic_ms + lasts_ms
        self.refused_early[flow], self.refuses_until_ms = (until_ms, bottleneck), max(until_ms, self.refuses_until_ms)

    def refuses_early(self, flow: FlowId) -> Bottleneck | None:
        early = self.refused_early.get(flow)
        return early[1] if early is not None and self._env.now.monotonic_ms < early[0] else None

    def count_refusal(self, bottleneck: Bottleneck, calls: int = 1) -> None:
        self._env.refusals[bottleneck.resource] += calls
        self._episode(bottleneck, self._env.now.monotonic_ms).refused += calls

    def _episode(self, bottleneck: Bottleneck, since_ms: int) -> _Episode:
        episode = self._episodes.get(bottleneck)
        if episode is None:
            episode = self._episodes[bottleneck] = _Episode(since_ms, since_ms)
        episode.seen_ms = self._env.now.monotonic_ms
        return episode

    def report(self, queues: Iterable[tuple[Bottleneck, FairQueue[Any]]]) -> None:
        """Renews ``env.saturations``."""
        now_ms = self._env.now.monotonic_ms
        self.refused_early = {flow: found for flow, found in self.refused_early.items() if found[0] > now_ms}
        waiting: dict[Bottleneck, list[FairQueue[Any]]] = {}
        for bottleneck, queue in queues:
            if queue.is_moving(now_ms):
                waiting.setdefault(bottleneck, []).append(queue)
        for bottleneck, some in waiting.items():
            episode = self._episode(bottleneck, min(queue.since_ms for queue in some))
            episode.wait_ms = now_ms - min(queue.oldest_ms() for queue in some)
            episode.users = self._top_users(some)
        self._episodes = {at: one for at, one in self._episodes.items() if now_ms - one.seen_ms < SATURATED_AFTER_MS}
        found = [
            Saturation(bottleneck, one.seen_ms - one.since_ms, one.wait_ms, one.refused, one.users)
            for bottleneck, one in self._episodes.items()
            if one.seen_ms - one.since_ms >= SATURATED_AFTER_MS
        ]
        self._env.saturations = tuple(sorted(found, key=lambda one: -one.wait_ms)[:SATURATIONS_MAX])

    def _top_users(self, queues: list[FairQueue[Any]]) -> tuple[TopUser, ...]:
        costs = Counter[tuple[str, str]]()
        for queue in queues:
            for flow in queue.flows.values():
                costs[user_of(flow.id)] += flow.cost
        return tuple(
            TopUser(key, name if name in self._env.directory.queue_ids else "", cost / costs.total())
            for (key, name), cost in costs.most_common(TOP_USERS_MAX)
            if cost
        )
