"""Runs trials in a process whose code is mutated as it is imported. No file changes. See hunt.py.

A trial is "seed PROFILE NUMBER", "kept NAME", "scenario NAME" or "test ID", with a pytest id in tests/simulation/.
It reads [edits, trials] from stdin, and ends by printing [trial, finding] for the first that fails, or null.
The product is imported late, when the edits are in place.
"""

from __future__ import annotations

import gc
import json
import signal
import sys
from importlib.machinery import SourceFileLoader
from pathlib import Path
from types import CodeType
from unittest.mock import patch

from tests.simulation.mutation import MOVES_MODEL, ROOT, edited

TRIAL_CPU_S_MAX = 300
YOUNG_OBJECTS_MAX = 200_000
"""Imports leave no garbage, and take much of a short trial's time."""


class Found(BaseException):
    """Ends a run at its first violation. No handler of the product catches it."""


def _mutate(sources: dict[Path, str]) -> None:
    get_code = SourceFileLoader.get_code

    def get_mutated_code(loader: SourceFileLoader, name: str) -> CodeType | None:
        source = sources.get(Path(loader.path).resolve())
        return get_code(loader, name) if source is None else compile(source, loader.path, "exec", dont_inherit=True)

    SourceFileLoader.get_code = get_mutated_code


def _simulate(kind: str, name: str) -> str:
    from tests.simulation.cli import run_kept, run_seed
    from tests.simulation.watch import Watch

    def stop(_: Watch, check: str, text: str) -> None:
        raise Found(f"{check}: {text}")

    profile, _, seed = name.partition(" ")
    if profile == MOVES_MODEL:
        from tests.simulation.moves import examples

        return examples.run_seed(int(seed)).failure
    try:
        with patch.object(Watch, "violation", stop):
            report = run_kept(name) if kind == "kept" else run_seed(int(seed), profile)
    except Found as found:
        return str(found)
    return ": ".join(report.violations[0]) if report.violations else ""


def _replay(name: str) -> str:
    from tests.simulation.scenarios.scripts import HERE, replay

    expected = (HERE / f"{name}.txt").read_text()
    try:
        return "" if replay(expected) == expected else "its output differs"
    except Exception as error:
        return repr(error)


def _test(name: str) -> str:
    import pytest

    failures: list[str] = []

    class Plugin:
        def pytest_runtest_makereport(self, call: pytest.CallInfo[None]) -> None:
            if call.excinfo is not None:
                failures.append(call.excinfo.exconly())

    # ShadowQ is a plugin of pytest, which would load its files itself to rewrite their assertions, without the edits.
    options = ["-qx", "--tb=no", "--assert=plain", "-pno:cacheprovider"]
    status = pytest.main([*options, str(ROOT / "tests/simulation" / name)], [Plugin()])
    if status not in {pytest.ExitCode.OK, pytest.ExitCode.TESTS_FAILED}:
        sys.exit(f"pytest could not run {name}: {status!r}")
    return failures[-1] if status else ""


def main() -> None:
    edits, trials = json.load(sys.stdin)
    _mutate(edited(edits))
    gc.set_threshold(YOUNG_OBJECTS_MAX)
    signal.signal(signal.SIGPROF, lambda *_: sys.exit(f"{trial} does not end"))
    for trial in trials:
        signal.setitimer(signal.ITIMER_PROF, TRIAL_CPU_S_MAX)
        kind, _, name = trial.partition(" ")
        if finding := _test(name) if kind == "test" else _replay(name) if kind == "scenario" else _simulate(kind, name):
            print(f"\n{json.dumps([trial, finding])}")
            return
    print("\nnull")


if __name__ == "__main__":
    main()
