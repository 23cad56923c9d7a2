"""Tests the checkers on histories written by hand. Allowed histories pass, and each broken promise is reported."""

from __future__ import annotations

import pytest

from tests.simulation.checkers import verdict
from tests.simulation.checkers.common import stepped_ms
from tests.simulation.history import Delay, GotMessage, Takeover
from tests.simulation.story import D, F, S, Story


def test_a_message_sent_received_and_deleted_is_valid() -> None:
    story = Story()
    story.send(S, "a", 1)
    story.receive(S, ("a", 1, 1, 1))
    story.delete(S, 1, 1)
    story.receive(S)
    assert story.found() == []
    assert verdict(story.history) == "valid"


def test_the_verdict_is_unknown_if_queues_were_not_read_to_their_end() -> None:
    story = Story(drained=False)
    story.send(S, "a", 1)
    assert verdict(story.history) == "unknown"


def test_an_acknowledged_message_that_never_comes_is_lost() -> None:
    story = Story()
    story.send(S, "a", 1)
    story.receive(S)
    assert story.found() == ["lost"]
    assert verdict(story.history) == "invalid"


def test_a_message_that_disappears_without_a_delete_is_lost() -> None:
    story = Story()
    story.send(S, "a", 1)
    story.receive(S, ("a", 1, 1, 1))
    assert story.found() == ["lost"]


@pytest.mark.parametrize("status", ["unknown", "refused"])
def test_an_unacknowledged_send_may_be_lost(status: str) -> None:
    story = Story()
    story.send(S, "a", 1, status=status)
    assert story.found() == []


def test_a_purge_that_may_have_happened_later_explains_a_loss() -> None:
    story = Story()
    story.send(S, "a", 1)
    story._add("purge", S, None, status="unknown")
    assert story.found() == []


def test_a_purge_before_the_send_does_not_explain_a_loss() -> None:
    story = Story()
    story._add("purge", S, None)
    story.send(S, "a", 1)
    assert story.found() == ["lost"]


def test_a_message_that_was_never_sent() -> None:
    story = Story()
    story.receive(S, ("ghost", 9, 1, 1))
    story.delete(S, 1, 1)
    assert story.found() == ["duplicates", "unexpected"]


def test_a_message_that_comes_back_after_its_delete() -> None:
    story = Story()
    story.send(S, "a", 1)
    story.receive(S, ("a", 1, 1, 1))
    story.delete(S, 1, 1)
    story.receive(S, ("a", 1, 1, 2), at=(5_000, 5_100))
    assert story.found() == ["resurrected"]


def test_a_delete_without_an_answer_may_not_have_happened() -> None:
    story = Story()
    story.send(S, "a", 1)
    story.receive(S, ("a", 1, 1, 1))
    story.delete(S, 1, 1, status="unknown")
    story.receive(S, ("a", 1, 1, 2), at=(5_000, 5_100))
    story.delete(S, 1, 2)
    assert story.found() == []


def test_two_holders() -> None:
    story = Story()
    story.send(S, "a", 1)
    story.receive(S, ("a", 1, 1, 1), at=(1_000, 1_010))
    story.receive(S, ("a", 1, 1, 2), at=(1_500, 1_510))
    story.delete(S, 1, 2)
    assert story.found() == ["holders"]


@pytest.mark.parametrize(
    ("step", "takeover", "found"),
    [
        ((1_100_000, 600), (1_200_000, S, 0), []),
        ((1_100_000, 400), (1_200_000, S, 0), ["holders"]),
        ((1_100_000, -600), (1_200_000, S, 0), ["holders"]),
        ((1_300_000, 600), (1_200_000, S, 0), ["holders"]),
        ((1_100_000, 600), (1_200_000, S, 1), ["holders"]),
        ((1_100_000, 600), (1_200_000, F, 0), ["holders"]),
        ((1_100_000, 600), (1_600_000, S, 0), ["holders"]),
    ],
)
def test_a_step_of_the_clocks_ends_a_hold_only_if_its_replicas_have_restarted(step, takeover, found):
    story = Story(clock_steps=[step], after_restarts=[takeover])
    story.send(S, "a", 1)
    story.receive(S, ("a", 1, 1, 1), at=(1_000, 1_010))
    story.receive(S, ("a", 1, 1, 2), at=(1_500, 1_510))
    story.delete(S, 1, 2)
    assert story.found() == found


