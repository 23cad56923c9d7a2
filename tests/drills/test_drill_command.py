"""``shadowq drill`` and tools/jepsen, as programs, on real processes. Each test has a cluster of its own."""

from __future__ import annotations

import json
import os
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from pypdf import PdfReader

from shadowq.drill_report import Report
from shadowq_tools.cli import main
from shadowq_tools.drills.report.signature import verify
from shadowq_tools.drills.scenario import included
from shadowq_tools.drills.workload import make_client
from shadowq_tools.local_cluster.cluster import LocalCluster
from shadowq_tools.local_cluster.commands import Commands
from shadowq_tools.local_cluster.distances import Distances
from shadowq_tools.local_cluster.processes import ProcessState
from tests.drills.fis_stand_in import fis_stand_in
from tests.waiting import wait_for
from tools.jepsen.check import check

pytestmark = pytest.mark.timeout(1000)

ROOT = Path(__file__).parents[2]
REGION = ("node-us-east-1", "manager-us-east-1")
KILL, RESTART = (f"shadowq {verb} $DRILL_PROCESSES --data data" for verb in ("kill", "restart"))
MAKE_SECRETS = """umask 077; openssl rand -hex 32 > encryption
openssl req -x509 -newkey ed25519 -noenc -keyout key -out crt -subj /CN=test -addext subjectAltName=IP:127.0.0.1"""
FAULT_SEEN = "manager-us-east-1 down."


class Operator:
    """Works in the current directory. While it waits, it restarts processes on request, as ``shadowq up`` does."""

    def __init__(self, cluster: LocalCluster) -> None:
        self.cluster = cluster
        self.program: subprocess.Popen[bytes] | None = None

    def scenario(
        self, fault: str = "kill", region: str = "us-east-1", away_s: int = 16, limits: str = "outage_s = 90"
    ) -> str:
        Path("test.toml").write_text(
            f'title = "Test"\npromises = {{recovery_s = 15, return_s = 600}}\n'
            f"load = {{calm_s = 1, pause_s = 3}}\nlimits.{limits}\n"
            f'steps = [{{fault = "{fault}", target = "region", region = "{region}", away_s = {away_s}}}]'
        )
        return "test.toml"

    def as_deployment(self, fault: str = "kill", **method: object) -> list[str]:
        """Options by which the drill does not know that the cluster is local."""
        lines = [
            f"{key} = {json.dumps(value)}" for key, value in {"fault": fault, "target": "region", **method}.items()
        ]
        Path("site.toml").write_text("\n".join(['name = "staging"', "[[methods]]", *lines]))
        return [
            f"--manager={','.join(self.cluster.admin.each())}",
            "--secret-file=data/secret",
            "--site=site.toml",
            "--yes",
        ]

    def start(self, *command: str) -> None:
        with Path("printed").open("wb") as printed:
            self.program = subprocess.Popen(command, stdout=printed, stderr=printed, start_new_session=True)

    def drill(self, scenario: str, *options: str) -> None:
        self.start("shadowq", "drill", "run", scenario, *(options or ["--data=data"]))

    @property
    def printed(self) -> str:
        return Path("printed").read_text()

    def reads(self, text: str) -> None:
        wait_for(lambda: text in self.printed or self._ended(), 400, text)
        assert text in self.printed

    def ends(self, status: int) -> None:
        wait_for(self._ended, 900)
        assert self.program.returncode == status, self.printed
        assert "Traceback" not in self.printed

    def _ended(self) -> bool:
        self.cluster.serve_requests()
        return self.program.poll() is not None

    @property
    def folder(self) -> Path:
        (folder,) = Path("drill-reports").iterdir()
        return folder

    def report(self, status: int) -> Report:
        self.ends(status)
        return verify(self.folder).report

    def repair(self) -> Report:
        self.start("shadowq", "drill", "repair", "--wait", str(self.folder))
        return self.report(0)

    def second_opinion(self) -> dict[str, Any]:
        return check((self.folder / "history.jsonl").read_text().splitlines())

    def left(self) -> list[str]:
        """Processes that do not run, or else queues and journals."""
        away = [name for name in self.cluster.names if self.cluster.state_of(name) is not ProcessState.UP]
        journals = map(str, Path().glob("drill-reports/*/journal.json"))
        return away or [*(queue["name"] for queue in self.cluster.admin.get("/admin/status")["queues"]), *journals]


