"""A manager that has failed stays listed after etcd has forgotten it."""

import pytest

from distribution_manager.admin.monitoring.failure_log import MISSING_MS_MAX, FailureLog


def processes(text):
    """Such as "m1@a m2@b! n1@a". Names with m are managers, and ! marks what is unreachable."""
    found = {"managers": [], "nodes": []}
    for word in text.split():
        name, region = word.rstrip("!").split("@")
        row = {"name": name, "region": region, "state": "unreachable" if word.endswith("!") else "up"}
        found["managers" if name[0] == "m" else "nodes"].append(row | ({"endpoint": ""} if name[0] == "m" else {}))
    return found


FAILURE = ["m1@a m2@a", "m1@a m2@a!", "m1@a m2@a!", "m1@a"]
CASES = {
    "the second of its region": (FAILURE, ["m2"]),
    "the only process of its region": (["m1@a m2@b", "m1@a m2@b!", "m1@a m2@b!", "m1@a", "m1@a"], ["m2"]),
    "stopped in good order": (["m1@a m2@a", "m1@a m2@a!", "m1@a"], []),
    "returned": ([*FAILURE, "m1@a m2@a", "m1@a"], []),
    "replaced": ([*FAILURE, "m1@a m3@a"], []),
    "replaced while still registered": ([*FAILURE[:3], "m1@a m2@a! m3@a", "m1@a m2@a! m3@a", "m1@a m3@a"], []),
    "a new one in another region": ([*FAILURE, "m1@a m3@b"], ["m2"]),
    "region forgotten": (["m2@b n@b", "m2@b! n@b!", "m2@b! n@b!", "n@b!", ""], []),
    "region forgotten at once": (["m2@b n@b", "m2@b! n@b!", "m2@b!", "m2@b!", "m2@b!", ""], []),
}


def after(looks):
    log = FailureLog(0)
    for now_ms, text in enumerate(looks):
        log.look(processes(text), now_ms)
    return log


@pytest.mark.parametrize(("looks", "missing"), CASES.values(), ids=CASES)
def test_who_is_missing(looks, missing):
    managers = after(looks).with_missing(processes(looks[-1]))["managers"]
    assert [row["name"] for row in managers if row["state"] != "up"] == missing


def test_a_missing_manager_is_given_up_after_a_day():
    log = after(FAILURE)
    log.look(processes("m1@a"), MISSING_MS_MAX + 10)
    assert log.with_missing(processes("m1@a")) == processes("m1@a")


def test_each_failure_and_return_is_one_event():
    events = after(["n@a", "n@a!", "n@a", "n@a!", "n@a!", "n@a!", "n@a", "n@a"]).events
    assert [(one["at_ms"], one["state"]) for one in events] == [(6, "up"), (4, "unreachable")]
