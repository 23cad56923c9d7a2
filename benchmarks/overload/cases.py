"""The cases: each makes one resource scarce, and offers a multiple of its capacity. See benchmarks/README.md."""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple

from benchmarks.failover.cluster import ShadowQ
from benchmarks.failover.network import REGIONS
from benchmarks.failover.scenarios import FAILING, SCENARIOS
from benchmarks.measuring import cpu_seconds
from benchmarks.overload.calls import Load, due_between, latency_ms, normal_after_s, with_outcome
from benchmarks.overload.cgroups import slow_cpu, slow_disk
from benchmarks.overload.generator import offer
from benchmarks.overload.testbed import BATCH, HOME, Measurement, Testbed, call_each_queue

BURST_ARRIVES_S = 0.1
BURST_DRAINS_S = 3.0
DARK_WARM_S = 18.0
"""The backlog from a cold start drains slowly at this load, and is no part of the fault."""
DARK_FROM_S, DARK_UNTIL_S, DARK_CASE_S = 24.0, 34.0, 50.0
PROMOTION_PER_S = 300
SLOW_OWNER_FROM_S, PROMOTION_S_MAX, AFTER_PROMOTION_S = 4.0, 60.0, 5.0
OWNER_POLL_S = 1.0
FLOODS: dict[str, dict[str, Any]] = {
    "sends": {"callers": 2_000},
    "batches": {"callers": 2_000, "batch": BATCH},
    "large": {"callers": 200, "body_bytes": 1_000_000},
    "receives": {"callers": 2_000, "batch": BATCH, "operation": "receive"},
    "attributes": {"callers": 2_000, "operation": "attributes"},
}

# --- scarce resources: each starts the cluster, and returns the load that just fills it ------------------------------

Scarce = Callable[[Testbed], Load]


def link(bed: Testbed, home: str = HOME) -> Load:
    load, bytes_per_s = bed.start(body_bytes=250_000, home=home), bed.settings.link_mbit * 1e6 / 8
    bed.network.limit(bytes_per_s)
    if bed.settings.thin_mbit:
        bed.network.limit(bed.settings.thin_mbit * 1e6 / 8, "c")
    return replace(load, per_s=bytes_per_s / load.body_bytes)


def cpu(process: str, bed: Testbed) -> Load:
    load = replace(bed.start(), batch=bed.settings.batch)
    for region in REGIONS if bed.settings.cpu_share < 1 else ():
        bed.limits.enter_context(slow_cpu(bed.processes.pid(region, process), bed.settings.cpu_share))
    return replace(load, per_s=bed.peak_per_s(load, 128, 512))


manager, node = partial(cpu, "manager"), partial(cpu, "node")


def disk(bed: Testbed) -> Load:
    load, bytes_per_s = bed.start(body_bytes=50_000), round(bed.settings.disk_mb * 1e6)
    for region in REGIONS:
        bed.limits.enter_context(slow_disk(bed.processes.pid(region, "node"), bed.processes.folder, bytes_per_s))
    return replace(load, per_s=bed.peak_per_s(load, 32, 64))


# --- what is offered -------------------------------------------------------------------------------------------------


def steady(scarce: Scarce, bed: Testbed, times: float) -> Measurement:
    full = scarce(bed)
    return replace(bed.measure(replace(full, per_s=times * full.per_s)), capacity_per_s=full.per_s)


def burst(scarce: Scarce, bed: Testbed) -> Measurement:
    full = scarce(bed)
    load = replace(full, per_s=full.per_s * BURST_DRAINS_S / BURST_ARRIVES_S, seconds=BURST_ARRIVES_S)
    measured = bed.measure(load, lasts_s=BURST_DRAINS_S)
    drained_s = max(call.ended_s for call in measured.loud)
    remark = f"{len(measured.loud):,} calls were answered within {drained_s:.1f} s"
    drained = replace(load, seconds=drained_s)
    return replace(measured, load=drained, capacity_per_s=full.per_s, remark=remark)


def flood(name: str, bed: Testbed) -> Measurement:
    load = bed.start()
    offer(bed.network, [replace(load, per_s=10, seconds=1, batch=BATCH)])  # something to receive
    return bed.measure(replace(load, **FLOODS[name]))