@pytest.fixture
def operator(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Operator]:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    monkeypatch.setenv("PATH", str(Path(sys.executable).parent), prepend=os.pathsep)
    settings, kind = [], getattr(request, "param", "")
    outline = {"distances": Distances(40), "etcd_members": 3} if kind == "distant" else {}
    if kind == "secured":
        subprocess.run(MAKE_SECRETS, shell=True, check=True, capture_output=True)
        settings = ["--require-auth", "--key-encryption-file=encryption", "--tls-cert=crt", "--tls-key=key"]
    with LocalCluster(tmp_path / "data", port=0, commands=Commands(settings), **outline) as cluster:
        operator = Operator(cluster)
        yield operator
    if operator.program is not None:
        for journal in Path().glob("drill-reports/*/journal.json"):
            journal.unlink()  # so that a guard starts no process
        operator.program.kill()
        operator.program.wait()


def not_kept(report: Report) -> dict[str, str]:
    return {one.name: one.result for one in report.checks if one.result != "kept"}


@pytest.mark.long
def test_the_guard_of_a_killed_drill_gives_the_region_back(operator: Operator) -> None:
    operator.drill(operator.scenario(away_s=600))
    operator.reads(FAULT_SEEN)
    assert operator.left() == list(REGION)
    os.killpg(operator.program.pid, signal.SIGKILL)
    wait_for(lambda: not operator.cluster.serve_requests() and not (operator.folder / "journal.json").exists(), 180)
    report = operator.report(-signal.SIGKILL)
    assert (report.verdict, report.lost, report.facts.killed, operator.left()) == ("inconclusive", None, True, [])
    assert operator.second_opinion()["valid"] == "unknown"


@pytest.mark.long
def test_repair_does_it_if_the_guard_is_killed_too(operator: Operator, capsys: pytest.CaptureFixture[str]) -> None:
    operator.drill(operator.scenario("freeze", away_s=600))
    operator.reads(FAULT_SEEN)
    assert main(["drill", "repair", str(operator.folder)]) == 1
    assert "still running" in capsys.readouterr().err
    os.kill(int(re.findall(r"process (\d+) runs", operator.printed)[0]), signal.SIGKILL)
    operator.program.kill()
    operator.ends(-signal.SIGKILL)
    assert operator.left() == list(REGION)
    assert (operator.repair().verdict, operator.left()) == ("inconclusive", [])


@pytest.mark.long
@pytest.mark.parametrize(
    ("name", "operator"),
    [
        *((name, "near") for name in included() if name not in {"region-dark", "region-gray", "two-regions-lost"}),
        ("region-dark", "distant"),
        ("region-gray", "distant"),
        ("region-loss", "distant"),
    ],
    indirect=["operator"],
)
def test_an_included_scenario_passes(operator: Operator, name: str) -> None:
    operator.drill(name)
    report, opinion = operator.report(0), operator.second_opinion()
    assert (report.verdict, report.lost, operator.left()) == ("passed", 0, [])
    assert (opinion["valid"], opinion["acknowledged"]) == (True, sum(one.acknowledged for one in report.messages))
    for fault in report.facts.faults:
        assert {fault.before.primary, fault.before.owner} >= set(fault.processes)
        assert {fault.after.primary, fault.after.owner}.isdisjoint(fault.processes)
        if fault.kind == "gray":  # its member answers on connections that have carried no large packet
            assert fault.etcd_lost in ([], [fault.etcd_leader])
        else:
            assert fault.etcd_lost == ([fault.etcd_leader] if report.facts.delays_added else [])
    assert bool(report.kinder) == (name not in {"region-dark", "region-gray"})
    assert bool(report.facts.peaks) == (name == "region-loss-at-peak")


@pytest.mark.long
@pytest.mark.parametrize("operator", ["distant"], indirect=True)
def test_the_guard_of_a_killed_drill_ends_the_darkness(operator: Operator) -> None:
    operator.drill(operator.scenario("dark", away_s=600))
    operator.reads(FAULT_SEEN)
    assert operator.cluster.dark == {"us-east-1"}
    os.killpg(operator.program.pid, signal.SIGKILL)
    wait_for(lambda: not (operator.folder / "journal.json").exists(), 180)
    assert (operator.report(-signal.SIGKILL).facts.killed, operator.cluster.dark, operator.left()) == (True, set(), [])


@pytest.mark.long
def test_single_processes(operator: Operator) -> None:
    path = Path(operator.scenario("freeze"))
    steps = '"primary", away_s = 16}, {fault = "freeze", target = "owner"'
    path.write_text(path.read_text().replace('"region"', steps))
    operator.drill(str(path))
    assert [fault.processes for fault in operator.report(0).facts.faults] == [[name] for name in REGION]


TAMPER = f"python -m tests.drills.remove_message data/node-$DRILL_REGION >> removed; {RESTART}"


