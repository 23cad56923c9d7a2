"""docs/production.md is true, and every command works on the cluster that it makes.

The page's commands run unchanged, in one shell, on a fourth machine that stands for the reader's computer. systemd,
ssh, sudo, apt, pip, etcd and Prometheus are those of Debian 12 on the first host, and of Debian 13 on the others. None
lets root in. The bucket is moto's. The tests share the cluster; the last one takes a region away.
The directory is written five years ago, and only the console's certificates are renewed.
"""

from __future__ import annotations

import argparse
import json
import re
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import pytest
from cryptography import x509

from shadowq.admin.storage import PLAIN
from shadowq_tools.cli.program import build_parser
from tests.deployment.desk import Desk, five_years_ago, new_desk
from tests.deployment.empty_machines import ROOT
from tests.drills.disasters.site import blocks_of
from tests.waiting import wait_for

pytestmark = pytest.mark.timeout(2400)

BLOCKS: list[str] = re.findall(r"^```\w*\n(.*?)^```", (ROOT / "docs/production.md").read_text(), re.S | re.M)
WAIT_FOR_ALERTS = """
timeout 400 python - <<END
import http.server
senders = set()
class Pager(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        alert = self.rfile.read(int(self.headers["Content-Length"]))
        if b"ShadowQProcessDown" in alert and b"q1.example.org:9" in alert and b"q3.example.org:9" not in alert:
            senders.add(self.client_address[0])
        self.send_response(200)
        self.end_headers()
server = http.server.HTTPServer(("", 8080), Pager)
while len(senders) < 2:
    server.handle_request()
print("paged by both")
END
"""
"""What the reader does while a machine is away."""

RENEW_THE_CONSOLE = """
cd ~/shadowq-live
venv/bin/shadowq doctor || :
./on.sh q1.example.org 'until curl -s 127.0.0.1:9090/api/v1/alerts | grep -o "host-console.crt expires"; do
  ((SECONDS < 300)) || exit 1; sleep 5; done'
rm hosts/*/etc/host-console.crt
venv/bin/shadowq init .
./deploy.sh
cd -
"""

HOLD_APT = """
import fcntl, os, time
fcntl.lockf(lock := open("/var/lib/apt/lists/lock", "w"), fcntl.LOCK_EX)
while not os.path.lexists("/etc/systemd/system/etcd.service"):
    time.sleep(1)
time.sleep(5)
"""
"""Until some time after install.sh has masked etcd, which is its last step before it calls apt-get."""
S3 = "http://10.0.0.1:5000"
CREDENTIALS = blocks_of("init.md")["Backups"][0].replace("https://s3.example.org", S3).replace("...", "test")
WORKER = """
import json, os, shadowq
key = json.load(open("shop.json"))
os.environ |= {"AWS_ACCESS_KEY_ID": key["AccessKeyId"], "AWS_SECRET_ACCESS_KEY": key["SecretAccessKey"]}
print(shadowq.BlockingClient("https://q2.example.org:9724", ca_file="ca.crt").attributes("orders"))
"""

NOT_FOR_DEPLOYMENTS = {"up", "add", "remove", "down", "restart", "kill", "freeze", "resume"}
OF_DATABASES = {f"outbox {action}" for action in ("sql", "status", "list", "held", "retry", "delete", "forget")}
"""These call no cluster."""
ELSEWHERE = {"manager", "node", "completion", "dev", "bridge", "migrate", "worker", "proxy", "backup etcd-snapshot"}
"""systemd runs the first two, the third has a test below, dev is no part of any cluster, and only
tests/integration/kafka/ has the brokers that a bridge needs. Migrations, workers and proxies run beside applications.
Snapshots have a test below."""
MANAGERS = "--manager q1.example.org:9424"
TLS = "--tls-ca ca.crt --tls-cert me.crt --tls-key me.key"
AUDIT_KEYS = "$(shadowq keys list | grep audit | grep -o 'SQKA[A-Z0-9]*' | sort -u)"
SHOP = "python -c 'from shop import *; {}'"
SHOP_PROGRAM = """
import os, runpy, sys
sys.argv[1:] = ["."]
example = runpy.run_path(os.path.join("../clone", "docs/examples/first_message.py"))
here, queue = example["sqs"], example["queue"]
while messages := here.receive_message(QueueUrl=queue, WaitTimeSeconds=1).get("Messages"):
    here.delete_message(QueueUrl=queue, ReceiptHandle=messages[0]["ReceiptHandle"])
"""
SITE: str = re.findall(r"^```toml\n(name = .*?)^```", (ROOT / "docs/drills.md").read_text(), re.S | re.M)[0]

