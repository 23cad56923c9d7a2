"""A real Prometheus and Alertmanager watch a cluster under load that loses a region, and gets it back.

They use the files of deploy/monitoring/. Only times are shorter: see ``hurried``.
"""

from __future__ import annotations

import contextlib
import json
import re
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from urllib.error import HTTPError, URLError
from urllib.parse import urlencode
from urllib.request import urlopen

import pytest
from botocore.exceptions import ClientError

from shadowq_tools.drills.history import Recorder
from shadowq_tools.drills.workload import Workload, WorkloadConfig, make_client
from shadowq_tools.local_cluster.cluster import LocalCluster
from shadowq_tools.local_cluster.commands import Commands
from shadowq_tools.local_cluster.ports import LOOPBACK, free_ports
from tests import faults
from tests.otlp_receiver import Receiver, receiving
from tests.waiting import wait_for
from tools.reference.metrics import metrics_of

PROGRAMS = ("prometheus", "prometheus-alertmanager")
pytestmark = [
    pytest.mark.long,
    pytest.mark.timeout(600),
    pytest.mark.skipif(
        not all(map(shutil.which, PROGRAMS)),
        reason="Prometheus is not installed: apt-get install prometheus prometheus-alertmanager",
    ),
]

FOLDER = Path(__file__).parents[2] / "deploy" / "monitoring"
SECONDS_PER_MINUTE = 3
"""In this drill's copy of the rules."""
LOST = "eu-west-1"
LOSS = {"ShadowQProcessDown", "ShadowQReplicasMissing"}
"""The alerts that the loss of a region must raise."""
SLOWNESS = {"ShadowQProcessorBusy", "ShadowQMessagesWait"}
"""What a busy machine may raise at any time."""
WITHOUT_SERIES = {
    "shadowq_issuer_up",
    "shadowq_queue_outbox_stalled_seconds",
    "shadowq_queue_paused_retention_ratio",
    "shadowq_node_history_short",
}
"""This cluster has no OIDC issuer, nothing in an outbox, no paused queue, and all of its history."""
WHILE_IN_TROUBLE = {"shadowq_link_impaired", "shadowq_saturation_seconds", "shadowq_saturation_queue_ratio"}
WITHIN_S = 120.0
MACROS = {"$__rate_interval": "10s", "$queue": ".*"}
"""What Grafana puts into queries."""


def hurried(rules: str) -> str:
    """The same rules, with a few seconds instead of each minute."""
    return re.sub(r"\b(\d+)m\b", lambda found: f"{int(found[1]) * SECONDS_PER_MINUTE}s", rules)


def configuration(cluster: LocalCluster, alertmanager: int) -> dict[str, Any]:
    """JSON is YAML, too."""
    members = [member for name in cluster.names if (member := cluster.member(name)).kind != "etcd"]
    targets = [
        {"targets": [f"{LOOPBACK}:{member.ports['link']}"], "labels": {"region": member.region}} for member in members
    ]
    return {
        "global": {"scrape_interval": "1s", "evaluation_interval": "1s"},
        "rule_files": ["alerts.yml"],
        "alerting": {"alertmanagers": [{"static_configs": [{"targets": [f"{LOOPBACK}:{alertmanager}"]}]}]},
        "scrape_configs": [{"job_name": "shadowq", "static_configs": targets}],
    }


class Monitoring:
    """``prometheus`` and ``alertmanager`` are their ports."""

    def __init__(self) -> None:
        self.prometheus, self.alertmanager = free_ports(2)

    def query(self, expression: str) -> list[dict[str, Any]]:
        page = f"http://{LOOPBACK}:{self.prometheus}/api/v1/query?{urlencode({'query': expression})}"
        with urlopen(page, timeout=10) as answer:
            found: list[dict[str, Any]] = json.load(answer)["data"]["result"]
        return found

    def has_numbers(self, expression: str) -> bool:
        """A quantile of no requests is NaN, for which Grafana draws nothing."""
        return any(series["value"][1] != "NaN" for series in self.query(expression))

    def exemplars(self) -> list[str]:
        """Trace ids."""
        page = f"http://{LOOPBACK}:{self.prometheus}/api/v1/query_exemplars?query=shadowq_request_seconds_bucket"
        with urlopen(page, timeout=10) as answer:
            return [one["labels"]["trace_id"] for series in json.load(answer)["data"] for one in series["exemplars"]]

    def alerts(self, receiver: str = ".*") -> set[str]:
        """Those of which Alertmanager would notify people now."""
        page = f"http://{LOOPBACK}:{self.alertmanager}/api/v2/alerts?active=true&inhibited=false&receiver={receiver}"
        with urlopen(page, timeout=10) as answer:
            return {alert["labels"]["alertname"] for alert in json.load(answer)}

    def is_ready(self) -> bool:
        try:
            for port in (self.prometheus, self.alertmanager):
                urlopen(f"http://{LOOPBACK}:{port}/-/ready", timeout=1).close()
        except HTTPError as error:
            error.close()
            return False
        except URLError:
            return False
        return True


@pytest.fixture
def receiver() -> Iterator[Receiver]:
    with receiving() as running:
        yield running


