"""Snapshots of etcd in a repository: ``etcd/UNIX_MS/`` has the numbered pieces of one, and an index that counts them.

Invariant: an index is written after its pieces, and removed before them. Only the lock's holder does either.
"""

from __future__ import annotations

import os
import re
import subprocess
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

from shadowq.protocol.limits import MIB
from shadowq.text.quoting import QUOTED_CHARACTERS_MAX, abridged
from shadowq_tools.backup.errors import BackupError, DamagedError
from shadowq_tools.backup.repository import Repository, Writer, writing

PIECE_BYTES_MAX = 8 * MIB
HEALTH_SECONDS_MAX = 30
SAVE_SECONDS_MAX = 900
_OBJECT = re.compile(r"etcd/([0-9]+)/(index|[0-9]+)")


def times(repository: Repository) -> list[int]:
    """Of the complete snapshots, in Unix milliseconds. The oldest comes first."""
    return sorted(unix_ms for unix_ms, name in _objects(repository) if name.endswith("index"))


def read(repository: Repository, unix_ms: int) -> Iterator[bytes]:
    """Raises DamagedError."""
    for piece in range(int(repository.read(f"etcd/{unix_ms}/index"))):
        yield repository.read(f"etcd/{unix_ms}/{piece}")


def check(repository: Repository) -> dict[int, str]:
    """For each snapshot, what is wrong with it, or "". Those that are removed meanwhile are left out."""
    problems = dict.fromkeys(times(repository), "")
    for unix_ms in problems:
        try:
            sum(map(len, read(repository, unix_ms)))
        except DamagedError as error:
            problems[unix_ms] = str(error)
    return {unix_ms: problems[unix_ms] for unix_ms in times(repository) if unix_ms in problems}


def save(repository: Repository, urls: list[str], keep: int) -> int:
    """Takes one from the first member that gives it, and keeps the ``keep`` newest. Returns its time."""
    unix_ms = int(time.time() * 1000)
    try:
        with tempfile.TemporaryDirectory(prefix="shadowq-etcd-") as folder:
            _download(urls, path := Path(folder, "snapshot"))
            with writing(repository) as writer, path.open("rb") as file:
                _keep_only(writer, earlier := times(repository))
                count = 0
                while piece := file.read(PIECE_BYTES_MAX):
                    repository.write(f"etcd/{unix_ms}/{count}", piece)
                    count += 1
                writer.lock.check()
                repository.write(f"etcd/{unix_ms}/index", b"%d" % count)
                _keep_only(writer, [*earlier, unix_ms][-keep:])
    except OSError as error:
        raise BackupError(f"etcd is not saved ({error}): check that etcdctl is installed, and TMPDIR") from error
    return unix_ms


def _objects(repository: Repository) -> list[tuple[int, str]]:
    return [(int(found[1]), name) for name in repository.target.find("etcd/") if (found := _OBJECT.fullmatch(name))]


def _keep_only(writer: Writer, kept: list[int]) -> None:
    """In reverse order, "index" comes before the numbers."""
    writer.remove(sorted((name for unix_ms, name in _objects(writer.repository) if unix_ms not in kept), reverse=True))


def _download(urls: list[str], path: Path) -> None:
    """etcdctl gets no flag, because it refuses one that is also set by a variable."""
    steps = ((["endpoint", "health"], HEALTH_SECONDS_MAX), (["snapshot", "save", str(path)], SAVE_SECONDS_MAX))
    reason = ""
    for url in urls:
        variables = os.environ | {"ETCDCTL_API": "3", "ETCDCTL_ENDPOINTS": url}
        try:
            for words, timeout_s in steps:
                subprocess.run(["etcdctl", *words], env=variables, capture_output=True, timeout=timeout_s, check=True)
            return
        except (subprocess.CalledProcessError, subprocess.TimeoutExpired) as error:
            said = " ".join((error.stderr or b"").decode(errors="replace").split())
            reason = f"{url}: {abridged(said or str(error), 2 * QUOTED_CHARACTERS_MAX)}"
    raise BackupError(f"no member of etcd gives a snapshot ({reason}): check --etcd, ETCDCTL_* and the room in TMPDIR")
