"""tools/verdicts.py, in a repository with a small Makefile."""

import subprocess
from pathlib import Path

import pytest

from tools.verdicts import git, main

MAKEFILE = """
good:
	@echo "$(ARGS)$(SEEDS)" >>build/runs; echo "==== 2 passed, 1 skipped in 0.31s ===="
skipped:
	@echo "==== 1 passed in 0.31s ===="; echo "==== 3 skipped in 61.00s (0:01:01) ===="
mended:
	@echo "its words" >&2; test -e build/mended
untidy:
	@touch left
"""


def commit() -> None:
    author = ["-c", "user.name=a", "-c", "user.email=a@example.org", "-c", "commit.gpgsign=false"]
    git("add", ".")
    git(*author, "commit", "--allow-empty", "--message=more")


@pytest.fixture(autouse=True)
def repository(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    subprocess.run(["git", "init", "--quiet"], check=True)
    Path("Makefile").write_text(MAKEFILE)
    Path(".gitignore").write_text("build\n")
    commit()


def verdicts(capsys: pytest.CaptureFixture[str], *targets: str) -> tuple[int, list[str]]:
    main("run", *targets)
    status = main("show", *targets)
    return status, [row.split()[1] for row in capsys.readouterr().out.splitlines()[-len(targets) :]]


def test_a_rerun_repeats_only_what_has_not_passed_on_this_commit(capsys: pytest.CaptureFixture[str]) -> None:
    assert verdicts(capsys, "mended", "good") == (1, ["FAILED", "passed"])
    assert "its words" in next(Path("build").rglob("mended.log")).read_text()
    Path("build/mended").touch()
    assert verdicts(capsys, "mended", "good") == (0, ["passed", "passed"])
    assert Path("build/runs").read_text() == "\n"
    commit()
    assert verdicts(capsys, "good") == (0, ["passed"])
    assert Path("build/runs").read_text() == "\n\n"


def test_a_run_that_only_skips_has_not_passed(capsys: pytest.CaptureFixture[str]) -> None:
    assert verdicts(capsys, "skipped", "good") == (1, ["SKIPPED", "passed"])


def test_a_verdict_is_on_the_whole_target_and_the_committed_files(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("ARGS", "-k few")
    monkeypatch.setenv("MAKEFLAGS", "-- ARGS=few")
    monkeypatch.setenv("SEEDS", "1-1")
    assert (main("run", "good"), Path("build/runs").read_text()) == (0, "\n")
    Path("untracked").touch()
    with pytest.raises(SystemExit, match="differ from commit"):
        main("show", "good")


def test_a_target_that_has_not_run_or_has_changed_a_file_has_no_verdict(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit, match="differ from commit"):
        main("run", "untidy", "good")
    Path("left").unlink()
    assert (main("show", "untidy", "good"), capsys.readouterr().out.count("NOT RUN")) == (1, 2)
