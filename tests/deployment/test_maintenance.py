"""docs/init.md is true: a cluster of release 0.4 is upgraded with a stop, and then maintained without a failed call.

The clients use a proxy for each region, and every message is accounted for. The tests share the cluster, in order.
From the upgrade until the renewal, its certificates are five years old.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import ExitStack

import pytest

from shadowq.protocol.versions import OLDEST_PEER
from shadowq.version import VERSION
from tests.deployment.desk import Desk, five_years_ago, new_desk
from tests.drills.disasters.site import blocks_of
from tests.waiting import wait_for

pytestmark = [pytest.mark.long, pytest.mark.timeout(2400)]

PAGE = blocks_of("init.md")


@pytest.fixture(scope="module")
def load() -> Iterator[ExitStack]:
    with ExitStack() as stack:
        yield stack


@pytest.fixture(scope="module")
def desk(pytestconfig: pytest.Config, tmp_path_factory: pytest.TempPathFactory, load: ExitStack) -> Iterator[Desk]:
    """With one load for all tests but the last, which begins after the upgrade."""
    folder = tmp_path_factory.mktemp("machines")
    with new_desk(pytestconfig, folder, ["bookworm"] * 4, root_login=True) as desk, load:
        install, token, *_ = desk.old_guide("0.4.0")
        desk.follow(install + token, "old")
        desk.start_proxies()
        _upgrade_from_0_4(desk)
        load.enter_context(desk.load(folder / "history.jsonl"))
        yield desk


def _upgrade_from_0_4(desk: Desk) -> None:
    upgrade, finish = PAGE["Upgrade"]
    running = desk.processes()
    assert "decline them with --no-backups" in desk.run(upgrade, status=1).stderr
    said = desk.run(five_years_ago(upgrade.replace("--package", "--no-backups --package")), status=1).stderr
    assert "q1.example.org: the check failed: the cluster runs at version 4" in said
    assert desk.processes() == running
    desk.run(*blocks_of("upgrading.md")["Upgrade from an older release"])
    assert desk.releases() == [VERSION] * 6
    assert desk.json("upgrade")["version"] == OLDEST_PEER
    desk.run(finish)


def test_the_upgrade_has_opened_no_port(desk: Desk) -> None:
    desk.hosts[0].run("ss -Hltn | grep -E ':9[79]24 '", status=1)


def test_renewal_changes_every_certificate_and_restarts_nothing(desk: Desk) -> None:
    def certificates() -> set[str]:
        served = """for place in q{1,2,3}.example.org:{9324,9424,9524,2379,2380}; do
            (openssl s_client -connect $place || :) | openssl x509 -noout -serial; done"""
        stored = "sha256sum me.crt; ssh q1.example.org sha256sum /etc/prometheus/prometheus.crt"
        return set(desk.run(f"{served}; {stored}").stdout.splitlines())

    old, running = certificates(), desk.processes()
    desk.run(*PAGE["Renew certificates"])
    wait_for(lambda: not certificates() & old, 120, "new certificates on every port")
    assert desk.processes() == running


def test_a_lost_machine_is_replaced(desk: Desk) -> None:
    (replace,) = PAGE["Replace or add a host"]
    desk.run(replace.splitlines()[0] + "; scp -r hosts/q4.example.org q4.example.org:early")
    refusal = desk.hosts[3].run("WAIT_S=1 bash ~/early/install.sh apply", status=1).stderr
    assert "q1.example.org is being replaced, but runs" in refusal

    desk.hosts[0].power_off()
    desk.run(replace)
    etcdctl = "etcdctl --endpoints https://q4.example.org:2379 --cacert etcd-ca.crt --cert etcd.crt --key etcd.key"
    members = desk.hosts[3].run(f"cd /etc/shadowq; {etcdctl} member list").stdout
    assert sorted(re.findall(r"started, (q\d)", members)) == ["q2", "q3", "q4"]
    desk.hosts[3].run("systemctl is-active prometheus")

    # the new machine is now part of every quorum
    desk.hosts[1].run("systemctl stop shadowq-{manager,node,etcd}")
    desk.run("shadowq keys create later --full-access; ./deploy.sh")
    assert desk.releases() == [VERSION] * 6


def test_the_old_machines_keys_are_cut_off(desk: Desk) -> None:
    def statuses() -> list[str]:
        curl = "curl -sk --http1.1 -o /dev/null -w '%{http_code} '"
        link = f'{curl} --cert host.crt --key host.key -H "Authorization: Bearer $(cat secret)"'
        return desk.run(f"""cd ~/old-disk
            for at in 9424/admin/status 9524/identity; do {link} https://q2.example.org:$at; done
            for at in 2379 2380; do {curl} --cert etcd.crt --key etcd.key https://q2.example.org:$at/version || :; done
        """).stdout.split()

    desk.run("cp -r hosts/q1.example.org/etc ~/old-disk")
    assert statuses() == ["200"] * 4
    desk.run("".join(PAGE["Cut off an old host"]))
    assert statuses() == ["401", "401", "000", "000"]
    assert desk.releases() == [VERSION] * 6


def test_a_setting_that_stops_a_manager_reaches_one_host_and_is_undone(desk: Desk) -> None:
    desk.run("""echo 'keys-file = "/missing"' > manager.toml; shadowq init .""")
    for host in ("q4.example.org", "q2.example.org"):
        install = f"scp -r hosts/{host} {host}:bad; ssh {host} WAIT_S=1 bash bad/install.sh apply"
        assert "the manager on q4.example.org is not ready" in desk.run(install, status=1).stderr
    desk.hosts[1].run("grep keys-file /etc/shadowq/manager.toml", status=1)
    desk.run("curl -fs --cacert ca.crt https://q2.example.org:9324/readyz; rm manager.toml")
    desk.run(*PAGE["Change settings"])
    desk.run("for host in q{2,3,4}.example.org; do : < /dev/tcp/$host/9824; done")


def test_doctor_names_the_remedy_for_expired_certificates_and_it_works_with_a_restart_due(desk: Desk, load) -> None:
    load.close()
    desk.run(five_years_ago("shadowq init . --renew --days 365"))
    desk.run("""for host in q{2,3,4}.example.org; do
        tar -cC hosts/$host/etc host.crt etcd.crt | ssh $host 'cd /etc/shadowq; tar -x; chown shadowq *.crt'; done""")
    for host in desk.hosts[1:]:
        host.run("systemctl kill --signal KILL shadowq-{etcd,manager,node}")
    desk.run("for host in q{2,3,4}.example.org; do until (: < /dev/tcp/$host/9424); do sleep 1; done; done")
    assert "shadowq init DIR --renew" in desk.run("shadowq doctor", status=1).stderr
    desk.run("echo 'balance-after-s = 100' >> manager.toml")
    desk.run(*PAGE["Renew certificates"])
    assert desk.releases() == [VERSION] * 6
