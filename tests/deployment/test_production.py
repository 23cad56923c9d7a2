"""docs/production.md is true, and every command works on the cluster that it makes.

The page's commands run unchanged, in one shell, on a fourth machine that stands for the reader's computer. systemd,
ssh, apt, pip, etcd and Prometheus are Debian's. The tests share the cluster; the last one takes a region away.
"""

from __future__ import annotations

import argparse
import json
import re
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from shadowq.admin.storage import PLAIN
from shadowq_tools.cli.program import build_parser
from tests.deployment.desk import Desk, new_desk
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

NOT_FOR_DEPLOYMENTS = {"up", "add", "remove", "down", "restart", "kill", "freeze", "resume"}
ELSEWHERE = {"manager", "node", "completion", "dev", "bridge", "migrate", "worker", "proxy"}
"""systemd runs the first two, the third has a test below, dev is no part of any cluster, and tests/kafka/ has
the brokers that a bridge needs. Migrations, workers and proxies run beside applications."""
MANAGERS = "--manager q1.example.org:9424"
TLS = "--tls-ca ca.crt --tls-cert me.crt --tls-key me.key"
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
    ("doctor", lambda out: len(out["managers"]) == 3 and out["findings"] == out["warnings"] == []),
    (
        "usage --queue orders",
        lambda out: [(row["user"], row["sent"], row["deleted"]) for row in out] == [("shop", 2, 2)],
    ),
    ("top", lambda out: [row["state"] for row in out["managers"]] == ["up"] * 3 and out["queues"][0]["depth"] == 0),
    ("why orders", lambda out: "node-paris" in str(out)),
    ("latency", lambda out: sorted(out["regions"]) == ["frankfurt", "london", "paris"]),
    ("explain orders", lambda out: any(row["current"] for row in out["candidates"])),
    ("log orders --bodies", lambda out: "it works" in str(out)),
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
    "openssl rand -hex 32 > backup.key",
    ("backup create backups --key-file backup.key", lambda out: out["queues"]["orders-again"] == 3),
    ("backup list backups --key-file backup.key", lambda out: [row["access_keys"] for row in out] == [1]),
    ("backup prune backups --key-file backup.key --keep-last 1", lambda out: out["kept"] == [1]),
    ("backup check backups --key-file backup.key", lambda out: out["intact"] == [1]),
    (
        "restore backups --key-file backup.key --queue orders-again --as orders-old",
        lambda out: out["queues"] == {"orders-old": 3},
    ),
    SHOP.format('here.delete_queue(QueueUrl=queue + "-old")'),
    ("keys create audit --allow 'Get*:*'", lambda out: out["SecretAccessKey"]),
    ("keys revoke $(shadowq keys list | grep audit | grep -o 'SQKA[A-Z0-9]*')", lambda out: len(out["revoked"]) == 1),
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
    "ssh q3.example.org systemctl stop shadowq-{manager,node}",
    ("forget node-london", lambda out: out["forgotten"] == "node-london"),
    ("status --wait-s 60", lambda out: len(out["nodes"]) == 2),
]
"""Commands of ``shadowq`` with what must hold for their JSON, and between them lines for the shell."""


@pytest.fixture(scope="module")
def desk(pytestconfig: pytest.Config, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Desk]:
    with new_desk(pytestconfig, tmp_path_factory.mktemp("machines"), hosts=3) as desk:
        desk.follow("".join(block + (WAIT_FOR_ALERTS if "systemctl stop" in block else "") for block in BLOCKS))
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
    assert left_out == NOT_FOR_DEPLOYMENTS | ELSEWHERE


@pytest.mark.long
def test_the_page_leads_to_a_watched_cluster_that_survives_a_machine(desk: Desk) -> None:
    seen = ["sent ", "nothing is wrong with 3 managers, 3 nodes", "it works", "exit status 3", "paged by both"]
    assert re.search(".*".join(seen), desk.printed, re.S), desk.printed[-5000:]
    desk.hosts[1].run("grep -r 'it works' /var/lib/shadowq/node", status=1)
    disasters = blocks_of("disasters.md")
    desk.run("".join([*disasters["Before you start"], *disasters["etcd is lost"], "grep -q queues/orders etcd.backup"]))


def test_the_page_needs_five_commands() -> None:
    assert len(re.split(r"[\n;|&]+", BLOCKS[0].replace("\\\n", "").strip())) == 5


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
        ("sed -i 1iother encryption", "sed -i 1d encryption", "belongs with another /etc/shadowq/encryption"),
        ("sed -i s/london/rome/ node.toml", "sed -i s/rome/london/ node.toml", 'has data of region = "rome"'),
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
    assert line.startswith("q3.example.org: ")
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
    desk.run("sed -i 2d node-key; shadowq init .; ssh q3.example.org systemctl stop shadowq-node")
    said = desk.run("trap 'ssh q3.example.org systemctl start shadowq-node' EXIT; ./deploy.sh", status=1).stderr
    assert "data may still need a key that node-key has lost" in said
    desk.run("shadowq status --wait-s 180; ./deploy.sh")


@pytest.mark.long
def test_every_port_refuses_strangers(desk: Desk) -> None:
    def status(options: str, place: str) -> str:
        return desk.run(
            f"curl -sk -o /dev/null -w '%{{http_code}}' {options} https://q1.example.org:{place} || :"
        ).stdout

    operator, member = (f"--cert {name}.crt --key {name}.key" for name in ("me", "hosts/q1.example.org/etc/etcd"))
    sockets = desk.run("ssh q1.example.org ss -Hltn").stdout
    assert set(re.findall(r"(?:0\.0\.0\.0|\*|\[::\]):(\d+)", sockets)) == {"22", "2379", "2380", "9324", "9424", "9524"}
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
    desk.run(*blocks_of("init.md")["Add an operator"])
    desk.run("shadowq log orders --bodies --secret-file ann.token --tls-cert ann.crt --tls-key ann.key")
    assert "ask an administrator" in desk.run("shadowq drain paris --secret-file ann.token", status=1).stderr
    journal = desk.run("ssh q1.example.org journalctl -u shadowq-manager -o cat").stdout
    for line in (
        "a holder of the cluster's secret: /admin/operators?name=root {",
        "operator root: /admin/operators?name=ann {",
        "operator ann: /admin/log?queue=orders&bodies=1",
        "operator ann is refused: /admin/drain?name=paris",
    ):
        assert line in journal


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
