"""``shadowq backup run`` with a real cluster and a real etcdctl, and what ``shadowq doctor`` then says."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from shadowq.admin import routes
from shadowq.admin.messages import NewMessage
from shadowq.admin.queues import NewQueue
from shadowq_tools.backup import etcd_snapshots
from shadowq_tools.cli import main
from shadowq_tools.cli.monitoring import doctor
from shadowq_tools.local_cluster.cluster import LocalCluster
from shadowq_tools.local_cluster.commands import Commands
from tests.backups import Place


@pytest.fixture
def cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[LocalCluster]:
    monkeypatch.setenv("PATH", f"{os.environ['PATH']}{os.pathsep}{Path(sys.executable).parent}")
    monkeypatch.setattr(doctor, "BETWEEN_LOOKS_S", 0)
    commands = Commands(["--backup-age-max-s=3600"])
    with LocalCluster(tmp_path / "cluster", regions=["near"], port=0, commands=commands) as cluster:
        yield cluster


def test_rounds_save_queues_and_etcd_and_the_cluster_knows_it(
    cluster: LocalCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsysbinary: pytest.CaptureFixture[bytes]
) -> None:
    place, admin = Place(tmp_path, "--data", cluster.data_dir), cluster.admin
    etcd = f"http://127.0.0.1:{cluster.member('etcd').ports['client']}"

    def findings() -> dict[str, str]:
        capsysbinary.readouterr()
        main(["doctor", "--json", "--data", str(cluster.data_dir)])
        found: list[Any] = json.loads(capsysbinary.readouterr().out)["findings"]
        return {one["kind"]: one["problem"] for one in found if one["where"] == "backups"}

    assert list(findings()) == ["backup-overdue"]
    assert b"shadowq_backup_overdue 1" in admin.get_bytes("/metrics")
    assert [version[:2] for version in admin.checkup()["etcd_versions"].values()] == ["3."]
    admin.call(routes.CREATE_QUEUE({"name": "orders"}, NewQueue()))
    admin.send_message("orders", "job", NewMessage("body"))

    monkeypatch.setattr(etcd_snapshots, "PIECE_BYTES_MAX", 4096)
    monkeypatch.setenv("ETCDCTL_ENDPOINTS", "http://127.0.0.1:1")
    monkeypatch.setenv("ETCDCTL_COMMAND_TIMEOUT", "5s")
    assert len(place.backup("run", "--etcd", f"http://127.0.0.1:1,{etcd}")["notes"]) == 4
    assert place.backup("run")["notes"][0].startswith("nothing to do")
    assert findings() == {}
    assert list(place.backup("check")["etcd_snapshots"].values()) == [""]

    assert main(["backup", "etcd-snapshot", *place.options]) == 0
    (tmp_path / "snapshot").write_bytes(capsysbinary.readouterr().out)
    restorer = shutil.which("etcdctl")
    if (
        "restore"
        not in subprocess.run(["etcdctl", "snapshot", "-h"], capture_output=True, text=True, check=True).stdout
    ):
        restorer = "etcdutl"  # from 3.6
    subprocess.run([str(restorer), "snapshot", "restore", "snapshot", "--data-dir", "new"], cwd=tmp_path, check=True)
    assert b"orders" in (tmp_path / "new/member/snap/db").read_bytes()

    place.path.rename(tmp_path / "disk of another host")
    assert "is not mounted" in place.backup("run", status=1)
    assert not place.path.exists()
    assert "is not mounted" in findings()["backup-failing"]
    assert b"shadowq_backup_failing 1" in admin.get_bytes("/metrics")

    before_ms = admin.call(routes.BACKUP_RECORD())["good_ms"]
    place.backup("create", "--survivors", status=3)
    assert admin.call(routes.BACKUP_RECORD())["good_ms"] == before_ms
    assert place.backup("create")["time_ms"] == admin.call(routes.BACKUP_RECORD())["good_ms"]

    assert "has regular backups" in place.backup("create", "--survivors", status=1)

    cluster.kill("etcd")
    assert findings() == {}


def test_a_successor_displaces_nothing_until_it_takes_over(cluster: LocalCluster, tmp_path: Path) -> None:
    place = Place(tmp_path, "--data", cluster.data_dir)
    cluster.admin.add_operator("ann", {"role": "look", "token_sha256": "0" * 64})
    cluster.admin.add_operator("bob", {"role": "look", "token_sha256": "1" * 64})
    place.backup("run")
    cluster.admin.remove_operator("bob")
    place.backup("create")
    cluster.stop()
    files = place.files()
    with LocalCluster(tmp_path / "successor", regions=["near"], port=0) as successor:
        place.cluster = ("--data", successor.data_dir)
        (warning,) = place.backup("run", "--keep-last", 1, status=3)["warnings"]
        assert "restore first" in warning
        assert place.files() == files
        done = place.restore("--backup", 1)
        assert (done["access_records"], done["revoked"]) == (1, ["bob"])
        assert "--take-over" in place.backup("run", status=3)["warnings"][0]
        assert "--take-over" in place.backup("create", "--full", status=1)
        assert place.files() == files
        assert "--take-over" in successor.admin.call(routes.BACKUP_RECORD())["problem"]
        place.backup("create", "--take-over")
        assert successor.admin.call(routes.BACKUP_RECORD())["problem"] == ""
        assert place.backup("run", "--every-s", 0)["notes"][0].startswith("made backup 4")


def test_backups_bring_revocations_to_an_etcd_from_a_snapshot(cluster: LocalCluster, tmp_path: Path) -> None:
    place, etcd = Place(tmp_path, "--data", cluster.data_dir), cluster.data_dir / "etcd"
    cluster.admin.add_operator("ann", {"role": "look", "token_sha256": "0" * 64})
    cluster.kill("etcd")
    shutil.copytree(etcd, tmp_path / "snapshot")
    cluster.restart("etcd")
    cluster.restart("manager-near")
    cluster.admin.remove_operator("ann")
    place.backup("create")
    cluster.kill("etcd", "manager-near")
    shutil.rmtree(etcd)
    shutil.copytree(tmp_path / "snapshot", etcd)
    for name in "etcd", "manager-near":
        cluster.restart(name)
    assert len(cluster.admin.call(routes.OPERATORS())["operators"]) == 1
    place.backup("run", "--every-s", 0)
    assert cluster.admin.call(routes.OPERATORS())["operators"] == []
