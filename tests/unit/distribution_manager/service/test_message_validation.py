"""The rules for messages and names. Fast checks are compared with obvious versions."""

from __future__ import annotations

import re

import pytest
from hypothesis import given
from hypothesis import strategies as st

from distribution_manager.core.etcd.records import QueueMetadata
from distribution_manager.service.message_validation import check_message, check_receive, errors_of
from shadowq.protocol.commands import Content
from shadowq.protocol.errors import InvalidMessageError
from shadowq.protocol.message_rules import (
    Attribute,
    check_characters,
    check_id,
    content_bytes,
    pack_attributes,
    unpack_attributes,
)
from shadowq.protocol.text_validation import find_invalid_character, is_name, is_queue_name, is_xml_text

anything = st.text(st.characters(exclude_categories=["Cs"]))
STANDARD = QueueMetadata(queue_id="1", name="orders", attributes={"MaximumMessageSize": "2000"})
FIFO = QueueMetadata(queue_id="2", name="orders.fifo")


def accepts(check: object, *arguments: object) -> bool:
    assert callable(check)
    try:
        check(*arguments)
    except InvalidMessageError:
        return False
    return True


@given(anything)
def test_texts_may_have_only_the_characters_of_xml(text: str) -> None:
    valid = all(
        code in (9, 10, 13) or 0x20 <= code <= 0xD7FF or 0xE000 <= code <= 0xFFFD or code >= 0x10000
        for code in map(ord, text)
    )
    assert accepts(check_characters, text) == valid


@pytest.mark.slow
def test_both_ways_to_check_a_text_agree_on_every_character() -> None:
    refused = [code for code in range(0x110000) if not is_xml_text(chr(code))]
    assert refused == [code for code in range(0x110000) if find_invalid_character(chr(code))]
    assert len(refused) == 32 - 3 + 0x800 + 2
    assert [code for code in range(0x100) if not is_xml_text("x" * 5_000 + chr(code))] == refused[: 32 - 3]


@given(st.one_of(anything, st.text("ab-_ é.", max_size=85)))
def test_names(text: str) -> None:
    assert is_name(text, 80) == bool(re.fullmatch("[A-Za-z0-9_-]{1,80}", text))
    assert is_queue_name(text) == bool(re.fullmatch(r"(?=.{1,80}\Z)[A-Za-z0-9_-]+(\.fifo)?", text))


@given(st.one_of(anything, st.text("ab~! é", max_size=130)))
def test_fifo_ids(text: str) -> None:
    assert accepts(check_id, text, "MessageGroupId") == bool(re.fullmatch("[!-~]{1,128}", text))


@given(st.lists(st.tuples(anything, anything, st.one_of(anything, st.binary()))))
def test_attributes_are_packed(attributes: list[Attribute]) -> None:
    assert unpack_attributes(pack_attributes(attributes)) == attributes
    assert unpack_attributes(b"") == []


@pytest.mark.parametrize(
    ("queue", "content", "valid"),
    [
        (STANDARD, Content("x", delay_ms=900_000), True),
        (STANDARD, Content("\0"), False),
        (STANDARD, Content("x", delay_ms=900_001), False),
        (STANDARD, Content("x", delay_ms=-1), False),
        (STANDARD, Content("x", group_id="a b"), False),
        (STANDARD, Content("x", deduplication_id="d"), False),
        (FIFO, Content("x", group_id="g", deduplication_id="d"), True),
        (FIFO, Content("x", group_id="g"), False),
        (FIFO, Content("x", group_id="g", deduplication_id="d", delay_ms=0), False),
    ],
)
def test_messages(queue: QueueMetadata, content: Content, valid: bool) -> None:
    assert accepts(check_message, queue, content, len(content.body)) == valid


@pytest.mark.parametrize(
    ("body", "value", "valid"),
    [("x" * 2_000, "", True), ("x" * 2_001, "", False), ("é" * 1_001, "", False)]
    + [("x" * 1_000, "y" * length, valid) for length, valid in ((990, True), (991, False))],
)
def test_sizes(body: str, value: str, valid: bool) -> None:
    """A message has at most 2,000 bytes here. Of an attribute, the name, the type and the value count."""
    attributes = pack_attributes([("name", "String", value)]) if value else b""
    (error,) = errors_of(STANDARD, [Content(body, attributes)])
    assert (error is None) == valid


@given(st.lists(st.sampled_from(["", "x", "é" * 600, "x" * 2_001, "\0", "\ud83d", "\ude00", "\uffff"]), max_size=4))
def test_bodies_that_are_checked_together_fare_as_each_would_alone(bodies: list[str]) -> None:
    messages = [Content(body) for body in bodies]
    alone = [accepts(check_message, STANDARD, one, content_bytes(one)) for one in messages]
    assert [error is None for error in errors_of(STANDARD, messages)] == alone


@pytest.mark.parametrize("place", ["body", "trace_header", "group_id", "deduplication_id"])
def test_no_text_gets_through_that_cannot_be_encoded(place: str) -> None:
    """Half of a surrogate pair. It would end the manager that puts the message into the log."""
    texts = {"body": "x", "group_id": "g", "deduplication_id": "d", place: "\ud800"}
    (error,) = errors_of(FIFO, [Content(**texts)])
    assert isinstance(error, InvalidMessageError)
    assert not accepts(check_receive, 1, None, 0, "\ud800")