@pytest.mark.long
def test_the_report_finds_a_message_planted_out_of_all_stores(operator: Operator) -> None:
    """Each store loses it while its region is away. Nothing else is wrong, and the replicas agree."""
    operator.drill(operator.scenario(region="*"), *operator.as_deployment(take=KILL, give_back=TAMPER))
    report = operator.report(3)
    (body,) = set(Path("removed").read_text().split())
    assert (report.verdict, report.lost, not_kept(report)) == ("failed", 1, {"lost": "broken"})
    assert [f"s0-{one.region}" for one in report.messages if one.lost] == [body.split("/")[1]]
    assert body in (operator.folder / "report.html").read_text()
    assert any(body in page.extract_text() for page in PdfReader(operator.folder / "report.pdf").pages)
    assert operator.second_opinion()["anomalies"] == {"lost": {"count": 1, "first": [body]}}
    assert body.split("/")[0] in operator.left()
    assert (operator.repair(), operator.left()) == (report, [])


@pytest.mark.long
def test_the_report_finds_a_message_planted_out_of_one_store(operator: Operator) -> None:
    operator.drill(operator.scenario(), *operator.as_deployment(take=KILL, give_back=TAMPER))
    assert not_kept(operator.report(3)) == {"replicas": "broken"}


@pytest.mark.long
@pytest.mark.parametrize("operator", ["secured"], indirect=True)
def test_by_hand_with_https_and_an_access_key(operator: Operator, capsys: pytest.CaptureFixture[str]) -> None:
    arguments = [operator.scenario("freeze"), *operator.as_deployment(), "--by-hand"]
    Path("test.toml").write_text(Path("test.toml").read_text() + "\npeak.senders = 2")  # they sign their own calls
    main(["keys", "create", "drill", "--allow=*:shadowq-drill-*", "--json", "--data=data"])
    Path("drill.json").write_text(capsys.readouterr().out)
    Path("site.toml").write_text('endpoint_ca = "crt"')
    assert main(["status", "--wait-s=30", "--data=data"]) == 0
    assert main(["drill", "run", *arguments]) == 1
    assert "InvalidClientTokenId" in capsys.readouterr().err
    Path("site.toml").write_text('endpoint_ca = "crt"\naccess_key_file = "drill.json"')
    operator.drill(*arguments)
    operator.reads("Fault ordered")
    operator.cluster.freeze(*REGION)
    operator.reads("Return ordered")
    operator.cluster.resume(*REGION)
    assert (operator.report(0).verdict, operator.left()) == ("passed", [])


@pytest.mark.long
def test_by_a_stand_in_for_aws_fis(operator: Operator, monkeypatch: pytest.MonkeyPatch) -> None:
    with fis_stand_in(lambda: operator.cluster.freeze(*REGION), lambda: operator.cluster.resume(*REGION)) as variables:
        for name, value in variables.items():
            monkeypatch.setenv(name, value)
        options = operator.as_deployment("freeze", region="us-east-1", fis_template="EXTcut")
        operator.drill(operator.scenario("freeze"), *options)
        assert any("experiment EXP1" in event.text for event in operator.report(0).facts.events)


@pytest.mark.long
def test_it_stops_and_repairs_when_another_node_dies(operator: Operator) -> None:
    operator.drill(operator.scenario(away_s=600))
    operator.reads(FAULT_SEEN)
    operator.cluster.kill("node-eu-west-1")
    report = operator.report(3)
    assert "node-eu-west-1 went down" in report.facts.stopped
    assert (operator.left(), report.facts.left, bool(report.lost)) == (["node-eu-west-1"], [], False)


@pytest.mark.long
def test_it_stops_and_repairs_when_etcd_stays_down(operator: Operator) -> None:
    """The region has all of etcd. A takeover does not need it."""
    options = operator.as_deployment(
        take="shadowq kill etcd $DRILL_PROCESSES --data data", give_back=RESTART.replace("$", "etcd $")
    )
    operator.drill(operator.scenario(away_s=600, limits="outage_s = 16"), *options)
    report = operator.report(3)
    assert (report.verdict, report.facts.stopped, operator.left()) == ("inconclusive", "etcd did not answer", [])
    assert "recovery" not in not_kept(report)


@pytest.mark.long
def test_ctrl_c_repairs_and_still_accounts_for_every_message(operator: Operator) -> None:
    operator.drill(operator.scenario(away_s=600))
    operator.reads(FAULT_SEEN)
    operator.program.send_signal(signal.SIGINT)
    report = operator.report(3)
    assert (report.verdict, report.lost, operator.left()) == ("inconclusive", 0, [])


