"""Two regions of a local cluster are lost: in the drill, and by the commands of docs/joining.md."""

from __future__ import annotations

import re
import shlex
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
from pypdf import PdfReader

from shadowq_tools.cli import main
from shadowq_tools.drills.report.signature import verify
from shadowq_tools.drills.workload import make_client
from shadowq_tools.local_cluster.cluster import LocalCluster
from shadowq_tools.local_cluster.etcd_members import call_etcd
from tests.waiting import wait_for

pytestmark = pytest.mark.timeout(600)

ROOT = Path(__file__).parents[2]
SHADOWQ = [sys.executable, "-m", "distribution_manager"]
DRILL = [*SHADOWQ, "drill", "run", "two-regions-lost"]
DATA = Path(".shadowq")


@pytest.fixture(autouse=True)
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    monkeypatch.setenv("PYTHONPATH", str(ROOT))


@pytest.mark.long
def test_the_drill_measures_the_loss_and_leaves_the_default_cluster_alone() -> None:
    with LocalCluster(DATA, regions=["us-east-1"], port=0) as mine:
        pids = mine.pids
        done = subprocess.run(DRILL, capture_output=True, text=True, check=False)
        assert (mine.pids, mine.admin.get("/admin/status")["queues"]) == (pids, [])
    assert done.returncode == 0, done.stderr + done.stdout
    (folder,) = Path("drill-reports").iterdir()
    found = verify(folder)
    report, loss = found.report, found.report.loss
    assert (report.verdict, found.unsigned, list(Path().glob("shadowq-drill-*"))) == ("passed", [], [])
    assert report.lost == sum(one.lost for one in loss.queues) > 0
    assert [len(one.replicas) for one in report.facts.comparisons] == [3] * len(loss.queues)
    pdf = " ".join(word for page in PdfReader(folder / "report.pdf").pages for word in page.extract_text().split())
    for text in (done.stdout, pdf, (folder / "report.html").read_text("utf-8")):
        assert f"complete until {loss.complete_until:%Y-%m-%d %H:%M:%S} UTC" in text
        assert f"lost: {report.lost}. Deleted messages that came again: {loss.came_again}." in text
        assert f"served {loss.service_s} s after" in text


@pytest.mark.long
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGKILL])
def test_no_process_outlives_the_drill(number: signal.Signals) -> None:
    with subprocess.Popen(DRILL, stderr=subprocess.PIPE, text=True) as drill:
        assert any("is cut off" in line for line in drill.stderr)
        drill.send_signal(number)
        assert "Traceback" not in drill.stderr.read()
    (data,), (folder,) = Path().glob("shadowq-drill-*"), Path("drill-reports").iterdir()
    wait_for(lambda: not any(LocalCluster.attach(data).pids.values()), 30)
    assert main(["drill", "repair", str(folder)]) == 0
    if number == signal.SIGINT:
        assert (drill.returncode, verify(folder).report.verdict) == (3, "inconclusive")


@pytest.fixture
def cluster(request: pytest.FixtureRequest) -> Iterator[LocalCluster]:
    command = [*SHADOWQ, "up", "--port=0", "--regions=a,b,c", *request.param.split()]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as up:
        try:
            assert any("ready after" in line for line in up.stdout)
            yield LocalCluster.attach(DATA)
        finally:
            main(["down"])


@pytest.mark.long
@pytest.mark.parametrize(
    ("cluster", "by_up"),
    [("--detach", False), ("--etcd-members=3", False), ("--etcd-members=3 --detach", True)],
    indirect=["cluster"],
)
def test_a_local_cluster_is_recovered_by_the_manual(cluster: LocalCluster, by_up: bool) -> None:
    with closing(make_client(cluster.endpoints["a"])) as sqs:
        url = sqs.create_queue(QueueName="orders")["QueueUrl"]
        sqs.send_message(QueueUrl=url, MessageBody="kept")
    assert main(["status", "--wait-s=60"]) == 0
    pids = cluster.pids
    for names in ([cluster.state.etcd[-1].name], ["node-c"], cluster.names):
        assert (main(["restart", "--alone", *names]), cluster.pids) == (1, pids)
    wait_for(lambda: any(shard["messages"] for shard in cluster.ask("node-c", "/inspect")["shards"]), 30)
    lost = [name for name in cluster.names if cluster.member(name).region in {"a", "b"}]
    cluster.kill(*lost)
    for name in ("node-a", "node-b", "etcd-a"):  # etcd-b must not use its old data
        shutil.rmtree(DATA / name, ignore_errors=True)

    (script,) = re.findall(
        r"### Recover a local.*?```sh\n(.*?)```", (ROOT / "docs/joining.md").read_text("utf-8"), re.S
    )
    for line in script.splitlines()[: 3 if by_up else None]:
        if "etcd-" not in line or len(cluster.state.etcd) > 1:
            assert subprocess.call([*SHADOWQ, *shlex.split(line, comments=True)[1:]]) == (
                3 if "the plan" in line else 0
            ), line
    if by_up:
        assert main(["down"]) == 0
        subprocess.run([*SHADOWQ, "up", "--detach"], check=True)

    assert main(["status", "--wait-s=120"]) == 0
    cluster = LocalCluster.attach(DATA)
    with closing(make_client(cluster.endpoints["a"])) as sqs:
        assert [one["Body"] for one in sqs.receive_message(QueueUrl=url)["Messages"]] == ["kept"]
    wait_for(lambda: len(cluster.admin.get("/admin/status")["queues"][0]["replicas"]) == 3, 120)
    everything = {"key": "AA==", "range_end": "AA=="}
    wait_for(lambda: len({str(call_etcd(one, "kv/range", everything)["kvs"]) for one in cluster.state.etcd}) == 1, 30)
