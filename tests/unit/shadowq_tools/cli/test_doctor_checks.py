"""What ``shadowq doctor`` makes of the managers' reports. tests/drills plants troubles in real clusters."""

from __future__ import annotations

from concurrent.futures import Future
from copy import deepcopy
from typing import Any

import pytest

from shadowq.client.admin import AdminClient, ClusterError
from shadowq.protocol.commands import OUTSIDE
from shadowq.protocol.link_reports import SLOW_LINK
from shadowq.text.terminal import FAILED
from shadowq_tools import cli
from shadowq_tools.cli.monitoring import doctor
from shadowq_tools.cli.monitoring.doctor_checks import diagnose, diagnose_outage, limits
from shadowq_tools.cli.monitoring.findings import Look
from shadowq_tools.cli.monitoring.flow_diagnosis import own_limits
from tests.saturations import BURST, KEY, OVERLOAD, rows

REGIONS = ("a", "b", "c")
NOW_S = 1_800_000_000.0
VITALS: dict[str, Any] = {"certificates": {}, "files_refused": 0, "writes": 0, "fast_writes": 0}
SHARD = {"missing": 0, "learner": None, "without_vote": [], "verdict": {"state": "available"}}
QUEUE = {"name": "orders", "verdict": {"state": "available"}, "missing_subscribers": []}
QUEUE |= {"dead_letter_queue": None, "missing_dead_letter_queue": None, "forbidden_nodes": []}


def checkup(region: str) -> dict[str, Any]:
    others = [other for other in REGIONS if other != region]
    return {
        "manager": f"m-{region}",
        "region": region,
        "version": "1",
        "clock_off_ms": 0,
        "etcd": {"e1": True, "e2": True, "e3": True},
        "etcd_full": False,
        "refused": [],
        "ineffective_denies": {},
        "managers": [
            {"name": f"m-{other}", "address": f"{other}:9424", "linked": True, "breaks": 0} for other in others
        ],
        "nodes": [
            {"name": f"n-{other}", "region": other, "linked": True, "breaks": 0, "clock_off_ms": 0} | VITALS
            for other in REGIONS
        ],
        **VITALS,
    }


def healthy() -> Look:
    replicas = [{"node": f"n-{region}", "state": "up", "lag": 7, "applied_seq": 5} for region in REGIONS]
    status = {
        "managers": [{"name": f"m-{region}", "version": "1"} for region in REGIONS],
        "nodes": [{"name": f"n-{region}", "version": "1", "short_of": ""} for region in REGIONS],
        "unreadable": [],
        "set_back": [],
        "unlisted": 0,
        "verdicts": [],
        "saturations": [],
        "impairments": [],
        "queues_left_out": 0,
        "queues": [QUEUE | {"shards": [SHARD | {"replicas": replicas}]}],
    }
    return deepcopy(Look(NOW_S, {f"m-{region}": checkup(region) for region in REGIONS}, {}, status))


@pytest.fixture
def look() -> Look:
    return healthy()


def found(before: Look, now: Look | None = None) -> list[tuple[str, str]]:
    return [(finding.kind, finding.where) for finding in diagnose(before, now or before)]


def test_nothing_is_wrong(look: Look) -> None:
    assert found(look) == []


def test_data_outside_the_allowed_regions(look: Look) -> None:
    look.status["queues"][0]["forbidden_nodes"] = ["n-a"]
    assert found(look) == [("allowed-regions", "n-a")]


def test_a_replica_that_stays_behind(look: Look) -> None:
    look.status["queues"][0]["shards"][0]["replicas"][1]["behind"] = True
    assert found(look) == [("behind", "n-b")]
    assert found(look, healthy()) == found(healthy(), look) == [], "what passes by itself is no finding"


def test_one_look_names_the_replica_that_a_quorum_waits_for_but_not_a_late_one(look: Look) -> None:
    replicas = look.status["queues"][0]["shards"][0]["replicas"]
    look.status["nodes"][1]["state"] = "up"
    replicas[1] |= {"state": "unreachable", "lag": None, "applied_seq": None}
    replicas[2]["behind"] = True
    assert [(finding.kind, finding.where) for finding in diagnose_outage(look)] == [("behind", "n-c")]