@pytest.mark.parametrize(("step", "late_ms"), [((15, -600), 600), ((15, 600), 0), ((5, -600), 0), ((25, -600), 0)])
def test_a_period_lasts_longer_only_by_a_step_back_between_its_start_and_the_takeover(step, late_ms):
    history = Story(clock_steps=[step], after_restarts=[(20, F, 1)]).history
    assert stepped_ms(history, F, 10, 30) == (0, late_ms)
    assert stepped_ms(history, F, 10, 19) == stepped_ms(history, S, 10, 30) == (0, 0)


def test_a_step_back_does_not_undo_the_step_that_restarted_replicas_have_seen():
    history = Story(clock_steps=[(12, 600), (15, -1_000)], after_restarts=[(20, F, 0)]).history
    assert stepped_ms(history, F, 10, 30) == (600, 1_000)


def test_one_holder_after_the_other() -> None:
    story = Story()
    story.send(S, "a", 1)
    story.receive(S, ("a", 1, 1, 1), at=(1_000, 1_010))
    story.receive(S, ("a", 1, 1, 2), at=(2_000, 2_010))
    story.delete(S, 1, 2)
    assert story.found() == []


def test_two_holders_are_allowed_within_the_skew_of_clocks() -> None:
    story = Story(skew_ms=600)
    story.send(S, "a", 1)
    story.receive(S, ("a", 1, 1, 1), at=(1_000, 1_010))
    story.receive(S, ("a", 1, 1, 2), at=(1_500, 1_510))
    story.delete(S, 1, 2)
    assert story.found() == []


@pytest.mark.parametrize(
    ("facts", "found"),
    [
        ({}, ["holders"]),
        ({"skew_ms": 3_000}, ["holders"]),
        ({"skew_ms": 3_000, "clock_jumps": [500_000], "takeovers": [Takeover(2_000_000, F, "a", "b")]}, ["holders"]),
        ({"skew_ms": 3_000, "clock_jumps": [2_000_000]}, []),
        ({"skew_ms": 3_000, "takeovers": [Takeover(2_000_000, S, "a", "b")]}, []),
    ],
)
def test_a_delivery_that_arrives_after_the_next_one(facts: dict[str, object], found: list[str]) -> None:
    story = Story(**facts)
    story.send(S, "a", 1)
    story.receive(S, ("a", 1, 1, 1), at=(1_000, 5_000))
    story.receive(S, ("a", 1, 1, 2), at=(2_500, 2_600))
    story.delete(S, 1, 2)
    assert story.found() == found


def test_one_delivery_to_two_clients_is_two_holders() -> None:
    story = Story()
    story.send(S, "a", 1)
    story.receive(S, ("a", 1, 1, 1), at=(1_000, 1_010))
    story.receive(S, ("a", 1, 1, 1), at=(9_000, 9_010))
    story.delete(S, 1, 1)
    assert story.found() == ["holders"]


def test_a_change_of_visibility_ends_a_hold() -> None:
    story = Story()
    story.send(S, "a", 1)
    story.receive(S, ("a", 1, 1, 1), at=(1_000, 1_010))
    story._add("change", S, (1_020, 1_030), handles=[(1, 1)], done=[True], visible_ms=0)
    story.receive(S, ("a", 1, 1, 2), at=(1_500, 1_510))
    story.delete(S, 1, 2)
    assert story.found() == []


