"""What a restore will bring back: which backup, which queues under which names, and each log up to which entry.

Invariant: only the repository is read here. The same wish gives the same cut, whichever queues it names. So a restore
may be interrupted and repeated, or be done queue by queue.
"""

import re
from collections.abc import Iterator
from contextlib import suppress
from fnmatch import fnmatchcase
from itertools import islice
from typing import NamedTuple

from msgspec.structs import replace

from distribution_manager.core.etcd.records import QueueMetadata, decode_record, meta_key
from distribution_manager.core.queue_config.topic_attributes import subscriptions_of
from shadow_nodes.core.machine.checkpoints.rows import decode_header
from shadowq.now import utc_text
from shadowq.protocol.commands import Configure, ShardKey, decode_entry
from shadowq.protocol.limits import CLOCK_SKEW_MAX_MS
from shadowq.protocol.moves import NO_CONSENT, Consent
from shadowq.protocol.reruns import RESULTS_QUEUE
from shadowq.protocol.topics import TOPIC_PREFIX, is_topic
from shadowq_tools.backup.consistent_cut import consistent_cut, effects_in, seq_at
from shadowq_tools.backup.errors import BackupError, DamagedError
from shadowq_tools.backup.manifest import LogPiece, Manifest, ShardCopy, Snapshot
from shadowq_tools.backup.repository import Repository

SHARDS_APART_MS_MAX = 2_000
"""Each shard's Unix time may be wrong by a second. A snapshot must be older than the wanted time for all of them."""


class Wish(NamedTuple):
    """``backup``, ``at_ms``: with neither, the newest backup. ``queues``: patterns of names; none means all.

    ``name``: the new name of the only queue. ``anywhere``: without what the queues say about their placement.
    ``revive``: patterns of access keys and operators that are restored although they were revoked.
    ``without``: see protocol/moves.py. ``skip_damaged``: go on without the later backups that cannot be read.
    """

    backup: int | None = None
    at_ms: int | None = None
    queues: tuple[str, ...] = ()
    name: str = ""
    suffix: str = ""
    anywhere: bool = False
    without_keys: bool = False
    only_keys: bool = False
    revive: tuple[str, ...] = ()
    without: Consent = NO_CONSENT
    skip_damaged: bool = False

    @property
    def is_whole(self) -> bool:
        return not (self.queues or self.name or self.suffix)


class ShardPlan(NamedTuple):
    """``cut``: see Restore. ``unix_ms``: the time to which the shard goes back."""

    snapshot: Snapshot
    log: list[LogPiece]
    end_seq: int
    cut: str
    unix_ms: int

    @property
    def chunks(self) -> list[str]:
        return self.snapshot.chunks + [piece.chunk for piece in self.log]


class Plan(NamedTuple):
    """``queues``: their records at that time. ``names``: the new name of each, by its former one.

    ``later``: the backups after this one, the newest first.
    """

    manifest: Manifest
    cut: str
    queues: list[QueueMetadata]
    names: dict[str, str]
    shards: dict[ShardKey, ShardPlan]
    warnings: list[str]
    later: list[Manifest]


