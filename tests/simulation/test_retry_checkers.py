"""Tests the checkers of retries on histories written by hand."""

from __future__ import annotations

import pytest

from tests.simulation.story import S, Story


@pytest.mark.parametrize(("call", "retry_ms", "found"), [(b"c", 200, ["retries"]), (b"", 200, []), (b"c", 400_000, [])])
def test_attempts_of_a_send_within_the_window_make_one_message(call: bytes, retry_ms: int, found: list[str]) -> None:
    story = Story(drained=False)
    first, retry = story.send(S, "a", 1, status="unknown"), story.send(S, "a", 2, (retry_ms, retry_ms + 100))
    first.call = retry.call = call
    story.receive(S, ("a", 1, 1, 1))
    assert story.found() == found


@pytest.mark.parametrize(("given", "end_ms", "found"), [(True, 500, []), (False, 500, ["retries"]), (False, 2_000, [])])
def test_a_retried_receive_gets_what_is_in_flight_for_it(given: bool, end_ms: int, found: list[str]) -> None:
    story = Story(drained=False)
    story.send(S, "a", 1)
    story.receive(S, at=(200, 300), status="unknown", call=b"c", unseen=[(1, 1)])
    story.receive(S, *[("a", 1, 1, 1)] * given, at=(200, end_ms), call=b"c")
    assert story.found() == found
