"""Messages grouped by why they have failed, and how a client adds up the steps of a grouping."""

from dataclasses import dataclass, field
from typing import Annotated, Final, Literal, Required, TypedDict

import msgspec

GROUPS_KEPT_MAX: Final = 1_000
"""A client keeps at most this many groups. The console has the same bound, in pages/causes.js."""

AttributeName = Annotated[str, msgspec.Meta(max_length=256)]


class CausesQuery(TypedDict, total=False):
    """Without ``bodies=1``, messages are grouped by their source only. ``by``: a message attribute whose value tells
    groups apart too; it needs ``bodies=1``. ``cursor``: from the previous answer.
    """

    queue: Required[str]
    cursor: str
    bodies: Literal["0", "1"]
    by: AttributeName


class Sample(TypedDict):
    """One message of a group. A long ``body`` or ``traceback`` is cut, and then ends with an ellipsis."""

    id: str
    error: str | None
    traceback: str | None
    body: str


class CauseGroup(TypedDict):
    """``id``: for the filter ``cause``. ``pattern``: the error with # for each id and number. ``error``: the error
    itself if all messages have the same, otherwise the pattern. ``value``: of the attribute ``by``. These fields,
    ``function`` and ``sample`` are null without ``bodies=1``.

    ``first`` and ``last``: the earliest and the latest time at which one of the messages had its first receive, or was
    sent if it had none. The time of a failure is not stored.
    """

    id: str | None
    source: str | None
    function: str | None
    error: str | None
    pattern: str | None
    value: str | None
    count: int
    first: str
    last: str
    sample: Sample | None


class CausesStep(TypedDict):
    """The groups of the messages that this step has examined. Add up those with the same ``id`` and ``source`` until
    ``cursor`` is null. ``held``: all messages of the queue.
    """

    groups: list[CauseGroup]
    examined: int
    held: int
    cursor: str | None


class CountedGroup(CauseGroup):
    """``exact`` False: ``count`` is a lower bound, because some of its messages may be among the others."""

    exact: bool


@dataclass
class Totals:
    """``groups``: the largest ones, the largest first. ``others``: the messages of all groups that were left out."""

    groups: list[CountedGroup] = field(default_factory=list)
    others: int = 0
    examined: int = 0

    def add(self, step: CausesStep) -> None:
        groups = {(group["id"], group["source"]): group for group in self.groups}
        for new in step["groups"]:
            if known := groups.get((new["id"], new["source"])):
                known["count"] += new["count"]
                known["first"], known["last"] = min(known["first"], new["first"]), max(known["last"], new["last"])
                known["error"] = new["error"] if new["error"] == known["error"] else new["pattern"]
            else:
                groups[new["id"], new["source"]] = {**new, "exact": not self.others}
        ranked = sorted(groups.values(), key=lambda group: -group["count"])
        self.groups = ranked[:GROUPS_KEPT_MAX]
        self.others += sum(group["count"] for group in ranked[GROUPS_KEPT_MAX:])
        self.examined += step["examined"]