@pytest.mark.long
@pytest.mark.parametrize(("take", "reason"), [("true", "did not go down"), ("exit 7", "status 7")])
def test_a_fault_that_never_happened_proves_nothing(operator: Operator, take: str, reason: str) -> None:
    operator.drill(operator.scenario(limits="wait_s = 15"), *operator.as_deployment(take=take, give_back="true"))
    report = operator.report(3)
    assert (report.verdict, report.recovery_s, operator.left()) == ("inconclusive", None, [])
    assert reason in report.summary


@pytest.mark.long
def test_a_return_that_fails_can_be_repaired_later(operator: Operator) -> None:
    operator.drill(operator.scenario(), *operator.as_deployment(take=KILL, give_back=f"test -e mended; {RESTART}"))
    assert operator.report(3).facts.left == [f"Still down: {' and '.join(REGION)}."]
    Path("mended").touch()
    assert (operator.repair().verdict, operator.left()) == ("inconclusive", [])


@pytest.mark.long
def test_a_fault_that_does_not_show_is_not_forgotten_if_its_undoing_fails(operator: Operator) -> None:
    site = operator.as_deployment(take="touch fault; false", give_back="test -e mended; rm -f fault")
    operator.drill(operator.scenario(), *site)
    assert "may remain" in "".join(operator.report(3).facts.left)
    Path("mended").touch()
    operator.repair()
    assert (Path("fault").exists(), operator.left()) == (False, [])


@pytest.mark.long
def test_it_refuses_where_it_would_hurt(operator: Operator, capsys: pytest.CaptureFixture[str]) -> None:
    def refusal(*options: str) -> str:
        assert main(["drill", "run", "--region=us-east-1", *options]) == 1
        return capsys.readouterr().err.splitlines()[-1]

    managers, secret, site, _ = operator.as_deployment(by_hand=True)
    assert main(["status", "--wait-s=30", "--data=data"]) == main(["drill", "run", "--dry-run", "--data=data"]) == 0
    assert "add --yes" in refusal(managers, secret, site)
    assert "no method" in refusal(managers, secret)
    assert "would reach no manager" in refusal(managers.split(",")[0], secret, site)
    assert "can go dark" in refusal("region-dark", "--data=data")
    assert "no node in 'mars'" in refusal("--data=data", "--region=mars")
    main(["operators", "add", "ann", "--role=operate", "--data=data"])
    Path("ann").write_text(capsys.readouterr().out)
    assert "needs administer" in refusal(managers, "--secret-file=ann", site)
    with closing(make_client(operator.cluster.endpoints["us-east-1"])) as sqs:
        url = sqs.create_queue(QueueName="orders", tags={"shadowq:shadow-factor": "1"})["QueueUrl"]
        assert "orders would have no quorum" in refusal("--data=data")
        sqs.delete_queue(QueueUrl=url)
        url = sqs.create_queue(QueueName="clicks", Attributes={"Acknowledge": "first"})["QueueUrl"]
        assert main(["status", "--wait-s=30", "--data=data"]) == 0
        assert "clicks could lose acknowledged sends" in refusal("--data=data", "--yes")
        assert main(["drill", "run", "--dry-run", "--may-lose-sends", "--data=data"]) == 0
        assert "may lose their latest sends: clicks" in capsys.readouterr().out
        sqs.delete_queue(QueueUrl=url)
    assert operator.left() == []
    operator.cluster.kill("manager-eu-west-1")
    assert "not healthy" in refusal("--data=data")
    assert not Path("drill-reports").exists()


@pytest.mark.long
def test_jepsen(operator: Operator) -> None:
    operator.start(str(ROOT / "tools/jepsen/local.sh"), "data", "history", "--seconds=30", "--seed=1")
    operator.ends(0)
    assert "nemesis: shadowq" in operator.printed
    assert operator.left() == []


@pytest.mark.long
def test_jepsen_heals_its_fault_after_a_signal(operator: Operator, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("ACCESS_KEY_ID", "SECRET_ACCESS_KEY", "DEFAULT_REGION"):
        monkeypatch.setenv(f"AWS_{name}", "local")
    endpoint = operator.cluster.endpoints["us-east-1"]
    line = ["env", "--default-signal=HUP", sys.executable, ROOT / "tools/jepsen/run.py", "history"]
    line += ["--interval=0.1", "--endpoint", endpoint]
    for fault in [
        ("touch fault; kill -HUP $PPID", "rm fault"),
        ("touch fault", "kill -TERM -$PPID; sleep 1; rm fault"),
    ]:
        done = subprocess.run([*line, "--fault", *fault], start_new_session=True, capture_output=True, check=False)
        assert (Path("fault").exists(), b"interrupted" in done.stderr) == (False, True)
