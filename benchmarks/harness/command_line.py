"""What the programs that run in the network share: options, Markdown tables, folders and signals."""

from __future__ import annotations

import argparse
import contextlib
import os
import platform
import re
import signal
import sys
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path

from benchmarks.harness.measuring import python_build
from benchmarks.harness.network import STOP_SIGNALS, Network, Processes
from benchmarks.harness.network_cluster import Cluster, ShadowQ
from benchmarks.harness.network_peers import Nats, Rabbit
from benchmarks.harness.spawning import Absent
from shadowq.runtime.open_files import allow_open_files

SYSTEMS: dict[str, type[Cluster]] = {"shadowq": ShadowQ, "nats": Nats, "rabbitmq": Rabbit}


def positive(text: str) -> float:
    if not 0 < float(text) < float("inf"):
        raise argparse.ArgumentTypeError("must be above 0")
    return float(text)


def hardware() -> str:
    model = re.search(r"model name\s*: (.*)", Path("/proc/cpuinfo").read_text(encoding="utf-8"))
    cores = f"{len(os.sched_getaffinity(0))} cores of {model[1] if model else platform.machine()}"
    return f"{cores}, Linux {platform.release()}, {python_build()}, load {os.getloadavg()[0]:.1f} at the start"


def print_row(*cells: object) -> None:
    print("|", " | ".join(map(str, cells)), "|", flush=True)


def print_head(*cells: str) -> None:
    print_row(*cells)
    print_row(*["---"] * len(cells))


@contextlib.contextmanager
def processes_for(name: str, network: Network, keep: Path | None) -> Iterator[Processes]:
    with contextlib.ExitStack() as stack:
        if keep is None:
            folder = stack.enter_context(tempfile.TemporaryDirectory(prefix="shadowq-bench-"))
        else:
            keep.mkdir(parents=True, exist_ok=True)
            folder = tempfile.mkdtemp(prefix=f"{name}-", dir=keep.resolve())
        yield stack.enter_context(Processes(network, Path(folder)))


def _interrupt(*_: object) -> None:
    """A second signal must not cut the cleaning up short."""
    for number in STOP_SIGNALS:
        signal.signal(number, signal.SIG_IGN)
    raise KeyboardInterrupt


def exit_status(run: Callable[[], bool]) -> int:
    """``run`` returns whether all went well."""
    for number in STOP_SIGNALS:
        signal.signal(number, _interrupt)
    allow_open_files()
    try:
        return 0 if run() else 1
    except Absent as error:
        print(f"cannot run: {error}", file=sys.stderr)
        return 1
    except KeyboardInterrupt:
        return 130
