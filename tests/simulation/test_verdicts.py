"""What managers say of a queue during long outages. Each run also holds that against what clients get (verdicts.py)."""

from __future__ import annotations

import pytest

from tests.simulation.cluster.loop import SECOND
from tests.simulation.outages.script import Script, fault

LASTS_S = 14
NO_ETCD = fault("etcd_away", LASTS_S)
CASES = {
    "one region is dark": ([fault("region_dark", LASTS_S)], "no-quorum available available"),
    "two are dark": ([fault("region_dark", LASTS_S, one) for one in "ab"], "no-quorum no-quorum no-quorum"),
    "a link is cut": ([fault("link_cut", LASTS_S, "ac")], "available available available"),
    "and then a region": ([NO_ETCD, fault("region_dark", LASTS_S - 2, after_s=2)], "no-quorum available available"),
    "two managers lack etcd": ([fault("heirs_cut", LASTS_S)], "available stale-view stale-view"),
    "two disks hang": ([fault("disks_hang", LASTS_S, "bc")], "no-quorum no-quorum no-quorum"),
    "one disk hangs": ([fault("disks_hang", LASTS_S, "b")], "available available available"),
    "a region is dark, and a store is new": (
        [fault("region_dark", LASTS_S, "c"), fault("store_wiped", 0, "b", after_s=2)],
        "no-votes no-votes no-quorum",
    ),
}
"""The faults, and the cause or state that the managers of a, b and c give."""


def said(run: Script) -> str:
    """In the last third of the first fault."""
    end_us = run.history.faults[0].began_us + LASTS_S * SECOND
    late = [(name, one) for at_us, name, one in run.verdicts.log if 0 < end_us - at_us < LASTS_S * SECOND / 3]
    return " ".join(text for _, text in sorted({(name, one.cause or one.state) for name, one in late}))


@pytest.mark.parametrize("case", CASES)
@pytest.mark.slow
def test_verdicts_during_an_outage(case: str) -> None:
    faults, expected = CASES[case]
    assert said(Script(*faults, think_us=SECOND // 2)) == expected


def test_a_takeover_that_waits_for_etcd(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("distribution_manager.core.failover.succession.CLAIM_REPLICAS_MIN", 4)  # takeovers need etcd
    run = Script(NO_ETCD, fault("region_dark", LASTS_S - 2, after_s=2), think_us=SECOND // 2)
    assert said(run) == "no-quorum stalled stalled"


@pytest.mark.slow
@pytest.mark.parametrize("attributes", [{}, {"Acknowledge": "first"}])
def test_a_manager_without_etcd_hands_its_queues_to_one_that_has_it(attributes: dict[str, str]) -> None:
    run = Script(fault("heirs_cut", LASTS_S, "c"), queues=3, attributes=attributes, think_us=SECOND // 2)
    assert [(one.former, one.manager, one.offered) for one in run.history.takeovers] == [("ma", "mc", True)] * 3
    assert run.longest_call_s() < 1


@pytest.mark.slow
def test_an_outage_of_etcd_moves_no_queue() -> None:
    run = Script(NO_ETCD, think_us=SECOND // 2)
    assert (said(run), run.history.takeovers) == ("available available available", [])
