"""The life of a cluster that release 0.4 has made: three upgrades, growth, a new Debian, and a restore.

Until the loss, clients use it through proxies: no call may fail, and every message is accounted for. The tests share
the cluster, in order. From the first test until the loss, its certificates are five years old.
"""

from __future__ import annotations

import json
import platform
import re
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack

import pytest

from shadowq.version import VERSION
from tests.deployment.desk import Desk, five_years_ago, new_desk
from tests.drills.disasters.site import blocks_of
from tests.waiting import wait_for

pytestmark = [pytest.mark.long, pytest.mark.timeout(2400)]

PAGE = blocks_of("init.md")
SHOP = """
import boto3, botocore.config, json, sys, threading
from concurrent.futures import ThreadPoolExecutor
key, (action, host) = json.load(open("shop.json")), sys.argv[1:]
sqs = boto3.client(
    "sqs", "us-east-1", endpoint_url=f"https://{host}.example.org:9324", verify="ca.crt",
    aws_access_key_id=key["AccessKeyId"], aws_secret_access_key=key["SecretAccessKey"],
    config=botocore.config.Config(retries={"total_max_attempts": 1}),
)
ended = threading.Event()

def send(queue):
    url, sent = sqs.create_queue(QueueName=queue)["QueueUrl"], {}
    while not ended.wait(0.1):
        body = f"{queue} {len(sent)}"
        sent[sqs.send_message(QueueUrl=url, MessageBody=body)["MessageId"]] = body
    return list(sent.items())

def take(queue):
    url, found = sqs.get_queue_url(QueueName=queue)["QueueUrl"], []
    options = {"MaxNumberOfMessages": 10, "VisibilityTimeout": 3600, "WaitTimeSeconds": 2}
    while messages := sqs.receive_message(QueueUrl=url, **options).get("Messages"):
        found += [(message["MessageId"], message["Body"]) for message in messages]
    return found

with ThreadPoolExecutor(8) as pool:
    results = pool.map(globals()[action], [f"orders-{number}" for number in range(8)])
    sys.stdin.read()
    ended.set()
    json.dump(sorted(message for result in results for message in result), sys.stdout)
"""
"""``send`` goes on until its input ends. It uses one host, and repeats no call."""


@pytest.fixture(scope="module")
def load() -> Iterator[ExitStack]:
    with ExitStack() as stack:
        yield stack


@pytest.fixture(scope="module")
def desk(pytestconfig: pytest.Config, tmp_path_factory: pytest.TempPathFactory, load: ExitStack) -> Iterator[Desk]:
    folder = tmp_path_factory.mktemp("machines")
    with new_desk(pytestconfig, folder, ["bookworm"] * 3 + ["trixie"] * 3, root_login=True) as desk, load:
        install, token, *_ = desk.old_guide("0.4.0")
        desk.follow(re.sub(r"--alerts \S+", "", install) + token, "old")
        desk.machine.path("/root/shadowq-live/shop.py").write_text(SHOP)
        desk.start_proxies()
        load.enter_context(desk.load(folder / "history.jsonl"))
        yield desk


def _open_ports(desk: Desk) -> set[str]:
    return set(re.findall(r"(?:0\.0\.0\.0|\*|\[::\]):(\d+)", desk.hosts[0].run("ss -Hltn").stdout))


def _backups(desk: Desk) -> int:
    return len(list(desk.shared.glob("live/backups/*")))


def test_a_newer_init_takes_the_cluster_through_the_last_release(desk: Desk) -> None:
    """The init of 0.6.0 brings it to 0.5.0 first."""
    install = PAGE["Upgrade"][0].splitlines()[0]
    desk.machine.run("rm -r ~/old")
    desk.old_guide("0.6.0")
    desk.machine.run("mv ~/old ~/last")
    desk.old_guide("0.5.0")
    ports = _open_ports(desk)
    first = five_years_ago(f"{install.replace('~/clone', '~/last')}\nshadowq init .; ./deploy.sh")
    assert "a --package of 0.5.0 or newer" in desk.run(first, status=1).stderr
    desk.run("shadowq init . --package ~/old --no-backups; ./deploy.sh; shadowq upgrade --finish")
    assert "a --package of 0.6.0 or newer" in desk.run(f"{install}\nshadowq init .; ./deploy.sh", status=1).stderr
    desk.run("shadowq init . --package ~/last; ./deploy.sh; shadowq upgrade --finish")
    assert {release[:5] for release in desk.releases()} == {"0.6.0"}
    assert _open_ports(desk) == ports


def test_the_upgrade_opens_no_port_and_can_be_undone_until_it_is_finished(desk: Desk) -> None:
    upgrade, finish = PAGE["Upgrade"]
    ports = _open_ports(desk)
    desk.run(f"{upgrade}shadowq init . --package shadowq-0.6*.whl; ./deploy.sh")
    assert {release[:5] for release in desk.releases()} == {"0.6.0"}
    desk.run(upgrade + finish)
    assert desk.releases() == [VERSION] * 6
    assert _open_ports(desk) == ports
    said = desk.run("shadowq init . --package shadowq-0.6*.whl; ./deploy.sh", status=1).stderr
    assert "q1.example.org: the check failed: the cluster is at version 7" in said
    desk.run("shadowq init . --package ~/clone")
    assert any("knows of no good backup" in warning for warning in desk.json("doctor")["warnings"])


