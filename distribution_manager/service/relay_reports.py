"""The latest report of each outbox whose relay has called this manager, for metrics and ``shadowq doctor``.

Model: a relay reports to one manager at a time, so the newest report among all managers counts.
"""

import time

from distribution_manager.access.principals import Principal
from shadowq.protocol.relaying import Report

KEPT_S = 86_400
"""An outbox counts as silent for so long, and then as shut down."""
REPORTS_PER_KEY_MAX = 100


class RelayReports:
    def __init__(self) -> None:
        self._by_key: dict[str, dict[str, tuple[float, Report]]] = {}
        self._forgotten_s: dict[str, float] = {}

    def add(self, report: Report, principal: Principal) -> None:
        """A key that makes up names displaces only its own reports."""
        own = self._by_key.setdefault(principal.access_key_id, {})
        own.pop(report.database, None)
        own[report.database] = time.time(), report
        if len(own) > REPORTS_PER_KEY_MAX:
            del own[next(iter(own))]

    def forget(self, database: str) -> None:
        """Its reports up to now no longer count, also those that other managers have."""
        self._forgotten_s = self.forgotten() | {database: time.time()}

    def forgotten(self) -> dict[str, float]:
        """Return the Unix time at which each outbox was forgotten."""
        return {name: unix_s for name, unix_s in self._forgotten_s.items() if unix_s > time.time() - KEPT_S}

    def latest(self) -> list[tuple[float, Report]]:
        """Return one report for each outbox, with the Unix time at which it came."""
        since_s = time.time() - KEPT_S
        found = sorted((one for own in self._by_key.values() for one in own.values()), key=lambda one: one[0])
        counted = (one for one in found if one[0] > max(since_s, self._forgotten_s.get(one[1].database, 0)))
        return list({report.database: (unix_s, report) for unix_s, report in counted}.values())
