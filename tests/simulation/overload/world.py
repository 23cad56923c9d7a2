"""Open-loop clients on a cluster with costs. Region ``a`` owns all queues, unless ``owners`` says otherwise."""

from __future__ import annotations

import gc
from collections import Counter
from collections.abc import Callable, Sequence
from functools import partial
from itertools import count
from typing import Any
from weakref import WeakSet

import msgspec

from distribution_manager.core.cluster.manager_messages import Verdict
from distribution_manager.core.overload.operation_costs import priority_of
from distribution_manager.core.shard.change_reasons import LOAD
from shadowq.protocol.commands import Batch, Command, Content, Delete, Receive, Refused, Send
from tests.cluster.loop import MS, SECOND
from tests.cluster.manager import Manager
from tests.simulation.outages.script import REGIONS, Script, line_plan
from tests.simulation.overload.costs import Capacities, CostlyWorld
from tests.simulation.world import Report


class Call(msgspec.Struct):
    """``status``: "ok", "failed", or the resource that its refusal names."""

    queue: int
    began_s: float
    ended_s: float = float("inf")
    status: str = "failed"
    messages: int = 1

    @property
    def took_s(self) -> float:
        return self.ended_s - self.began_s


def percentile(calls: list[Call], share: float) -> float:
    return sorted(call.took_s for call in calls)[int(share * len(calls))] if calls else 0.0


def goodput(calls: list[Call], from_s: float, to_s: float) -> float:
    """Messages per second."""
    done = (call.messages for call in calls if call.status == "ok" and from_s <= call.ended_s < to_s)
    return sum(done) / (to_s - from_s)


_worlds = WeakSet()


def _free_earlier_worlds() -> None:
    """Each holds gigabytes. Its open requests make cycles through structs that the garbage collector does not see."""
    for world in list(_worlds):
        for one in (*world.processes.values(), world):
            vars(one).clear()
    _worlds.clear()
    gc.collect()


class LoadedWorld(CostlyWorld):
    """One at a time. Times count from when the queues exist. ``trip_ms``: None for regions on a line."""

    def __init__(
        self,
        capacities: Capacities,
        queues: int = 2,
        trip_ms: int | None = 40,
        tracing: bool = False,
        *,
        owners: Sequence[str] = (),
        **plan: Any,
    ) -> None:
        _free_earlier_worlds()
        if trip_ms is not None:
            plan["latency_us"] = {a: {b: 100 if a == b else trip_ms * MS // 2 for b in REGIONS} for a in REGIONS}
        super().__init__(line_plan(queues=queues, codec=True, **plan), capacities, tracing)
        for queue, owner in zip(self.plan.queues, owners, strict=False):
            queue["attributes"] = {"PreferredPrimaryRegion": owner}
        _worlds.add(self)
        self.start_cluster()
        Script._create_queues(self, None)
        self.loop.run(self.loop.now_us + self.random.randrange(2 * SECOND, 4 * SECOND))
        self.shards = [self.managers["ma"].directory.queue(f"s{number}").home for number in range(queues)]
        self._began_us, self._held_before = self.loop.now_us, 0
        self._held_before = self.stored()

    @property
    def now_s(self) -> float:
        return (self.loop.now_us - self._began_us) / SECOND

    def run_until(self, end_s: float) -> None:
        self.loop.run(self._began_us + int(end_s * SECOND))

    def stored(self) -> int:
        held = (sum(one.machine.messages() for one in node.core.replicas.values()) for node in self.node_list)
        return max(held) - self._held_before

    def unplanned_epochs(self) -> int:
        """A promotion for load takes one."""
        return sum(record.epoch - (record.promoted_for == LOAD) for record in self.records().values())

    def judged(self, figures: dict, statuses: Counter, resource: str, mix: object) -> Report:
        """``figures``: each with its least and its greatest value."""
        found = figures.items()
        wrong = [(name, f"{value:.2f} in {mix}") for name, (value, least, most) in found if not least <= value <= most]
        counts = statuses.total(), statuses["ok"], 0, 0, 0, 0, 0, {f"scarce {resource}": 1}, self.loop.steps
        return Report(self.plan.seed, "invalid" if wrong else "valid", wrong, self.now_s, *counts)

    def call(self, region: str, key: str, queue: int, command: Command, then: Callable[[Any], None] = id) -> Call:
        manager, call = self.managers[f"m{region}"], Call(queue, self.now_s)

        def answered(request: Any, verdict: Verdict, result: Any, _: Any) -> None:
            call.ended_s, call.messages = self.now_s, len(result.messages) if type(result) is Batch else 1
            if request.bottleneck:
                call.status = request.bottleneck.resource
            elif verdict is Verdict.DONE and type(result) is not Refused:
                call.status = "ok"
            self.loop.later(MS if call.status == "ok" else 100 * MS, then, result)

        def begin(refusal: Any) -> None:
            if refusal:
                call.ended_s, call.status = self.now_s, refusal.resource
                self.loop.later(100 * MS, then, None)
            else:
                Manager.submit(manager, self.shards[queue], command, 1_000, answered, key=key)

        size_bytes = len(command.messages[0].body) if isinstance(command, Send) else 0
        manager.input_now(self.schedule, manager, (key, f"s{queue}", priority_of(command)), size_bytes, begin)
        return call

    def produce(
        self, region: str, queues: list[int], size_bytes: int, per_s: float, until_s: float, *, key: str = ""
    ) -> list[Call]:
        """The list grows while the world runs."""
        calls, command, numbers = [], Send([Content("x" * size_bytes)]), count()

        def send() -> None:
            if self.now_s < until_s:
                calls.append(self.call(region, key, queues[next(numbers) % len(queues)], command))
                self.loop.later(self.random.uniform(0.5, 1.5) * SECOND / per_s, send)

        send()
        return calls

    def consume(self, region: str, queue: int, consumers: int, until_s: float) -> tuple[list[Call], list[Call]]:
        """Returns the receives and the deletes."""
        receives, deletes, call = [], [], partial(self.call, region, "", queue)

        def go_on(result: Any) -> None:
            if type(result) is Batch and result.messages:
                deletes.append(call(Delete([(one.key, one.delivery) for one in result.messages]), go_on))
            elif self.now_s < until_s:
                receives.append(call(Receive(10, 60_000), go_on))

        for _ in range(consumers):
            go_on(None)
        return receives, deletes
