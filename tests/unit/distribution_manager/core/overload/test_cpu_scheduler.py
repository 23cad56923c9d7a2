"""How much a round begins while clients connect, or wait in great numbers."""

from unittest.mock import MagicMock

import pytest

from distribution_manager.core.limits import ADMISSION_WAIT_MS
from distribution_manager.core.overload.cpu_scheduler import (
    CALL_COST,
    CONNECTION_COST,
    DEEP_BACKLOG_CALLS,
    ROUND_COST,
    SHARE_MIN,
    SLOW_REMEMBERED_MS,
    CpuScheduler,
    Ticket,
)
from distribution_manager.core.overload.fair_queue import SENDS
from distribution_manager.core.overload.load_shedding import LoadShedding
from distribution_manager.frontends.http.listener import ACCEPTS_PER_ROUND_MAX


class Manager:
    def __init__(self):
        self.env, self.turns = MagicMock(), []
        self.scheduler = CpuScheduler(LoadShedding(self.env))

    def round(self, now_ms, calls, connections=0, cost=CALL_COST, iterations=1):
        self.env.now.monotonic_ms = now_ms
        self.scheduler.count_connections(connections, connections >= iterations * ACCEPTS_PER_ROUND_MAX)
        for _ in range(calls):
            self.scheduler.enqueue(Ticket(self.turns.append, 0), ("", "q", SENDS), cost, now_ms, lambda: True)
        return self.scheduler.next_round(now_ms)


@pytest.mark.parametrize(
    ("connections", "now_ms", "yields"),
    [(3, 10, False), (ACCEPTS_PER_ROUND_MAX, 10, True), (ACCEPTS_PER_ROUND_MAX, ADMISSION_WAIT_MS, False)],
)
def test_calls_yield_only_to_connections_that_wait_and_only_during_a_burst(connections, now_ms, yields):
    manager = Manager()
    manager.round(0, 2 * DEEP_BACKLOG_CALLS)
    manager.turns.clear()
    manager.round(now_ms, 0, connections)
    assert manager.turns == [None] * (1 if yields else int(SHARE_MIN * ROUND_COST / CALL_COST))


@pytest.mark.parametrize(("cost", "is_paced"), [(CALL_COST, False), (ROUND_COST // 2, True)])
def test_a_turn_that_calls_have_made_slow_paces_the_next_rounds(cost, is_paced):
    manager = Manager()
    assert manager.scheduler.begins_now(cost)
    manager.scheduler.count_slow_turn(0)
    manager.round(0, 200)
    assert manager.scheduler.enqueue(Ticket(MagicMock(), 0), ("", "quiet", SENDS), CALL_COST, 0, bool) == is_paced
    manager.round(SLOW_REMEMBERED_MS, 0)
    assert not manager.scheduler.is_paced


@pytest.mark.parametrize(("calls", "is_paced"), [(DEEP_BACKLOG_CALLS - 1, False), (DEEP_BACKLOG_CALLS, True)])
def test_a_deep_backlog_is_paced_without_a_quiet_call(calls, is_paced):
    assert (Manager().round(0, calls) > 0) == is_paced


@pytest.mark.parametrize(("drains_s", "is_refused"), [(3, False), (6, True)])
def test_the_time_for_a_bursts_connections_counts_as_capacity(drains_s, is_refused):
    """A call takes 2 ms, and its connection 1 ms."""
    manager, now_ms = Manager(), 0
    for _ in range(drains_s * 500 // 20):
        served = manager.turns.count(None)
        manager.round(now_ms, 20, 20, 2 * CONNECTION_COST)
        now_ms += 20 + 2 * (manager.turns.count(None) - served)
    assert any(manager.turns) == is_refused


def test_a_burst_drains_while_each_call_has_a_new_connection():
    manager = Manager()
    now_ms, due_ms = 0, manager.round(0, 1_000)
    while manager.scheduler.queue.flows and now_ms < 1_000:
        iterations = max(1, due_ms - now_ms)
        now_ms = max(now_ms + 1, due_ms)
        due_ms = manager.round(now_ms, 6 * iterations, 6 * iterations, iterations=iterations)
    assert not manager.scheduler.queue.flows