def dark(bed: Testbed, times: float) -> Measurement:
    def go_dark_and_return() -> None:
        time.sleep(DARK_FROM_S)
        bed.network.drop(SCENARIOS["dark"].loss)
        time.sleep(DARK_UNTIL_S - DARK_FROM_S)
        bed.network.drop({})

    full = link(bed, FAILING)
    load = replace(full, client="boto3", per_s=times * full.per_s, seconds=DARK_CASE_S)
    measured = bed.measure(load, go_dark_and_return)
    calls = due_between(measured.loud, DARK_WARM_S)
    before = [call for call in calls if call.ended_s < DARK_FROM_S]
    normal_ms = latency_ms(before, 0.99)
    remark = (
        f"longest call {latency_ms(calls + measured.quiet, 1) / 1000:.2f} s; p99 before the fault {normal_ms:,.0f} ms;"
        f" normal {normal_after_s(calls, normal_ms, DARK_FROM_S, DARK_UNTIL_S):.1f} s after the fault,"
        f" and {normal_after_s(calls, normal_ms, DARK_UNTIL_S, DARK_CASE_S):.1f} s after the return"
    )
    return replace(measured, capacity_per_s=full.per_s, remark=remark)


def promotion(bed: Testbed, times: float) -> Measurement:
    """The owner gets less CPU time than it uses. A search for its peak would move the queues before the measurement."""
    seconds = SLOW_OWNER_FROM_S + PROMOTION_S_MAX + AFTER_PROMOTION_S
    load = replace(bed.start(clients="a", queues=4), batch=BATCH, per_s=PROMOTION_PER_S, seconds=seconds)
    call_each_queue(load, "SetQueueAttributes", Attributes={"PreferredPrimaryRegion": ""})
    cluster, owner = bed.cluster, bed.processes.pid(HOME, "manager")
    assert isinstance(cluster, ShadowQ)
    moved_s: dict[str, float] = {}

    def slow_down_and_watch() -> None:
        origin_s, used_s = time.monotonic(), cpu_seconds(owner)
        time.sleep(SLOW_OWNER_FROM_S)
        share = (cpu_seconds(owner) - used_s) / SLOW_OWNER_FROM_S
        bed.limits.enter_context(slow_cpu(owner, share / times))
        while len(moved_s) < len(load.queues) and time.monotonic() < origin_s + seconds - AFTER_PROMOTION_S:
            time.sleep(OWNER_POLL_S)
            for name, queue in cluster.queues(load.site).items():
                if name in load.queues and queue["owner"] != f"manager-{HOME}":
                    moved_s.setdefault(name, time.monotonic() - origin_s)

    measured = bed.measure(load, slow_down_and_watch)
    served = with_outcome(measured.loud, "ok")
    first_s = min(moved_s.values(), default=seconds)
    before_ms = latency_ms(due_between(served, SLOW_OWNER_FROM_S, first_s - OWNER_POLL_S), 0.99)
    after_ms = latency_ms(due_between(served, seconds - AFTER_PROMOTION_S), 0.99)
    when = "".join(f", after {at_s - SLOW_OWNER_FROM_S:.0f} s" for at_s in moved_s.values())
    moves = f"{len(moved_s)} of {len(load.queues)} queues moved{when}"
    return replace(measured, remark=f"{moves}; p99 {before_ms:,.0f} ms before, and {after_ms:,.0f} ms at the end")


class Case(NamedTuple):
    """``run`` takes a Testbed, and one of ``loads`` if there are any: multiples of the capacity."""

    run: Callable[..., Measurement]
    loads: tuple[float, ...] = ()


COMPARED = "link"
"""The case that the other systems run too, and that is plotted."""
CASES = {
    COMPARED: Case(partial(steady, link), (0.5, 1, 2, 4, 10)),
    "manager": Case(partial(steady, manager), (2,)),
    "node": Case(partial(steady, node), (2,)),
    "disk": Case(partial(steady, disk), (2,)),
    "burst-link": Case(partial(burst, link)),
    "burst-manager": Case(partial(burst, manager)),
    "dark": Case(dark, (0.8,)),
    "promotion": Case(promotion, (2,)),
    **{f"flood-{name}": Case(partial(flood, name)) for name in FLOODS},
}
