"""Open-loop clients on a cluster with costs. Region ``a`` owns all queues, unless ``owners`` says otherwise."""

from __future__ import annotations

import gc
from collections import Counter
from collections.abc import Callable, Sequence
from functools import partial
from itertools import count
from math import inf
from typing import Any
from weakref import WeakSet

import msgspec

from distribution_manager.core.change_reasons import LOAD
from distribution_manager.core.consensus.replication_and_commit import KEPT_WINDOWS_BYTES_MAX
from distribution_manager.core.limits import WAITING_BYTES_MAX
from distribution_manager.core.manager_messages import Verdict
from distribution_manager.core.overload.operation_costs import priority_of
from shadowq.protocol.commands import Batch, Command, Content, Delete, Receive, Refused, Send
from tests.simulation.cluster.loop import MS, SECOND
from tests.simulation.cluster.manager import Manager
from tests.simulation.outages.script import REGIONS, Script, line_plan
from tests.simulation.overload.costs import Capacities, CostlyWorld
from tests.simulation.world import Report

GOODPUT_MIN = 1 / 4
RECOVERY_S = 10
NORMAL_FACTOR = 2
"""Of the quiet queue's latency before the flood."""
HELD_BYTES_MAX = WAITING_BYTES_MAX + KEPT_WINDOWS_BYTES_MAX


class Call(msgspec.Struct):
    """``status``: "ok", "failed", or the resource that its refusal names."""

    region: str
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


def _held_bytes(manager: Any) -> int:
    """Of the calls that wait or are under way, and of the entries that are kept for lagging replicas."""
    return manager.core.admission.waiting_bytes.total + manager.core.env.all_owners.kept_windows_bytes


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
        self._peak_bytes = 0
        self.sends: list[Call] = []
        if trip_ms is not None:
            plan["latency_us"] = {a: {b: 100 if a == b else trip_ms * MS // 2 for b in REGIONS} for a in REGIONS}
        super().__init__(line_plan(queues=queues, **plan), capacities, tracing)
        for queue, owner in zip(self.plan.queues, owners, strict=False):
            queue["attributes"] = {"PreferredPrimaryRegion": owner}
        _worlds.add(self)
        self.start_cluster()
        Script._create_queues(self, None)
        self.loop.run(self.loop.now_us + self.random.randrange(2 * SECOND, 4 * SECOND))
        self.shards = [self.managers["ma"].directory.queue(f"s{number}").home for number in range(queues)]
        self._began_us, self._held_before = self.loop.now_us, 0
        self._held_before, self._epochs_before = self.stored(), self.unplanned_epochs()

    @property
    def now_s(self) -> float:
        return (self.loop.now_us - self._began_us) / SECOND

    def run_until(self, end_s: float) -> None:
        self.loop.run(self._began_us + int(end_s * SECOND))

    def darken(self, region: str) -> None:
        inside, outside = (f"m{region}", f"n{region}"), [name for name in self.processes if name[1] != region]
        self.network.cut_ways([way for one in inside for other in outside for way in ((one, other), (other, one))])

    def _meter(self) -> None:
        super()._meter()
        self._peak_bytes = max(self._peak_bytes, *map(_held_bytes, self.manager_list))

    def stored(self) -> int:
        held = (sum(one.machine.messages() for one in node.core.replicas.values()) for node in self.node_list)
        return max(held) - self._held_before

    def unplanned_epochs(self) -> int:
        """A promotion for load takes one."""
        return sum(record.epoch - (record.promoted_for == LOAD) for record in self.records().values())

    def judge(
        self, resource: str, mix: object, goodput_share: float, clients: list[list[Call]], calm: list[Call]
    ) -> Report:
        """Checks what is promised for any flood (docs/overload.md). Call it when the flood's arrivals end.

        ``clients``: the sends of each queue and region, which must all be served in the flood's second half.
        ``calm``: the quiet queue's sends before the flood.
        """
        sends, end_s = [call for calls in clients for call in calls], self.now_s
        middle_s = (calm[-1].began_s + end_s) / 2
        while any(call.ended_s == inf for call in sends) and self.now_s < end_s + 2 * RECOVERY_S:
            self.run_until(self.now_s + 0.5)
        self.run_until(self.now_s + RECOVERY_S)
        after = self.produce(calm[0].region, [0], 100, 20, self.now_s + 1)
        self.run_until(self.now_s + 2)
        statuses = Counter(call.status for call in self.sends)
        figures = self.figures = {  # each with its least and its greatest value
            "goodput": (goodput_share, GOODPUT_MIN, inf),
            "starved clients": (sum(not goodput(calls, middle_s, end_s) for calls in clients), 0, 0),
            "stored but not acknowledged": (self.stored() - statuses["ok"], 0, statuses["failed"]),
            "held bytes": (self._peak_bytes, 0, HELD_BYTES_MAX),
            "unanswered": (sum(call.ended_s == inf for call in sends), 0, 0),
            "latency afterwards": (percentile(after, 0.9) / percentile(calm, 0.9), 0, NORMAL_FACTOR),
            "errors afterwards": (sum(call.status != "ok" for call in after), 0, 0),
            "takeovers": (self.unplanned_epochs() - self._epochs_before, 0, 0),
        }
        found = figures.items()
        wrong = [(name, f"{value:.2f} in {mix}") for name, (value, least, most) in found if not least <= value <= most]
        counts = statuses.total(), statuses["ok"], 0, 0, 0, 0, 0, {f"scarce {resource}": 1}, self.loop.steps
        return Report(self.plan.seed, "invalid" if wrong else "valid", wrong, self.now_s, *counts)

    def call(self, region: str, key: str, queue: int, command: Command, then: Callable[[Any], None] = id) -> Call:
        manager, call = self.managers[f"m{region}"], Call(region, queue, self.now_s)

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
        if size_bytes:
            self.sends.append(call)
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