def test_a_change_without_an_answer_may_be_carried_out_after_a_later_one() -> None:
    story = Story()
    story.send(S, "a", 1)
    story.receive(S, ("a", 1, 1, 1), at=(1_000, 1_010))
    story._add("change", S, (1_020, 1_025), handles=[(1, 1)], status="unknown", visible_ms=500)
    story._add("change", S, (1_030, 1_040), handles=[(1, 1)], done=[True], visible_ms=5_000)
    story.receive(S, ("a", 1, 1, 2), at=(3_000, 3_010))
    story.delete(S, 1, 2)
    assert story.found() == []


def test_a_change_of_visibility_prolongs_a_hold() -> None:
    story = Story()
    story.send(S, "a", 1)
    story.receive(S, ("a", 1, 1, 1), at=(1_000, 1_010))
    story._add("change", S, (1_020, 1_030), handles=[(1, 1)], done=[True], visible_ms=5_000)
    story.receive(S, ("a", 1, 1, 2), at=(3_000, 3_010))
    story.delete(S, 1, 2)
    assert story.found() == ["holders"]


def ordered(story: Story) -> None:
    story.send(F, "a", 1)
    story.send(F, "b", 2)


def test_fifo_in_order() -> None:
    story = Story()
    ordered(story)
    story.receive(F, ("a", 1, 1, 1), ("b", 2, 2, 1))
    story.delete(F, 1, 1)
    story.delete(F, 2, 1)
    assert story.found() == []


def test_fifo_past_an_earlier_message_that_is_still_there() -> None:
    story = Story()
    ordered(story)
    story.receive(F, ("b", 2, 2, 1))
    story.receive(F, ("a", 1, 1, 1))
    story.delete(F, 1, 1)
    story.delete(F, 2, 1)
    assert story.found() == ["order"]


def test_fifo_after_the_earlier_one_is_deleted() -> None:
    story = Story()
    ordered(story)
    story.receive(F, ("a", 1, 1, 1))
    story.delete(F, 1, 1)
    story.receive(F, ("b", 2, 2, 1))
    story.delete(F, 2, 1)
    assert story.found() == []


def test_fifo_out_of_order_in_one_answer() -> None:
    story = Story()
    ordered(story)
    story.receive(F, ("b", 2, 2, 1), ("a", 1, 1, 1))
    story.delete(F, 1, 1)
    story.delete(F, 2, 1)
    assert story.found() == ["order"]


def test_sends_out_of_order() -> None:
    story = Story()
    story.send(F, "a", 2)
    story.send(F, "b", 1)
    story.receive(F, ("b", 2, 1, 1), ("a", 1, 2, 1))
    story.delete(F, 1, 1)
    story.delete(F, 2, 1)
    assert story.found() == ["order"]


def test_deduplication() -> None:
    story = Story()
    story.send(F, "a", 1, dedup="x")
    story.send(F, "a2", 2, dedup="x")
    story.receive(F, ("a", 1, 1, 1), ("a2", 2, 2, 1))
    story.delete(F, 1, 1)
    story.delete(F, 2, 1)
    assert story.found() == ["deduplication"]


def test_a_deduplicated_send_gets_the_first_messages_id() -> None:
    story = Story()
    story.send(F, "a", 1, dedup="x")
    story.send(F, "a2", 1, dedup="x", message_id=(1, 1, 0))
    story.receive(F, ("a", 1, 1, 1))
    story.delete(F, 1, 1)
    assert story.found() == []


def test_after_the_window_a_send_creates_a_new_message() -> None:
    story = Story(window_ms=1_000)
    story.send(F, "a", 1, at=(0, 100), dedup="x")
    story.send(F, "a2", 2, at=(2_000, 2_100), dedup="x")
    op = story.receive(F, ("a", 1, 1, 1), ("a2", 2, 2, 1))
    op.got = [op.got[0], GotMessage("a2", (1, 2, 0), 2, 1, "g", 2_050)]
    story.delete(F, 1, 1)
    story.delete(F, 2, 1)
    assert story.found() == []