def test_a_linked_node_that_reports_no_replica(look: Look) -> None:
    replicas = look.status["queues"][0]["shards"][0]["replicas"]
    look.status["nodes"][1]["state"] = "up"
    replicas[1] |= {"state": "unreachable", "lag": None, "applied_seq": None}
    assert found(look) == [("behind", "n-b")]
    replicas[0]["applied_seq"] = replicas[2]["applied_seq"] = 0
    assert found(look) == [], "a new queue has nothing that it could lack"


@pytest.mark.parametrize("kind", ["saturated", SLOW_LINK])
def test_a_node_is_not_blamed_for_a_report_that_waits_on_a_link(look: Look, kind: str) -> None:
    look.status["nodes"][1] |= {"state": "up", "region": "b"}
    look.status["queues"][0]["shards"][0]["replicas"][1] |= {"state": "unreachable", "lag": None, "applied_seq": None}
    if kind == SLOW_LINK:
        look.status["impairments"] = [{"cause": kind, "where": "a - b", "problem": "", "advice": ""}]
    else:
        look.status["saturations"] = rows(OVERLOAD)
    assert [one for one, _ in found(look)] == [kind]
    look.status["nodes"][2] |= {"state": "up", "region": "c"}
    look.status["queues"][0]["shards"][0]["replicas"][2]["applied_seq"] = None
    assert ("behind", "n-c") in found(look)


def test_a_node_that_etcd_does_not_list_is_named(look: Look) -> None:
    """After a restore of etcd, only its replicas tell of it."""
    shard = look.status["queues"][0]["shards"][0]
    shard["missing"] = 1
    shard["replicas"][1] |= {"state": "unreachable", "lag": None, "applied_seq": None}
    (lacking,) = diagnose(look, look)
    assert "unreachable nodes back (n-b)" in lacking.remedy


def test_a_store_that_stays_without_a_vote(look: Look) -> None:
    shard = look.status["queues"][0]["shards"][0]
    shard["without_vote"] = ["n-b"]
    assert found(look) == [("no-vote", "n-b")]
    assert found(healthy(), look) == []
    shard["replicas"][1]["behind"] = True
    assert found(look) == [("no-vote", "n-b")]


def test_nodes_that_a_recovery_has_given_up_are_not_asked_back(look: Look) -> None:
    shard = look.status["queues"][0]["shards"][0]
    shard |= {"missing": 2, "replicas": shard["replicas"][:1]}
    (lacking,) = diagnose(look, look)
    assert lacking.remedy == "Start a node with an empty store in a region where these queues have none."


def test_a_node_that_returns_after_a_recovery_is_to_be_exported(look: Look) -> None:
    for report in look.checkups.values():
        report["nodes"][1]["linked"] = False
    look.status["nodes"][1]["given_up"] = True
    (returned,) = diagnose(look, look)
    assert "shadowq recover --export n-b" in returned.remedy


def test_a_verdict_counts_at_once_and_rules_out_advice_that_cannot_work(look: Look) -> None:
    for report in look.checkups.values():
        report["nodes"][1]["linked"] = False
    assert "shadowq evacuate n-b" in diagnose(look, look)[0].remedy
    verdict = {"state": "unavailable", "cause": "no-votes", "reason": "no quorum", "advice": "Recover."}
    look.status["verdicts"] = [verdict | {"count": 7, "queues": ["orders"]}]
    stopped, node = diagnose(look, look)
    assert stopped == ("no-votes", "queues", "7 queues (orders and 6 more) cannot be used: no quorum", "Recover.")
    assert "evacuate" not in node.remedy
    assert diagnose(healthy(), look) == [stopped]


@pytest.mark.parametrize(("outages", "thorough", "compared"), [("nn", 0, 1), ("y", 0, 0), ("ny", 0, 0), ("yy", 1, 1)])
def test_an_outage_leaves_no_time_for_a_second_look(
    monkeypatch: pytest.MonkeyPatch, outages: str, thorough: bool, compared: bool
) -> None:
    looks = [healthy() for _ in outages]
    for one, outage in zip(looks, outages, strict=True):
        one.checkups["m-a"]["etcd"]["e2"] = outage == "n"
    monkeypatch.setattr(doctor, "look", lambda *_: looks.pop(0))
    monkeypatch.setattr(doctor, "BETWEEN_LOOKS_S", 0)
    before, _ = doctor.look_twice(AdminClient([]), thorough=thorough)
    assert (before is not None, looks) == (compared, [])


