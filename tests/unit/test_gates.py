"""Each promise has a test, and CI runs it. ``make test-rest`` runs every test that CI does not."""

from __future__ import annotations

import argparse
import json
import os
import re
import shlex
import subprocess
import sys
from collections import Counter
from collections.abc import Iterator
from itertools import product
from pathlib import Path

import pytest

from tests.gates import ROOT, gates, gates_by_promise, is_case_of


def run(*command: str, cwd: Path = ROOT, **variables: str) -> subprocess.CompletedProcess[str]:
    """Without the arguments that make and pytest have got for this run."""
    kept = {name: value for name, value in os.environ.items() if not name.startswith(("MAKE", "ARGS", "PYTEST_"))}
    return subprocess.run(command, cwd=cwd, env=kept | variables, capture_output=True, text=True, check=False)


@pytest.fixture(scope="module")
def suite(tmp_path_factory: pytest.TempPathFactory) -> dict[str, list[str]]:
    """The markers of every test."""
    file = tmp_path_factory.mktemp("suite") / "markers.json"
    done = run(sys.executable, "-m", "pytest", "--collect-only", "-qq", f"--list-markers={file}")
    assert done.returncode == 0, done.stdout + done.stderr
    return json.loads(file.read_text())


def selected(suite: dict[str, list[str]], targets: str) -> Iterator[str]:
    """The tests that the targets run in .venv, on the embedded store. An unknown option may deselect, so it fails."""
    parser = argparse.ArgumentParser()
    parser.add_argument("paths", nargs="*", default=["tests"])
    parser.add_argument("--ignore", action="append", default=[])
    parser.add_argument("--no-loadscope-reorder", action="store_true")
    for option in ("-m", "-n", "-r", "--dist", "--durations", "--timeout"):
        parser.add_argument(option, default="True")
    done = run("make", "--dry-run", *targets.split(), "COVERAGE=")
    assert done.returncode == 0, done.stderr
    for line in re.findall(r"\.venv/bin/pytest (?!.*--on-postgresql)(.+)", done.stdout.replace("\\\n", "")):
        options = parser.parse_args(shlex.split(line))
        expression = compile(options.m, "-m", "eval")
        inside, ignored = (tuple(map("".join, product(some, ("/", "::")))) for some in (options.paths, options.ignore))
        for test, markers in suite.items():
            named = test.startswith(inside) and not test.startswith(ignored)
            if named and eval(expression, {name: name in markers for name in expression.co_names}):
                yield test


def targets_of_ci() -> str:
    return " ".join(re.findall(r"make (test[\w-]*)", (ROOT / ".ci/run").read_text()))


def test_every_promise_has_a_gate() -> None:
    promises = re.findall(r"^\| (P\d+) \|", (ROOT / "ARCHITECTURE.md").read_text("utf-8"), re.MULTILINE)
    assert re.findall(r"P\d+", " ".join(gates_by_promise())) == promises != []


@pytest.mark.slow
def test_ci_selects_every_case_of_every_gate(suite: dict[str, list[str]]) -> None:
    in_ci = set(selected(suite, targets_of_ci()))
    for gate in gates():
        assert set() < {test for test in suite if is_case_of(test, gate)} <= in_ci, gate


@pytest.mark.slow
def test_ci_and_the_rest_select_every_test_once(suite: dict[str, list[str]]) -> None:
    (rest,) = re.findall(r"verdicts.py show (.+)", run("make", "--dry-run", "test-rest").stdout)
    runs = Counter([*selected(suite, targets_of_ci()), *selected(suite, rest)])
    assert {test: runs[test] for test in suite if runs[test] != 1} == {}


@pytest.mark.slow
def test_a_skipped_gate_fails_in_ci(tmp_path: Path) -> None:
    path, _, name = gates()[0].partition("::")
    (file := tmp_path / path).parent.mkdir(parents=True)
    file.write_text(f"import pytest\ndef {name}(): pytest.skip()\ndef {name}_too(): pytest.skip()\n")
    done = run(sys.executable, "-m", "pytest", "-p", "tests.conftest", cwd=tmp_path, CI="true", PYTHONPATH=str(ROOT))
    assert (done.returncode, "1 failed, 1 skipped" in done.stdout) == (1, True), done.stdout


@pytest.mark.slow
def test_a_skipped_long_test_fails_in_the_rest(tmp_path: Path) -> None:
    skips = "import pytest\n@pytest.mark.long\ndef test_long(): pytest.skip()\ndef test_short(): pytest.skip()\n"
    (tmp_path / "test_gates.py").write_text(skips)
    done = run(
        sys.executable, "-m", "pytest", "-p", "tests.conftest", cwd=tmp_path, TEST_REST="1", PYTHONPATH=str(ROOT)
    )
    assert (done.returncode, "1 failed, 1 skipped" in done.stdout) == (1, True), done.stdout


@pytest.mark.slow
def test_a_leak_fails_its_own_file(tmp_path: Path) -> None:
    causing, later = (tmp_path / f"test_{name}.py" for name in "ab")
    fixture = "import pytest, socket\n@pytest.fixture\ndef cycle(): return []\n"
    causing.write_text(f"{fixture}def test(cycle): cycle += [cycle, socket.socket()]\n")
    later.write_text("import gc\ndef test(): gc.unfreeze(); gc.collect()\n")
    (tmp_path / "pytest.ini").write_text(
        "[pytest]\nfilterwarnings = error:Exception ignored\n error::ResourceWarning\n"
    )
    done = run(sys.executable, "-m", "pytest", "-p", "tests.conftest", cwd=tmp_path, PYTHONPATH=str(ROOT))
    assert re.findall(r"^(?:ERROR|FAILED) (.+)::", done.stdout, re.MULTILINE) == [causing.name], done
    assert "unclosed <socket" in done.stdout
