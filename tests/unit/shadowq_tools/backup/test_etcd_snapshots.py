"""A snapshot of etcd reaches the repository whole or not at all, and no temporary file."""

import hashlib
import os

import pytest

from shadowq_tools.backup import etcd_snapshots
from shadowq_tools.backup.errors import BackupError
from tests.backups import Place

SNAPSHOT = b"secret" * 20 + hashlib.sha256(b"secret" * 20).digest()
ETCDCTL = """#!/bin/sh
[ "$1" = endpoint ] && exit 0
[ -p "$3.part" ] || exit 0
[ "$ETCDCTL_ENDPOINTS" = silent ] || cat "$(dirname "$0")/$ETCDCTL_ENDPOINTS" > "$3.part"
echo "$ETCDCTL_ENDPOINTS has failed" >&2
exit 1
"""


def test_only_a_whole_snapshot_is_kept(tmp_path, monkeypatch):
    (tools := tmp_path / "tools").mkdir()
    (tools / "etcdctl").write_text(ETCDCTL)
    (tools / "etcdctl").chmod(0o700)
    (tools / "whole").write_bytes(SNAPSHOT)
    (tools / "cut").write_bytes(SNAPSHOT[:-1])
    monkeypatch.setenv("PATH", str(tools), prepend=os.pathsep)
    monkeypatch.setattr(etcd_snapshots, "PIECE_BYTES_MAX", 25)
    repository = Place(tmp_path).repository
    with pytest.raises(BackupError, match="cut has failed"):
        etcd_snapshots.save(repository, ["silent", "cut"], 2)
    assert etcd_snapshots.times(repository) == []
    unix_ms = etcd_snapshots.save(repository, ["cut", "whole"], 2)
    assert b"".join(etcd_snapshots.read(repository, unix_ms)) == SNAPSHOT
