"""Each promise has a test, and CI runs it."""

from __future__ import annotations

import argparse
import os
import re
import shlex
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.gates import ROOT, gates, gates_by_promise, is_case_of


def run(*command: str, cwd: Path = ROOT, **variables: str) -> subprocess.CompletedProcess[str]:
    """Without the arguments that make and pytest have got for this run."""
    kept = {name: value for name, value in os.environ.items() if not name.startswith(("MAKE", "ARGS", "PYTEST_"))}
    return subprocess.run(command, cwd=cwd, env=kept | variables, capture_output=True, text=True, check=False)


def collect(*arguments: str) -> set[str]:
    done = run(sys.executable, "-m", "pytest", "--collect-only", "-q", *arguments)
    assert done.returncode in {0, 5}, done.stdout + done.stderr  # 5: none is selected
    return {line for line in done.stdout.splitlines() if line.startswith("tests/")}


def selections_of_ci() -> Iterator[tuple[tuple[str, ...], tuple[str, ...], list[str]]]:
    """(paths, ignored paths, filters) of each run of pytest. An option that is unknown here may deselect: it fails."""
    parser = argparse.ArgumentParser()
    parser.add_argument("paths", nargs="*", default=["tests"])
    parser.add_argument("--ignore", action="append", default=[])
    for option in ("-m", "-k", "-n", "-r", "--dist", "--durations", "--timeout"):
        parser.add_argument(option, default="")
    (targets,) = re.findall(r"for target in (.+); do", (ROOT / ".ci/run").read_text())
    for line in re.findall(r"bin/pytest (.+)", run("make", "--dry-run", *targets.split(), "COVERAGE=").stdout):
        options = parser.parse_args(shlex.split(line))
        yield tuple(options.paths), tuple(options.ignore), ["-m", options.m, "-k", options.k]


def test_every_promise_has_a_gate() -> None:
    promises = re.findall(r"^\| (P\d+) \|", (ROOT / "ARCHITECTURE.md").read_text("utf-8"), re.MULTILINE)
    assert re.findall(r"P\d+", " ".join(gates_by_promise())) == promises != []


@pytest.mark.slow
def test_ci_selects_every_case_of_every_gate() -> None:
    left = collect(*gates())
    assert [gate for gate in gates() if not any(is_case_of(case, gate) for case in left)] == []
    for paths, ignored, filters in selections_of_ci():
        if files := {
            case.partition("::")[0] for case in left if case.startswith(paths) and not case.startswith(ignored)
        }:
            left -= collect(*filters, *sorted(files))
    assert left == set()


@pytest.mark.slow
def test_a_skipped_gate_fails_in_ci(tmp_path: Path) -> None:
    path, _, name = gates()[0].partition("::")
    (file := tmp_path / path).parent.mkdir(parents=True)
    file.write_text(f"import pytest\ndef {name}(): pytest.skip()\ndef {name}_too(): pytest.skip()\n")
    done = run(sys.executable, "-m", "pytest", "-p", "tests.conftest", cwd=tmp_path, CI="true", PYTHONPATH=str(ROOT))
    assert (done.returncode, "1 failed, 1 skipped" in done.stdout) == (1, True), done.stdout


@pytest.mark.slow
def test_a_leak_fails_its_own_file(tmp_path: Path) -> None:
    causing, later = (tmp_path / f"test_{name}.py" for name in "ab")
    fixture = "import pytest, socket\n@pytest.fixture\ndef cycle(): return []\n"
    causing.write_text(f"{fixture}def test(cycle): cycle += [cycle, socket.socket()]\n")
    later.write_text("import gc\ndef test(): gc.unfreeze(); gc.collect()\n")
    (tmp_path / "pytest.ini").write_text(
        "[pytest]\nmarkers = medium\nfilterwarnings = error:Exception ignored\n error::ResourceWarning\n"
    )
    done = run(sys.executable, "-m", "pytest", "-p", "tests.conftest", cwd=tmp_path, PYTHONPATH=str(ROOT))
    assert re.findall(r"^(?:ERROR|FAILED) (.+)::", done.stdout, re.MULTILINE) == [causing.name], done
    assert "unclosed <socket" in done.stdout
