"""The drills that a cluster remembers. shadowq/drill_report.py has their reports."""

from datetime import datetime
from typing import Any, TypedDict

import msgspec


class DrillsQuery(TypedDict, total=False):
    """``id``: answer only this drill, in full."""

    id: str


class DrillRow(msgspec.Struct):
    """``state``: "running", or the verdict. It is shown as "silent" if a running drill stops reporting."""

    id: str
    title: str
    began: datetime
    heard_s: float
    state: str = "running"
    recovery_s: float | None = None
    lost: int | None = None


class DrillList(TypedDict):
    drills: list[DrillRow]


class OneDrill(TypedDict):
    """``drill``: as it was published."""

    state: str
    drill: Any
