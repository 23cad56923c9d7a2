"""Whatever has message bodies or secrets is private, with the usual umask and in directories of earlier releases."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from shadow_nodes.core.store_interface import LogEntry, ShardWrite
from shadow_nodes.storage.opening import open_or_replace
from shadowq.runtime.private_files import make_private_directory
from shadowq_dev.storage import DiskStorage
from shadowq_tools.backup.targets import DirectoryTarget
from shadowq_tools.local_cluster.cluster import LocalCluster


@pytest.fixture(autouse=True)
def usual_umask() -> Iterator[None]:
    former = os.umask(0o022)
    yield
    os.umask(former)


def open_to_others(folder: Path) -> list[str]:
    return [path.name for path in (folder, *folder.rglob("*")) if path.stat().st_mode & 0o077]


def test_a_store_is_private_also_if_an_earlier_release_has_made_it(tmp_path: Path) -> None:
    (data := tmp_path / "data").mkdir()
    with closing(open_or_replace(data)[0]) as store:
        store.write([ShardWrite("0000000000000001/0", entries=[LogEntry(1, 1, b"card 4111", 1)])])
        assert open_to_others(data) == []
    for path in (data, *data.iterdir()):
        path.chmod(0o755 if path.is_dir() else 0o644)
    with closing(open_or_replace(data)[0]):
        assert open_to_others(data) == []


def test_the_data_of_shadowq_dev_is_private(tmp_path: Path) -> None:
    with closing(DiskStorage(tmp_path / "data")):
        assert open_to_others(tmp_path / "data") == []


def test_a_backup_is_private_also_in_a_directory_that_is_not(tmp_path: Path) -> None:
    (root := tmp_path / "backups").mkdir()
    for name in ("manifest", "blocks/one"):
        DirectoryTarget(root).put(name, b"card 4111")
    assert open_to_others(root) == [root.name]


def test_a_shared_directory_stays_shared(tmp_path: Path) -> None:
    tmp_path.chmod(0o1777)
    make_private_directory(tmp_path)
    assert tmp_path.stat().st_mode & 0o7777 == 0o1777


def test_a_local_cluster_is_private(tmp_path: Path) -> None:
    (data := tmp_path / "data").mkdir()
    with LocalCluster(data, regions=["here"], port=0):
        pass
    assert {path.stat().st_mode & 0o777 for path in (data, data / "etcd", data / "logs")} == {0o700}
    assert open_to_others(data / "node-here") == []
