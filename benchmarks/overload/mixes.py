"""The eight mixes. Each makes one resource scarce, and offers more than its capacity. See benchmarks/README.md."""

from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import NamedTuple

from benchmarks.harness.cgroups import slow_cpu, slow_disk
from benchmarks.harness.network import DARK, REGIONS
from benchmarks.harness.network_cluster import LAG_ENTRIES_MAX, ShadowQ
from benchmarks.overload import contract
from benchmarks.overload.calls import RAMP_SHARE, Load, goodput_per_s, longest_gap_s
from benchmarks.overload.testbed import HOME, LOUD_QUEUE, Measurement, Testbed
from shadowq.client.admin import ClusterError

LINK_BYTES_PER_S = 100_000_000 / 8
DISK_BYTES_PER_S = 10_000_000
MANAGER_CORES = 0.25
LOADS = (2.0, 4.0)
BURST_ARRIVES_S, BURST_DRAINS_S = 0.1, 3.0
LAGGING = "c"
KILL_AT_S, RESTART_AT_S, DARK_AT_S, LAG_ENDS_AT_S = 30.0, 40.0, 100.0, 110.0
"""The replica is killed when the queue is already too deep to be copied whole within the minute."""
STATUS_POLL_S = 2.0

# --- scarce resources ------------------------------------------------------------------------------------------------

Scarce = Callable[[Testbed], Load]
"""It starts the cluster, and returns the load that just fills the resource."""


def link(body_bytes: int, bed: Testbed, site: str = HOME) -> Load:
    load = bed.start(body_bytes, site)
    bed.network.limit(LINK_BYTES_PER_S)
    return replace(load, per_s=LINK_BYTES_PER_S / body_bytes)


def disk(body_bytes: int, bed: Testbed) -> Load:
    load = bed.start(body_bytes, HOME)
    for region in REGIONS:
        bed.limits.enter_context(slow_disk(bed.processes.pid(region, "node"), bed.processes.folder, DISK_BYTES_PER_S))
    return replace(load, per_s=DISK_BYTES_PER_S / body_bytes)


def manager(body_bytes: int, bed: Testbed, callers: tuple[int, ...]) -> Load:
    load = bed.start(body_bytes, HOME)
    bed.limits.enter_context(slow_cpu(bed.processes.pid(HOME, "manager"), MANAGER_CORES))
    return replace(load, per_s=bed.peak_per_s(load, callers))


# --- what is offered -------------------------------------------------------------------------------------------------


def steady(bed: Testbed, full: Load, times: float) -> Measurement:
    return bed.measure(replace(full, per_s=times * full.per_s))


def burst(bed: Testbed, full: Load, _: float) -> Measurement:
    load = replace(full, per_s=full.per_s * BURST_DRAINS_S / BURST_ARRIVES_S, seconds=BURST_ARRIVES_S)
    measured = bed.measure(load, lasts_s=BURST_DRAINS_S)
    drained_s = max(call.ended_s for call in measured.loud)
    goodput = goodput_per_s(measured.loud, RAMP_SHARE * drained_s, drained_s)
    return replace(measured, goodput_per_s=goodput, remark=f"{len(measured.loud):,} calls ended in {drained_s:.1f} s")


def lag(bed: Testbed, full: Load, times: float) -> Measurement:
    """One replica misses a part of the flood. A minute later, the queues cannot do without it."""
    cluster = bed.cluster
    assert isinstance(cluster, ShadowQ)
    lags: dict[float, int] = {}

    def fail_twice(origin_s: float) -> None:
        def sleep_until(at_s: float) -> None:
            time.sleep(max(0.0, origin_s + at_s - time.monotonic()))

        sleep_until(KILL_AT_S)
        bed.processes.kill(LAGGING, name="node")
        sleep_until(RESTART_AT_S)
        cluster.start_node(LAGGING)
        # The fault has a thread of its own, so that a slow answer to a poll cannot delay it.
        fault = threading.Timer(origin_s + DARK_AT_S - time.monotonic(), bed.network.drop, [DARK])
        bed.limits.callback(fault.cancel)
        fault.start()
        while time.monotonic() + STATUS_POLL_S < origin_s + DARK_AT_S:
            time.sleep(STATUS_POLL_S)
            if (entries := _lag_entries(cluster)) is not None:
                lags[time.monotonic() - origin_s - RESTART_AT_S] = entries
        sleep_until(LAG_ENDS_AT_S)
        bed.network.drop({})

    measured = bed.measure(replace(full, per_s=times * full.per_s, seconds=LAG_ENDS_AT_S), fail_twice)
    return replace(
        measured,
        goodput_per_s=goodput_per_s(measured.loud, RESTART_AT_S, DARK_AT_S),
        outage_s=max(longest_gap_s(calls, DARK_AT_S, LAG_ENDS_AT_S) for calls in (measured.loud, measured.quiet)),
        remark=_catch_up_remark(lags),
    )


def _lag_entries(cluster: ShadowQ) -> int | None:
    """How far the loud queue's replica in LAGGING is behind. The result is None if it is down, or nobody can tell."""
    with contextlib.suppress(ClusterError):
        for replica in cluster.queues(HOME)[LOUD_QUEUE]["replicas"]:
            if replica["node"] == f"node-{LAGGING}" and replica["state"] == "up":
                return replica["lag"]
    return None


def _catch_up_remark(lags: dict[float, int]) -> str:
    """``lags`` has the entries that the replica lacked, by the seconds since its restart."""
    if not lags:
        return f"replica {LAGGING} was not seen after its restart"
    current_s = [after_s for after_s, entries in lags.items() if entries <= LAG_ENTRIES_MAX]
    when = f"caught up {current_s[0]:.0f} s after its restart" if current_s else "never caught up"
    return f"replica {LAGGING} {when}, and was {lags[max(lags)]:,} entries behind before the fault"


class Mix(NamedTuple):
    """``loads`` are multiples of the capacity. A mix without any has one row."""

    scarce: Scarce
    rules: contract.Rules
    offer: Callable[[Testbed, Load, float], Measurement] = steady
    loads: tuple[float, ...] = LOADS

    def run(self, bed: Testbed, times: float) -> Measurement:
        full = self.scarce(bed)
        return replace(self.offer(bed, full, times), capacity_per_s=full.per_s)


COMPARED = "link-small"
"""The other systems run only this mix."""
MIXES = {
    COMPARED: Mix(partial(link, 30_000), contract.LINK_OR_DISK),
    "link-large": Mix(partial(link, 1_000_000, site="a"), contract.LINK_OR_DISK),
    "disk-small": Mix(partial(disk, 20_000), contract.LINK_OR_DISK),
    "disk-large": Mix(partial(disk, 250_000), contract.LINK_OR_DISK),
    "manager-small": Mix(partial(manager, 512, callers=(128, 512)), contract.MANAGER),
    "manager-large": Mix(partial(manager, 100_000, callers=(32, 128)), contract.MANAGER),
    "burst": Mix(partial(link, 250_000), contract.BURST, burst, loads=()),
    "lag": Mix(partial(link, 250_000), contract.LAG, lag),
}
