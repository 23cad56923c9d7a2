"""These metrics show what the relays of databases' outboxes have reported to this manager."""

import time
from collections.abc import Iterator
from typing import Final

from prometheus_client.core import GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from distribution_manager.service.relay_reports import RelayReports

FRESH_S: Final = 30
"""An older report says nothing about the rows: its relay has stopped, or reports to another manager."""


class RelayMetrics(Collector):
    def __init__(self, reports: RelayReports) -> None:
        self._reports = reports

    def collect(self) -> Iterator[Metric]:
        text = "Time of the last report of an outbox's relay to this manager; absent after a day"
        heard = GaugeMetricFamily("shadowq_relay_report_timestamp_seconds", text, labels=["database"])
        text = "Age of the oldest row in an outbox; absent without a recent report"
        oldest = GaugeMetricFamily("shadowq_relay_oldest_row_age_seconds", text, labels=["database"])
        text = "Rows with an error in an outbox, apart from held ones; absent without a recent report"
        refused = GaugeMetricFamily("shadowq_relay_refused_rows", text, labels=["database"])
        text = "Sent rows that queues may lack, for a day after a restore; absent without a recent report"
        gap = GaugeMetricFamily("shadowq_relay_gap_rows", text, labels=["database"])
        text = "Rows that an outbox holds for an operator's decision; absent without a recent report"
        held = GaugeMetricFamily("shadowq_relay_held_rows", text, labels=["database"])
        text = "Time at which an operator told this manager to forget an outbox; absent after a day"
        forgotten = GaugeMetricFamily("shadowq_relay_forgotten_timestamp_seconds", text, labels=["database"])
        for database, unix_s in self._reports.forgotten().items():
            forgotten.add_metric([database], unix_s)
        for unix_s, report in self._reports.latest():
            heard.add_metric([report.database], unix_s)
            if time.time() - unix_s < FRESH_S:
                oldest.add_metric([report.database], report.oldest_s)
                refused.add_metric([report.database], report.refused)
                held.add_metric([report.database], report.held)
                gap.add_metric([report.database], sum(report.gaps.values()))
        yield from (heard, oldest, refused, held, gap, forgotten)
