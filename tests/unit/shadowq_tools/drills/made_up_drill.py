"""A drill that has passed, written by hand. Region a is away from second 10 to 30, and the load ends at 40."""

from __future__ import annotations

from collections.abc import Container
from datetime import UTC, datetime

from shadowq.drill_report import Canary, Comparison, Event, Facts, Fault, Process, Roles
from shadowq_tools.drills.history import DRAINED, FaultMark, History, ReceivedCopy, RecordedCall
from shadowq_tools.drills.journal import Journal, Setup
from shadowq_tools.drills.scenario import Scenario, Site, Step

STEP = Step("kill", "region", 20, "a")


def facts() -> Facts:
    return Facts(
        id="abc",
        began=datetime(2026, 1, 31, tzinfo=UTC),
        title="Test",
        purpose="",
        cluster="live",
        local=False,
        operator="ann",
        signer="",
        drill_version="1",
        cluster_version=2,
        processes=[Process("n", "node", "a", "1")],
        endpoints={"a": "http://a", "b": "http://b"},
        other_queues=0,
        canaries=[Canary("q", "a", "standard", ["a", "b"])],
        faults_planned=1,
        load_began_s=0,
        load_ended_s=40,
        events=[Event(0, "It begins.")],
        faults=[Fault("kill", "region", "a", ["n"], Roles("n", "m"), 10, 10, 30, 30, 33, True)],
        comparisons=[Comparison("q", True, [])],
    )


def journal(key: str = "", site: Site | None = None, folder: str = ".") -> Journal:
    setup = Setup(
        scenario=Scenario("Test", [STEP]),
        scenario_text="",
        site=site or Site(),
        site_folder=folder,
        cluster={},
        signing_key=key,
    )
    return Journal(setup, [STEP], {}, facts())


def history(silent: Container[int] = (10, 11)) -> History:
    """Each second, a message passes in each region. ``silent``: the seconds in which none does in b."""
    records: History = []
    for region, without in {"a": range(10, 32), "b": silent}.items():
        for second in (second for second in range(40) if second not in without):
            name, call = f"{region}{second}", (region, "q", second, second, "ok")
            records += [
                RecordedCall("send", "s", *call, message_id=name, body=name),
                RecordedCall("receive", "r", *call, deliveries=(ReceivedCopy(name, name),)),
                RecordedCall("delete", "r", *call, message_id=name, body=name),
            ]
    return [*records, FaultMark(DRAINED, 40, 50, "q")]
