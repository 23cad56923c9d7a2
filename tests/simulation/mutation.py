"""One deliberate fault, as a change of the code's text. See mutations.py."""

from __future__ import annotations

from dataclasses import dataclass

MANAGER = "distribution_manager/core"
NODE = "shadow_nodes/core"
STORAGE = "shadow_nodes/storage"


@dataclass(frozen=True)
class Mutation:
    """Replaces ``before``, which occurs once in the file, by ``after``.

    ``also``: more replacements (path, before, after), if another check in the code would hide the fault.
    ``test``: a scripted test in tests/simulation/ that finds it. Then no seeds are run.
    """

    name: str
    path: str
    before: str
    after: str
    profile: str = "all"
    also: tuple[tuple[str, str, str], ...] = ()
    test: str = ""

    @property
    def edits(self) -> tuple[tuple[str, str, str], ...]:
        return ((self.path, self.before, self.after), *self.also)