TOUR: list[str | tuple[str, Callable[[Any], object]]] = [
    ("init .", lambda out: out["context"] == "live"),
    ("status", lambda out: [node["state"] for node in out["nodes"]] == ["up"] * 3),
    ("doctor", lambda out: len(out["managers"]) == 3 and out["findings"] == [] and _only_old_etcd(out)),
    (
        "usage --queue orders",
        lambda out: [(row["user"], row["sent"], row["deleted"]) for row in out] == [("shop", 2, 2)],
    ),
    ("top", lambda out: [row["state"] for row in out["managers"]] == ["up"] * 3 and out["queues"][0]["depth"] == 0),
    ("why orders", lambda out: "node-paris" in str(out)),
    ("latency", lambda out: sorted(out["regions"]) == ["frankfurt", "london", "paris"]),
    ("explain orders", lambda out: any(row["current"] for row in out["candidates"])),
    ("log orders --bodies", lambda out: "it works" in str(out)),
    ("history orders", lambda out: out["horizon_ms"] == 0),
    ("trace works --limit 1", lambda out: "deleted by" in str(out)),
    ("undo orders --since 1h --dry-run", lambda out: out["messages"] >= 2),
    SHOP.format('here.create_queue(QueueName="orders-again")'),
    ("replay orders --into orders-again", lambda out: out["messages"] == 3),
    ("shards orders-again --set 1", lambda out: [row["messages"] for row in out["shards"]] == [3]),
    ("messages send orders-again hello", lambda out: out["id"]),
    ("messages list orders-again --body hello", lambda out: len(out["messages"]) == 1),
    ("messages export orders-again --body hello", lambda out: "hello" in str(out)),
    (
        "messages show orders-again $(shadowq messages list orders-again --body hello | cut -c1-36)",
        lambda out: out["history"],
    ),
    ("messages copy orders-again --to orders --body hello", lambda out: out["done"] == 1),
    ("messages move orders --to orders-again --body hello", lambda out: out["done"] == 1),
    ("messages redrive orders-again --all", lambda out: out["without_source"]),
    ("messages causes orders-again", lambda out: sum(group["count"] for group in out["groups"]) == 5),
    ("pause orders-again --for 1h", lambda out: out["pause"]["until_ms"]),
    ("consumers orders-again", lambda out: out["trouble"]["state"] == "paused"),
    ("unpause orders-again", lambda out: out["pause"] is None),
    ("messages release orders-again --all", lambda out: out["done"] == 0),
    ("messages delete orders-again --body hello", lambda out: out["done"] == 2),
    ("queues create notes VisibilityTimeout=7", lambda out: out["name"] == "notes"),
    ("queues change notes MaxRate=20/minute", lambda out: out["changed"] == "notes"),
    ("queues show notes", lambda out: out["attributes"]["MaxRate"] == "20/minute"),
    ("queues list --search notes", lambda out: len(out["queues"]) == 1),
    ("topics create news", lambda out: out["name"] == "topic:news"),
    ("topics change news DisplayName=News", lambda out: out["changed"] == "topic:news"),
    ("topics subscribe news notes", lambda out: out["id"]),
    ("topics show news", lambda out: [one["queue"] for one in out["subscriptions"]] == ["notes"]),
    ("topics list", lambda out: len(out["topics"]) == 1),
    ("topics test news hello", lambda out: [one["matches"] for one in out["subscriptions"]] == [True]),
    ("topics unsubscribe news notes --yes", lambda out: out["deleted"]),
    ("topics delete news --yes", lambda out: out["deleted"] == "topic:news"),
    "shadowq messages send notes hello",
    ("queues purge notes --yes", lambda out: out["done"] == 1),
    ("queues delete notes --yes", lambda out: out["deleted"] == "notes"),
    ("promote orders --to paris", lambda out: out["primary"] == "node-paris"),
    ("drain paris", lambda out: out["safe"] and not out["primaries"]),
    ("drain paris --undo", lambda out: out["name"] == "paris"),
    ("rebalance", lambda out: "steps" in out),
    ("scrub", lambda out: [node["damaged"] for node in out["nodes"]] == [0] * 3),
    ("encryption", lambda out: out["done"] and PLAIN not in [node["key"] for node in out["nodes"]]),
    ("upgrade", lambda out: out["version"] == out["newest"]),
    ("upgrade --finish", lambda out: out["shards_behind"] == 0),
    ("restored", lambda out: not (out["waiting"] or out["unlisted"]) and out["verdicts"][0]["state"] == "available"),
    ("recover", lambda out: not out["plan"]["queues"]),
    ("backup create backups --key-file backup.key", lambda out: out["queues"]["orders-again"] == 3),
    ("backup list backups --key-file backup.key", lambda out: [row["access_keys"] for row in out] == [1]),
    ("backup prune backups --key-file backup.key --keep-last 1", lambda out: out["kept"] == [1]),
    ("backup check backups --key-file backup.key", lambda out: out["intact"] == [1]),
    ("backup run backups --key-file backup.key", lambda out: out["errors"] == out["warnings"] == []),
    (
        "restore backups --key-file backup.key --queue orders-again --as orders-old",
        lambda out: out["queues"] == {"orders-old": 3},
    ),
    SHOP.format('here.delete_queue(QueueUrl=queue + "-old")'),
    ("keys create audit --allow 'Get*:*'", lambda out: out["SecretAccessKey"]),
    (f"keys change {AUDIT_KEYS} --expires 1d", lambda out: out["expires"]),
    (f"keys rotate {AUDIT_KEYS} --overlap 1h", lambda out: out["SecretAccessKey"]),
    (f"keys revoke {AUDIT_KEYS}", lambda out: len(out["revoked"]) == 2),
    ("policy orders --remove", lambda out: out["policy"] is None),
    ("keys list", lambda out: [key["user"] for key in out] == ["shop"]),
    "pip install --quiet 'shadowq[drill]'",
    ("drill scenarios", lambda out: "region-loss" in out),
    "shadowq keys create drill --allow '*:shadowq-drill-*' --json > drill.json",
    f"cat > site.toml <<'END'\n{SITE}END",
    ("drill run --site site.toml --region london --yes", lambda out: out["report"]["verdict"] == "passed"),
    ("drill verify drill-reports/*", lambda out: out["trusted"]),
    ("drill repair drill-reports/*", lambda out: out["left"] == []),
    ("operators add bob", lambda out: out["role"] == "look"),
    ("operators list", lambda out: {"bob", "root"} <= {row["name"] for row in out}),
    ("operators remove bob", lambda out: out["removed"] == ["bob"]),
    (f"context add one {MANAGERS} {TLS} --secret-file me.token", lambda out: out["added"] == "one"),
    ("context use one", lambda out: out["current"] == "one"),
    ("context remove live", lambda out: out["removed"] == "live"),
    ("context list", lambda out: set(out["contexts"]) == {"local", "one"}),
    SHOP.format('here.delete_queue(QueueUrl=queue + "-again")'),
    SHOP.format('here.set_queue_attributes(QueueUrl=queue, Attributes={"ShadowFactor": "1"})'),
    ("evacuate london", lambda out: out["evacuated"]),
    "./on.sh q3.example.org systemctl stop shadowq-{manager,node}",
    ("forget node-london", lambda out: out["forgotten"] == "node-london"),
    ("status --wait-s 60", lambda out: len(out["nodes"]) == 2),
]
"""Commands of ``shadowq`` with what must hold for their JSON, and between them lines for the shell."""


