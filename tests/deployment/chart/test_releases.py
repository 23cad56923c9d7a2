"""Helm installs and upgrades the chart, and its pods run the wheel. kubernetes_server.py says what is real."""

from __future__ import annotations

import json
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from shadowq.version import VERSION
from tests.deployment.chart.conftest import DOMAIN, Kubernetes, set_options
from tests.deployment.chart.kubernetes_server import ETCD_WITH_TLS, ZONES
from tests.deployment.chart.test_rendering import SCALED, each_variant, render
from tests.deployment.conftest import NEXT_VERSION
from tests.deployment.load import parse_key, under_load
from tests.deployment.machines import GATEWAY
from tests.postgres_server import ABSENT, PostgresServer, programs
from tests.waiting import wait_for

pytestmark = [pytest.mark.long, pytest.mark.timeout(1200)]

WAIT_S = 60
NO_QUORUM = ("ServiceUnavailable", "InternalError", "ConnectionClosedError")
"""After a few seconds without a majority, a manager is not ready, and its Service has no endpoint."""


@pytest.fixture(autouse=True)
def uninstall(kubernetes: Kubernetes) -> Iterator[None]:
    yield
    if releases := kubernetes.run("helm", "list", "--short").split():
        kubernetes.run("helm", "uninstall", *releases)


def wait_for_processes(kubernetes: Kubernetes, release: str, version: str, count: int) -> None:
    def versions() -> list[str]:
        status = json.loads(kubernetes.shadowq(release, "status", "--json", f"--wait-s={WAIT_S}"))
        return [process["version"] for process in status["managers"] + status["nodes"]]

    wait_for(lambda: versions() == [version] * count, WAIT_S, f"{count} processes at {version}")


def evict(kubernetes: Kubernetes, pod: str, *, fails: bool = False) -> str:
    eviction = json.dumps({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod}})
    path = f"/api/v1/namespaces/default/pods/{pod}/eviction"
    return kubernetes.run("kubectl", "create", f"--raw={path}", "--filename=-", text=eviction, fails=fails)


def add_kind(kubernetes: Kubernetes, kind: str, group: str, version: str) -> None:
    """The API server then stores such objects. Nothing acts on them."""
    plural, schema = f"{kind.lower()}s", {"type": "object", "x-kubernetes-preserve-unknown-fields": True}
    versions = [{"name": version, "served": True, "storage": True, "schema": {"openAPIV3Schema": schema}}]
    definition = {
        "apiVersion": "apiextensions.k8s.io/v1",
        "kind": "CustomResourceDefinition",
        "metadata": {"name": f"{plural}.{group}"},
        "spec": {
            "group": group,
            "scope": "Namespaced",
            "names": {"kind": kind, "plural": plural},
            "versions": versions,
        },
    }
    kubernetes.run("kubectl", "create", "--filename=-", text=json.dumps(definition))
    kubernetes.run("kubectl", "wait", "--for=condition=Established", f"crd/{plural}.{group}")


@each_variant
def test_the_api_server_accepts_the_objects(kubernetes: Kubernetes, values: tuple[str, ...]) -> None:
    items = render(*set_options(*values), "--namespace=default").values()
    own = [item for item in items if item["kind"] not in ("ScaledObject", "ServiceMonitor", "Schedule")]
    options = ["--dry-run=server", "--validate=strict", "--warnings-as-errors", "--filename=-"]
    assert len(kubernetes.run("kubectl", "create", *options, text="\n".join(map(json.dumps, own))).splitlines()) == len(
        own
    )


