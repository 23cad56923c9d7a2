"""What a case is, and the list of all cases."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from benchmarks.features.stage import Stage

Run = Callable[["Stage", int], None]


@dataclass(frozen=True)
class Case:
    """``run(stage, size)`` prepares, does the work within ``stage.timed()``, and asserts that it was done.

    ``size``: the usual number of ``unit``; 0 if the case has no size. ``is_bulk_call``: it must take few round trips.
    Cases with the same ``cluster`` run on one, in the order of their definition.
    """

    run: Run
    size: int
    unit: str
    cluster: str = "shared"
    regions: str = "abc"
    is_bulk_call: bool = False

    @property
    def name(self) -> str:
        return self.run.__name__


CASES: dict[str, Case] = {}


def case(size: int = 0, unit: str = "", **options: str | bool) -> Callable[[Run], Run]:
    """Register a function as a case. Its name ends with the interface: sdk, library, cli or console."""

    def register(run: Run) -> Run:
        assert run.__name__ not in CASES, run.__name__
        CASES[run.__name__] = Case(run, size, unit, **options)
        return run

    return register
