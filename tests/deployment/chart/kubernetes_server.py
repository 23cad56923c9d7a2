"""Kubernetes, as far as the chart needs it: ``python -m tests.deployment.chart.kubernetes_server FOLDER``

The API server, the scheduler and the controllers are the real ones. This program does the rest, by what they decide: it
runs pods (pods.py), answers DNS for Services as CoreDNS does, and forwards clients to ready pods as kube-proxy does.
Nothing enforces network policies. ShadowQ shares Kubernetes' etcd, which has mutual TLS at a second port.

It has to be process 1 with its own network and mounts. So nothing of it is seen elsewhere, and everything ends with it.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import json
import os
import random
import subprocess
import sys
from pathlib import Path
from typing import Any

from tests.deployment.chart.pods import API, POLL_S, TOKEN, Pod, api
from tests.deployment.machines import GATEWAY, make_network, resolve_at_gateway, run
from tests.dns_server import DnsServer
from tests.waiting import wait_for

ETCD, ETCD_WITH_TLS = f"{GATEWAY}:2379", f"{GATEWAY}:2479"
SERVICES = "10.96.0.0/24"
ZONES = ("a", "b")
VOLUMES = 20
START_S = 300
CONTROLLERS = (
    "deployment,replicaset,statefulset,job,disruption,endpointslice,garbagecollector,serviceaccount,"
    "cronjob,persistentvolume-binder,pvc-protection"
)


def start(program: str, options: str) -> None:
    with open(f"{program}.log", "wb") as log:
        subprocess.Popen([program, *options.split()], stdout=log, stderr=log)


def api_answers() -> bool:
    with contextlib.suppress(OSError):
        return bool(api("/api/v1/namespaces/default/services/kubernetes"))
    return False


def start_control_plane() -> None:
    Path("tokens").write_text(f"{TOKEN},admin,admin,system:masters\n")
    config = {
        "clusters": [{"name": "test", "cluster": {"server": API, "insecure-skip-tls-verify": True}}],
        "users": [{"name": "test", "user": {"token": TOKEN}}],
        "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
    }
    Path("kubeconfig").write_text(
        json.dumps({"apiVersion": "v1", "kind": "Config", "current-context": "test"} | config)
    )
    start(
        "etcd",
        f"--unsafe-no-fsync --listen-client-urls=http://{ETCD},https://{ETCD_WITH_TLS} "
        f"--advertise-client-urls=http://{ETCD} --cert-file=tls.crt --key-file=tls.key --trusted-ca-file=ca.crt",
    )
    start(
        "kube-apiserver",
        f"--etcd-servers=http://{ETCD} --advertise-address={GATEWAY} --service-cluster-ip-range={SERVICES} "
        "--tls-cert-file=tls.crt --tls-private-key-file=tls.key --token-auth-file=tokens "
        f"--service-account-issuer={API} --service-account-key-file=tls.crt --service-account-signing-key-file=tls.key "
        "--disable-admission-plugins=TaintNodesByCondition",
    )
    wait_for(api_answers, START_S, "the API server")
    common = "--kubeconfig=kubeconfig --leader-elect=false --secure-port=0"
    # If the scheduler misses the binding of a pod's claim, it by default looks again only after Helm has given up.
    start("kube-scheduler", f"{common} --pod-max-in-unschedulable-pods-duration=5s")
    start("kube-controller-manager", f"{common} --controllers={CONTROLLERS}")


def add_machines_and_volumes(folder: Path) -> None:
    """The first machine is far larger. So the scheduler uses the second one only to spread pods."""
    for zone, size in zip(ZONES, (1000, 16), strict=True):
        labels = {"topology.kubernetes.io/zone": zone, "kubernetes.io/hostname": zone}
        status = {"capacity": {"cpu": size, "memory": f"{4 * size}Gi", "pods": 100}}
        api("/api/v1/nodes", "POST", {"metadata": {"name": zone, "labels": labels}, "status": status})
    for number in range(VOLUMES):
        place = {"path": str(folder / "volumes" / str(number))}
        spec = {"capacity": {"storage": "100Gi"}, "accessModes": ["ReadWriteOnce"], "hostPath": place}
        api("/api/v1/persistentvolumes", "POST", {"metadata": {"name": f"volume-{number}"}, "spec": spec})


class Services:
    """Names and addresses of the Services in the default namespace."""

    def __init__(self) -> None:
        self.dns = DnsServer()
        self._targets: dict[str, list[tuple[str, int]]] = {}
        self._servers: dict[str, asyncio.Server] = {}

    async def update(self, services: list[Any], slices: list[Any]) -> None:
        self.dns.records, self._targets = {}, {}
        specs = {service["metadata"]["name"]: service["spec"] for service in services}
        for part in slices:
            name = part["metadata"]["labels"]["kubernetes.io/service-name"]
            domain = f"{name}.default.svc.cluster.local"
            address = specs.get(name, {}).get("clusterIP", "None")
            if address != "None":
                self.dns.a(domain, address, ttl=5)
            for endpoint in [each for each in part["endpoints"] or [] if each["conditions"]["ready"]]:
                (pod,) = endpoint["addresses"]
                self._targets.setdefault(address, []).append((pod, part["ports"][0]["port"]))
                if address == "None":
                    self.dns.a(domain, pod, ttl=5)
                    self.dns.a(f"{endpoint.get('hostname', pod.replace('.', '-'))}.{domain}", pod, ttl=5)
        for spec in specs.values():
            if (address := spec["clusterIP"]) not in ("None", *self._servers):
                forward = functools.partial(self._forward, address)
                self._servers[address] = await asyncio.start_server(forward, address, spec["ports"][0]["port"])

    async def _forward(self, address: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer), contextlib.suppress(OSError):
            if targets := self._targets.get(address):
                pod_reader, pod_writer = await asyncio.open_connection(*random.choice(targets))
                await asyncio.gather(copy(reader, pod_writer), copy(pod_reader, writer))


async def copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with contextlib.closing(writer):
        while data := await reader.read(65536):
            writer.write(data)
            await writer.drain()


async def listed(group: str, kind: str) -> list[Any]:
    return (await asyncio.to_thread(api, f"/{group}/v1/namespaces/default/{kind}"))["items"]


async def serve(folder: Path) -> None:
    services = Services()
    await services.dns.start(GATEWAY, 53)
    pods: dict[str, Pod] = {}
    print("started", flush=True)
    while True:
        for pod in await listed("api", "pods"):
            uid = pod["metadata"]["uid"]
            if uid not in pods and "nodeName" in pod["spec"]:
                pods[uid] = Pod(pod, len(pods) + 1, folder)
                pods[uid].start()
            if uid in pods and "deletionTimestamp" in pod["metadata"]:
                pods[uid].deleted.set()
        await services.update(await listed("api", "services"), await listed("apis/discovery.k8s.io", "endpointslices"))
        await asyncio.sleep(POLL_S)


def main(folder: Path) -> None:
    os.chdir(folder)
    make_network()
    resolve_at_gateway(folder)
    Path("/run/netns").mkdir(exist_ok=True)
    run("mount", "-t", "tmpfs", "tmpfs", "/run/netns")
    run("ip", "route", "add", "local", SERVICES, "dev", "lo")
    start_control_plane()
    add_machines_and_volumes(folder)
    asyncio.run(serve(folder))


if __name__ == "__main__":
    main(Path(sys.argv[1]))
