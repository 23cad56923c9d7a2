"""Keeps clients from shortening a history, which is also the audit log of what they have done.

Invariant: no change by a client lowers a queue's or a topic's period, unless its grants name ShortenHistory.
"""

from collections.abc import Awaitable, Callable, Mapping

from distribution_manager.access.access_control import AccessControl, AccessDeniedError
from distribution_manager.core.etcd.records import QueueMetadata
from distribution_manager.core.queue_config.history_attributes import ARCHIVE, HISTORY, history_ms
from distribution_manager.service.task_checks import Asker
from shadowq.protocol.limits import HISTORY_SECONDS_DEFAULT, HISTORY_SECONDS_MAX

Attributes = Mapping[str, str]


class HistoryGuard:
    """``default_ms`` asks a queue's nodes for the period that applies if the queue sets none."""

    def __init__(self, access: AccessControl) -> None:
        self._access = access
        self.default_ms: Callable[[QueueMetadata], Awaitable[int]] | None = None

    async def for_change(self, queue: QueueMetadata, changes: Mapping[str, object], asker: Asker) -> Floor:
        if HISTORY in changes or ARCHIVE in changes:
            try:
                self._access.check_may_shorten_history(asker[0], queue, asker[1])
            except AccessDeniedError as denial:
                return Floor(denial, await self.default_ms(queue)) if self.default_ms else Floor(denial)
        return Floor(None)


class Floor:
    """Judges one change, given the attributes that it really replaces. ``denial`` is None if it may shorten."""

    def __init__(self, denial: AccessDeniedError | None, default_ms: int = 1000 * HISTORY_SECONDS_DEFAULT) -> None:
        self._denial, self._default_ms = denial, default_ms

    def check(self, before: Attributes, after: Attributes) -> None:
        if self._denial and self._period_ms(after) < self._period_ms(before):
            raise self._denial

    def kept(self, before: Attributes, after: Attributes) -> Attributes:
        """Return the attribute that keeps the period. SNS clients must be able to shorten and end an archive."""
        is_lower = self._denial and self._period_ms(after) < self._period_ms(before)
        return {HISTORY: str(min(self._period_ms(before) // 1000, HISTORY_SECONDS_MAX))} if is_lower else {}

    def _period_ms(self, attributes: Attributes) -> int:
        period_ms = history_ms({name: text for name, text in attributes.items() if text})
        return self._default_ms if period_ms is None else period_ms