def _only_old_etcd(doctor: Any) -> bool:
    return [warning.split()[:3] for warning in doctor["warnings"]] == [["warning:", "etcd", "3.4.23"]]


@contextmanager
def _bucket(desk: Desk) -> Iterator[None]:
    server = [*desk.network, sys.executable, "-m", "moto.server", "--host", "10.0.0.1", "--port", "5000"]
    with subprocess.Popen(server, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as moto:
        try:
            desk.machine.run(f"curl -fs --retry 60 --retry-delay 1 --retry-all-errors -X PUT {S3}/example-backups")
            desk.machine.path("/root/s3-credentials").write_text(CREDENTIALS, encoding="utf-8-sig")
            yield
        finally:
            moto.kill()


@pytest.fixture(scope="module")
def desk(pytestconfig: pytest.Config, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Desk]:
    """As on rented machines, the second host's apt is busy at first, and the third calls from another address."""
    releases = ("bookworm", "trixie", "trixie")
    with new_desk(pytestconfig, tmp_path_factory.mktemp("machines"), releases) as desk, _bucket(desk):
        desk.hosts[1].run(f"systemd-run python3 -c '{HOLD_APT}'")
        desk.hosts[2].run("ip addr add 10.0.9.9/8 dev eth0; ip route add 10.0.0.0/29 dev eth0 src 10.0.9.9")
        *first, send = BLOCKS[0].splitlines(keepends=True)
        later = "".join(block + (WAIT_FOR_ALERTS if "systemctl stop" in block else "") for block in BLOCKS[1:])
        desk.follow(five_years_ago("".join(first)) + RENEW_THE_CONSOLE + send + later)
        desk.machine.path("/root/shadowq-live/shop.py").write_text(SHOP_PROGRAM)
        desk.run("python shop.py")
        yield desk


def _commands(parser: argparse.ArgumentParser, path: str = "") -> Iterator[str]:
    groups = [action for action in parser._actions if isinstance(action, argparse._SubParsersAction)]
    if not groups:
        yield path.strip()
    for group in groups:
        for name, command in group.choices.items():
            yield from _commands(command, f"{path} {name}")


def test_the_tour_has_every_command() -> None:
    """This one needs no machines, so ``make test`` fails as soon as a command is added without a line in TOUR."""
    lines = [f"{step[0]} " for step in TOUR if not isinstance(step, str)]
    left_out = {name for name in _commands(build_parser()) if not any(line.startswith(f"{name} ") for line in lines)}
    assert left_out == NOT_FOR_DEPLOYMENTS | ELSEWHERE | OF_DATABASES


@pytest.mark.long
def test_the_page_leads_to_a_watched_cluster_that_survives_a_machine(desk: Desk) -> None:
    seen = [
        "console: +https://q1.example.org:9924",
        "host-console.crt ended at [^\n]*\n[^\n]*shadowq init DIR --renew",
        "host-console.crt expires",
        "sent ",
        "nothing is wrong with 3 managers, 3 nodes",
        "it works",
        "exit status 3",
        "paged by both",
    ]
    assert re.search(".*".join(seen), desk.printed, re.S), desk.printed[-5000:]
    for name in ("ca", "host", "etcd-ca", "etcd"):
        certificate = x509.load_pem_x509_certificate(desk.hosts[0].path(f"/etc/shadowq/{name}.crt").read_bytes())
        assert time.time() - certificate.not_valid_before_utc.timestamp() > 5 * 365 * 86_400
    desk.hosts[1].run("grep -r 'it works' /var/lib/shadowq/node", status=1)
    desk.hosts[0].run("journalctl -u shadowq-etcd | grep -c 'became pre-candidate'")
    disasters = blocks_of("disasters.md")
    desk.run("".join([*disasters["Before you start"], *disasters["etcd is lost"], "grep -q queues/orders etcd.backup"]))


def test_the_page_needs_five_commands() -> None:
    assert len(re.split(r"[\n;|&]+", BLOCKS[0].replace("\\\n", "").strip())) == 5
    assert len((ROOT / "docs/production.md").read_text().splitlines()) < 80


@pytest.mark.long
def test_the_bucket_has_backups_and_a_snapshot_that_no_service_can_read(desk: Desk) -> None:
    desk.hosts[1].run("systemctl start shadowq-autobackup")
    desk.run("./backups.sh check; ./backups.sh etcd-snapshot > snapshot; grep -qa managers/manager-paris snapshot")
    assert desk.run(f"curl -fs {S3}/example-backups").stdout.count("<Key>live/") > 3
    desk.hosts[1].run("runuser -u shadowq -- cat /etc/shadowq-backups/s3-credentials", status=1)


@pytest.mark.long
def test_a_bucket_that_does_not_work_is_named(desk: Desk) -> None:
    said = desk.run("shadowq init . --backups s3://misspelt; ./deploy.sh", status=1).stderr
    desk.run("shadowq init . --backups s3://example-backups/live; ./deploy.sh; shadowq doctor")
    assert re.search("q1.example.org: the backup failed: .*NoSuchBucket.*correct --backups", said), said


@pytest.mark.long
def test_the_console_and_grpc_need_tls_and_credentials(desk: Desk) -> None:
    session = "curl -s --cacert ca.crt -o /dev/null -w '%{http_code} ' -X POST https://q2.example.org:9924/session"
    assert desk.run(f"""{session}; {session} -H "Authorization: Bearer $(cat me.token)" """).stdout == "401 200 "
    desk.machine.path("/root/shadowq-live/program").write_text(WORKER)
    assert desk.run("python program").stdout == "{}\n"
    assert "UNAUTHENTICATED" in desk.run("sed /^os.environ/d program | python", status=1).stderr


@pytest.mark.long
def test_logins_follow_the_ssh_configuration_and_failures_say_what_to_do(desk: Desk) -> None:
    try:
        said = desk.run("shadowq init . frankfurt=root@q1.example.org {paris=q2,london=q3}.example.org; ./deploy.sh", 1)
        assert re.match('q1.example.org: logging in failed: .*as the user "admin".*REGION=USER@q1', said.stderr)
        desk.run(r"printf 'Host q1.*\nUser admin\nRequestTTY force\nRemoteCommand top\n' >> ~/.ssh/config")
        desk.run("""sed -i 's/"root"/""/' cluster.json; shadowq init .; ./deploy.sh""")
        desk.hosts[0].run("sed -i s/NOPASSWD/PASSWD/ /etc/sudoers.d/admin; echo 'admin:open sesame' | chpasswd")
        said = desk.run("setsid --wait ./deploy.sh", status=1)
        assert re.match("q1.example.org: becoming root failed: .*password is required.*terminal", said.stderr)
        assert "deployed: " in desk.run("echo 'open sesame' | script --quiet --return -c ./deploy.sh /dev/null").stdout
    finally:
        desk.hosts[0].run("sed -i 's/ PASSWD/ NOPASSWD/' /etc/sudoers.d/admin")
        desk.run("shadowq init . frankfurt=admin@q1.example.org {paris=q2,london=q3}.example.org")


@pytest.mark.long
@pytest.mark.parametrize(
    ("mistake", "repair", "message"),
    [
        ("sed -i s/q2.ex/q9.ex/ /etc/hosts", "sed -i s/q9.ex/q2.ex/ /etc/hosts", "q2.example.org does not resolve"),
        (
            "touch /var/lib/shadowq/creating; ip rule add to 10.0.0.3 dport 2380 prohibit",
            "rm /var/lib/shadowq/creating; ip rule del to 10.0.0.3 dport 2380 prohibit",
            "port 2380 (etcd-peers) of q2.example.org is closed",
        ),
        (
            "echo '/bin/date -d 1min $1' > /usr/local/bin/date; chmod +x /usr/local/bin/date",
            "rm /usr/local/bin/date",
            "its clock differs",
        ),
        ("mv secret kept", "mv kept secret", "/var/lib/shadowq has data of an unknown cluster"),
        (
            "sed -i 1i$(openssl rand -hex 32) encryption",
            "sed -i 1d encryption",
            "belongs with another /etc/shadowq/encryption",
        ),
        ("sed -i s/london/rome/ node.toml", "sed -i s/rome/london/ node.toml", "has data of the region rome"),
        ("sed -i '1ilease-ttl-s = 9' manager.toml", "sed -i 1d manager.toml", "would lose: lease-ttl-s"),
    ],
    ids=["name", "port", "clock", "data", "secret", "region", "edit"],
)
def test_deploy_names_a_mistake(desk: Desk, mistake: str, repair: str, message: str) -> None:
    desk.hosts[2].run(f"cd /etc/shadowq; {mistake}")
    try:
        (line,) = desk.run("./deploy.sh", status=1).stderr.splitlines()
    finally:
        desk.hosts[2].run(f"cd /etc/shadowq; {repair}")
    assert line.startswith("q3.example.org: the check failed: ")
    assert message in line


@pytest.mark.long
def test_a_second_run_restarts_nothing_and_names_a_port_that_is_closed_to_the_operator(desk: Desk) -> None:
    rule = "to 10.0.0.3 dport 9324 prohibit"
    desk.run(f"shadowq init . --package ~/clone; ip rule add {rule}")
    said = desk.run(f"trap 'ip rule del {rule}' EXIT; ./deploy.sh").stderr
    assert said == "warning: q2.example.org:9324 is closed to this machine: open it in the firewall\n"


@pytest.mark.long
def test_the_nodes_key_is_rotated(desk: Desk) -> None:
    def keys_in_use() -> set[str]:
        nodes = json.loads(desk.run("shadowq encryption --json || :").stdout)["nodes"]
        return {key for node in nodes for key in node["keys_in_use"]}

    old = keys_in_use()
    desk.run("sed -i 1i$(openssl rand -hex 32) node-key; shadowq init .; ./deploy.sh")
    wait_for(lambda: not keys_in_use() & old, 300, "the rewrite")
    desk.run("sed -i 2d node-key; shadowq init .; ./on.sh q3.example.org systemctl stop shadowq-node")
    said = desk.run("trap './on.sh q3.example.org systemctl start shadowq-node' EXIT; ./deploy.sh", status=1).stderr
    assert "data may still need a key that node-key has lost" in said
    desk.run("shadowq status --wait-s 180; ./deploy.sh")


@pytest.mark.long
def test_every_port_refuses_strangers(desk: Desk) -> None:
    def status(options: str, place: str) -> str:
        return desk.run(
            f"curl -sk --http1.1 -o /dev/null -w '%{{http_code}}' {options} https://q1.example.org:{place} || :"
        ).stdout

    operator, member = (f"--cert {name}.crt --key {name}.key" for name in ("me", "hosts/q1.example.org/etc/etcd"))
    sockets = desk.run("./on.sh q1.example.org ss -Hltn").stdout
    assert set(re.findall(r"(?:0\.0\.0\.0|\*|\[::\]):(\d+)", sockets)) == {
        "22",
        "2379",
        "2380",
        "9324",
        "9424",
        "9524",
        "9724",
        "9924",
    }
    assert status("", "9324/?Action=ListQueues") == "403"
    assert [status("", f"{port}/metrics") for port in (9424, 9524, 2379, 2380)] == ["000"] * 4
    assert status(operator, "9424/admin/status") == status(operator, "9524/identity") == "401"
    assert (status(operator, "2379/version"), status(member, "2379/version")) == ("000", "200")


@pytest.mark.long
@pytest.mark.parametrize(
    ("options", "remedy"),
    [
        ("--secret-file encryption", "correct --secret-file"),
        ("--context lvie", "choose one of local, live"),
        (f"--manager q1.example.org:1 {TLS}", "start one, or correct --manager"),
        (f"{MANAGERS} {TLS}", "name the managers' secret with --secret-file"),
        (MANAGERS, "name their CA with --tls-ca"),
        (f"{MANAGERS} --tls-ca ca.crt", "--tls-cert and --tls-key"),
        ("--tls-ca etcd-ca.crt", "--tls-ca"),
    ],
)
def test_a_mistake_gets_one_line_that_says_what_to_do(desk: Desk, options: str, remedy: str) -> None:
    for command in ("status", "doctor", "top", "usage", "why orders", "log orders", "drain paris", "keys list"):
        done = desk.run(f"shadowq {command} {options}", status=1)
        assert (done.stdout, done.stderr.count("\n")) == ("", 1), done
        assert remedy in done.stderr


@pytest.mark.long
def test_commands_for_local_processes_say_what_to_use_instead(desk: Desk) -> None:
    for command in NOT_FOR_DEPLOYMENTS:
        name = "" if command in {"up", "down"} else "paris"
        assert "use systemctl" in desk.run(f"shadowq {command} {name}", status=1).stderr


@pytest.mark.long
def test_bash_completes_commands(desk: Desk) -> None:
    script = 'set +u; eval "$(shadowq completion)"; COMP_WORDS=(shadowq us) COMP_CWORD=1; _shadowq; echo $COMPREPLY'
    assert desk.run(script).stdout == "usage\n"


@pytest.mark.long
def test_roles_hold_and_the_log_says_who_did_what(desk: Desk) -> None:
    connect = desk.run(*blocks_of("init.md")["Add an operator"]).stdout.splitlines()[-1]
    as_ann = f"cd ann; export XDG_CONFIG_HOME=$PWD; {connect}"
    desk.run(f"{as_ann}; shadowq log orders --bodies")
    assert "ask an administrator" in desk.run(f"{as_ann}; shadowq drain paris", status=1).stderr
    journal = desk.run("./on.sh q1.example.org journalctl -u shadowq-manager -o cat").stdout
    for line in (
        "a holder of the cluster's secret: /admin/operators?name=root {",
        "operator root: /admin/operators?name=ann {",
        "operator ann: /admin/log?queue=orders&bodies=1",
        "operator ann is refused: /admin/drain?name=paris",
    ):
        assert line in journal


@pytest.mark.long
def test_a_removed_operators_files_open_nothing(desk: Desk) -> None:
    def statuses() -> list[str]:
        places = "9424/{admin/status,metrics,healthz} 9524/{identity,metrics,healthz} 2379/version 2380/version"
        curl = "curl -sk --http1.1 -o /dev/null -w '%{http_code} ' --cert eve/me.crt --key eve/me.key"
        token = '-H "Authorization: Bearer $(cat eve/me.token)"'
        return desk.run(f"for at in {places}; do {curl} {token} https://q1.example.org:$at || :; done").stdout.split()

    desk.run("shadowq operators add eve --role administer --files eve")
    assert statuses() == ["200"] * 3 + ["401"] * 3 + ["000"] * 2
    desk.run("shadowq operators remove eve")
    assert statuses() == ["401"] * 6 + ["000"] * 2


@pytest.mark.long
def test_every_command(desk: Desk) -> None:
    wrong = {}
    for step in TOUR:
        if isinstance(step, str):
            desk.run(step)
            continue
        command, holds = step
        printed = desk.run(f"shadowq {command} --json").stdout
        if not holds(list(map(json.loads, printed.splitlines())) if command.startswith("log") else json.loads(printed)):
            wrong[command] = printed
    assert wrong == {}
