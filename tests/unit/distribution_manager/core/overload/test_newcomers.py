"""How many calls of new and refused connections a full flow takes."""

import pytest

from distribution_manager.core.overload.fair_queue import CONNECTIONS, SENDS, FairQueue, Waiter
from distribution_manager.core.overload.newcomers import REMEMBERED_MS, TURNS_SAVED_MAX, Newcomers, unverified, user_of
from distribution_manager.core.overload.waiting_limits import WaitingCalls

FLOW = "key", "q", SENDS


def after_100_calls_filled_it(served=0):
    queue = FairQueue(WaitingCalls())
    for flow in 100 * [FLOW]:
        queue.push(Waiter(None, flow, 1, 0))
    newcomers = Newcomers(queue)
    newcomers.note_full(FLOW, 0)
    for _ in range(served):
        queue.pop(0)
    return newcomers


@pytest.mark.parametrize(("served", "taken"), [(0, 0), (74, 0), (84, 10), (100, 1_000)])
def test_they_only_refill_a_low_backlog(served, taken):
    assert after_100_calls_filled_it(served).take([FLOW], 1_000, 0) == taken


def test_a_few_get_turns_all_the_same():
    newcomers = after_100_calls_filled_it()
    newcomers.turns = 1_000
    assert [newcomers.take([FLOW], 10, 0) for _ in range(3)] == [10, TURNS_SAVED_MAX - 10, 0]


def test_other_flows_and_later_bursts_are_not_limited():
    newcomers = after_100_calls_filled_it()
    assert newcomers.take([("other key", "q", SENDS)], 10, 0) == 10
    assert [newcomers.take([FLOW], 10, REMEMBERED_MS * share) for share in (0.75, 1.5, 2.5)] == [0, 0, 10]


def test_reports_name_who_opens_connections():
    users = [user_of(flow) for flow in (FLOW, unverified(FLOW), ("", "::1", CONNECTIONS))]
    assert users == [("key", "q"), ("key (unverified)", "q"), ("unknown (new connections from ::1)", "")]
