"""What pages and docstrings refer to exists: files of this repository, and sections of pages.

The manual and the README also stay short enough to be read.
"""

from __future__ import annotations

import re
import subprocess
from collections import Counter
from collections.abc import Iterator
from functools import cache
from pathlib import Path

ROOT = Path(__file__).parents[2]
FILE = re.compile(r"(?<![\w./-])[\w./-]*\w\.py\b")
LINK = re.compile(r"\]\(([^)\s]+)\)")
MENTION = re.compile(r"(?<![\w./-])docs/[\w/-]+\.md\b(?:#[\w-]+)?")
"""A path from the repository's root. One with anything before it is a relative link, or in another tree."""
HEADING = re.compile(r"#+ (.+)")
MANUAL_WORDS_MAX = 75_000
README_LINES_MAX = 120
FOREIGN = frozenset(
    {
        "_pb2.py",
        "file.py",
        "greetings.py",
        "1.py",
        "2_next.py",
        "env.py",
        "flat.py",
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
NAMES_FOREIGN_FILES = ":!tests/integration/contrib/upstream"


def tracked(*patterns: str) -> list[str]:
    found = subprocess.run(["git", "ls-files", *patterns], cwd=ROOT, check=True, capture_output=True, text=True)
    return found.stdout.splitlines()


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


def test_links_between_pages_lead_somewhere() -> None:
    broken = [
        f"{path}:{number}: {link}"
        for path in tracked("*.md")
        for number, line in outside_code_blocks((ROOT / path).read_text("utf-8"))
        for link in LINK.findall(line)
        if "://" not in link and not link.startswith("mailto:") and not arrives(link, ROOT / path)
    ]
    assert not broken, "\n".join(["these lead to no file or heading:", *broken])


def test_pages_that_any_file_mentions_exist() -> None:
    """Errors, alerts, the console and comments send their readers there."""
    command = ["git", "grep", "-I", "--line-number", "--null", "--fixed-strings", "docs/"]
    found = subprocess.run(command, cwd=ROOT, check=True, capture_output=True, encoding="utf-8").stdout
    broken = [
        f"{path}:{number}: {mention}"
        for path, number, line in (one.split("\0", 2) for one in found.removesuffix("\n").split("\n"))
        for mention in MENTION.findall(line)
        if not arrives(mention, ROOT / "README.md")
    ]
    assert not broken, "\n".join(["these name no page or heading:", *broken])


def test_the_manual_can_be_read_in_an_evening() -> None:
    """Counted as by ``wc -w``, with the generated reference."""
    words = sum(len((ROOT / path).read_text("utf-8").split()) for path in tracked("docs/*.md"))
    assert words <= MANUAL_WORDS_MAX


def test_the_readme_is_short() -> None:
    lines = len((ROOT / "README.md").read_text("utf-8").splitlines())
    assert lines <= README_LINES_MAX


def test_anchors_are_made_as_on_github(tmp_path: Path) -> None:
    page = tmp_path / "page.md"
    page.write_text("# Run `a_b --c`, [now](x.md)\n```sh\n# a comment\n```\n## Limits\n## Limits\n")
    assert anchors(page) == {"run-a_b---c-now", "limits", "limits-1"}


def arrives(link: str, page: Path) -> bool:
    target, _, section = link.partition("#")
    file = page.parent / target if target else page
    return file.exists() and (not section or (file.is_file() and section in anchors(file)))


@cache
def anchors(page: Path) -> set[str]:
    lines = (LINK.sub("]", line) for _, line in outside_code_blocks(page.read_text("utf-8")))
    headings = (found[1] for line in lines if (found := HEADING.match(line)))
    counts = Counter(re.sub(r"[^\w -]", "", heading.lower()).strip().replace(" ", "-") for heading in headings)
    return {f"{name}-{repeat}" if repeat else name for name, count in counts.items() for repeat in range(count)}


def outside_code_blocks(text: str) -> Iterator[tuple[int, str]]:
    """The lines, with their numbers."""
    is_code = False
    for number, line in enumerate(text.splitlines(), 1):
        if line.lstrip().startswith("```"):
            is_code = not is_code
        elif not is_code:
            yield number, line
