"""A manager registers again if its key has disappeared from the registry."""

from __future__ import annotations

import subprocess
import time
from pathlib import Path

from shadowq_tools.local_cluster.cluster import LocalCluster
from shadowq_tools.local_cluster.embedded_etcd import find_etcd

WAIT_S = 30.0


def test_a_manager_without_its_key_registers_again(tmp_path: Path) -> None:
    with LocalCluster(tmp_path, regions=["near", "far"], port=0) as cluster:
        endpoint = f"127.0.0.1:{cluster.member('etcd').ports['client']}"
        etcdctl = [str(find_etcd().with_name("etcdctl")), "--endpoints", endpoint]
        keys = subprocess.run(
            [*etcdctl, "get", "", "--prefix", "--keys-only"], capture_output=True, text=True, check=True
        )
        key = next(line for line in keys.stdout.split() if "/managers/" in line)

        def revision() -> str:
            command = [*etcdctl, "get", key, "-w", "fields"]
            fields = subprocess.run(command, capture_output=True, text=True, check=True).stdout
            return "".join(line for line in fields.splitlines() if line.startswith('"CreateRevision"'))

        before = revision()
        subprocess.run([*etcdctl, "del", key], capture_output=True, check=True)
        deadline = time.monotonic() + WAIT_S
        while revision() in {"", before}:
            assert time.monotonic() < deadline, "the manager did not register again"
            time.sleep(0.1)
