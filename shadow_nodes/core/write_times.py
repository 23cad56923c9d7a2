"""How long a node's writes take. Managers count that as part of a link's delay."""

from __future__ import annotations

REMEMBERED_MS = 5_000


class WriteTimes:
    def __init__(self) -> None:
        self._began_ms: int | None = None
        self._ended_ms = 0
        self._last_two_ms = 0, 0

    def begin(self, now_ms: int) -> None:
        self._began_ms = now_ms

    def end(self, now_ms: int) -> None:
        if self._began_ms is not None:
            self._last_two_ms = self._last_two_ms[1], now_ms - self._began_ms
            self._began_ms, self._ended_ms = None, now_ms

    def expected_ms(self, now_ms: int) -> int:
        """A single slow write counts only while it lasts."""
        usual_ms = min(self._last_two_ms) if now_ms - self._ended_ms < REMEMBERED_MS else 0
        return usual_ms if self._began_ms is None else max(usual_ms, now_ms - self._began_ms)
