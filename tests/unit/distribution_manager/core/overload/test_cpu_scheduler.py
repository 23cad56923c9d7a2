"""How much a round begins while clients connect, or wait in great numbers."""

from unittest.mock import MagicMock

import pytest

from distribution_manager.core.overload.cpu_scheduler import (
    ACCEPT_COST,
    CALL_COST,
    DEEP_BACKLOG_CALLS,
    HEAVY_BACKLOG_BYTES,
    SLOW_REMEMBERED_MS,
    CpuScheduler,
    Ticket,
)
from distribution_manager.core.overload.fair_queue import SENDS
from distribution_manager.core.overload.load_shedding import LoadShedding


class Manager:
    def __init__(self):
        self.env, self.turns = MagicMock(), []
        self.shedding = LoadShedding(self.env)
        self.scheduler = CpuScheduler(self.shedding)

    def round(self, now_ms, calls, connections=0, cost=CALL_COST):
        self.env.now.monotonic_ms = now_ms
        if connections:
            self.scheduler.count_connections(connections, now_ms)
        for _ in range(calls):
            self.scheduler.enqueue(Ticket(self.turns.append, 0), ("", "q", SENDS), cost, now_ms, lambda: True)
        return self.scheduler.next_round(now_ms)


@pytest.mark.parametrize(("connections", "is_paced"), [(0, False), (1, True)])
def test_a_slow_turn_paces_the_next_rounds_if_clients_open_more_connections(connections, is_paced):
    manager = Manager()
    manager.round(0, 0, connections)
    manager.scheduler.count_slow_turn(0)
    manager.round(0, 200)
    assert manager.scheduler.enqueue(Ticket(MagicMock(), 0), ("", "quiet", SENDS), CALL_COST, 0, bool) == is_paced
    manager.round(SLOW_REMEMBERED_MS, 0)
    assert not manager.scheduler.hurries


@pytest.mark.parametrize(("calls", "is_paced"), [(DEEP_BACKLOG_CALLS - 1, False), (DEEP_BACKLOG_CALLS, True)])
def test_a_deep_backlog_is_paced_without_a_quiet_call(calls, is_paced):
    assert (Manager().round(0, calls) > 0) == is_paced


@pytest.mark.parametrize(("drains_s", "is_refused"), [(3, False), (6, True)])
def test_the_time_for_a_bursts_connections_counts_as_capacity(drains_s, is_refused):
    """A call takes 2 ms, and accepting its connection 0.5 ms."""
    manager, now_ms = Manager(), 0
    manager.shedding.quiet_clients.exist = True
    for _ in range(drains_s * 500 // 300):
        served = manager.turns.count(None)
        manager.round(now_ms, 300, 300, 4 * ACCEPT_COST)
        now_ms += 150 + 2 * (manager.turns.count(None) - served)
    assert any(manager.turns) == is_refused


def test_small_calls_hurry_while_large_ones_wait_for_their_path():
    manager = Manager()
    manager.shedding.waiting_bytes.admit("loud", HEAVY_BACKLOG_BYTES)
    manager.round(0, 0)
    assert not manager.scheduler.begins_now(CALL_COST)
    assert manager.scheduler.enqueue(Ticket(MagicMock(), 0), ("", "quiet", SENDS), CALL_COST, 0, bool)
    manager.shedding.waiting_bytes.release("loud", HEAVY_BACKLOG_BYTES)
    manager.round(1, 0)
    assert manager.scheduler.begins_now(CALL_COST)


def test_a_burst_drains_while_each_call_has_a_new_connection():
    manager = Manager()
    now_ms, due_ms = 0, manager.round(0, 1_000)
    while manager.scheduler.queue.flows and now_ms < 1_000:
        iterations = max(1, due_ms - now_ms)
        now_ms = max(now_ms + 1, due_ms)
        due_ms = manager.round(now_ms, 6 * iterations, 6 * iterations)
    assert not manager.scheduler.queue.flows


def test_the_cpu_is_not_blamed_for_connections_that_wait_for_a_path():
    manager = Manager()
    manager.shedding.waiting_calls.connections_max, manager.shedding.waiting_calls.count = 100, 72
    manager.round(0, 25)
    assert manager.turns == 25 * [None]


@pytest.mark.parametrize("at_path", [0, DEEP_BACKLOG_CALLS])
def test_rounds_stay_paced_while_their_backlog_waits_for_its_path(at_path):
    manager = Manager()
    manager.round(0, DEEP_BACKLOG_CALLS)
    manager.shedding.waiting_calls.count += at_path
    for now_ms in range(4, 100, 4):
        manager.round(now_ms, 0)
    assert (manager.scheduler.queue.calls, manager.scheduler.hurries) == (0, bool(at_path))
