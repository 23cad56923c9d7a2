"""``shadowq recover --salvage`` reads stores that each release's own code has written, and set aside."""

from __future__ import annotations

import json
import subprocess
from pathlib import Path

import pytest

from shadowq_tools import cli
from tests.integration.test_releases import needs_history
from tests.releases import Release, python_of, unpack, with_commits

pytestmark = needs_history

SET_ASIDE = """
import contextlib, pathlib, sys
from shadow_nodes.core.machine import Machine
version = int(sys.argv[1])
if version < 2:
    from shadow_nodes.core.store import Checkpoint, LogEntry, ShardWrite
    from shadow_nodes.protocol.commands import *
    from shadow_nodes.storage.sqlite import SqliteStore as Store, open_or_replace
else:
    from shadow_nodes.core.store_interface import Checkpoint, LogEntry, ShardWrite
    from shadow_nodes.storage.opening import LogStore as Store, open_or_replace
    from shadowq.protocol.commands import *

shard, attempt = "00000000000000ff/0", {"attempt": 5} if version else {}
for number, data in enumerate(map(pathlib.Path, sys.argv[2:]), 1):
    store, machine = Store(data), Machine()
    for seq in range(1, 9):
        send = Send([Content(f"body {seq}".ljust(200))])
        entry = Entry(1, seq, 10**6, [Session(7, seq)], [Operation(0, seq, send)], **attempt)
        machine.apply(entry)
        checkpoint = Checkpoint(machine.applied, machine.take_changes()) if seq == 4 else None
        entries = [LogEntry(1, seq, encode(entry), **attempt)]
        store.write([ShardWrite(shard, entries=entries, commit_seq=seq, checkpoint=checkpoint)])
    store.close()
    for path in [data / "store.db", *data.glob("segment-*")]:
        for seq in number, number + 4:
            path.write_bytes(path.read_bytes().replace(b"body %d" % seq, b"DAMAGE"))
    for _ in range(2):
        with contextlib.closing(open_or_replace(data)[0]) as store, contextlib.suppress(Exception):
            list(store.read_rows(shard))
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    "release", [one for one in with_commits() if one.cluster_version < 4], ids=lambda one: one.version
)
def test_two_damaged_stores_give_all_messages(
    release: Release, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """Each lacks one message of its checkpoint, and one after it."""
    unpack(release.commit, tmp_path / "tree")
    nodes = [tmp_path / "a", tmp_path / "b"]
    subprocess.run([*python_of(tmp_path / "tree"), "-c", SET_ASIDE, str(release.cluster_version), *nodes], check=True)
    assert cli.main(["recover", "--salvage", *(str(node / "corrupt-1") for node in nodes)]) == 0
    bodies = [json.loads(line)["body"].strip() for line in capsys.readouterr().out.splitlines()]
    assert bodies == [f"body {seq}" for seq in range(1, 9)]
