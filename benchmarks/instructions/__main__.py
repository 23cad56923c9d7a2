"""Counts the instructions that managers and nodes spend on a message, under the everyday mix of bench-fleet.

    python -m benchmarks.instructions [--against COMMIT] [--windows 100:5 800:1] [--keep FOLDER] [--smoke]

The real processes run in virtual time under callgrind. benchmarks/README.md says what is counted and what is not.
"""

from __future__ import annotations

import argparse
import os
import re
import shutil
import subprocess
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from benchmarks.fleet.workload import Workload
from benchmarks.harness.measuring import python_build, table
from tests.releases import REPOSITORY, unpack

KINDS = ("manager", "node")
WINDOWS = ("100:5", "800:1")
SMOKE_WORKLOAD, SMOKE_WINDOWS = Workload(queues=6, consumers=30), ("100:1",)
CALLGRIND = ("valgrind", "--quiet", "--tool=callgrind", "--instr-atstart=no", "--compress-strings=no")


def run(tree: Path, folder: Path, workload: Workload, windows: list[str], library: Path | None) -> list[int]:
    """Runs the tree's product under this checkout's load, and returns the number of messages in each window.

    With a ``library``, callgrind writes the profile of each window to ``folder``: callgrind.1, callgrind.2 and so on.
    """
    folder.mkdir(parents=True, exist_ok=True)
    counting = [*CALLGRIND, f"--callgrind-out-file={folder}/callgrind"] if library else []
    environment = {"PYTHONPATH": f"{tree}:{REPOSITORY}", "PYTHONSAFEPATH": "1", "PYTHONHASHSEED": "0"}
    with tempfile.TemporaryDirectory(prefix="shadowq-instructions-") as data:
        arguments = [data, library or "-", workload.queues, workload.consumers, *windows]
        command = [*counting, sys.executable, "-m", "benchmarks.instructions.run", *map(str, arguments)]
        done = subprocess.run(
            command, env={"PATH": os.environ["PATH"], **environment}, stdout=subprocess.PIPE, check=True
        )
    return [int(line) for line in done.stdout.split()]


def instructions(profile: Path, kind: str) -> int:
    """Returns the inclusive cost of counter.c's function for this kind of process."""
    blocks = re.findall(rf"^fn={kind}_work\n(.*?)\n\n", profile.read_text(), re.MULTILINE | re.DOTALL)
    if not blocks:
        raise RuntimeError(f"{profile} does not name {kind}_work, so callgrind has not seen its calls")
    return sum(int(cost) for block in blocks for cost in re.findall(r"^[-+*\d]\S* (\d+)$", block, re.MULTILINE))


def count(tree: Path, folder: Path, windows: list[str], library: Path) -> dict[tuple[str, str], float]:
    """Returns the instructions per message, by window and kind of process."""
    messages = run(tree, folder, Workload(), windows, library)
    return {
        (window, kind): instructions(folder / f"callgrind.{number + 1}", kind) / messages[number]
        for number, window in enumerate(windows)
        for kind in KINDS
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--against", metavar="COMMIT", help="also count this commit: 0.6.0 or a later one")
    text = f"messages a second, and virtual seconds (default: {' '.join(WINDOWS)})"
    parser.add_argument("--windows", nargs="+", default=WINDOWS, metavar="RATE:SECONDS", help=text)
    parser.add_argument("--keep", type=Path, metavar="FOLDER", help="keep callgrind's profiles there")
    parser.add_argument("--smoke", action="store_true", help="only check that a small run works, without valgrind")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="shadowq-instructions-") as temporary:
        folder, trees = Path(temporary), {"now": REPOSITORY}
        if options.against:
            unpack(options.against, tree := folder / "tree")
            shutil.rmtree(tree / "benchmarks")
            trees["before"] = tree
        if options.smoke:
            for label, tree in trees.items():
                (messages,) = run(tree, folder, SMOKE_WORKLOAD, list(SMOKE_WINDOWS), None)
                print(f"{label}: {messages} messages in virtual time")
            return
        if not (shutil.which("valgrind") and shutil.which("cc")):
            sys.exit("this benchmark needs valgrind and a C compiler: install both")
        library, source = folder / "counter.so", Path(__file__).with_name("counter.c")
        subprocess.run(["cc", "-shared", "-fPIC", "-O0", "-o", library, source], check=True)
        profiles = options.keep or folder
        with ThreadPoolExecutor() as pool:
            runs = {
                name: pool.submit(count, tree, profiles / name, options.windows, library)
                for name, tree in trees.items()
            }
        counts = {name: one.result() for name, one in runs.items()}
    rows = []
    for (window, kind), now in counts["now"].items():
        rows.append([f"{kind}s, {window.partition(':')[0]} a second", f"{now:,.0f}"])
        if options.against:
            before = counts["before"][window, kind]
            rows[-1] += [f"{before:,.0f}", f"{now / before:.3f}"]
    print(python_build())
    print(table(["instructions per message", "now", *([options.against, "ratio"] if options.against else [])], rows))


if __name__ == "__main__":
    main()
