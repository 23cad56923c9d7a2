"""Runs ``shadowq`` commands on a cluster that this process supervises."""

from __future__ import annotations

import subprocess
import sys
import time

from shadowq_tools.local_cluster.cluster import LocalCluster


def run(cluster: LocalCluster, *arguments: str) -> subprocess.CompletedProcess[str]:
    """Runs a command in its own process. Meanwhile this process, the cluster's supervisor, carries out its requests."""
    command = [sys.executable, "-m", "distribution_manager", *arguments, "--data", str(cluster.data_dir)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as process:
        while process.poll() is None:
            cluster.serve_requests()
            time.sleep(0.05)
        assert process.stdout is not None
        assert process.stderr is not None
        return subprocess.CompletedProcess(command, process.returncode, process.stdout.read(), process.stderr.read())