def test_a_replica_that_was_set_aside(look: Look) -> None:
    look.status["queues"][0]["shards"][0]["replicas"][2]["state"] = "quarantined"
    assert found(look) == [("quarantined", "n-c")]


def test_a_member_of_etcd_that_is_away(look: Look) -> None:
    for report in look.checkups.values():
        report["etcd"]["e2"] = False
    assert found(look) == [("etcd-member", "e2")]


def test_what_waits_for_a_decision(look: Look) -> None:
    look.status.update(unreadable=[{"key": "/shadowq/meta/1", "reason": "?"}], unlisted=2)
    assert found(look) == [("etcd-key", "/shadowq/meta/1"), ("unlisted", "queues")]


def test_a_disk_is_slow_only_if_it_was_written_to(look: Look) -> None:
    def later(writes: int, fast: int) -> Look:
        now = healthy()
        for report in now.checkups.values():
            report["nodes"][0].update(writes=writes, fast_writes=fast)
        return now

    assert found(look, later(1, 0)) == []
    assert found(look, later(10, 2)) == []
    assert found(look, later(10, 1)) == [("slow-disk", "n-a")]


def test_consumers_that_fail_or_are_missing(look: Look) -> None:
    """A single replica may be behind, or know the time wrongly."""
    replicas = look.status["queues"][0]["shards"][0]["replicas"]
    for replica in replicas[:2]:
        replica.update(deliveries=12, waited=0.8)
    assert found(look) == [("poison", "orders"), ("starving", "queues")]
    replicas[2].update(deliveries=0, waited=0.0)
    assert found(look) == []


def test_an_outbox_is_named_if_it_stands_still_or_piles_up() -> None:
    def outbox(first: int, messages: int = 5, target: str = "audit") -> Look:
        look = healthy()
        behind, newest, _ = look.status["queues"][0]["shards"][0]["replicas"]
        lane = {"first": first, "messages": messages}
        behind.update(outbox={"first": 1, "messages": 5, "targets": ["audit"], "lanes": {}})
        newest.update(outbox=lane | {"targets": [target], "lanes": {target: lane}}, applied_seq=9)
        return look

    assert found(outbox(7), outbox(8)) == found(healthy(), outbox(7)) == []
    assert found(outbox(7), outbox(7, 9)) == found(outbox(7, 59_000), outbox(8, 59_000)) == [("outbox", "orders")]
    assert found(outbox(7, target=OUTSIDE)) == [("bridge", "orders")]
    (finding,) = diagnose(outbox(7), outbox(7))
    assert "Create a missing dead-letter" in finding.remedy, "shadowq why only says that there is no such queue"


def test_one_look_shows_copies_that_wait_for_an_unavailable_queue(look: Look) -> None:
    topic, lanes = look.status["queues"][0], {"dark": {"first": 1, "messages": 9}, "well": {"first": 9, "messages": 1}}
    look.status["queues"].append(QUEUE | {"name": "dark", "shards": [], "verdict": {"state": "unavailable"}})
    topic["name"] = "topic:t"
    topic["shards"][0]["replicas"][0]["outbox"] = {"first": 1, "messages": 9, "targets": [*lanes], "lanes": lanes}
    (finding,) = diagnose_outage(look)
    assert (finding.where, finding.problem.split(". ")[0]) == ("topic:t", "9 copies are stuck on their way to dark (9)")


def test_a_manager_without_links_to_others(look: Look) -> None:
    """A link that is down in one direction counts, too. A node that nobody reaches is no matter of links."""
    look.checkups["m-a"]["managers"][0]["linked"] = False
    assert found(look) == [("link", "a - b")]
    for report in look.checkups.values():
        report["nodes"][2]["linked"] = False
    assert found(look) == [("node", "n-c"), ("link", "a - b")]


