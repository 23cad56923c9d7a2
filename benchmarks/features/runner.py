"""Runs cases on one cluster.

Model: this process measures, with this checkout's code. The cases run in a client's process, with the measured tree's
library and command line. After a failure that process is replaced, and the next case runs.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import os
import secrets
import signal
import sys
import tempfile
from collections.abc import AsyncIterator
from pathlib import Path

import msgspec
import uvloop

from benchmarks.features.call_chain import CallChain
from benchmarks.features.case import Case
from benchmarks.features.observer import Bystander, Observer
from benchmarks.features.results import MEMORY_BYTES_MAX, ROUND_TRIP_MS, Result
from benchmarks.features.wire import Addresses, ClientUsage, Ended, Ready, Start
from benchmarks.harness.client import SqsClient
from benchmarks.harness.measuring import MIB
from benchmarks.releases import TreeCommands
from shadowq_tools.local_cluster.cluster import LocalCluster
from shadowq_tools.local_cluster.distances import Distances
from shadowq_tools.local_cluster.state import SECRET_FILE, ClusterState, Member
from tests.releases import REPOSITORY, python_of

CASE_S_MAX = 300
HOME = "a"
"""The region of the client and of the bystander."""
ENVIRONMENT = {
    "AWS_ACCESS_KEY_ID": "benchmark",
    "AWS_SECRET_ACCESS_KEY": "benchmark",
    "AWS_DEFAULT_REGION": "us-east-1",
    "AWS_EC2_METADATA_DISABLED": "true",
}


class CaseError(Exception):
    """The case has failed, and the message says why."""


class LimitedCommands(TreeCommands):
    def node(self, state: ClusterState, member: Member, data_dir: Path) -> list[str]:
        return [*super().node(state, member, data_dir), "--memory-max", f"{MEMORY_BYTES_MAX // MIB}MiB"]


def run_cases(tree: Path, sizes: dict[Case, int], etcd_members: int) -> dict[Case, Result | str]:
    """Run the cases on a new cluster of the tree's product. A text says why a case has failed."""
    regions = next(iter(sizes)).regions
    layout = {"regions": regions, "distances": Distances(ROUND_TRIP_MS), "etcd_members": etcd_members}
    with (
        tempfile.TemporaryDirectory(prefix="shadowq-features-") as folder,
        LocalCluster(Path(folder, "data"), port=0, streams=True, commands=LimitedCommands(tree), **layout) as cluster,
    ):
        return uvloop.run(_run_cases(tree, sizes, cluster))


async def _run_cases(tree: Path, sizes: dict[Case, int], cluster: LocalCluster) -> dict[Case, Result | str]:
    outcomes: dict[Case, Result | str] = {}
    async with contextlib.AsyncExitStack() as stack:
        chain, sqs = CallChain(), await stack.enter_async_context(SqsClient(cluster.endpoints[HOME]))
        bystander = Bystander(sqs, await sqs.create_queue("bystander", PreferredPrimaryRegion=HOME))
        addresses = await _addresses(cluster, chain, stack)
        stack.callback(asyncio.create_task(bystander.run()).cancel)
        observer, process = Observer(cluster, bystander, chain), None
        clients = await stack.enter_async_context(contextlib.AsyncExitStack())
        for case, size in sizes.items():
            process = process or await clients.enter_async_context(_client_process(tree, addresses))
            try:
                outcomes[case] = await asyncio.wait_for(
                    _run_case(Start(case.name, size), process, observer), CASE_S_MAX
                )
            except (CaseError, OSError) as error:
                outcomes[case] = f"it takes over {CASE_S_MAX} s" if isinstance(error, TimeoutError) else str(error)
                await clients.aclose()
                process = None
            print(f"{case.name}, {size:,}: {outcomes[case]}", file=sys.stderr)
    return outcomes


async def _addresses(cluster: LocalCluster, chain: CallChain, stack: contextlib.AsyncExitStack) -> Addresses:
    async def counted(region: str, port: str) -> str:
        number = cluster.member(f"manager-{region}").ports[port]
        return await stack.enter_async_context(chain.proxy(number, is_grpc=port == "grpc"))

    token = secrets.token_hex()
    record = {"role": "administer", "token_sha256": hashlib.sha256(token.encode()).hexdigest()}
    await asyncio.to_thread(cluster.admin.add_operator, "benchmark", record)
    return Addresses(
        endpoints=cluster.endpoints,
        sqs=await counted(HOME, "client"),
        grpc=await counted(HOME, "grpc"),
        console=await counted(HOME, "console"),
        managers=[await counted(region, "link") for region in cluster.regions],
        secret_file=str(cluster.data_dir / SECRET_FILE),
        operator_token=token,
        folder=str(cluster.data_dir.parent),
    )


@contextlib.asynccontextmanager
async def _client_process(tree: Path, addresses: Addresses) -> AsyncIterator[asyncio.subprocess.Process]:
    """It gets none of the user's variables, which could point a client at another cluster."""
    process = await asyncio.create_subprocess_exec(
        *python_of(tree, REPOSITORY),
        *("-m", "benchmarks.features.client", msgspec.json.encode(addresses)),
        stdin=asyncio.subprocess.PIPE,
        stdout=asyncio.subprocess.PIPE,
        env={"PATH": os.environ["PATH"], "HOME": addresses.folder, "SHADOWQ_GRPC": addresses.grpc, **ENVIRONMENT},
        cwd=addresses.folder,
        start_new_session=True,
    )
    try:
        yield process
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        await process.wait()


async def _run_case(start: Start, process: asyncio.subprocess.Process, observer: Observer) -> Result:
    async def exchange[T](line: bytes, expected: type[T]) -> T:
        process.stdin.write(line + b"\n")
        if not (answer := await process.stdout.readline()):
            raise CaseError("the client's process has ended")
        message = msgspec.json.decode(answer, type=Ready | ClientUsage | Ended)
        if isinstance(message, Ended) and message.error:
            raise CaseError(message.error)
        if not isinstance(message, expected):
            raise CaseError("a case must use stage.timed() exactly once")
        return message

    await exchange(msgspec.json.encode(start), Ready)
    result = await observer.measure(start.size, lambda: exchange(b"", ClientUsage))
    await exchange(b"", Ended)
    return result