def test_backups_the_console_and_grpc_are_turned_on(desk: Desk) -> None:
    desk.run("mkdir ~/older; cp -r hosts *.sh cluster.env ~/older")
    said = desk.run("shadowq init . --backups /srv/backups; ./deploy.sh", status=1).stderr
    assert "q1.example.org: the check failed: /srv/backups is on this host's own disk" in said
    ports = _open_ports(desk)
    printed = desk.run("shadowq init . --backups /mnt/backups/live --console --grpc; ./deploy.sh").stdout
    assert re.search(r"gRPC: +https://q1.example.org:9724.*\n +console: +https://q1.example.org:9924", printed)
    assert _open_ports(desk) - ports == {"9724", "9924"}
    assert _backups(desk) >= 3
    assert desk.json("doctor")["findings"] == []
    assert "deploy from a newer copy" in desk.run("~/older/deploy.sh", status=1).stderr


def test_more_processes_share_the_queues_and_fail_no_direct_call(desk: Desk) -> None:
    def is_spread() -> bool:
        queues = [queue for queue in desk.json("status")["queues"] if queue["name"].startswith("orders-")]
        nodes = Counter(one["node"] for queue in queues for shard in queue["shards"] for one in shard["replicas"])
        return len(nodes) == 6 and {"manager-paris", "manager-paris.2"} <= {queue["owner"] for queue in queues}

    desk.run("echo 'balance-after-s = 10' > manager.toml; shadowq init .; ./deploy.sh")
    desk.run(
        "systemd-run --unit shop --same-dir --remain-after-exit bash -c "
        "'until [ -e stop ]; do sleep 1; done | venv/bin/python shop.py send q2 > sent.json'"
    )
    running = desk.processes()
    desk.run(PAGE["Use more cores"][0])
    wait_for(is_spread, 600, "owners and replicas on the new processes")
    assert desk.processes() == running
    assert desk.hosts[1].run("ss -Hltn | grep -cE ':9[37]24 '").stdout == "4\n"
    desk.run("touch stop; while systemctl show -P SubState shop | grep -q running; do sleep 1; done")
    assert desk.run("systemctl show -P Result shop").stdout == "success\n", desk.run("journalctl -u shop").stdout


def test_a_manager_that_hangs_behind_the_shared_port_is_restarted(desk: Desk) -> None:
    main_pid = "systemctl show -P MainPID shadowq-manager@2"
    hung = desk.hosts[1].run(main_pid).stdout
    desk.hosts[1].run(f"kill -STOP {hung}")
    wait_for(lambda: desk.hosts[1].run(main_pid).stdout not in {hung, "0\n"}, 120, "a new manager")
    desk.run("./deploy.sh")


def test_a_host_survives_the_next_debian_without_a_deployment(desk: Desk) -> None:
    host, running = desk.hosts[0], desk.processes()
    host.run("""echo '$nrconf{restart} = "a";' > /etc/needrestart/conf.d/as-on-ubuntu.conf""")
    host.upgrade_debian()
    host.run("needrestart")
    assert desk.processes() == running
    host.reboot()
    ready = "curl -fs --retry 300 --retry-delay 1 --retry-all-errors --cacert ca.crt --cert me.crt --key me.key"
    desk.run(f"for port in 9424 9432 9524 9532; do {ready} https://q1.example.org:$port/healthz; done")
    assert desk.releases() == [VERSION] * 12
    assert host.run("/opt/shadowq/bin/python --version").stdout.split()[1] == platform.python_version()
    desk.run(*PAGE["Upgrade the operating system"])


def test_backups_go_on_without_the_host_that_made_them(desk: Desk) -> None:
    """The timers and the sandbox are real. Only the period is shorter."""
    sooner = "[Service]\nExecStart=\nExecStart=/usr/local/sbin/shadowq-backups run --every-s 1"
    desk.hosts[0].power_off()
    before = _backups(desk)
    for host in desk.hosts[1:3]:
        folder = "/run/systemd/system/shadowq-autobackup.service.d"
        host.run(f"mkdir {folder}; echo '{sooner}' > {folder}/sooner.conf; systemctl daemon-reload")
    wait_for(lambda: _backups(desk) > before, 400, "a scheduled backup")
    desk.hosts[0].reboot()
    desk.run("./deploy.sh; shadowq status --wait-s 600")
    for host in desk.hosts[1:3]:
        host.run("rm -r /run/systemd/system/shadowq-autobackup.service.d; systemctl daemon-reload")


def test_all_three_machines_are_lost(desk: Desk, load: ExitStack) -> None:
    (restore,) = blocks_of("disasters.md")["Everything is lost"]
    load.close()
    desk.run(PAGE["Backups"][1])
    for host in desk.hosts[:3]:
        host.power_off()
    for host in desk.hosts[3:]:
        host.run("rm /root/.ssh/authorized_keys")
    assert "restore first" in desk.run(restore.replace("=q", "=admin@q")).stderr
    sent = json.loads(desk.run("cat sent.json").stdout)
    assert len(sent) > 100
    assert json.loads(desk.run("python shop.py take q5").stdout) == sent
    assert desk.releases() == [VERSION] * 12
    desk.hosts[3].run("systemctl start shadowq-autobackup")
    doctor = desk.json("doctor")
    assert doctor["findings"] == doctor["warnings"] == []


def test_the_number_of_processes_is_lowered(desk: Desk) -> None:
    said = desk.run("shadowq init . --processes 1; ./deploy.sh", status=1).stderr
    assert "node@2 has the data of a node that --processes leaves out" in said
    for region, host in (("frankfurt", "q4"), ("paris", "q5"), ("london", "q6")):
        desk.run(PAGE["Use more cores"][1].replace("paris", region).replace("q2", host))
    desk.run("./deploy.sh")
    assert desk.releases() == [VERSION] * 6
