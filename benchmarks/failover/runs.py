"""The course of a measurement.

Model: a measurement has a new cluster, and clients that work without a break through all its runs. A run begins when
the leaders have been seen in the failing region, and ends when that region is back and all clients work. Messages are
reconciled once, after the last run. Failed calls count between the runs, too.
"""

from __future__ import annotations

import os
import signal
import sys
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial

from benchmarks.failover import outside
from benchmarks.failover.history import STOP_FILE, History
from benchmarks.failover.scenarios import Scenario
from benchmarks.harness.network import FAILING, OUTSIDE, REGIONS, WAYS, Processes
from benchmarks.harness.network_cluster import POLL_S, Cluster, NotYet, ShadowQ, note, start_cluster, wait_until

BEFORE_S = 0.5
AFTER_S = 2.0
"""A run lasts at least so long after the region's return."""
FLAP_DARK_S, FLAP_BACK_S = 2.0, 1.0
PAUSED_S, RUNNING_S = 0.18, 0.02
THROTTLED = ("manager", "node", "nats", "rabbit")
DRAIN_S_MAX = 45.0
"""Longer than every system's visibility timeout. A message that has not come by then is lost."""
LINGER_S = 0.5
"""Consumers go on so long after the last message, for copies of it."""
PRICE_LOSS = 0.01


@dataclass
class Line:
    """A line of the table. ``queue``: the one that is used all the time. ``spans``: when each run began and ended."""

    text: str
    queue: str
    history: History
    spans: list[tuple[float, float]] = field(default_factory=list)


def measure(processes: Processes, cluster: Cluster, scenario: Scenario, runs: range, fault_s: float) -> list[Line]:
    def require_in_place() -> None:
        if OUTSIDE in scenario.sites:
            assert isinstance(cluster, ShadowQ)
            outside.require_at_failing(cluster)
        cluster.require_leaders()

    processes.network.impair(scenario.usual)
    if OUTSIDE in scenario.sites:
        outside.require_installed()
        start_cluster(processes, cluster, dict.fromkeys(outside.TEXTS, FAILING))
        lines = _start_outside(processes, scenario.text)
    else:
        queues = tuple(f"q{number}" for number in range(scenario.queues))
        start_cluster(processes, cluster, dict.fromkeys(queues, FAILING))
        client = f"{cluster.client}:{scenario.body_bytes}"
        lines = [_start_clients(processes, client, scenario.text, dict.fromkeys(scenario.sites, queues))]
    wait_until(processes, lambda: _require_working(lines, 0.0))
    for number in runs:
        wait_until(processes, require_in_place)
        wait_until(processes, partial(_require_working, lines, time.monotonic()))
        began_s = time.monotonic()
        time.sleep(BEFORE_S)
        _fail(processes, cluster, scenario, fault_s)
        back_s = time.monotonic()
        time.sleep(AFTER_S)
        wait_until(processes, cluster.require_whole)
        wait_until(processes, partial(_require_working, lines, back_s))
        for line in lines:
            line.spans.append((began_s, time.monotonic()))
            call = line.history.longest(*line.spans[-1])
            when = f"from {call.began_s - began_s - BEFORE_S:+.2f} s after the fault began"
            note(f"{line.text}, run {number}: {call.seconds:.2f} s, {call.kind} of {call.client}, {when}")
    _reconcile(processes, lines)
    return lines


