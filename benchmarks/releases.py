"""CPU time per operation and throughput, compared with an earlier commit.

    python -m benchmarks.releases [COMMIT] [--work cycles] [--rounds 40] [--calls 256] [--in-flight 64] [--queues 1]

``COMMIT`` is the last release by default. Its cluster and this checkout's run side by side. In each round, one after
the other does the work: first with one call in flight, then with 64. So other load on the machine affects both alike.
The results are the medians of all rounds, and of the ratios within a round. ``--work``: cycles, or only
sends: single, in batches of ten, or of 64 KB.
Two clusters of the same commit can differ by 5 % in all rounds. For smaller differences, use ``--pairs 6`` or more.
With ``--trace-percent``, this checkout runs with tracing on, and without a limit on traces.
"""

from __future__ import annotations

import argparse
import statistics
import tempfile
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AsyncExitStack
from functools import partial
from itertools import cycle
from pathlib import Path

import uvloop

from benchmarks.harness.client import SqsClient
from benchmarks.harness.measuring import by_kind, cpu_seconds, python_build, run_concurrently, table
from benchmarks.harness.queue_sets import each
from shadowq_tools.local_cluster.cluster import LocalCluster
from shadowq_tools.local_cluster.commands import Commands
from shadowq_tools.local_cluster.distances import Distances
from shadowq_tools.local_cluster.state import ClusterState, Member
from tests.otlp_receiver import receiving
from tests.releases import load_releases, python_of, unpack

IN_FLIGHT = (1, 64)
SINGLE_SHARE = 4
"""With one call in flight there are fewer calls, by this factor, because they take longer."""
BODY = "x" * 512
LARGE_BODY = "x" * 64_000
ENTRIES = [{"Id": str(number), "MessageBody": BODY} for number in range(10)]

Samples = dict[tuple[str, int, str], list[float]]
"""By what is measured, the calls in flight, and the cluster."""


class TreeCommands(Commands):
    """Managers and nodes run the packages of ``tree``."""

    def __init__(self, tree: Path) -> None:
        super().__init__()
        self._tree = tree

    def command(self, state: ClusterState, member: Member, data_dir: Path) -> list[str]:
        command = super().command(state, member, data_dir)
        return [*python_of(self._tree), *command[1:]] if member.kind in ("manager", "node") else command


async def life(client: SqsClient, url: str) -> None:
    await client.send(url, BODY)
    for message in await client.receive(url):
        await client.delete(url, message["ReceiptHandle"])


async def send(client: SqsClient, url: str) -> None:
    await client.send(url, BODY)


async def batch(client: SqsClient, url: str) -> None:
    await client.call("SendMessageBatch", {"QueueUrl": url, "Entries": ENTRIES})


async def large(client: SqsClient, url: str) -> None:
    await client.send(url, LARGE_BODY)


WORKS: dict[str, Callable[[SqsClient, str], Awaitable[None]]] = {
    "cycles": life,
    "sends": send,
    "batches": batch,
    "large": large,
}


async def prepare(client: SqsClient, region: str, work: str, queues: int) -> Callable[[], Awaitable[None]]:
    """Returns a call that takes the queues in turn. Each has been used once."""
    names = [f"compared-{number}" for number in range(queues)]
    await each(
        [client], names, partial(SqsClient.create_queue, VisibilityTimeout="3600", PreferredPrimaryRegion=region)
    )
    await each([client], names, life)
    turns = cycle(names)
    return lambda: WORKS[work](client, next(turns))


