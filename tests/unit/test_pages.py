"""What pages and docstrings refer to exists: files of this repository, and sections of pages."""

from __future__ import annotations

import re
import subprocess
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
FILE = re.compile(r"(?<![\w./-])[\w./-]*\w\.py\b")
LINK = re.compile(r"\]\(([^)\s]+)\)")
HEADING = re.compile(r"^#+ (.+)$", re.MULTILINE)
FOREIGN = frozenset(
    {
        "_pb2.py",
        "file.py",
        "greetings.py",
        "hello.py",
        "manage.py",
        "nightly_reports.py",
        "orders.py",
        "shop.py",
        "sitecustomize.py",
        "submit.py",
        "test_jobs.py",
        "application.py",
        "test_application.py",
        "billing.py",
        "test_billing.py",
        "test_backend.py",
        "test_orders.py",
        "test_sqs.py",
    }
)
"""Other projects' files, and examples."""
NAMES_FOREIGN_FILES = ":!tests/contrib/upstream"


def tracked(*patterns: str) -> list[str]:
    found = subprocess.run(["git", "ls-files", *patterns], cwd=ROOT, check=True, capture_output=True, text=True)
    return found.stdout.splitlines()


@pytest.mark.medium
def test_files_that_are_named_exist() -> None:
    """They may be named without the folders above them: ``shard/owner.py``."""
    known = {"/".join(path.split("/")[start:]) for path in tracked("*.py") for start in range(path.count("/") + 1)}
    missing = [
        f"{path}:{number}: {name}"
        for path in tracked("*.py", "*.md", NAMES_FOREIGN_FILES)
        for number, line in enumerate((ROOT / path).read_text("utf-8").splitlines(), 1)
        for name in FILE.findall(line)
        if name.lstrip("./") not in known and Path(name).name not in FOREIGN
    ]
    assert missing == []


@pytest.mark.medium
def test_links_between_pages_lead_somewhere() -> None:
    broken = []
    for path in tracked("*.md"):
        page = ROOT / path
        for link in LINK.findall(page.read_text("utf-8")):
            target, _, section = link.partition("#")
            if "://" in link or link.startswith("mailto:"):
                continue
            file = (page.parent / target) if target else page
            if not file.exists() or (section and section not in anchors(file)):
                broken.append(f"{path}: {link}")
    assert broken == []


def anchors(page: Path) -> set[str]:
    """As GitHub makes them of headings."""
    headings = HEADING.findall(page.read_text("utf-8"))
    return {re.sub(r"[^\w -]", "", heading.lower()).strip().replace(" ", "-") for heading in headings}
