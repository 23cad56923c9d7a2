"""Ends the long polls whose key or policy no longer allows them.

Model: polls are grouped by principal and queue. Once a second, each group looks whether its key, its queue or that
queue's sources have changed. Only then are its polls checked one by one.
"""

import asyncio
import re
from collections.abc import Callable, Sequence
from contextvars import Context
from dataclasses import dataclass, field

from distribution_manager.access.principals import Principal
from distribution_manager.core.etcd.records import QueueMetadata
from distribution_manager.driver import Wait
from shadowq.protocol.errors import RejectedError

CHECK_INTERVAL_S = 1.0
_DEPENDS_ON_TIME = re.compile(r"aws:(current|epoch)time|\\u", re.IGNORECASE)
"""JSON may also spell a condition key with escapes."""

Refusal = Callable[[], RejectedError | None]


@dataclass(slots=True)
class _Group:
    polls: dict[Wait, Refusal] = field(default_factory=dict)
    checked: tuple[Principal, Sequence[QueueMetadata]] | None = None


class WaitingPermissions:
    def __init__(self, deciding: Callable[[str], Sequence[QueueMetadata]]) -> None:
        """``deciding`` returns the records whose policies apply to the queue of a name."""
        self._deciding = deciding
        self._groups: dict[tuple[Principal, str], _Group] = {}
        """The timer is set exactly while this has a group."""

    def add(self, principal: Principal, queue: str, wait: Wait, refusal: Refusal) -> None:
        if not self._groups:
            self._check_later()
        group = self._groups.get((principal, queue)) or self._groups.setdefault((principal, queue), _Group())
        group.polls[wait] = refusal

    def remove(self, principal: Principal, queue: str, wait: Wait) -> None:
        del self._groups[principal, queue].polls[wait]

    def _check_later(self) -> None:
        asyncio.get_running_loop().call_later(CHECK_INTERVAL_S, self._check, context=Context())

    def _check(self) -> None:
        self._groups = {key: group for key, group in self._groups.items() if group.polls}
        if self._groups:
            self._check_later()
        for (principal, name), group in list(self._groups.items()):
            before, group.checked = group.checked, self._basis(principal, name)
            if group.checked is None or group.checked != before:
                for wait in [wait for wait, refusal in group.polls.items() if refusal()]:
                    wait.end()

    def _basis(self, principal: Principal, name: str) -> tuple[Principal, Sequence[QueueMetadata]] | None:
        """Return all that the decision depends on, apart from the request, or None if it may change at any time."""
        try:
            latest, queues = principal.latest(), self._deciding(name)
        except RejectedError:
            return None
        is_timed = any(_DEPENDS_ON_TIME.search(one.attributes.get("Policy", "")) for one in queues)
        return None if is_timed else (latest, queues)