def measure_price(processes: Processes, minutes: float) -> tuple[Line, int]:
    """Without a fault. Each region leads one queue. Also returns how many takeovers the managers began."""

    def takeovers() -> int:
        return round(sum(cluster.counted(region, "shadowq_takeovers_total") for region in REGIONS))

    cluster = ShadowQ(processes)
    start_cluster(processes, cluster, {f"q{region}": region for region in REGIONS})
    callers = {site: [f"q{region}"] for site, region in zip(REGIONS, (*REGIONS[1:], REGIONS[0]), strict=True)}
    line = _start_clients(processes, cluster.client, f"no fault for {minutes:g} minutes", callers)
    wait_until(processes, lambda: _require_working([line], 0.0))
    wait_until(processes, cluster.require_leaders)
    before, began_s = takeovers(), time.monotonic()
    with Processes(processes.network, processes.folder) as spinners:
        for core in os.sched_getaffinity(0):
            spinners.start(FAILING, f"spinner-{core}", [sys.executable, "-c", "while True: pass"])
        processes.network.drop(dict.fromkeys(WAYS, PRICE_LOSS))
        while (left_s := began_s + minutes * 60 - time.monotonic()) > 0:
            time.sleep(min(left_s, 60))
            processes.check()
            line.history.read()
            so_far = f"{takeovers() - before} takeovers, {len(line.history.failed)} failed calls"
            note(f"{(time.monotonic() - began_s) / 60:.1f} minutes: {so_far}")
    processes.network.drop({})
    line.spans.append((began_s, time.monotonic()))
    count = takeovers() - before
    _reconcile(processes, [line])
    return line, count


def _start_clients(processes: Processes, client: str, text: str, callers: Mapping[str, Sequence[str]]) -> Line:
    """``callers``: site -> the queues that its client uses."""
    paths = [processes.folder / f"client-{site}.jsonl" for site in callers]
    for path, (site, queues) in zip(paths, callers.items(), strict=True):
        path.touch()
        processes.start(site, "client", [*outside.CLIENTS, client, site, path, *queues])
    return Line(text, next(iter(callers.values()))[0], History(paths, pushed=not client.startswith("sqs")))


def _start_outside(processes: Processes, text: str) -> list[Line]:
    outside.start_proxy(processes)
    wait_until(processes, lambda: outside.require_proxy(processes))
    lines = []
    for name, client in outside.TEXTS.items():
        path = processes.folder / f"{name}.jsonl"
        path.touch()
        outside.start_client(processes, name, path)
        lines.append(Line(f"{text}: {client}", name, History([path], pushed=name in outside.PUSHED)))
    return lines


def _require_working(lines: list[Line], since_s: float) -> None:
    for line in lines:
        line.history.read()
        if not line.history.works_since(since_s):
            raise NotYet(f"{line.text}: not all clients work; the last failed call: {line.history.failed[-1:]}")


def _fail(processes: Processes, cluster: Cluster, scenario: Scenario, fault_s: float) -> None:
    """Returns when the fault is over."""
    end_s = time.monotonic() + fault_s
    if scenario.kills:
        processes.kill(FAILING)
    processes.network.drop(scenario.loss)
    processes.network.impair({**scenario.usual, **scenario.gray})
    processes.signal(signal.SIGSTOP, scenario.frozen_node, ["node"])
    while scenario.throttles and time.monotonic() < end_s:
        for number, seconds in ((signal.SIGSTOP, PAUSED_S), (signal.SIGCONT, RUNNING_S)):
            processes.signal(number, FAILING, THROTTLED)
            time.sleep(seconds)
    while scenario.flaps and time.monotonic() + FLAP_DARK_S + FLAP_BACK_S < end_s:
        time.sleep(FLAP_DARK_S)
        processes.network.drop({})
        time.sleep(FLAP_BACK_S)
        processes.network.drop(scenario.loss)
    time.sleep(max(0.0, end_s - time.monotonic()))
    processes.network.drop({})
    processes.network.impair(scenario.usual)
    processes.signal(signal.SIGCONT, scenario.frozen_node, ["node"])
    if scenario.kills:
        cluster.start(FAILING)


def _reconcile(processes: Processes, lines: list[Line]) -> None:
    def require_done() -> None:
        for line in lines:
            line.history.read()
            if not line.history.done:
                raise NotYet(f"{line.text}: a call has not ended")

    (processes.folder / STOP_FILE).touch()
    wait_until(processes, require_done)
    deadline_s = time.monotonic() + DRAIN_S_MAX
    while any(line.history.lost for line in lines) and time.monotonic() < deadline_s:
        time.sleep(POLL_S)
        require_done()
    time.sleep(LINGER_S)
    require_done()
