"""How much a round begins while clients connect, or wait in great numbers."""

from unittest.mock import MagicMock

import pytest

from distribution_manager.core.overload.cpu_scheduler import (
    CALL_COST,
    CONNECTION_COST,
    DEEP_BACKLOG_CALLS,
    ROUND_COST,
    CpuScheduler,
    Ticket,
)
from distribution_manager.core.overload.fair_queue import SENDS
from distribution_manager.core.overload.load_shedding import LoadShedding


class Manager:
    def __init__(self):
        self.env, self.turns = MagicMock(), []
        self.scheduler = CpuScheduler(LoadShedding(self.env))

    def round(self, now_ms, calls, connections=0, cost=CALL_COST):
        self.env.now.monotonic_ms = now_ms
        for _ in range(connections):
            self.scheduler.count_connection()
        for _ in range(calls):
            self.scheduler.enqueue(Ticket(self.turns.append, 0), ("", "q", SENDS), cost, now_ms, lambda: True)
        return self.scheduler.next_round(now_ms)


@pytest.mark.parametrize(("connections", "begun"), [(0, 128), (1, 64), (31, 4), (256, 64), (1024, 128)])
def test_new_connections_go_first_but_a_storm_of_them_stops_no_calls(connections, begun):
    manager = Manager()
    manager.round(0, 300, connections)
    assert manager.turns == [None] * begun
    manager.round(1, 0)
    assert len(manager.turns) == begun + ROUND_COST // CALL_COST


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
        arrived = 6 * max(1, due_ms - now_ms)
        now_ms = max(now_ms + 1, due_ms)
        due_ms = manager.round(now_ms, arrived, arrived)
    assert not manager.scheduler.queue.flows