@pytest.mark.parametrize(
    ("hold_ups_ms", "found"),
    [
        ([(200, 1_700)], []),
        ([(200, 900), (1_000, 1_700)], []),
        ([(200, 900), (300, 1_000)], ["deduplication"]),
        ([(200, 2_450)], []),
        ([(200, 3_000)], ["deduplication"]),
        ([], ["deduplication"]),
    ],
)
def test_a_window_lasts_longer_only_by_the_time_that_messages_for_nodes_have_waited(
    hold_ups_ms: list[tuple[int, int]], found: list[str]
) -> None:
    story = Story(window_ms=1_000, hold_ups=[Delay(began * 1_000, ended * 1_000, F) for began, ended in hold_ups_ms])
    story.send(F, "a", 1, at=(0, 100), dedup="x")
    story.send(F, "a2", 1, at=(2_400, 2_500), dedup="x", message_id=(1, 1, 0))
    story.receive(F, ("a", 1, 1, 1))
    story.delete(F, 1, 1)
    assert story.found() == found


@pytest.mark.parametrize("kind", ["hold_ups", "clock_stops"])
@pytest.mark.parametrize(
    ("queue", "began_ms", "found"),
    [(F, 2_200, []), (S, 2_200, ["deduplication"]), (F, 0, ["deduplication"]), (F, 4_600, ["deduplication"])],
)
def test_a_window_lasts_longer_only_by_what_its_own_queue_has_lost_meanwhile(
    kind: str, queue: str, began_ms: int, found: list[str]
) -> None:
    story = Story(window_ms=1_000, **{kind: [Delay(began_ms * 1_000, (began_ms + 1_500) * 1_000, queue)]})
    story.send(F, "a", 1, at=(2_000, 2_100), dedup="x")
    story.send(F, "a2", 1, at=(4_400, 4_500), dedup="x", message_id=(1, 1, 0))
    story.receive(F, ("a", 1, 1, 1))
    story.delete(F, 1, 1)
    assert story.found() == found


def test_one_message_id_with_two_keys() -> None:
    story = Story()
    story.send(S, "a", 1)
    story.receive(S, ("a", 1, 1, 1), ("a", 1, 2, 1))
    story.delete(S, 1, 1)
    story.delete(S, 2, 1)
    assert story.found() == ["duplicates"]


def test_more_messages_than_sends() -> None:
    story = Story()
    story.send(S, "a", 1)
    story.receive(S, ("a", 1, 1, 1), ("a", 7, 2, 1))
    story.delete(S, 1, 1)
    story.delete(S, 2, 1)
    assert story.found() == ["duplicates"]


def test_a_send_repeated_by_its_client_may_be_two_messages() -> None:
    story = Story()
    story.send(S, "a", 1, status="unknown")
    story.send(S, "a", 2)
    story.receive(S, ("a", 1, 1, 1), ("a", 2, 2, 1))
    story.delete(S, 1, 1)
    story.delete(S, 2, 1)
    assert story.found() == []


def test_a_delivery_that_nobody_saw() -> None:
    story = Story()
    story.send(S, "a", 1)
    story.receive(S, ("a", 1, 1, 2))
    story.delete(S, 1, 2)
    assert story.found() == ["duplicates"]


def test_a_delivery_that_an_unanswered_receive_explains() -> None:
    story = Story()
    story.send(S, "a", 1)
    story.receive(S, status="unknown")
    story.receive(S, ("a", 1, 1, 2), at=(5_000, 5_100))
    story.delete(S, 1, 2)
    assert story.found() == []


def test_dead_lettered() -> None:
    story = Story(max_receives=1)
    story.send(S, "a", 1)
    story.receive(S, ("a", 1, 1, 1))
    story.receive(D, ("a", 1, 5, 1), at=(5_000, 5_100))
    story.delete(D, 5, 1)
    assert story.found() == []


