"""Who counts as quiet, and what their absence allows."""

import pytest

from distribution_manager.core.overload.cpu_scheduler import BACKLOG_AFTER_MS, CALL_COST, LONG_ROUND_COST, ROUND_COST
from distribution_manager.core.overload.quiet_clients import CLIENTS_MAX, REMEMBERED_MS, QuietClients
from tests.unit.distribution_manager.core.overload.test_cpu_scheduler import Manager


@pytest.mark.parametrize("other", [("a", "other/0"), ("b", "q/0")], ids=["another queue", "another key"])
@pytest.mark.parametrize(("cost", "is_quiet"), [(10, True), (900, False)])
def test_a_newcomer_is_quiet_until_it_has_sent_about_as_much_as_the_others(other, cost, is_quiet):
    clients = QuietClients()
    clients.count("a", "q/0", 1_000)
    assert not clients.exist
    clients.count(*other, cost)
    assert clients.exist
    clients.review(0)
    assert clients.exist == is_quiet


def test_a_client_that_pauses_is_quiet_until_it_is_forgotten():
    clients, seen = QuietClients(), []
    clients.count("", "pauses/0", 1)
    for now_ms in (0, 1, REMEMBERED_MS - 1, REMEMBERED_MS):
        clients.count("", "q/0", 1)
        clients.review(now_ms)
        seen.append(clients.exist)
    assert seen == [False, True, True, False]


def test_among_too_many_clients_to_count_one_may_be_quiet():
    clients = QuietClients()
    for number in range(2 * CLIENTS_MAX):
        clients.count(str(number), "q/0", 1)
    clients.review(0)
    assert clients.exist
    assert len(clients._costs) == CLIENTS_MAX


@pytest.mark.parametrize(("exist", "cost"), [(False, LONG_ROUND_COST), (True, ROUND_COST)])
def test_rounds_are_long_only_without_quiet_clients_and_without_a_backlog(exist, cost):
    manager = Manager()
    manager.shedding.quiet_clients.exist = exist
    manager.scheduler.end_turn(0)
    assert manager.scheduler.left == cost
    manager.round(0, 200, cost=8 * CALL_COST)
    assert len(manager.turns) * 8 * CALL_COST == cost
    manager.round(BACKLOG_AFTER_MS, 0)
    assert len(manager.turns) * 8 * CALL_COST == cost + ROUND_COST
