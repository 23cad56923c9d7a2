"""A filter sees what a message's consumer sees."""

import json
from base64 import b64encode

import pytest

from shadowq.protocol.browsing import Filter
from shadowq.protocol.commands import Content
from shadowq.protocol.envelopes import ENCODED_MARKS
from shadowq.protocol.history import has_text, is_wanted

ARGUMENTS = b64encode(json.dumps([[{"items": [{"sku": "4711", "for": "Müller"}]}], {}, {}]).encode()).decode()
TASK = json.dumps({"body": ARGUMENTS, "headers": {"task": "ship"}, "properties": {"body_encoding": "base64"}})


@pytest.mark.parametrize("body", [TASK, b64encode(TASK.encode()).decode()], ids=["ShadowQ's transport", "Celery's"])
def test_celerys_arguments_are_found(body):
    assert any(mark in body for mark in ENCODED_MARKS)
    for text, is_there in ("4711", True), ("Müller", True), ('"ship"', True), ("4712", False):
        assert is_wanted(Content(body), Filter(body=text)) is is_there


def test_the_attributes_in_a_topics_envelope_are_found():
    attributes = {"kind": {"Type": "String", "Value": "paid"}}
    content = Content(json.dumps({"Type": "Notification", "Message": "x", "MessageAttributes": attributes}))
    assert has_text(content, Filter(attributes={"kind": ["pa*"]}))
    assert not has_text(content, Filter(attributes={"kind": ["placed"]}))


@pytest.mark.parametrize(
    "body",
    [
        '"body_encoding"',
        '{"body": 1, "body_encoding": 1}',
        '{"body": "!", "body_encoding": 1}',
        "eyJib2R5Ijo",
        "eyJib2R5Ijoä",
        "eyJib2R5Ijo/////",
        '["Notification"]',
        '{"Type": "Notification", "x": ' + "[" * 100_000,
    ],
    ids=range(8),
)
def test_what_only_looks_like_an_envelope_is_plain_text(body):
    assert is_wanted(Content(body), Filter(body=body[:5]))
    assert not is_wanted(Content(body), Filter(body="4711"))