async def run(
    commands: dict[str, Commands],
    work: str,
    rounds: int,
    calls: int,
    folder: Path,
    *,
    in_flight: Sequence[int],
    queues: int,
    distances: Distances | None = None,
) -> Samples:
    """One pair of clusters, with a sample for each round."""
    spent: Samples = {}
    async with AsyncExitStack() as stack:
        measured: dict[str, tuple[LocalCluster, Callable[[], Awaitable[None]]]] = {}
        for name, command in commands.items():
            cluster = stack.enter_context(LocalCluster(folder / name, port=0, commands=command, distances=distances))
            endpoint = next(iter(cluster.endpoints.values()))
            client = await stack.enter_async_context(SqsClient(endpoint, max(in_flight)))
            measured[name] = cluster, await prepare(client, cluster.regions[0], work, queues)
        for number in range(rounds + 1):
            for callers in in_flight:
                for name, (cluster, call) in sorted(measured.items(), reverse=bool(number % 2)):
                    count = calls if callers > 1 else calls // SINGLE_SHARE
                    before = by_kind(cluster, cpu_seconds)
                    timings = await run_concurrently(callers, call, calls=count)
                    after = by_kind(cluster, cpu_seconds)
                    if number > 0:  # the first round warms up
                        spent.setdefault(("rate", callers, name), []).append(timings.per_second)
                        for counted in (before, after):
                            counted["server"] = counted["manager"] + counted["node"]
                        for kind in after:
                            each_us = (after[kind] - before[kind]) / count * 1e6
                            spent.setdefault((kind, callers, name), []).append(each_us)
    return spent


def report(work: str, in_flight: Sequence[int], pairs: list[Samples]) -> str:
    """With several pairs, each gives one sample."""
    spent = pairs[0]
    if len(pairs) > 1:
        spent = {key: [statistics.fmean(pair[key]) for pair in pairs] for key in spent}
    rows = []
    for kind in ("manager", "node", "server", "rate"):
        for callers in in_flight:
            before_us, now_us = spent[kind, callers, "before"], spent[kind, callers, "now"]
            total = sum(now_us) / sum(before_us)
            ratios = [now / before for before, now in zip(before_us, now_us, strict=True) if before]
            rows.append(
                [
                    f"{'per second' if kind == 'rate' else f'CPU us of {kind}s'}, {callers} in flight",
                    f"{statistics.median(before_us):,.0f}",
                    f"{statistics.median(now_us):,.0f}",
                    f"{statistics.median(ratios):.2f}",
                    f"{total:.2f}",
                    interval(ratios),
                ]
            )
    return table([work, "before", "now", "ratio: median", "of the sums", "95 % interval"], rows)


def interval(ratios: list[float]) -> str:
    """Of the median, by the sign test: it assumes no distribution."""
    ordered = sorted(ratios)
    outside = max(0, int((len(ordered) - 1.96 * len(ordered) ** 0.5) / 2) - 1)
    return f"{ordered[outside]:.3f} to {ordered[-1 - outside]:.3f}"


def main() -> None:
    last = [release.commit for release in load_releases() if release.commit][-1]
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("commit", nargs="?", default=last, help="the full hash (default: the last release)")
    parser.add_argument("--work", choices=WORKS, default="cycles")
    parser.add_argument("--rounds", type=int, default=40)
    parser.add_argument("--pairs", type=int, default=1, help="of new clusters, one after the other (default: 1)")
    parser.add_argument("--calls", type=int, default=256, help="per round, with 64 in flight")
    parser.add_argument("--in-flight", type=int, nargs="+", default=IN_FLIGHT, metavar="CALLS", help="default: 1 64")
    parser.add_argument("--queues", type=int, default=1, help="calls go to them in turn (default: 1)")
    parser.add_argument("--round-trip-ms", type=int, default=0, help="between regions (default: 0)")
    parser.add_argument("--trace-percent", type=float, help="default: tracing is off")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="shadowq-releases-") as folder, receiving() as receiver:
        now = Commands()
        if options.trace_percent is not None:
            now = Commands([f"--trace-percent={options.trace_percent}", "--traces-per-second=0"], receiver.url)
        unpack(options.commit, tree := Path(folder, "tree"))
        commands, pairs = {"before": TreeCommands(tree), "now": now}, []
        what = options.work, options.rounds, options.calls
        distances = Distances(options.round_trip_ms) if options.round_trip_ms else None
        how = {"in_flight": options.in_flight, "queues": options.queues, "distances": distances}
        for _ in range(max(1, options.pairs)):
            with tempfile.TemporaryDirectory(dir=folder) as data:
                pairs.append(uvloop.run(run(commands, *what, Path(data), **how)))
            commands = dict(reversed(commands.items()))
        print(report(options.work, options.in_flight, pairs))


if __name__ == "__main__":
    print(python_build())
    main()
