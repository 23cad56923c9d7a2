"""Logs of every version, with the digests of the states that they lead to.

Model: a file per version. It holds histories of commands as they were logged, and the digest of the state after each of
some entries. If a release has that version, the release itself computed the digests. So a later release that applies an
old log by other rules is found out here, before its replicas part from others.
"""

from __future__ import annotations

import gzip
import random
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import msgspec

from shadow_nodes.core.machine import Machine
from shadowq.protocol.commands import Configure, Tick, Upgrade, decode_entry, encode
from tests.releases import Release, load_releases, python_of, unpack
from tests.unit.shadow_nodes.core.machine.histories import RETENTION_MS, Histories, dense_steps
from tests.unit.shadow_nodes.core.machine.machine_driver import Shard
from tests.unit.shadow_nodes.core.machine.row_histories import RowHistories
from tests.unit.shadow_nodes.core.machine.task_histories import TaskHistories
from tests.unit.shadow_nodes.core.machine.undo_histories import UndoHistories
from tests.unit.shadow_nodes.recorded_logs.further_histories import FurtherHistories, large_steps
from tests.unit.shadow_nodes.recorded_logs.loan_histories import LoanHistories
from tests.unit.shadow_nodes.recorded_logs.pause_histories import PauseHistories
from tests.unit.shadow_nodes.recorded_logs.rare_histories import SCRIPTS
from tests.unit.shadow_nodes.recorded_logs.retry_histories import RetryHistories
from tests.unit.shadow_nodes.recorded_logs.topic_histories import TopicHistories, TopicRowHistories
from tests.unit.shadow_nodes.recorded_logs.workflow_histories import WorkflowHistories

HISTORIES = 40
FURTHER_HISTORIES = 20
"""Since version 2. The last one has large bodies."""
RETRY_HISTORIES = 24
"""Since version 3."""
LOAN_HISTORIES = 24
"""Since version 4."""
WORKFLOW_HISTORIES, TOPIC_HISTORIES, PAUSE_HISTORIES = 24, 12, 12
"""Since version 5."""
ROW_HISTORIES = 16
"""Since version 6. Every fourth one is a topic's."""
UNDO_HISTORIES = 12
"""Since version 6."""
LARGE_MESSAGES = 80
STEPS = 60
DIGEST_EVERY = 20

COMPUTE = """
import sys
import msgspec
from shadow_nodes.core.machine import Machine
try:
    from shadow_nodes.protocol.commands import decode_entry  # release 0.1
except ImportError:
    from shadowq.protocol.commands import decode_entry

def digests(entries):
    machine, found = Machine(), []
    for data in entries:
        machine.apply(decode_entry(data))
        if machine.applied.seq % {every} == 0:
            found.append(machine.digest())
    return found

logs = msgspec.msgpack.decode(sys.stdin.buffer.read())
sys.stdout.buffer.write(msgspec.msgpack.encode([digests(entries) for entries in logs]))
"""


class RecordedLog(msgspec.Struct, frozen=True):
    """``digests``: after every DIGEST_EVERY-th entry."""

    entries: list[bytes]
    digests: list[str]


def path_of(version: int) -> Path:
    return Path(__file__).parent / f"version{version}.gz"


def load(version: int) -> list[RecordedLog]:
    return msgspec.msgpack.decode(gzip.decompress(path_of(version).read_bytes()), type=list[RecordedLog])


def record(version: int, tree: Path) -> None:
    """Writes the version's file anew; a released one only gets more logs. ``tree``: an empty directory."""
    logs = [log.entries for log in load(version)] if _releases_of(version) else []
    count = HISTORIES + FURTHER_HISTORIES * (version > 1) + RETRY_HISTORIES * (version > 2)
    count += LOAN_HISTORIES * (version > 3) + (WORKFLOW_HISTORIES + TOPIC_HISTORIES + PAUSE_HISTORIES) * (version > 4)
    count += (ROW_HISTORIES + UNDO_HISTORIES) * (version > 5)
    logs += [make_log(version, seed) for seed in range(len(logs), count)]
    if version > 5:
        logs += [scripted_log(version, *script) for script in SCRIPTS[len(logs) - count :]]
    recorded = [RecordedLog(log, found) for log, found in zip(logs, compute(version, logs, tree), strict=True)]
    path_of(version).write_bytes(gzip.compress(msgspec.msgpack.encode(recorded), mtime=0))