def make_plan(repository: Repository, wish: Wish) -> Plan:
    """Raises BackupError."""
    at_ms, damage = wish.at_ms, dict[str, None]()

    def damaged(error: DamagedError) -> None:
        if not wish.skip_damaged:
            raise BackupError(
                f"{error}, and may have revoked keys or withdrawn rights, so nothing is restored: put a good copy "
                "there, or consent with --skip-damaged"
            ) from error
        damage[f"{error}: repeat the revocations and the changes of rights that only this backup knew"] = None

    if at_ms is None:
        manifest, deleted = _numbered(repository, wish.backup), dict[str, str]()
        cut, present = manifest.cut, manifest.queues
        shards = {shard: _at_end(manifest, shard) for shard in manifest.shards}
    else:
        manifest, deleted = _first_after(repository.newest_first(damaged=damaged), at_ms)
        cut, present = f"{manifest.cut}@{at_ms}", [queue for queue in manifest.queues if queue.created_ms <= at_ms]
        shards = _at_time(repository, manifest, at_ms, cut)
    for pattern in wish.queues:
        if not any(fnmatchcase(queue.name, pattern) for queue in present):
            raise BackupError(deleted.get(pattern) or _where_else(repository, manifest.number, pattern))
    queues = [queue for queue in present if _is_wanted(queue.name, wish)]
    undated = [queue for queue in queues if not all(shard in shards for shard in queue.shard_keys)]
    for queue in undated:
        if not queue.name.endswith(RESULTS_QUEUE):
            raise BackupError(
                f"no backup has the log of queue {queue.name} at that time: choose a backup with --backup "
                f"({manifest.number} is the next one), or other queues with --queue"
            )
        shards |= {shard: _at_end(manifest, shard) for shard in queue.shard_keys}
    if at_ms is not None:
        queues = [_record_at(repository, queue, shards[queue.home]) for queue in queues]
    later = list(repository.newest_first(manifest.number, damaged))
    warnings = [*damage, *(one for one in manifest.warnings if _concerns(one, wish))]
    warnings += [f"{one.name} keeps no history, so it has the results of backup {manifest.number}" for one in undated]
    warnings += _withheld(repository, [one for one in manifest.withheld if _is_wanted(one, wish)])
    warnings += [text for name, text in deleted.items() if _is_wanted(name, wish)]
    if not (present or wish.only_keys):
        others = (one.number for one in repository.newest_first() if one.queues)
        warnings += [f"backup {manifest.number} has no queues: try --backup {one}" for one in islice(others, 1)]
    names = _names(queues, wish)
    warnings += _without_subscribers(queues, names, present)
    return Plan(manifest, cut, queues, names, shards, warnings, later)


def _record_at(repository: Repository, queue: QueueMetadata, home: ShardPlan) -> QueueMetadata:
    """Return the newest record that the log has at that time. The shards stay those of the backup."""
    if queue.modified_ms + CLOCK_SKEW_MAX_MS < home.unix_ms:
        return queue
    logged = [decode_header(repository.rows(chunk)[0][2]).queue for chunk in home.snapshot.chunks[:1]]
    logged += [
        operation.command.queue
        for piece in home.log
        for item in repository.entries(piece)
        if item.seq <= home.end_seq
        for operation in decode_entry(item.data).operations
        if isinstance(operation.command, Configure)
    ]
    records = (decode_record(QueueMetadata, meta_key(queue.queue_id), one.value) for one in logged if one.version)
    own = (one for one in records if one.queue_id == queue.queue_id)  # A restored log begins with another queue's.
    then = max(own, key=lambda one: one.version, default=queue)
    return replace(then, shards=queue.shards, layout=queue.layout, layout_number=queue.layout_number)


def _without_subscribers(
    queues: list[QueueMetadata], names: dict[str, str], present: list[QueueMetadata]
) -> Iterator[str]:
    """The backup has copies that waited for a subscriber only in their topic."""
    omitted = {queue.name for queue in present} - names.keys()
    for queue in queues:
        if others := [one.queue for one in subscriptions_of(queue.attributes) if one.queue in omitted]:
            fate = "may be duplicates" if names[queue.name] == queue.name else "are not restored"
            yield f"{queue.name} is restored without its subscribers {', '.join(others)}: copies that waited {fate}"


def _withheld(repository: Repository, names: list[str]) -> Iterator[str]:
    newest: dict[str, int] = {}
    for backup in repository.newest_first() if names else ():
        newest = {queue.name: backup.number for queue in backup.queues} | newest
    for name in names:
        advice = f"restore it with --queue {name} --backup {newest[name]}" if name in newest else "no backup has it"
        yield f"queue {name} is left out, since its AllowedRegions kept it from this place: {advice}"


def _where_else(repository: Repository, number: int, pattern: str) -> str:
    """A timer has often made more backups before somebody misses a deleted queue."""
    lacks = f"backup {number} has no queue {pattern} at that time"
    for earlier in (one for one in reversed(repository.numbers()) if one < number):
        with suppress(DamagedError):
            if any(fnmatchcase(queue.name, pattern) for queue in repository.manifest(earlier).queues):
                return f"{lacks}: restore it with --backup {earlier}"
    return f"{lacks}: see shadowq backup list --json"


def _is_wanted(name: str, wish: Wish) -> bool:
    return not wish.only_keys and (not wish.queues or any(fnmatchcase(name, pattern) for pattern in wish.queues))