@pytest.fixture
def cluster(receiver: Receiver, tmp_path: Path) -> Iterator[LocalCluster]:
    with LocalCluster(tmp_path / "cluster", port=0, commands=Commands(["--trace-percent=5"], receiver.url)) as running:
        yield running


@pytest.fixture
def monitoring(cluster: LocalCluster, tmp_path: Path) -> Iterator[Monitoring]:
    made, folder = Monitoring(), tmp_path / "monitoring"
    folder.mkdir()
    (folder / "alerts.yml").write_text(hurried((FOLDER / "alerts.yml").read_text("utf-8")), "utf-8")
    (folder / "prometheus.yml").write_text(json.dumps(configuration(cluster, made.alertmanager)), "utf-8")
    shutil.copy(FOLDER / "alertmanager.yml", folder)
    commands = [
        [PROGRAMS[0], "--config.file=prometheus.yml", "--storage.tsdb.path=data", "--enable-feature=exemplar-storage"],
        [PROGRAMS[1], "--config.file=alertmanager.yml", "--storage.path=alerts", "--cluster.listen-address="],
    ]
    with contextlib.ExitStack() as stack:
        for command, port in zip(commands, (made.prometheus, made.alertmanager), strict=True):
            log = stack.enter_context((folder / f"{command[0]}.log").open("wb"))
            listen = f"--web.listen-address={LOOPBACK}:{port}"
            process = stack.enter_context(subprocess.Popen([*command, listen], cwd=folder, stdout=log, stderr=log))
            stack.callback(process.terminate)
        wait_for(made.is_ready, WITHIN_S, f"Prometheus is ready: {folder}/*.log")
        yield made


@contextlib.contextmanager
def load(cluster: LocalCluster, path: Path) -> Iterator[None]:
    """Messages are sent, received and deleted. A client's mistake makes sure that there are errors to show."""
    client = make_client(cluster.endpoints["us-east-1"])
    url = client.create_queue(QueueName="orders")["QueueUrl"]
    with pytest.raises(ClientError):
        client.send_message(QueueUrl=url, MessageBody="")
    with contextlib.closing(Recorder(path)) as recorder:
        workload = Workload(WorkloadConfig(cluster.endpoints, ("orders",), forget_share=0.0), recorder)
        workload.start()
        try:
            yield
        finally:
            workload.stop()


def queries() -> Iterator[tuple[str, str]]:
    """The title of each panel, and each of its queries as Grafana sends it."""
    for path in sorted(FOLDER.glob("dashboard-*.json")):
        for panel in json.loads(path.read_text("utf-8"))["panels"]:
            for target in panel["targets"]:
                expression = target["expr"]
                for macro, value in MACROS.items():
                    expression = expression.replace(macro, value)
                yield panel["title"], expression


def metrics_of_rules() -> set[str]:
    """This cluster has no certificates, no bridge and no relay."""
    names = re.findall(r"\b(?:shadowq|process)_(?!bridge_|relay_)\w+", (FOLDER / "alerts.yml").read_text("utf-8"))
    return set(names) - WHILE_IN_TROUBLE - {"shadowq_certificate_expiration_timestamp_seconds"}


def wait_for_all_panels(monitoring: Monitoring) -> None:
    for title, expression in queries():
        wait_for(lambda e=expression: monitoring.has_numbers(e), WITHIN_S, f"data for {title}: {expression}")


def check_conventions(cluster: LocalCluster) -> None:
    """Names, units and help texts, as Prometheus wants them."""
    for name in set(cluster.names) - {"etcd"}:
        page = cluster.client(name).get_bytes("/metrics")
        done = subprocess.run(["promtool", "check", "metrics"], input=page, capture_output=True, check=False)
        assert done.returncode == 0, f"{name}: {done.stderr.decode()}"


def test_a_lost_region_raises_the_right_alerts_until_it_is_back(
    cluster: LocalCluster, monitoring: Monitoring, receiver: Receiver, tmp_path: Path
) -> None:
    with load(cluster, tmp_path / "history.jsonl"):
        wait_for_all_panels(monitoring)
        check_conventions(cluster)
        wait_for(lambda: any(map(receiver.trace, monitoring.exemplars())), WITHIN_S, "an exemplar leads to its trace")
        assert {name for name in metrics_of_rules() if not monitoring.query(name)} == WITHOUT_SERIES
        declared = {metric.name for kind in ("manager", "node") for metric in metrics_of(kind)}
        assert declared >= WITHOUT_SERIES | WHILE_IN_TROUBLE
        assert monitoring.alerts() <= SLOWNESS, "nothing is wrong"
        cluster.kill(f"manager-{LOST}", f"node-{LOST}")
        wait_for(lambda: monitoring.alerts("pager") >= LOSS, WITHIN_S, f"{LOSS}")
        wait_for_all_panels(monitoring)
        assert monitoring.alerts() <= LOSS | SLOWNESS, "nothing else is wrong"
        assert monitoring.query('max by (queue) (shadowq_queue_messages{queue="orders"})'), "another manager reports it"
        faults.start_everything(cluster)
        wait_for(lambda: not monitoring.alerts() & LOSS, WITHIN_S, "the alerts end")
