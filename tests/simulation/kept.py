"""The runs that once found a bug, one file each in kept_failures/.

A file has the run's whole plan, so the generator can change freely. The worlds of gray/ and overload/ are scripts with
a few drawn numbers, and have no such plan: their files have only the seed.
"""

from __future__ import annotations

import json
from pathlib import Path

import msgspec

from shadowq.protocol.versions import OLDEST_PEER
from tests.simulation.plan import Plan

FOLDER = Path(__file__).parent / "kept_failures"


class KeptFailure(msgspec.Struct, omit_defaults=True, forbid_unknown_fields=True):
    bug: str
    profile: str
    seed: int
    plan: Plan | None = None


def names() -> list[str]:
    """Return the names of all kept failures, the oldest first."""
    return sorted(path.stem for path in FOLDER.glob("*.json"))


def load(name: str) -> KeptFailure:
    """A plan that began with an upgrade begins at the last release's version, whichever that was when it was kept."""
    failure = msgspec.convert(json.loads((FOLDER / f"{name}.json").read_text("utf-8")), KeptFailure)
    if failure.plan is not None and failure.plan.version < OLDEST_PEER:
        failure.plan = msgspec.structs.replace(failure.plan, version=OLDEST_PEER)
    return failure


def keep(failure: KeptFailure) -> str:
    """Write the failure to a new file, and return its name."""
    number = 1 + max((int(name.partition("-")[0]) for name in names()), default=0)
    name = f"{number:03}-{failure.profile}"
    (FOLDER / f"{name}.json").write_text(json.dumps(msgspec.to_builtins(failure)) + "\n", "utf-8")
    return name
