"""The time that a takeover may lose, because Appends have waited in paused nodes.

Model: to a node, an Append that has waited looks like one from an owner whose machine has stood still. Making up that
time would break P2, unless a witness has counted it: a replica that was told the time after the newest entry.
So a pause excuses late timeouts only if no witness that has answered the new owner read its last Append on time.
"""

from __future__ import annotations

from collections.abc import Mapping

from shadowq.protocol.node_messages import Fenced

Pause = tuple[int, int]
"""From when to when, in microseconds."""


def unwitnessed_pauses(answers: Mapping[str, Fenced], waited: Mapping[str, Pause]) -> list[Pause]:
    """``waited``: by node, the pause in which the last Append that told it the shard's time has waited, if any."""
    last = max(answer.last for answer in answers.values())
    witnesses = [node for node, answer in answers.items() if answer.last == last and answer.leeway_ms is not None]
    if any(node not in waited for node in witnesses):
        return []
    pauses = sorted((waited[node] for node in witnesses or answers if node in waited), key=lambda one: one[1] - one[0])
    return pauses[:1] if witnesses else pauses[-1:]
