"""Whose plan ``shadowq recover`` takes."""

from shadowq_tools.recovery import Plan, _rank


def test_a_manager_that_knows_nothing_yet_hides_no_plan_and_a_recovered_one_is_never_passed_over():
    started = Plan(manager="started", etcd_serves=True)
    outdated = Plan(manager="outdated", etcd_serves=True, outdated_etcd="it lacks the last recovery")
    recovered = Plan(manager="recovered, without nodes", etcd_serves=True, last_ms=5, last_since=5)
    assert _rank(started) < _rank(outdated) < _rank(recovered)