def test_managers_that_cannot_be_reached_are_asked_through_others(monkeypatch: pytest.MonkeyPatch) -> None:
    """m-b answers only m-a, m-c nobody. Nothing is known of x."""

    def get(client: AdminClient, path: str, query: dict[str, str] | None = None, **_: float) -> Any:
        name = (query or {}).get("manager", "m-a")
        if path == "/admin/status":
            return healthy().status
        if "http://a:9424" not in client._urls or name == "m-c":
            raise ClusterError("no answer")
        return checkup(name[-1])

    monkeypatch.setattr(AdminClient, "get", get)
    look = doctor.look(AdminClient([f"http://{host}:9424" for host in ("x", "a", "b", "c")]))
    assert (sorted(look.checkups), look.silent) == (["m-a", "m-b"], {"x:9424": "no answer", "m-c": "no answer"})


def test_without_any_manager_there_is_one_line(capsys: pytest.CaptureFixture[str]) -> None:
    assert cli.main(["doctor", "--manager", "127.0.0.1:1"]) == FAILED
    printed = capsys.readouterr()
    assert (printed.out, printed.err.count("\n")) == ("", 1)
    assert "no manager answers" in printed.err


def test_a_process_is_unsteady_only_if_most_managers_lose_it(look: Look) -> None:
    look.checkups["m-a"]["nodes"][2]["breaks"] = 9
    look.checkups["m-b"]["nodes"][2]["breaks"] = 2
    assert found(look) == []
    look.checkups["m-b"]["nodes"][2]["breaks"] = 9
    assert found(look) == [("unsteady", "n-c")]


def test_a_full_etcd_is_named_instead_of_its_effect(look: Look) -> None:
    look.checkups["m-a"].update(etcd_full=True, usage_problem="database space exceeded")
    assert found(look) == [("etcd-full", "etcd")]


def test_a_queue_that_refuses_sends_for_its_size(look: Look) -> None:
    look.checkups["m-a"]["full_queues"] = {"orders": 2, "other": 1}
    look.checkups["m-b"]["full_queues"] = {"orders": 3}
    assert found(look) == [("queue-full", "orders"), ("queue-full", "other")]
    (limit,) = limits(look)
    assert "5 sends were refused" in limit.problem


def test_a_queue_with_several_shards_counts_once(look: Look) -> None:
    shards = look.status["queues"][0]["shards"]
    shards[0]["missing"] = 1
    shards *= 3
    assert [finding.problem for finding in diagnose(look, look)] == ["queue orders lacks a replica"]


def test_refusals_of_all_managers_count_together(look: Look) -> None:
    counts = {"RequestThrottled": 4, "InvalidClientTokenId": 4, "AccessDenied": 1, "MissingAuthenticationToken": 99}
    for report in look.checkups.values():
        report["refused"] = [{"client": "10.0.0.1", "code": code, "requests": count} for code, count in counts.items()]
    assert found(look) == [("refused", "InvalidClientTokenId"), ("refused", "RequestThrottled")]
    assert [limit.where for limit in limits(look)] == ["RequestThrottled"]


def test_two_etcds_are_not_blamed_on_the_network(look: Look) -> None:
    look.checkups["m-a"] |= {"foreign_managers": ["m-c"], "foreign_etcd": ["e3"]}
    look.checkups["m-c"] |= {"foreign_managers": ["m-a", "m-b"], "not_serving": "fenced", "managers": []}
    for node in look.checkups["m-c"]["nodes"]:
        node["linked"] = False
    assert found(look) == [("etcd-split", "etcd"), ("etcd-endpoints", "m-a"), ("cut-off", "m-c")]


def test_a_split_that_no_manager_has_proven(look: Look) -> None:
    for name in "m-a", "m-b":
        del look.checkups[name]["managers"][-1]
    assert found(look) == [("unregistered", "m-c")]
    del look.checkups["m-c"]
    assert found(look) == []
    look.checkups["m-a"]["unregistered_managers"] = ["m-c"]
    assert found(look) == [("unregistered", "m-c")]


