"""Runs random examples of moves against the model, and shrinks one for each promise that breaks: docs/simulation.md."""

import argparse
import sys
import time
from collections import Counter, defaultdict
from concurrent.futures import ProcessPoolExecutor

from tests.simulation.moves.examples import prepare_process, run_seed, shrink

REPORT_SEEDS = 500


def seeds_in(text):
    first, _, last = text.partition("-")
    return range(int(first), int(last or first) + 1)


def main():
    parser = argparse.ArgumentParser(prog="python -m tests.simulation.moves", description=__doc__)
    parser.add_argument("--seeds", type=seeds_in, default="1-1000", help="one seed, or a range such as 1-10000")
    parser.add_argument("--jobs", type=int, default=1, help="processes")
    parser.add_argument("--counts", action="store_true", help="print how often each step and outcome was reached")
    parser.add_argument("--whole", action="store_true", help="do not shrink the examples that fail")
    options = parser.parse_args()
    failures, reached, began_s = defaultdict(list), Counter(), time.monotonic()
    with ProcessPoolExecutor(options.jobs, initializer=prepare_process, max_tasks_per_child=50) as pool:
        for count, example in enumerate(pool.map(run_seed, options.seeds, chunksize=10), 1):
            reached += example.reached
            if example.kind:
                if example.kind not in failures:
                    print(f"seed {example.seed}: {example.failure}", flush=True)
                failures[example.kind].append(example)
            if not count % REPORT_SEEDS:
                print(f"done up to seed {example.seed}, in {time.monotonic() - began_s:.0f} s", flush=True)
        shortest = [min(some, key=lambda one: len(one.steps)) for _, some in sorted(failures.items())]
        for example in shortest if options.whole else pool.map(shrink, shortest):
            print(f"\n{example}\n{len(failures[example.kind])} examples break this.", end=" ")
            print(f"Replay: python -m tests.simulation.moves --seeds {example.seed}", flush=True)
    for name, count in sorted(reached.items()) if options.counts else ():
        print(f"{count:9} {name}")
    failed = sum(map(len, failures.values()))
    print(f"\n{len(options.seeds) - failed} examples passed, and {failed} failed")
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main())
