"""Kubernetes' own controller starts the chart's backups."""

from __future__ import annotations

import json
import secrets
import subprocess
import sys
from collections.abc import Iterator

import pytest

from tests.deployment.chart.conftest import Kubernetes
from tests.deployment.machines import GATEWAY
from tests.waiting import wait_for

pytestmark = [pytest.mark.long, pytest.mark.timeout(1200)]

WAIT_S = 240
RELEASE = "kept-one"
S3 = f"http://{GATEWAY}:5000"
CREDENTIALS = ("AWS_ACCESS_KEY_ID=a", "AWS_SECRET_ACCESS_KEY=b")


@pytest.fixture
def bucket(kubernetes: Kubernetes) -> Iterator[str]:
    with subprocess.Popen([*kubernetes.enter_network, sys.executable, "-m", "moto.server", "-H", GATEWAY]) as server:
        try:
            kubernetes.run("curl", "--fail", "--retry", "8", "--retry-connrefused", "--request", "PUT", f"{S3}/kept")
            yield "s3://kept/live"
        finally:
            server.kill()


def test_backups_are_made_and_pruned(kubernetes: Kubernetes, bucket: str, request: pytest.FixtureRequest) -> None:
    def listed(*place: str) -> list[tuple[int, int]]:
        command = [sys.executable, "-m", "distribution_manager", "backup", "list", "--key-file=key", "--json", *place]
        return [(one["backup"], one["access_keys"]) for one in json.loads(kubernetes.run(*CREDENTIALS, *command))]

    def back_up_now(job: str) -> None:
        kubernetes.run("kubectl", "create", "job", job, f"--from=cronjob/{RELEASE}-backup")
        kubernetes.run("kubectl", "wait", "--for=condition=Complete", f"job/{job}", f"--timeout={WAIT_S}s")

    (kubernetes.folder / "key").write_text(secrets.token_hex())
    kubernetes.add_secret("backup", "--from-file=key")
    kubernetes.add_secret("bucket", *(f"--from-literal={one}" for one in CREDENTIALS))
    spec = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}
    claim = {"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "kept"}, "spec": spec}
    kubernetes.run("kubectl", "create", "--filename=-", text=json.dumps(claim))
    values = "managers.replicas=1,backups.keySecret=backup,backups.keepLast=1,backups.keepDaily=0"

    kubernetes.helm("install", RELEASE, values, "backups.claim=kept,backups.schedule=@yearly")
    request.addfinalizer(lambda: kubernetes.run("helm", "uninstall", RELEASE))
    kubernetes.shadowq(RELEASE, "keys", "create", "admin", "--full-access")
    back_up_now("first")
    back_up_now("second")
    assert listed(*map(str, kubernetes.folder.glob("volumes/*/backups"))) == [(2, 1)]

    place = f"backups.bucket={bucket},backups.s3Endpoint={S3},backups.credentialsSecret=bucket"
    kubernetes.helm("upgrade", RELEASE, values, place, "backups.schedule=* * * * *")
    wait_for(
        lambda: any(job["status"].get("succeeded") for job in kubernetes.get("jobs", f"{RELEASE}-backup").values()),
        WAIT_S,
        "a scheduled backup",
    )
    assert listed(bucket, f"--s3-endpoint={S3}")[-1][1] == 1