def test_three_regions_are_upgraded_under_load(kubernetes: Kubernetes, tmp_path: Path) -> None:
    """With one manager in each region, which is the harder case. No call may fail."""
    releases = first, second, _ = "live-one", "live-two", "live-three"
    with ThreadPoolExecutor() as threads:
        list(threads.map(lambda release: kubernetes.helm("install", release, "managers.replicas=1"), releases))
    wait_for_processes(kubernetes, first, VERSION, 6)
    key = parse_key(kubernetes.shadowq(first, "keys", "create", "load", "--allow=*:*"))
    endpoints = {release: f"http://{release}-sqs.{DOMAIN}:9324" for release in releases}
    pods, upgraded = kubernetes.folder / "pods", "managers.replicas=1,image.tag=next"

    with under_load(tmp_path / "history.jsonl", endpoints, key, enter=kubernetes.enter):
        # while another region's node is away, an upgrade changes nothing
        kubernetes.run("kubectl", "scale", f"statefulset/{second}-node", "--replicas=0")
        wait_for((pods / f"{second}-node-0" / "exits").exists, WAIT_S, "the end of the node")
        assert "pre-upgrade" in kubernetes.helm("upgrade", first, upgraded, "completeWaitSeconds=1", fails=True)
        assert f"not up: {second}-node-0" in next(pods.glob(f"{first}-complete-*/log")).read_text()
        assert "shadowq:next" not in json.dumps(kubernetes.get("statefulsets,deployments", first))
        kubernetes.run("kubectl", "scale", f"statefulset/{second}-node", "--replicas=1")

        for release in releases:
            kubernetes.helm("upgrade", release, upgraded)
        wait_for_processes(kubernetes, first, NEXT_VERSION, 6)

    # as process 1, each has ended by SIGTERM, and none by itself
    exits = [file.read_text() for kind in ("manager", "node") for file in pods.glob(f"live-*-{kind}-*/exits")]
    assert "".join(exits).split() == ["0"] * 7
    kubernetes.run("helm", "uninstall", *releases)
    assert len(kubernetes.get("persistentvolumeclaims", "data-live")) == len(releases)


def test_a_region_with_tls_everywhere_is_spread_and_keeps_its_budget(kubernetes: Kubernetes, tmp_path: Path) -> None:
    release = "tls-one"
    kubernetes.add_secret("tls", "--from-file=ca.crt,tls.crt,tls.key")
    values = [f"{part}.tlsSecret=tls" for part in ("links", "etcd", "endpoint")]
    values.append(f"links.advertise=dns,nodes.replicas=2,etcd.endpoints={{{ETCD_WITH_TLS}}}")
    kubernetes.helm("install", release, *values)
    wait_for_processes(kubernetes, release, VERSION, 4)
    for kind in ("manager", "node"):
        assert {pod["spec"]["nodeName"] for pod in kubernetes.get("pods", f"{release}-{kind}").values()} == set(ZONES)

    key = parse_key(kubernetes.shadowq(release, "keys", "create", "load", "--allow=*:*"))
    endpoints, enter = {release: f"https://{release}-sqs.{DOMAIN}:9324"}, [*kubernetes.enter, "AWS_CA_BUNDLE=ca.crt"]
    with under_load(tmp_path / "history.jsonl", endpoints, key, enter=enter):
        kubernetes.run("kubectl", "cordon", *ZONES)
        for kind in ("manager", "node"):
            one, other = kubernetes.get("pods", f"{release}-{kind}")
            evict(kubernetes, one)
            assert "disruption budget" in evict(kubernetes, other, fails=True)
        kubernetes.run("kubectl", "uncordon", *ZONES)
        kubernetes.run("helm", "test", release)

    # turning autoscaling on leaves the number of nodes as it is
    for kind, group, version in (
        ("ScaledObject", "keda.sh", "v1alpha1"),
        ("ServiceMonitor", "monitoring.coreos.com", "v1"),
    ):
        add_kind(kubernetes, kind, group, version)
    kubernetes.helm("upgrade", release, *values, SCALED, "nodes.replicas=1")
    assert len(kubernetes.get("pods", f"{release}-node")) == 2

    # turning it off must not stop a node
    assert "2 nodes run" in kubernetes.helm("upgrade", release, *values, "nodes.replicas=1", fails=True)


def test_a_node_leaves(kubernetes: Kubernetes) -> None:
    release, node, values = "less-one", "less-one-node-1", ["managers.replicas=1"]
    kubernetes.helm("install", release, *values, "nodes.replicas=2")
    assert "kubectl scale" in kubernetes.helm("upgrade", release, *values, "nodes.replicas=1", fails=True)
    kubernetes.shadowq(release, "evacuate", node)
    kubernetes.run("kubectl", "scale", f"statefulset/{release}-node", "--replicas=1")
    kubernetes.run("kubectl", "wait", "--for=delete", f"pod/{node}", f"--timeout={WAIT_S}s")
    kubernetes.shadowq(release, "forget", node)
    kubernetes.helm("upgrade", release, *values, "nodes.replicas=1")


