"""The process that runs the cases which the runner names: ``python -m benchmarks.features.client ADDRESSES``."""

from __future__ import annotations

import os
import sys
import traceback

import msgspec

from benchmarks.features.cases import CASES
from benchmarks.features.stage import Stage
from benchmarks.features.wire import Addresses, Ended, Start

ERROR_CHARACTERS_MAX = 400


def main() -> None:
    runner = os.fdopen(os.dup(sys.stdout.fileno()), "wb", buffering=0)
    os.dup2(sys.stderr.fileno(), sys.stdout.fileno())  # what a case prints must not reach the runner

    def tell(message: msgspec.Struct) -> str:
        runner.write(msgspec.json.encode(message) + b"\n")
        return sys.stdin.readline()

    addresses, line = msgspec.json.decode(sys.argv[1], type=Addresses), sys.stdin.readline()
    while line:
        start, ended = msgspec.json.decode(line, type=Start), Ended()
        try:
            with Stage(start.case, addresses, tell) as stage:
                CASES[start.case].run(stage, start.size)
        except Exception as error:
            traceback.print_exc()
            ended = Ended(repr(error)[:ERROR_CHARACTERS_MAX])
        line = tell(ended)


if __name__ == "__main__":
    main()
