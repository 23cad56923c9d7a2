"""Any record becomes a message that SQS's rules allow, and comes back as it was."""

from __future__ import annotations

from operator import itemgetter

import pytest
from hypothesis import HealthCheck, example, given, settings
from hypothesis import strategies as st

from distribution_manager.admin.queues.kafka_bridge_api import _content
from distribution_manager.core.etcd.records import QueueMetadata
from shadowq.protocol.commands import Content
from shadowq.protocol.message_rules import pack_attributes
from shadowq.protocol.tasks import TaskOptions
from shadowq_tools.bridge.records import ENVELOPE, Envelope, Record, note_for, to_message, to_record

data = st.none() | st.binary() | st.text().map(str.encode)
names = st.text() | st.sampled_from([ENVELOPE, "AWS.x", "a..b", *"abcdefghijkl"])


def queue(name: str, **attributes: str) -> QueueMetadata:
    return QueueMetadata(queue_id="0" * 16, name=name, attributes=attributes, tags={}, created_ms=0, modified_ms=0)


@settings(deadline=None, suppress_health_check=[HealthCheck.too_slow])
@given(st.builds(Record, data, data, st.lists(st.tuples(names, data))), st.sampled_from(["q", "q.fifo"]))
@example(Record(b"k" * 129, "\uffff".encode(), [(name, b"1") for name in "\uffffabcdefghijk"]), "q")
def test_there_and_back(record: Record, name: str) -> None:
    message = to_message(record, Envelope("t", 0, 0, 0), fifo=name != "q")
    back = to_record(_content(queue(name), "kafka/t", message, 0))
    assert (back.key, back.value) == (record.key, record.value)
    assert sorted(back.headers, key=itemgetter(0)) == sorted(record.headers, key=itemgetter(0))


def test_a_note_fits_into_any_queue() -> None:
    message = to_message(Record(b"k" * 5000, b"v", []), Envelope("t" * 249, 2**31, 2**62, 2**62), fifo=True)
    note = _content(queue("q.fifo", MaximumMessageSize="1024"), "kafka/t", note_for(message, "\0€" * 1000), 0)
    assert b'"refused"' in dict(to_record(note).headers)[ENVELOPE]


@pytest.mark.parametrize("text", ["{", "[]", '{"topic":"t","partition":0,"offset":0,"timestamp":0,"value":"base64"}'])
def test_a_wrong_envelope_is_a_header(text: str) -> None:
    content = Content("nö base64", pack_attributes([(ENVELOPE, "String", text)]))
    assert to_record(content) == (None, content.body.encode(), [(ENVELOPE, text.encode())])


@pytest.mark.parametrize("record", [Record(b"a b", b"text", []), Record(None, None, []), Record(b"k", b"", [])])
def test_an_envelope_that_a_consumer_passes_on_replaces_neither_its_body_nor_its_group(record: Record) -> None:
    envelope = to_message(record, Envelope("t", 0, 0, 0), fifo=True).texts[ENVELOPE]
    back = to_record(Content("result", pack_attributes([(ENVELOPE, "String", envelope)]), "group"))
    assert (back.key, back.value) == (b"group", b"result")


def test_other_headers_do_not_crowd_out_a_delay() -> None:
    headers = [(name, b"60") for name in [*"abcdefghi", "shadowq.delay-seconds"]]
    message = to_message(Record(None, b"v", headers), Envelope("t", 0, 0, 0), fifo=False)
    assert _content(queue("q"), "kafka/t", message, 0).task == TaskOptions(delay_ms=60_000)
