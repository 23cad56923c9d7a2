"""Backups in a real S3 server, which checks signatures, policies and quotas, and speaks TLS: ``make test-s3``."""

from __future__ import annotations

import json
import os
import secrets
import shutil
import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import boto3
import pytest

from shadowq_tools.backup.bucket import BucketTarget
from shadowq_tools.backup.lock import Lock
from shadowq_tools.local_cluster.ports import free_ports
from tests.backups import Place
from tests.certificates import certify, make_authority
from tests.integration import test_backup
from tests.integration.test_backup import Queues
from tests.small_disks import fill, small_disks
from tests.waiting import wait_for

pytestmark = [
    pytest.mark.long,
    pytest.mark.skipif(not (shutil.which("minio") and shutil.which("mc")), reason="no MinIO: run make test-s3"),
]
cluster, place, queues = test_backup.cluster, test_backup.place, test_backup.queues

BUCKET, URL = "saved", "s3://saved/live"
USER, SECRET = "backups", "the secret of the user"
ROOT, ROOT_SECRET = "root", "the-secret-of-root"
LIST, GET, PUT, DELETE = NEEDED = ("s3:ListBucket", "s3:GetObject", "s3:PutObject", "s3:DeleteObject")
KEYS_PER_LISTING = 1_000


class Minio:
    def __init__(self, folder: Path, port: int) -> None:
        self.folder = folder
        self.endpoint = f"https://127.0.0.1:{port}"
        keys = {"aws_access_key_id": ROOT, "aws_secret_access_key": ROOT_SECRET}
        self.root = boto3.Session().client("s3", endpoint_url=self.endpoint, verify=str(folder / "ca.pem"), **keys)

    def mc(self, *arguments: object, check: bool = True) -> bool:
        host = {"MC_HOST_it": self.endpoint.replace("//", f"//{ROOT}:{ROOT_SECRET}@")}
        command = ["mc", "--config-dir", str(self.folder / "mc"), "--insecure", *map(str, arguments)]
        return subprocess.run(command, env=os.environ | host, stdout=subprocess.DEVNULL, check=check).returncode == 0

    def allow(self, *actions: str) -> None:
        """The user may do nothing else."""
        resources = [f"arn:aws:s3:::{BUCKET}", f"arn:aws:s3:::{BUCKET}/live/*"]
        policy = {"Version": "2012-10-17", "Statement": [{"Effect": "Allow", "Action": actions, "Resource": resources}]}
        (self.folder / "policy.json").write_text(json.dumps(policy))
        self.mc("admin", "policy", "create", "it", "backups", self.folder / "policy.json")

    def objects(self) -> dict[str, str]:
        return {one["Key"]: one["ETag"] for one in self.root.list_objects_v2(Bucket=BUCKET).get("Contents", [])}


@pytest.fixture
def minio(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Minio]:
    """The test's ``place`` is in its bucket."""
    make_authority(tmp_path)
    certify(tmp_path, "private")
    (tmp_path / "private.pem").rename(tmp_path / "public.crt")
    (port,) = free_ports(1)
    command = ["minio", "server", tmp_path / "disk", "--address", f"127.0.0.1:{port}", "--certs-dir", tmp_path]
    settings = {"ROOT_USER": ROOT, "ROOT_PASSWORD": ROOT_SECRET, "BROWSER": "off", "UPDATE": "off"}
    environment = os.environ | {f"MINIO_{name}": value for name, value in settings.items()}
    with (
        small_disks(*[tmp_path / "disk"] * getattr(request, "param", False)),
        (tmp_path / "minio.log").open("w") as log,
        subprocess.Popen(command, env=environment, stdout=log, stderr=log) as process,
    ):
        try:
            minio = Minio(tmp_path, port)
            wait_for(lambda: minio.mc("mb", f"it/{BUCKET}", check=False), 60, "MinIO serves")
            minio.allow(*NEEDED)
            minio.mc("admin", "user", "add", "it", USER, SECRET)
            minio.mc("admin", "policy", "attach", "it", "backups", "--user", USER)
            monkeypatch.setenv("AWS_ACCESS_KEY_ID", USER)
            monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", SECRET)
            monkeypatch.setenv("AWS_CA_BUNDLE", str(tmp_path / "ca.pem"))
            request.getfixturevalue("place").in_bucket(URL, minio.endpoint)
            yield minio
            minio.root.close()
        finally:
            process.kill()