def test_an_overload_counts_at_once_and_names_its_source(look: Look) -> None:
    look.status["saturations"] = rows(OVERLOAD)
    (finding,) = diagnose(healthy(), look)
    assert finding.problem == (
        "the link from m-a to n-b has been saturated for 9 s; calls wait up to 2,500 ms at m-a, 1,200 refused; "
        rf"50% from key {KEY} on queue orders; 25% from queue orders; 12% from queue <img src=x>\n\x1b[2J"
    )
    assert "docs/overload.md" in finding.remedy
    assert limits(look) == [finding]
    assert doctor.finding_text(finding).count("m-a to n-b") == 1


def test_a_burst_is_shown_but_is_no_problem(
    look: Look, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    look.status["saturations"] = rows(BURST)
    monkeypatch.setattr(doctor, "admin_client", lambda *_, **__: None)
    monkeypatch.setattr(doctor, "look_twice", lambda *_, **__: (look, look))
    assert cli.main(["doctor"]) == 0
    assert "the disk of node n-a has been absorbing a burst for 3 s" in capsys.readouterr().out


def test_a_peak_that_has_passed_is_not_blamed_on_a_key(look: Look) -> None:
    look.checkups["m-a"]["refused"] = [{"client": "10.0.0.1", "code": "Overloaded", "requests": 500}]
    assert found(look) == [("refused", "Overloaded")]


def test_busy_managers_are_neither_down_nor_leaking(look: Look) -> None:
    look.status["saturations"] = rows(OVERLOAD)
    look.checkups["m-a"] |= {"connections": 99, "connections_max": 100}
    del look.checkups["m-b"]
    look.silent["m-b"], look.status["managers"][1]["state"] = "timed out", "up"
    remedies = {finding.kind: finding.remedy for finding in diagnose(look, look)}
    assert "may only be busy" in remedies["manager"]
    assert "relieve what is saturated" in remedies["connections"]


def test_a_gray_failure_is_named_once_and_only_if_it_lasts(look: Look) -> None:
    row = {"cause": "packet-size", "where": "a - b", "problem": "", "advice": ""}
    look.status["impairments"] = [row, row, row | {"cause": "silent"}]
    assert (found(look), found(healthy(), look)) == ([("packet-size", "a - b")], [])


def test_a_paused_queue_is_a_finding_that_blames_neither_limits_nor_consumers(look: Look) -> None:
    queue: Any = look.status["queues"][0]
    queue |= {"pause": {"by": "ada"}, "limits": {"MaxRate": "1"}}
    for replica in queue["shards"][0]["replicas"]:
        replica |= {"deliveries": 1_000, "waited": 0.99, "late_deletes": True, "limited": 7, "outbox": None}
    look.checkups["m-a"]["full_queues"] = {"orders": 3}
    flow = {"name": "orders", "trouble": {"state": "paused", "problem": "paused by ada", "remedy": "unpause"}}
    paused = Look(NOW_S, look.checkups, {}, look.status, {"queues": [flow]})
    findings = diagnose(paused, paused)
    assert [finding.kind for finding in findings] == ["queue-full", "starving", "paused"]
    assert all("unpause" in finding.remedy and "consumers" not in finding.remedy for finding in findings)
    assert not list(own_limits(queue))


def test_a_link_that_leaves_the_regions_is_named_once(look: Look) -> None:
    for manager in ("m-a", "m-b"):
        look.checkups[manager]["region_leaks"] = {"orders to failed": "Queue failed could store messages of orders"}
    assert found(look) == [("region-leak", "orders to failed")]


def test_a_stored_deny_without_effect_is_named_once(look: Look) -> None:
    for manager in ("m-a", "m-b"):
        look.checkups[manager]["ineffective_denies"] = {"orders": "A Deny for sqs:ListQueues has no effect"}
    assert found(look) == [("ineffective-deny", "orders")]


def test_a_manager_whose_report_lacks_a_part_counts_as_silent():
    answers = {"m-a": Future(), "m-b": Future()}
    answers["m-a"].set_result(checkup("a"))
    answers["m-b"].set_result({"manager": "m-b", "version": "0.5.0"})
    reports, failures = doctor._reports(answers)
    assert (list(reports), failures) == (["m-a"], {"m-b": "its release, 0.5.0, is too old for this command"})
