"""The reports of relays become metrics, and findings of ``shadowq doctor``."""

from __future__ import annotations

import json
from types import SimpleNamespace

import pytest

from distribution_manager.access.principals import Principal
from distribution_manager.admin.monitoring import relay_metrics
from distribution_manager.service import relay_reports
from shadowq.admin.checkup import relay_checkup
from shadowq.contrib.relay_sender import sender
from shadowq.contrib.sqs_client import Address, SqsClient
from shadowq.outbox.relay import relay_now
from shadowq.protocol.relaying import Report
from shadowq.text.terminal import FAILED
from shadowq_tools import cli
from shadowq_tools.cli.arguments import ATTENTION
from tests.deployment.conftest import make_certificate
from tests.integration.outbox.conftest import Db
from tests.integration.outbox.test_commands import running_bridge
from tests.integration.workers.guarded import ADMIN, guarded_cluster
from tests.proxies import running_proxy
from tests.unit.shadowq_tools.cli.test_doctor_checks import found, healthy
from tests.waiting import wait_for

WELL, ILL = Report("shop", 1, 0, {}), Report("shop", 100, 2, {"a": 3, "b": 4})
HOLDING = Report("shop", 100, 0, {}, held=18)


def test_only_the_time_of_an_old_report_is_a_metric(monkeypatch):
    def scrape(after_s):
        clock.time = lambda: 1e9 + after_s
        samples = [one for family in relay_metrics.RelayMetrics(reports).collect() for one in family.samples]
        assert all(one.labels == {"database": "shop"} for one in samples)
        return {one.name.removeprefix("shadowq_relay_"): one.value for one in samples}

    clock, reports = SimpleNamespace(time=lambda: 1e9), relay_reports.RelayReports()
    for module in (relay_metrics, relay_reports):
        monkeypatch.setattr(module, "time", clock)
    reports.add(ILL, Principal("0" * 12))
    heard = {"report_timestamp_seconds": 1e9}
    assert scrape(5) == heard | {"oldest_row_age_seconds": 100, "refused_rows": 2, "held_rows": 0, "gap_rows": 7}
    assert scrape(relay_metrics.FRESH_S) == heard
    reports.forget("shop")
    assert scrape(60) == {"forgotten_timestamp_seconds": 1e9 + relay_metrics.FRESH_S}
    reports.add(HOLDING, Principal("0" * 12))
    assert scrape(61)["held_rows"] == 18
    assert scrape(60 + relay_reports.KEPT_S) == {}


@pytest.mark.parametrize(
    ("reports", "kinds"),
    [
        ([], []),
        ([(ILL, 3)], ["relay-refused", "relay-late", "relay-gap"]),
        ([(HOLDING, 3)], ["relay-held"]),
        ([(ILL, 500), (WELL, 3)], []),
        ([(WELL, 3), (ILL, 8)], []),
        ([(WELL, 500), (ILL, 100)], ["relay-silent"]),
    ],
)
def test_doctor_judges_the_newest_report(reports, kinds):
    look = healthy()
    for checkup, report in zip(look.checkups.values(), reports, strict=False):
        checkup["relays"] = [relay_checkup(*report)]
    assert found(look) == [(kind, "outbox shop") for kind in kinds]


@pytest.mark.parametrize(("forgotten_s", "kinds"), [(10, []), (200, ["relay-silent"])])
def test_one_manager_can_forget_the_reports_of_all(forgotten_s, kinds):
    look = healthy()
    first, second, *_ = look.checkups.values()
    first["relays"], second["forgotten_relays"] = [relay_checkup(WELL, 100)], {"shop": forgotten_s}
    assert found(look) == [(kind, "outbox shop") for kind in kinds]


@pytest.mark.slow
def test_a_relay_passes_the_proxy(server, tmp_path):
    db = Db(f"sqlite:///{tmp_path}/shop.db")
    server.create("q")
    db.send("q", "a")
    with running_proxy(tmp_path, "--endpoints", server.url) as proxy:
        relay_now(db.database, sender(SqsClient(Address.parse(proxy.url.replace("http://", "shadowq://dev:dev@")))))
    assert (server.bodies("q"), db.waiting()) == (["a"], [])


@pytest.mark.slow
def test_a_bridge_with_tls_and_a_key_reports_to_metrics_and_doctor(tmp_path, capsys):
    def refused():
        lines = cluster.client("manager-one").get_bytes("/metrics").decode().splitlines()
        return [line for line in lines if line.startswith('shadowq_relay_refused_rows{database="shop.db-')]

    db = Db(f"sqlite:///{tmp_path}/shop.db")
    db.send("missing", "x")
    db.sql("""INSERT INTO shadowq_outbox (destination, body, create_with) VALUES ('new', 'y', '[["new", {}]]')""")
    make_certificate(tmp_path, "IP:127.0.0.1")
    key = {"SHADOWQ_ACCESS_KEY_ID": ADMIN[0], "SHADOWQ_SECRET_ACCESS_KEY": ADMIN[1]}
    with guarded_cluster(tmp_path, f"--tls-cert={tmp_path}/tls.crt", f"--tls-key={tmp_path}/tls.key") as cluster:
        place = "--grpc", cluster.addresses("grpc")["one"], "--ca-file", tmp_path / "ca.crt"
        with running_bridge("--outbox", db.url, *place, **key):
            wait_for(lambda: [body for body, _ in db.waiting()] == ["x"], 60)
            wait_for(lambda: any(line.endswith(" 1.0") for line in refused()), 60)
            capsys.readouterr()
            assert cli.main(["doctor", "--json", "--data", str(cluster.data_dir)]) == ATTENTION
        findings = json.loads(capsys.readouterr().out)["findings"]
        (name,) = [one["where"].split()[1] for one in findings if one["kind"] == "relay-refused"]
        assert cli.main(["outbox", "forget", "shop", "--data", str(cluster.data_dir)]) == FAILED
        assert name in capsys.readouterr().err
        assert cli.main(["outbox", "forget", name, "--data", str(cluster.data_dir)]) == 0
        cli.main(["doctor", "--json", "--data", str(cluster.data_dir)])
    assert "relay-" not in capsys.readouterr().out
