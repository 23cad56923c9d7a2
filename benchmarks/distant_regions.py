"""Latency and throughput with shadows on other continents: 40 and 80 ms away, compared with no delay.

    python -m benchmarks.distant_regions [--rounds 5] [--seconds 2]

There is one cluster, and all links between its regions go through a relay (shadowq_tools/local_cluster/relay.py),
with and without delay. The two cases alternate (A B A B). The results are the median of the rounds, the minimum and the
maximum; ratios are taken in each round. The client, the owner and the primary are in the first region.
The raw results and the table go to benchmarks/results/.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import statistics
import tempfile
from contextlib import AsyncExitStack
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import uvloop

from benchmarks.measuring import python_build, table
from benchmarks.systems import ShadowQ
from benchmarks.traffic import Regions
from benchmarks.workloads import LIFE, SEND, Bench, Workload, measured
from shadowq_tools.local_cluster.plan import REGIONS_DEFAULT
from shadowq_tools.local_cluster.relay import RelayedLink, link_name
from shadowq_tools.local_cluster.relayed_cluster import RelayedCluster

NEARER_MS, FARTHER_MS = 40.0, 80.0
"""Round trips from the first region to the others."""
ACK_OVER_ROUND_TRIP_MS = 3.0
SETTLE_SECONDS = 2.0
"""Until the managers' smoothed round trips have the new delay."""
WORKLOADS = [(SEND, Workload(1)), (SEND, Workload(256)), (SEND, Workload(256, 10)), (LIFE, Workload(256))]
RESULTS = Path(__file__).parent / "results"


def delays() -> dict[str, RelayedLink]:
    home, nearer, farther = REGIONS_DEFAULT
    return {
        link_name(home, nearer): RelayedLink(round_trip_ms=NEARER_MS),
        link_name(home, farther): RelayedLink(round_trip_ms=FARTHER_MS),
        link_name(nearer, farther): RelayedLink(round_trip_ms=FARTHER_MS - NEARER_MS),
    }


class Relayed(ShadowQ):
    async def start(self, folder: Path) -> None:
        self.cluster = RelayedCluster(folder / "relayed", {}, regions=REGIONS_DEFAULT)
        await asyncio.to_thread(self.cluster.start)
        self.endpoint = next(iter(self.cluster.endpoints.values()))

    def regions(self) -> Regions:
        """None: traffic between regions cannot be counted, because every connection ends at the relay."""
        return {}


async def run(rounds: int, seconds: float, folder: Path) -> list[dict[str, Any]]:
    system = Relayed()
    results: list[dict[str, Any]] = []
    async with AsyncExitStack() as stack:
        stack.push_async_callback(system.stop)
        await system.start(folder)
        cluster = system.cluster
        assert isinstance(cluster, RelayedCluster)
        for number in range(rounds):
            for delayed in (False, True):
                await asyncio.to_thread(cluster.set_links, delays() if delayed else {})
                await asyncio.sleep(SETTLE_SECONDS)
                for kind, workload in WORKLOADS:
                    values = await one(system, kind, workload, seconds)
                    name = f"{kind}, {workload}"
                    results.append({"workload": name, "delayed": delayed, "round": number} | values)
                    rate, p50_ms = values["per_second"], values["p50_ms"]
                    print(f"round {number}, delayed {delayed}, {name}: {rate:,.0f}/s, p50 {p50_ms:.1f} ms", flush=True)
    return results


async def one(system: Relayed, kind: str, workload: Workload, seconds: float) -> dict[str, Any]:
    async with AsyncExitStack() as stack:
        bench = Bench(await system.open(stack, workload.callers), workload)
        await bench.warm_up()
        if kind == LIFE:
            return await measured(system, workload, lambda: bench.run_lives(seconds), lambda: bench.taken)
        return await measured(system, workload, lambda: bench.run_sends(seconds), lambda: bench.sent)


def text_of(results: list[dict[str, Any]]) -> str:
    heads = ["workload", "no delay: /s", "p50 ms", "p99 ms", "delayed: /s", "p50 ms", "p99 ms", "delayed/no delay"]
    rows = []
    for name in dict.fromkeys(item["workload"] for item in results):
        cells = [name]
        rates = []
        for delayed in (False, True):
            found = [item for item in results if item["workload"] == name and item["delayed"] is delayed]
            rates.append([item["per_second"] for item in found])
            cells.append(f"{statistics.median(rates[-1]):,.0f}")
            cells += [f"{statistics.median(item[key] for item in found):.1f}" for key in ("p50_ms", "p99_ms")]
        ratios = [delayed / undelayed for undelayed, delayed in zip(*rates, strict=True) if undelayed]
        cells.append(f"{statistics.median(ratios):.2f} ({min(ratios):.2f}-{max(ratios):.2f})")
        rows.append(cells)
    bound_ms = NEARER_MS + ACK_OVER_ROUND_TRIP_MS
    return (
        f"shadows {NEARER_MS:.0f} and {FARTHER_MS:.0f} ms away; the target for one in flight: p50 <= {bound_ms:.0f} ms;"
        f" for 256: >= 0.8 of the rate without delay\n{table(heads, rows)}\n"
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=2.0, help="of each measurement")
    options = parser.parse_args()
    began, load = datetime.now(UTC).isoformat(timespec="seconds"), os.getloadavg()[0]
    with tempfile.TemporaryDirectory(prefix="shadowq-delayed-") as folder:
        results = uvloop.run(run(options.rounds, options.seconds, Path(folder)))
    RESULTS.mkdir(exist_ok=True)
    path = RESULTS / f"delayed-{began.replace(':', '')}.json"
    path.write_text(json.dumps(results, indent=1), encoding="utf-8")
    text = f"{began}, load {load:.1f} to {os.getloadavg()[0]:.1f}, {options.rounds} rounds of {options.seconds} s\n"
    text += text_of(results)
    path.with_suffix(".txt").write_text(text, encoding="utf-8")
    print(f"\n{text}\nraw: {path}")


if __name__ == "__main__":
    print(python_build())
    main()
