"""What the chart renders is valid, and means what it says. Bad values are refused. These tests need no root."""

from __future__ import annotations

import argparse
import json
import re
import subprocess
from pathlib import Path
from typing import Any

import pytest
import yaml

from distribution_manager.config import ManagerConfig
from shadow_nodes.config import NodeSettings
from shadowq.settings import add_settings
from tests.deployment.chart.conftest import CHART, REQUIRED, need, set_options
from tests.integration.conformance.clients.conftest import Clients, run

pytestmark = pytest.mark.long

MONITORED = "prometheus.serviceMonitor.enabled=true,networkPolicy.monitoring[0].ipBlock.cidr=10.9.0.0/16"
SCALED = f"{MONITORED},prometheus.url=http://p:9090,managers.autoscaling.enabled=true,nodes.autoscaling.enabled=true"
POSTGRES = "nodes.postgres.url=postgresql://shadowq@db:5432/node_$(POD_INDEX)?sslmode=require,nodes.postgres.secret=db"
EVERYTHING = (
    SCALED,
    "grpc.enabled=true,websocket.enabled=true,rolesSecret=i",
    "backups.bucket=s3://a/b,backups.placeRegion=one,backups.keySecret=f,backups.credentialsSecret=g,backups.serviceAccountName=h",
    "snapshots.enabled=true,endpoint.behindTlsProxy=true,nodes.volume.storageClassName=fast",
    "console.enabled=true,console.tlsSecret=f,console.urls[0]=https://a,networkPolicy.console[0].ipBlock.cidr=10.8.0.0/24",
    "links.advertise=dns,links.tlsSecret=a,endpoint.tlsSecret=b,etcd.tlsSecret=c,etcd.user=d,etcd.passwordSecret=e",
    "endpoint.type=LoadBalancer,endpoint.annotations.a=b,image.pullSecrets[0].name=registry",
    "managers.nodeSelector.pool=a,managers.podAnnotations.a=b,nodes.tolerations[0].key=a,nodes.priorityClassName=high",
    "networkPolicy.regions[0].ipBlock.cidr=10.72.0.0/16,prometheus.serviceMonitor.labels.release=prometheus",
)
VARIANTS = {"least": (), "everything": EVERYTHING, "postgres": (POSTGRES, "nodes.postgres.move=to-postgresql")}
each_variant = pytest.mark.parametrize("values", VARIANTS.values(), ids=VARIANTS)


def helm(*arguments: str) -> subprocess.CompletedProcess[str]:
    need("helm")
    return subprocess.run(["helm", *arguments], capture_output=True, text=True, check=False)


def render(*options: str) -> dict[str, Any]:
    """Objects by kind and component, as "Service/node"."""
    done = helm("template", CHART, "--namespace=queues", *options)
    assert done.returncode == 0, done.stderr
    items = filter(None, yaml.safe_load_all(done.stdout))
    return {f"{item['kind']}/{item['metadata']['name'].removeprefix('shadowq-one-')}": item for item in items}


def container(workload: dict[str, Any]) -> dict[str, Any]:
    return workload["spec"]["template"]["spec"]["containers"][0]


def selects(selector: dict[str, Any], item: dict[str, Any]) -> bool:
    return selector["matchLabels"].items() <= item["metadata"]["labels"].items()


@each_variant
def test_lint(values: tuple[str, ...]) -> None:
    done = helm("lint", "--strict", CHART, *set_options(*values))
    assert done.returncode == 0, done.stdout


@pytest.mark.timeout(900)
def test_objects_fit_their_schemas(pytestconfig: pytest.Config, tmp_path: Path) -> None:
    items = {json.dumps(item) for values in VARIANTS.values() for item in render(*set_options(*values)).values()}
    (tmp_path / "objects").write_text("\n".join(items))
    python, environment = Clients(pytestconfig.cache.mkdir("clients"), tmp_path).python("kubernetes")
    run([*python, str(Path(__file__).with_name("validate.py")), "objects"], environment, tmp_path)


@each_variant
def test_programs_know_their_options_and_files_are_mounted(values: tuple[str, ...]) -> None:
    items = render(*set_options(*values))
    for name, settings in (("Deployment/manager", ManagerConfig), ("StatefulSet/node", NodeSettings)):
        parser, process = argparse.ArgumentParser(allow_abbrev=False), container(items[name])
        add_settings(parser, settings)
        given = vars(parser.parse_args(process["args"][1:])).values()
        folders = {str(Path(value).parent) for value in given if str(value).startswith("/")}
        assert folders <= {mount["mountPath"] for mount in process["volumeMounts"]}


def test_settings_become_options(tmp_path: Path) -> None:
    """Helm reads a file's numbers as floats."""
    settings = {"request-bytes-max": 16777216, "lease-ttl-s": 2.5, "require-auth": False, "log-level": "debug"}
    (tmp_path / "values").write_text(json.dumps({"managers": {"settings": settings}}))
    options = container(render(*set_options(), f"--values={tmp_path}/values")["Deployment/manager"])["args"]
    assert options[-4:] == [
        "--lease-ttl-s=2.5",
        "--log-level=debug",
        "--request-bytes-max=16777216",
        "--no-require-auth",
    ]


