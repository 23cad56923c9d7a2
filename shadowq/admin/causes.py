"""Messages grouped by why they have failed."""

from typing import Required, TypedDict


class CausesQuery(TypedDict, total=False):
    """``cursor``: from the previous answer."""

    queue: Required[str]
    cursor: str


class CausesStep(TypedDict):
    """``cursor`` is null at the end."""

    cursor: str | None
