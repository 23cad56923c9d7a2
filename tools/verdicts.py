"""``run`` makes targets one after the other, and ``show`` prints a table of their verdicts: see ``make test-rest``.

Each target's log and verdict are kept in build/verdicts/COMMIT/. A rerun leaves out what has passed on that commit.
A target counts as passed only if each of its runs of pytest has passed a test, and has skipped no long one.
"""

import os
import re
import subprocess
import sys
import time
from pathlib import Path

PYTEST_SUMMARY = re.compile(r"^=+ (.+) in \d[\d.]*s.* =+$", re.MULTILINE)
NARROWING = ("MAKE", "ARGS", "PYTEST_", "SEEDS", "MINUTES", "TASK_MINUTES")
"""With these variables, a verdict would cover less than it says."""


def git(*arguments: str) -> str:
    return subprocess.check_output(["git", *arguments], text=True).strip()


def require_unchanged(commit: str) -> None:
    if git("status", "--porcelain") or git("rev-parse", "HEAD") != commit:
        sys.exit(f"The files differ from commit {commit[:12]}, to which the verdicts belong: see git status.")


def make(target: str, log: Path) -> str:
    """Returns the verdict, the minutes, and pytest's counts."""
    variables = {name: value for name, value in os.environ.items() if not name.startswith(NARROWING)} | {
        "TEST_REST": "1"
    }
    began_s = time.monotonic()
    with log.open("w") as file:
        command = ["make", "--keep-going", target]
        done = subprocess.run(command, env=variables, stdin=subprocess.DEVNULL, stdout=file, stderr=file, check=False)
    counts = PYTEST_SUMMARY.findall(log.read_text(errors="replace"))
    verdict = "FAILED" if done.returncode else "passed" if all(" passed" in one for one in counts) else "SKIPPED"
    return f"{verdict:8}{(time.monotonic() - began_s) / 60:6.1f} min  {'; '.join(counts)}".rstrip()


def run(targets: list[str], commit: str, folder: Path) -> int:
    for target in targets:
        kept, log = folder / f"{target}.verdict", folder / f"{target}.log"
        if not (kept.exists() and kept.read_text().startswith("passed")):
            require_unchanged(commit)
            print(f"{time.strftime('%H:%M')} make {target} > {log}", flush=True)
            verdict = make(target, log)
            require_unchanged(commit)
            kept.write_text(verdict)
    return 0


def show(targets: list[str], commit: str, folder: Path) -> int:
    require_unchanged(commit)
    files = [folder / f"{target}.verdict" for target in targets]
    verdicts = {file.stem: file.read_text() if file.exists() else "NOT RUN" for file in files}
    print(f"\nVerdicts on {commit[:12]}, with logs in {folder}:")
    for target, verdict in verdicts.items():
        print(f"{target:22}{verdict}")
    return 0 if all(verdict.startswith("passed") for verdict in verdicts.values()) else 1


def main(command: str, *targets: str) -> int:
    commit = git("rev-parse", "HEAD")
    folder = Path("build", "verdicts", commit[:12])
    folder.mkdir(parents=True, exist_ok=True)
    return {"run": run, "show": show}[command](list(targets), commit, folder)


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