def test_selectors_that_no_controller_here_reads() -> None:
    items = render(*set_options(*EVERYTHING))
    workloads = ("Deployment/manager", "StatefulSet/node", "Job/complete")
    pods = {name.partition("/")[2]: items[name]["spec"]["template"] for name in workloads}
    pods["backup"] = items["CronJob/backup"]["spec"]["jobTemplate"]["spec"]["template"]
    for kind in ("manager", "node"):
        policy, monitor = items[f"NetworkPolicy/{kind}"]["spec"], items[f"ServiceMonitor/{kind}"]["spec"]
        service, links = items[f"Service/{kind}"], policy["ingress"][0]
        assert [name for name, pod in pods.items() if selects(policy["podSelector"], pod)] == [kind]
        assert all(selects(links["from"][0]["podSelector"], pod) for pod in pods.values())
        assert [peer["ipBlock"]["cidr"] for peer in links["from"][1:]] == ["10.72.0.0/16", "10.9.0.0/16"]
        assert links["ports"] == [{"port": service["spec"]["ports"][0]["port"]}]
        assert selects(monitor["selector"], service)
        assert service["metadata"]["labels"][monitor["jobLabel"]] == "shadowq"
        target = items[f"ScaledObject/{kind}"]["spec"]["scaleTargetRef"]
        assert items[f"{target['kind']}/{kind}"]["metadata"]["name"] == target["name"]
    (claim,) = items["StatefulSet/node"]["spec"]["volumeClaimTemplates"]
    assert selects(items["Schedule/snapshot"]["spec"]["template"]["labelSelector"], claim)


@pytest.mark.parametrize("enabled", [(), ("grpc",), ("websocket",), ("grpc", "websocket")], ids=str)
def test_a_front_end_is_reachable_only_if_enabled(enabled: tuple[str, ...]) -> None:
    items = render(*set_options(*(f"{name}.enabled=true" for name in enabled)))
    manager = container(items["Deployment/manager"])
    for name, port in (("grpc", 9724), ("websocket", 9824)):
        assert [
            f"--{name}-listen=0.0.0.0:{port}" in manager["args"],
            {"name": name, "containerPort": port} in manager["ports"],
            {"name": name, "port": port, "targetPort": name} in items["Service/sqs"]["spec"]["ports"],
            {"port": port} in items["NetworkPolicy/manager"]["spec"]["ingress"][1]["ports"],
        ] == [name in enabled] * 4


def test_each_protection_is_given_or_declined() -> None:
    names = ["link-tls", "endpoint-tls", "etcd-tls", "encryption-at-rest", "backups"]
    bare = f"--set={REQUIRED},nodes.keySecret="
    assert re.findall(r"add (\S+) to decline", helm("template", CHART, bare).stderr) == names
    declined = json.dumps(render(bare, f"--set-json=decline={json.dumps(names)}"))
    assert not re.search("tls-|encryption-key-file|backup", declined)
    items = render(*set_options(*EVERYTHING))
    assert "--encryption-key-file=/etc/shadowq/node-key/key" in container(items["StatefulSet/node"])["args"]
    assert "node-key" not in json.dumps([item for name, item in items.items() if name != "StatefulSet/node"])


def test_every_region_takes_part_in_the_backups() -> None:
    items = render(*set_options("backups.bucket=s3://a/b,backups.keySecret=c"))
    assert "--every-s=120" in container(items["CronJob/backup"]["spec"]["jobTemplate"])["args"]


def test_plain_text_behind_a_proxy_is_declined_by_name() -> None:
    declined = "--set=decline={link-tls,proxy-tls,etcd-tls,backups}"
    items = render(f"--set={REQUIRED},endpoint.behindTlsProxy=true", declined)
    assert "--behind-tls-proxy" in container(items["Deployment/manager"])["args"]


def test_a_named_region_makes_the_backups_and_all_watch_their_age() -> None:
    shared = "backups.bucket=s3://a/b,backups.keySecret=c,backups.placeRegion=two,backups.keepDaily=0"
    here, *others = (
        render(*set_options(values))
        for values in (f"{shared},backups.region=one", f"{shared},backups.region=two", "backups.region=two")
    )
    options = container(here["CronJob/backup"]["spec"]["jobTemplate"])["args"]
    assert options[:3] == ["backup", "run", "s3://a/b"]
    assert {"--place-region=two", "--every-s=0", "--keep-daily=1"} <= set(options)
    assert not [items for items in others if "CronJob/backup" in items]
    assert all("--backup-age-max-s=3600" in container(one["Deployment/manager"])["args"] for one in (here, *others))


def test_no_clients_does_not_mean_everybody() -> None:
    policy = render(*set_options(), "--set-json=networkPolicy.clients=[]")["NetworkPolicy/manager"]
    assert [rule["ports"] for rule in policy["spec"]["ingress"]] == [[{"port": 9424}]]


