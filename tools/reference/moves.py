"""docs/reference/moves.md, from the table in shadowq/protocol/moves.py."""

from shadowq.protocol.moves import TABLE, Move, Property, Rule
from tools.reference.markdown import page, table

SHOWN = [rule for rule in Rule if rule is not Rule.KEPT]
LEGEND = """\
If a **guarded** property cannot hold, the command refuses, or leaves out a task that would not run. To consent, add
`--without PROPERTY`, or the API's `without`. Dead-lettering and `StartMessageMoveTask` obey `AllowedExports` instead.
A message **stays** in its source while it needs that property. A **new** property restarts, or is the target's.

- The outcome is status, result, receive count and retention.
- Protection is the queue's Deny, encryption and history.
- Move FIFO groups and workflows whole. Workflows need `StatusRetentionSeconds` at the target.
- Replayed, copied, moved and redriven messages join their group's end.
- A task whose unique key is taken waits for its holder.
- A restore keeps the state of its time.
- A bridge to Kafka takes every task that is due."""


def pages() -> dict[str, str]:
    alike: dict[tuple[str, ...], list[str]] = {}
    for move in Move:
        cells = tuple(", ".join(one.value for one in Property if TABLE[one][move] is rule) for rule in SHOWN)
        alike.setdefault(cells, []).append(move.value)
    rows = [[", ".join(names), *cells] for cells, names in alike.items()]
    *some, last = (one.value for one in Property if set(TABLE[one].values()) == {Rule.KEPT})
    kept = (
        f"Every move keeps a message's {', '.join(some)} and {last}. It keeps the other properties except as follows."
    )
    head = ["Move", *(rule.value.capitalize() for rule in SHOWN)]
    return page("moves", "What a moved message keeps", [kept, table(head, rows), LEGEND])