def test_backups_are_made_checked_pruned_and_restored(minio: Minio, queues: Queues, place: Place) -> None:
    queues.create("deep")
    queues.fill("deep", 600)
    queues.create("q", "first")
    first = place.backup("create")["written_bytes"]
    queues.send("q", "second")
    assert place.backup("create")["written_bytes"] < first / 100
    place.backup("create", "--full")
    assert place.backup("check")["intact"] == [1, 2, 3]
    with Lock(BucketTarget(URL, minio.endpoint)):
        assert "another command is writing" in place.backup("prune", "--keep-last", 1, status=1)
    before = minio.objects()
    assert place.backup("prune", "--keep-last", 1)["removed"] == [1, 2]
    assert minio.objects().keys() < before.keys()
    assert place.restore("--suffix=2")["queues"] == {"deep2": 600, "q2": 2}
    assert queues.bodies("q2") == ["first", "second"]

    minio.root.put_object(Bucket=BUCKET, Key=next(key for key in minio.objects() if "/data/" in key), Body=b"x" * 99)
    assert "is damaged" in place.backup("check", status=1)
    assert "is damaged, so nothing is restored" in place.restore("--suffix=3", status=1)
    assert queues.names() == ["deep", "deep2", "q", "q2"]


def test_more_objects_than_one_listing_has(minio: Minio) -> None:
    target, names = BucketTarget(URL, minio.endpoint), [f"data/{number}" for number in range(KEYS_PER_LISTING + 1)]
    with ThreadPoolExecutor(4) as pool:
        list(pool.map(target.put, names, map(str.encode, names)))
    assert target.find("data/").keys() == set(names)


def test_wrong_keys_and_names_change_nothing(
    minio: Minio, queues: Queues, place: Place, monkeypatch: pytest.MonkeyPatch
) -> None:
    def is_refused(advice: str) -> None:
        assert advice in place.backup("create", status=1)
        assert advice in place.restore("--as", "copy", status=1)
        assert (minio.objects(), queues.names()) == (before, ["q"])

    queues.create("q", "first")
    place.backup("create")
    before = minio.objects()
    for variable, advice in [
        ("AWS_ACCESS_KEY_ID", "correct the credentials"),
        ("AWS_SECRET_ACCESS_KEY", "correct the credentials"),
        ("AWS_CA_BUNDLE", "AWS_CA_BUNDLE"),
    ]:
        with monkeypatch.context() as patch:
            patch.setenv(variable, str(place.key_file))
            is_refused(advice)
    place.key_file.write_text("k" * 32)
    is_refused("another key: correct --key-file")
    place.in_bucket("s3://other", minio.endpoint)
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", ROOT)
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", ROOT_SECRET)
    is_refused("create the bucket")


def test_each_permission_is_needed_and_a_restore_only_reads(minio: Minio, queues: Queues, place: Place) -> None:
    queues.create("q", "first")
    place.backup("create")
    queues.send("q", "second")
    before = minio.objects()
    minio.allow(LIST, GET)
    assert place.restore("--as", "copy")["queues"] == {"copy": 1}
    for lacking in (GET, PUT, LIST, DELETE):
        minio.allow(*(action for action in NEEDED if action != lacking))
        assert "(it answers AccessDenied): check that the credentials may" in place.backup("create", status=1)
        assert minio.objects() == before


@pytest.mark.parametrize("minio", [False, True], ids=["quota", "small disk"], indirect=True)
def test_a_full_bucket_is_left_as_it_was(minio: Minio, queues: Queues, place: Place) -> None:
    def is_full() -> bool:
        """MinIO measures only now and then."""
        return not minio.mc("cp", place.key_file, f"it/{BUCKET}/other", check=False)

    queues.create("q")
    queues.fill("q", 2_000)
    queues.create("small", "x")
    place.backup("create")
    queues.call("delete_queue", "q")
    queues.send("small", secrets.token_hex(100_000))
    disk = minio.folder / "disk"
    if disk.is_mount():
        fill(disk)
    else:
        minio.mc("admin", "config", "set", "it", "scanner", "speed=fastest")
        minio.mc("quota", "set", f"it/{BUCKET}", "--size", "1MiB")
    wait_for(is_full, 200)
    before = minio.objects()
    assert "more space or quota" in place.backup("create", status=1)
    assert (minio.objects(), place.backup("check")["intact"]) == (before, [1])

    (disk / "ballast").unlink(missing_ok=True)
    wait_for(lambda: minio.mc("quota", "clear", f"it/{BUCKET}", check=False) and not is_full(), 200)
    assert place.backup("create")["messages"] == 2
    assert place.backup("prune", "--keep-last", 1)["removed"] == [1]