def _concerns(warning: str, wish: Wish) -> bool:
    """That a backup lacks a queue matters only if the queue is wanted."""
    lacking = re.match(r"queue (\S+) is left out", warning)
    return lacking is None or _is_wanted(lacking[1], wish)


def _numbered(repository: Repository, number: int | None) -> Manifest:
    numbers = repository.numbers()
    if number is not None and number not in numbers:
        raise BackupError(f"{repository.target} has no backup {number}: see shadowq backup list")
    return repository.manifest(number or numbers[-1])


def _first_after(manifests: Iterator[Manifest], at_ms: int) -> tuple[Manifest, dict[str, str]]:
    """The first backup after that time; and what to say of the queues that only the backup before it has."""
    if (found := next(manifests, None)) is None:
        raise BackupError("there is no intact backup: check the repository's location, and see shadowq backup check")
    if found.unix_ms < at_ms:
        newest = f"the newest backup is of {utc_text(found.unix_ms)}, before that time"
        raise BackupError(f"{newest}: run shadowq backup create first, or omit --at")
    for before in manifests:
        if before.unix_ms < at_ms:
            text = f"was deleted before backup {found.number}: restore it with --backup {before.number}"
            gone = (queue.name for queue in before.queues if queue.shard(0) not in found.shards)
            return found, {name: f"queue {name} {text}" for name in gone}
        found = before
    if all(queue.created_ms > at_ms for queue in found.queues):
        raise BackupError(f"the oldest backup, of {utc_text(found.unix_ms)}, has no queue so old: correct --at")
    return found, {}


def _at_end(manifest: Manifest, shard: ShardKey) -> ShardPlan:
    """A copy that is not in step with the others is a cut of its own."""
    copy = manifest.shards[shard]
    cut, unix_ms = (manifest.cut, manifest.unix_ms) if copy.in_step else (f"{manifest.cut} {shard}", copy.copied_ms)
    return _shard_plan(copy, copy.snapshots[-1], copy.cut_seq, cut, unix_ms)


def _at_time(repository: Repository, manifest: Manifest, at_ms: int, cut: str) -> dict[ShardKey, ShardPlan]:
    """Of the shards whose copies reach over that time."""
    ends, effects, snapshots = {}, {}, {}
    for queue in manifest.queues:
        for shard in queue.shard_keys:
            copy = manifest.shards[shard]
            older = [snapshot for snapshot in copy.snapshots if snapshot.taken_ms + SHARDS_APART_MS_MAX <= at_ms]
            if queue.created_ms > at_ms:
                ends[shard] = 0
            elif older and (copy.in_step or at_ms <= copy.copied_ms):
                snapshots[shard] = older[-1]
                certain_seq = seq_at(repository, copy, older[-1].checkpoint.seq, at_ms - CLOCK_SKEW_MAX_MS)
                ends[shard] = seq_at(repository, copy, certain_seq, at_ms)
                effects[shard] = effects_in(repository, copy, certain_seq, ends[shard])
    ends = consistent_cut(ends, effects)
    return {
        shard: _shard_plan(manifest.shards[shard], one, ends[shard], cut, at_ms) for shard, one in snapshots.items()
    }


def _shard_plan(copy: ShardCopy, snapshot: Snapshot, end_seq: int, cut: str, unix_ms: int) -> ShardPlan:
    return ShardPlan(snapshot, copy.pieces(snapshot.checkpoint.seq, end_seq), end_seq, cut, unix_ms)


def _names(queues: list[QueueMetadata], wish: Wish) -> dict[str, str]:
    if wish.name and len(queues) != 1:
        raise BackupError(f"--as names one queue, and {len(queues)} are chosen: narrow --queue, or use --suffix")
    names = {}
    for queue in queues:
        ending = ".fifo" if queue.fifo else ""
        name = wish.name or queue.name.removesuffix(ending) + wish.suffix + ending
        if is_topic(queue.name):
            name = TOPIC_PREFIX + name.removeprefix(TOPIC_PREFIX)
        elif is_topic(name):
            raise BackupError(f"{queue.name} cannot become {name}: begin a name with {TOPIC_PREFIX} only for a topic")
        names[queue.name] = name
        if name.endswith(".fifo") != queue.fifo:
            raise BackupError(
                f"{queue.name} cannot become {name}: end a name with .fifo only for a FIFO queue or topic"
            )
    return names