@pytest.mark.parametrize(
    ("values", "message"),
    [
        ("region=", "region: name this"),
        ("region=EU_West", "does not match pattern"),
        (f"region={'x' * 31}", "region: with cluster it may have 37"),
        ("image.tag=", "image: give"),
        ("etcd.endpoints=null", "etcd.endpoints: name"),
        ("console.enabled=true", "console: give tlsSecret"),
        ("console.enabled=true,console.behindTlsProxy=true", "or add proxy-tls to decline"),
        ("endpoint.behindTlsProxy=true", "or add proxy-tls to decline"),
        ("etcd.user=a", "etcd.user: give both"),
        ("backups.bucket=s3://a", "backups.keySecret: give both"),
        ("backups.keySecret=a", "backups.keySecret: give both"),
        ("backups.bucket=s3://a,backups.claim=b", "backups.claim: give either"),
        ("nodes.replica=2", "replica"),
        ("links.tlsSecret=a", "set links.advertise to dns"),
        ("prometheus.serviceMonitor.enabled=true", "networkPolicy.monitoring: name"),
        ("nodes.autoscaling.enabled=true", "nodes.autoscaling: it needs prometheus.url"),
        (f"{SCALED},managers.replicas=11", "managers.replicas: with autoscaling"),
        ("nodes.postgres.move=to-embedded", "it needs nodes.postgres.url"),
        ("nodes.postgres.url=postgresql://a:b@c/d", "it must have no password"),
        ("nodes.postgres.url=postgresql://c/d,nodes.replicas=2", "a database of its own"),
        ("nodes.postgres.url=postgresql://c/d", "decline TLS with sslmode=disable"),
        ("nodes.postgres.url=postgresql://c/d?sslmode=prefer", "add sslmode=verify-full"),
        ("decline={tls}", "decline"),
        ("decline={encryption-at-rest}", "it has encryption-at-rest, but you give nodes.keySecret"),
        ("backups.region=one", "or add backups to decline"),
        (f"{POSTGRES},snapshots.enabled=true", "such nodes have no messages on their volumes"),
    ],
)
def test_bad_values_are_refused(values: str, message: str) -> None:
    done = helm("template", CHART, *set_options(values))
    assert done.returncode == 1
    assert message in done.stderr


RISING = " ".join(str(0.6 * minute**2) for minute in range(41))
"""Processor seconds of a manager whose load rises by 2 % of a core each minute."""
PEAK_AT_MINUTE_60 = "0+6x59 360+48x19 1320+6x1500"


@pytest.mark.parametrize(
    ("kind", "pods", "minute", "wanted"),
    [
        pytest.param("manager", ["0+48x60"] * 2, 60, {"load": 3, "trend": 3, "season": 0}, id="busy"),
        pytest.param("manager", ["0+48x60"] * 2, 60, {"queues": 6}, id="the rate is forecast to double"),
        pytest.param("manager", ["0+48x60"], 60, {"queues": 0}, id="too few messages to tell"),
        pytest.param("manager", [RISING] * 2, 40, {"load": 3, "trend": 4}, id="rising"),
        pytest.param("manager", [PEAK_AT_MINUTE_60] * 2, 1440 + 45, {"season": 1}, id="long before the peak"),
        pytest.param("manager", [PEAK_AT_MINUTE_60] * 2, 1440 + 53, {"load": 1, "season": 3}, id="before the peak"),
        pytest.param("node", ["0.2+0x10", "0.25+0x10"], 10, {"disk": 3}, id="all disks are full"),
        pytest.param("node", ["0.2+0x10", "0.25+0x10", "1+0x10"], 10, {"disk": 3}, id="one more node is enough"),
        pytest.param("node", ["0.5+0x9 0.2"], 10, {"disk": 1}, id="full for a moment"),
    ],
)
def test_autoscaling(tmp_path: Path, kind: str, pods: list[str], minute: int, wanted: dict[str, int]) -> None:
    """Prometheus computes the rendered queries. ``pods``: a value for each minute. ``wanted``: pods, by trigger."""
    need("promtool")
    metric = {"manager": "process_cpu_seconds_total", "node": "shadowq_node_disk_free_ratio"}[kind]
    triggers = render(*set_options(SCALED))[f"ScaledObject/{kind}"]["spec"]["triggers"]
    queries = {item["name"]: "ceil(({query}) / {threshold})".format(**item["metadata"]) for item in triggers}
    rate = "shadowq_queue_message_rate"
    series = [
        {"series": f'{name}{{namespace="queues",service="shadowq-{region}-{kind}",pod="{region}{n}"}}', "values": one}
        for region in ("one", "other")
        for n, pod in enumerate(pods)
        for name, one in {metric: pod, rate: "60+0x60", f"{rate}_forecast": "120+0x60"}.items()
    ]
    checks = [
        {"expr": queries[name], "eval_time": f"{minute}m", "exp_samples": [{"labels": "{}", "value": count}]}
        for name, count in wanted.items()
    ]
    test = {"interval": "1m", "input_series": series, "promql_expr_test": checks}
    (tmp_path / "test.yml").write_text(json.dumps({"tests": [test]}))
    subprocess.run(["promtool", "test", "rules", tmp_path / "test.yml"], check=True)
