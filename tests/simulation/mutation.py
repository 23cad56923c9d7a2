"""One deliberate fault, as a change of the code's text. See mutations.py."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
MANAGER = "distribution_manager/core"
NODE = "shadow_nodes/core"
STORAGE = "shadow_nodes/storage"
MOVES_MODEL = "moves-model"
"""The seeds of this profile are those of ``make moves``."""

type Edit = tuple[str, str, str]


class StaleError(Exception):
    """A mutation no longer applies."""


@dataclass(frozen=True)
class Mutation:
    """Replaces ``before``, which occurs once in the file, by ``after``.

    ``also``: more replacements (path, before, after), if another check in the code would hide the fault.
    ``test``: a scripted test in tests/simulation/ that finds it. Then no seeds are run.
    ``survives``: why nothing can find it.
    """

    name: str
    path: str
    before: str
    after: str
    profile: str = "all"
    also: tuple[Edit, ...] = ()
    test: str = ""
    survives: str = ""

    @property
    def edits(self) -> tuple[Edit, ...]:
        return ((self.path, self.before, self.after), *self.also)


def edited(edits: Iterable[Edit]) -> dict[Path, str]:
    """Return the text of each file after the edits."""
    sources: dict[Path, str] = {}
    for name, before, after in edits:
        path = ROOT / name
        text = sources.get(path) or (path.read_text() if path.exists() else "")
        if (count := text.count(before)) != 1:
            raise StaleError(f"{before!r} must occur once, but occurs {count} times in {name}")
        sources[path] = text.replace(before, after)
    return sources