def test_dead_lettered_twice() -> None:
    story = Story(max_receives=1)
    story.send(S, "a", 1)
    story.receive(S, ("a", 1, 1, 1))
    story.receive(D, ("a", 1, 5, 1), ("a", 1, 6, 1), at=(5_000, 5_100))
    story.delete(D, 5, 1)
    story.delete(D, 6, 1)
    assert story.found() == ["duplicates"]


def test_dead_lettered_too_late() -> None:
    story = Story(max_receives=1)
    story.send(S, "a", 1)
    story.receive(S, ("a", 1, 1, 1))
    story.receive(S, ("a", 1, 1, 2), at=(5_000, 5_100))
    story.delete(S, 1, 2)
    assert story.found() == ["dead letters"]


def test_dead_lettered_too_early() -> None:
    story = Story(max_receives=2)
    story.send(S, "a", 1)
    story.receive(S, ("a", 1, 1, 1))
    story.receive(D, ("a", 1, 5, 1), at=(5_000, 5_100))
    story.delete(D, 5, 1)
    assert story.found() == ["dead letters"]


def test_dead_lettered_and_still_there() -> None:
    story = Story(max_receives=2)
    story.send(S, "a", 1)
    story.receive(S, ("a", 1, 1, 1))
    story.receive(D, ("a", 1, 5, 1), at=(5_000, 5_100))
    story.receive(S, ("a", 1, 1, 2), at=(6_000, 6_100))
    story.delete(D, 5, 1)
    assert story.found() == ["dead letters"]


def test_empty_though_a_message_was_there() -> None:
    story = Story()
    story.send(S, "a", 1)
    story.receive(S)
    story.receive(S, ("a", 1, 1, 1))
    story.delete(S, 1, 1)
    assert story.found() == ["empty"]


def test_empty_while_the_send_is_under_way() -> None:
    story = Story()
    story.send(S, "a", 1, at=(0, 1_000))
    story.receive(S, at=(500, 600))
    story.receive(S, ("a", 1, 1, 1), at=(2_000, 2_100))
    story.delete(S, 1, 1)
    assert story.found() == []


def given_twice(story: Story) -> None:
    story.send(F, "a", 1)
    story.receive(F, ("a", 1, 1, 1), at=(1_000, 1_010))
    story.receive(F, ("a", 1, 1, 2), at=(3_000, 3_010))


def test_a_fifo_delete_with_an_old_handle() -> None:
    story = Story()
    given_twice(story)
    story.delete(F, 1, 1)
    assert story.found() == ["handles"]


def test_a_fifo_delete_with_an_old_handle_of_a_deleted_message() -> None:
    story = Story()
    given_twice(story)
    story.delete(F, 1, 2)
    story.delete(F, 1, 1)
    assert story.found() == []


def test_a_change_of_visibility_with_an_old_handle() -> None:
    story = Story()
    given_twice(story)
    story._add("change", F, None, handles=[(1, 1)], done=[True], visible_ms=9_000)
    story.delete(F, 1, 2)
    assert "handles" in story.found()


def test_an_expired_message_is_not_lost() -> None:
    story = Story(retention_ms=2_000)
    story.send(S, "a", 1)
    story.receive(S, at=(3_000, 3_100))
    assert story.found() == []


def test_a_message_that_comes_after_its_retention_period() -> None:
    story = Story(retention_ms=2_000)
    story.send(S, "a", 1)
    story.receive(S, ("a", 1, 1, 1), at=(3_000, 3_100))
    assert story.found() == ["expiry"]


def test_a_message_that_expires_too_early() -> None:
    story = Story(retention_ms=2_000)
    story.send(S, "a", 1)
    story.receive(S, at=(1_000, 1_100))
    assert story.found() == ["expiry"]


def test_an_unanswered_receive_explains_a_message_that_seems_to_expire_too_early() -> None:
    story = Story(retention_ms=2_000)
    story.send(S, "a", 1)
    story.receive(S, at=(200, 900), status="unknown")
    story.receive(S, at=(1_000, 1_100))
    assert story.found() == []
