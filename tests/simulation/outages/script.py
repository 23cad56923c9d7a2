"""A run whose faults a test chooses: regions on a line, of which ``a`` owns all queues and has etcd's leader.

Model: clients in ``b`` and ``c`` call the manager of their own region. No process takes time to compute.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from tests.simulation.clients import Client
from tests.simulation.cluster.loop import MS, SECOND
from tests.simulation.history import Op
from tests.simulation.plan import Fault, Plan
from tests.simulation.shards.backend import ShardsBackend
from tests.simulation.world import World

REGIONS = "abc"
HOP_US = 20 * MS
"""Round trips between three regions take 40, 40 and 80 ms."""
BEGIN_US = 2 * SECOND
"""When a fault begins."""
CALLS_PER_SECOND = 100


def fault(kind: str, lasts_s: float, regions: str = "a", after_s: float = 0) -> Fault:
    return Fault(BEGIN_US + int(after_s * SECOND), kind, int(lasts_s * SECOND), 0, tuple(regions))


class LocalClient(Client):
    waits_ms = (0,)
    abandoned_share = 0.0
    tidies_up = True
    """Whether it deletes what it holds when the load ends. Then the run need not wait for visibility timeouts."""

    def __init__(self, world: World, name: str, region: str, queue: str = "") -> None:
        super().__init__(world, name)
        self.backend = ShardsBackend if world.plan.shards else self.backend
        self._manager, self._queue = world.managers[f"m{region}"], queue

    def _next(self) -> None:
        if self.world.working:
            getattr(self, f"_{self.random.choice(self._kinds)}")(self._queue)
        elif self.tidies_up and (held := self._handles()):
            self.delete(*held, self._next)

    def ask(self, op: Op, work: Any, ended: Any, manager: Any = None) -> None:
        super().ask(op, work, ended, self._manager)


def line_plan(
    *faults: Fault, regions: str = REGIONS, queues: int = 1, attributes: dict[str, str] | None = None, **more: Any
) -> Plan:
    """``attributes``: of each queue. ``more``: other fields of the plan."""
    wanted = {"PreferredPrimaryRegion": "a"} | (attributes or {})
    clients = max(6, queues)
    fields: dict[str, Any] = {
        "seed": 1,
        "regions": list(regions),
        "nodes": {f"n{region}": region for region in regions},
        "managers": {f"m{region}": region for region in regions},
        "latency_us": {a: {b: abs(ord(a) - ord(b)) * HOP_US or 100 for b in regions} for a in regions},
        "etcd_leader": "a",
        "jitter": 0.02,
        "hiccups": 0.0,
        "codec": False,
        "turn_us": 300,
        "fsync_us": 1_000,
        "etcd_us": 1_000,
        "lease_ms": 5_000,
        "log_retained_bytes": 1 << 26,
        "chunk_bytes": 262_144,
        "chunk_us": MS,
        "bounds": {},
        "queues": [{"name": f"s{number}", "factor": 2, "attributes": wanted} for number in range(queues)],
        "clients": clients,
        "think_us": clients * SECOND // CALLS_PER_SECOND,
        "weights": {"send": 2, "receive": 2, "delete": 2, "recreate": 0},
        "load_us": max((one.at_us + one.lasts_us for one in faults), default=0) + 3 * SECOND,
        "skew_ms": 0,
        "drift": 0.0,
        "faults": list(faults),
        "timeouts_us": (25 * SECOND,),
        "visible_ms_min": 5_000,
    }
    return Plan(**fields | more)


class Script(World):
    """Runs at once, and must pass all checks. It takes the arguments of ``line_plan``."""

    def __init__(self, *faults: Fault, **plan: Any) -> None:
        super().__init__(line_plan(*faults, **plan))
        report = self.run()
        assert report.verdict == "valid", report.violations

    def _create_queues(self, kind: Callable[[World, str], Client]) -> None:
        """Each queue gets a message, so that it is in use."""
        for queue in self.plan.queues:
            creator = LocalClient(self, f"creator.{queue['name']}", "a")
            creator._think = lambda: None
            creator.create(queue, lambda creator=creator, name=queue["name"]: creator._send(name))
        self.loop.run(self.loop.now_us + 2 * SECOND)

    def _start_clients(self, kind: Callable[[World, str], Client]) -> None:
        assert set(self.owners.newest()) == {"ma"}
        for number in range(self.plan.clients):
            LocalClient(self, f"c{number}", "bc"[number % 2], self.names[number % len(self.names)]).start()

    def longest_call_s(self, regions: str = "bc") -> float:
        """Of the clients in these regions. None of their calls may have failed."""
        calls = [op for op in self.history.ops if op.client[1:].isdigit() and op.manager[1:] in regions]
        assert [op for op in calls if op.completed_us is not None and op.status != "ok"] == []
        return max((op.completed_us or self.loop.now_us) - op.invoked_us for op in calls) / SECOND