def make_log(version: int, seed: int) -> list[bytes]:
    chance = random.Random(seed)
    seen, machine = Histories(fifo=bool(seed % 2)), Machine()
    is_large = seed == HISTORIES + FURTHER_HISTORIES - 1
    first_with_topics = HISTORIES + FURTHER_HISTORIES + RETRY_HISTORIES + LOAN_HISTORIES + WORKFLOW_HISTORIES
    if seed >= first_with_topics + TOPIC_HISTORIES + PAUSE_HISTORIES + ROW_HISTORIES:
        seen = UndoHistories(seed % 3 == 0, chance, machine)
    elif seed >= first_with_topics + TOPIC_HISTORIES + PAUSE_HISTORIES:
        seen = (RowHistories if seed % 4 else TopicRowHistories)(seed % 3 == 0, chance, machine)
    elif seed >= first_with_topics + TOPIC_HISTORIES:
        seen = PauseHistories(seed % 4 == 0, chance, machine)
    elif seed >= first_with_topics:
        seen = TopicHistories(seen.fifo, chance, machine)
    elif seed >= HISTORIES + FURTHER_HISTORIES + RETRY_HISTORIES + LOAN_HISTORIES:
        seen = WorkflowHistories(seed % 4 == 0, chance, machine)
    elif seed >= HISTORIES + FURTHER_HISTORIES:
        kind = RetryHistories if seed < HISTORIES + FURTHER_HISTORIES + RETRY_HISTORIES else LoanHistories
        seen = kind(seed % 4 == 0, chance, machine)
    elif version > 1 and seed >= HISTORIES // 2 and not is_large:
        seen = (TaskHistories if seed < HISTORIES else FurtherHistories)(seen.fifo, chance)
    first = [Configure(seen.settings(0, 0, RETENTION_MS, seen.fifo, False))]
    commands = [Upgrade(version), *first] if version > 1 else first
    steps = [(0, [(0, 0, command) for command in commands], 0, ""), *dense_steps(chance, 0 if is_large else STEPS)]
    if is_large:
        steps += large_steps(LARGE_MESSAGES)
        steps += [(0, [], 0, "")] * (DIGEST_EVERY - len(steps))
    entries = []
    for dt_ms, operations, answered_step, _ in steps:
        entry = seen.entry(dt_ms, operations, answered_step)
        seen.learn(machine.apply(entry))
        entries.append(encode(entry))
    return entries


def scripted_log(version: int, script: Callable[[Shard], None], fifo: bool) -> list[bytes]:
    """The script's last entry is one with a digest, so that later work cannot hide what it has done."""
    rehearsal, shard = Shard(fifo=fifo), Shard(fifo=fifo)
    rehearsal.do(Upgrade(version))
    script(rehearsal)
    shard.do(Upgrade(version))
    for _ in range(-len(rehearsal.log) % DIGEST_EVERY):
        shard.do(Tick())
    script(shard)
    return list(shard.log.values())


def _releases_of(version: int) -> list[Release]:
    return [release for release in load_releases() if release.cluster_version == version and release.commit]


def compute(version: int, logs: list[list[bytes]], tree: Path) -> list[list[str]]:
    """The digests, by the last release of that version; by this code, if there is none yet."""
    releases = _releases_of(version)
    python = [sys.executable]
    if releases:
        unpack(releases[-1].commit, tree)
        python = python_of(tree)
    program = [*python, "-c", COMPUTE.format(every=DIGEST_EVERY)]
    done = subprocess.run(program, input=msgspec.msgpack.encode(logs), stdout=subprocess.PIPE, check=True)
    return msgspec.msgpack.decode(done.stdout, type=list[list[str]])


def replay(log: RecordedLog) -> list[str]:
    """The digests by this code."""
    machine, found = Machine(), []
    for data in log.entries:
        machine.apply(decode_entry(data))
        if machine.applied.seq % DIGEST_EVERY == 0:
            found.append(machine.digest())
    return found
