"""Every span of a link ends, and says how."""

from __future__ import annotations

import pytest
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from opentelemetry.trace import SpanKind

from shadowq.protocol.node_messages import NO_TOKEN, Appended, NoRoom
from shadowq.telemetry import tracing
from tests.waiting import until

TRACE = "00-5759e988bd862e3fe1be46a994272793-53995c3f42cd8ad8-01"


async def test_spans_end_by_answer_refusal_closed_link_or_time(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tracing, "OPEN_SECONDS_MAX", 0.0)
    monkeypatch.setattr(tracing, "SPANS_OPEN_MAX", 4)
    provider, exporter = TracerProvider(shutdown_on_exit=False), InMemorySpanExporter()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    spans = tracing.OpenSpans(provider.get_tracer("test"), "append", SpanKind.CLIENT)
    for seq, node in enumerate(("n1", "n1", "n2", "n3"), 1):
        assert spans.begin(TRACE, node, "q/0", {"seq": seq}, seq)
    assert spans.begin(TRACE, "n1", "q/0", {}, 5) == "", "too many are open"
    spans.node_answered("n1", [Appended("other/0", NO_TOKEN, 9), Appended("q/0", NO_TOKEN, 1), NoRoom("q/0", NO_TOKEN)])
    spans.link_closed("n2")
    await until(lambda: not spans.count)
    ended = [(span.attributes["seq"], span.status.description) for span in exporter.get_finished_spans()]
    assert ended == [(1, None), (2, "NoRoom"), (3, "LinkClosed"), (4, "NoAnswer")]