def test_tls_is_turned_on_region_by_region_under_load(kubernetes: Kubernetes, tmp_path: Path) -> None:
    """With two regions, every call needs the links between them."""
    releases, plain = ("late-one", "late-two"), "managers.replicas=1"
    kubernetes.add_secret("late", "--from-file=ca.crt,tls.crt,tls.key")
    for release in releases:
        kubernetes.helm("install", release, plain)
    wait_for_processes(kubernetes, releases[0], VERSION, 4)
    key = parse_key(kubernetes.shadowq(releases[0], "keys", "create", "load", "--allow=*:*"))
    endpoints = {release: f"http://{release}-sqs.{DOMAIN}:9324" for release in releases}
    tls = f"{plain},links.advertise=dns,links.tlsSecret=late"
    assert "pre-upgrade" in kubernetes.helm("upgrade", releases[0], tls, "completeWaitSeconds=1", fails=True)
    with under_load(tmp_path / "history.jsonl", endpoints, key, enter=kubernetes.enter):
        for mode in ("allow", "prefer", "require"):
            for release in releases:
                kubernetes.helm("upgrade", release, tls, f"links.tlsMode={mode}")


@pytest.mark.skipif(programs() is None, reason=ABSENT)
def test_each_node_has_its_own_database(kubernetes: Kubernetes) -> None:
    with PostgresServer(enter=kubernetes.enter_network) as server:
        server.accept_tls(kubernetes.folder)
        for number in range(2):
            server.sql(f"CREATE DATABASE node_{number} OWNER shadowq")
        kubernetes.add_secret("database", f"--from-file=ca.crt,{server.password_file}")
        tls = "sslmode=verify-full&sslrootcert=/etc/shadowq/postgres/ca.crt"
        url = f"nodes.postgres.url=postgresql://shadowq@{GATEWAY}/node_$(POD_INDEX)?{tls}"
        kubernetes.helm(
            "install", "sql-one", url, "nodes.postgres.secret=database,nodes.replicas=2,managers.replicas=1"
        )
        wait_for_processes(kubernetes, "sql-one", VERSION, 3)
        used = server.sql("SELECT DISTINCT datname FROM pg_stat_activity WHERE usename = 'shadowq' ORDER BY 1")
        assert used == [("node_0",), ("node_1",)]


@pytest.mark.skipif(programs() is None, reason=ABSENT)
def test_a_store_moves_to_postgresql_and_back(kubernetes: Kubernetes, tmp_path: Path) -> None:
    """The node has the only replica, so the messages can be nowhere else. Calls fail while it moves."""
    release = "move-one"
    with PostgresServer(enter=kubernetes.enter_network) as server:
        server.accept_tls(kubernetes.folder)
        kubernetes.add_secret("moved", f"--from-file={server.password_file}")
        url = f"nodes.postgres.url=postgresql://shadowq@{GATEWAY}/{server.new_database()}?sslmode=require"
        values = (url, "managers.replicas=1,nodes.postgres.secret=moved,nodes.settings.store-bytes-max=1GiB")
        kubernetes.helm("install", release, "managers.replicas=1")
        wait_for_processes(kubernetes, release, VERSION, 2)
        key = parse_key(kubernetes.shadowq(release, "keys", "create", "load", "--allow=*:*"))
        endpoints = {release: f"http://{release}-sqs.{DOMAIN}:9324"}
        with under_load(tmp_path / "history.jsonl", endpoints, key, enter=kubernetes.enter, allowed=NO_QUORUM):
            for way in ("to-postgresql", "to-embedded"):
                kubernetes.helm("upgrade", release, *values, f"nodes.postgres.move={way}")
                kubernetes.run("kubectl", "delete", "pod", f"{release}-node-0")  # the move runs a second time
                wait_for_processes(kubernetes, release, VERSION, 2)
                connections = server.sql("SELECT 1 FROM pg_stat_activity WHERE usename = 'shadowq'")
                assert bool(connections) == (way == "to-postgresql")
