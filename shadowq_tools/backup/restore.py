"""Carries out a restore: checks all that can be checked, reserves the names, and then loads and publishes each queue.

Model: a restored queue is a new queue, whose record says where it came from. So a repeated command leaves out the
queues that are done, and begins the others anew.
Invariant: nothing changes in the cluster before all checks have passed.
"""

from __future__ import annotations

import secrets
from typing import NamedTuple, TypeVar

from msgspec.structs import replace

from distribution_manager.admin.backup_messages import Access, Catalog, LoadAnswer, decode
from distribution_manager.core.cluster.records import QueueMetadata, decode_record, meta_key
from distribution_manager.core.queue_config.queue_attributes import redrive_policy
from distribution_manager.core.queue_config.topic_attributes import subscriptions_of
from shadowq.admin import routes
from shadowq.admin.route import Request
from shadowq.client.admin import TIMEOUT_S, AdminClient
from shadowq.protocol.commands import Entry, Operation, Restore, Session, ShardKey, encode
from shadowq.protocol.copies import STEP_SECONDS_MAX, ApplyEntries, InstallRows, LogEntry, RestoreStep, StageRows
from shadowq.protocol.errors import ShadowQError
from shadowq.protocol.ids import SESSION_BITS
from shadowq_tools.backup.check_and_prune import damaged_chunks
from shadowq_tools.backup.create import read_catalog
from shadowq_tools.backup.errors import BackupError, DamagedError
from shadowq_tools.backup.new_records import placed_anywhere, renamed
from shadowq_tools.backup.repository import Repository
from shadowq_tools.backup.restore_plan import Plan, ShardPlan, Wish, make_plan
from shadowq_tools.backup.work import Work

GO_ON = "rerun the command with the same backup, or discard the remaining queues with shadowq restore --abort"
T = TypeVar("T")

RECORDS_PER_REQUEST_MAX = 50


class Restored(NamedTuple):
    """``queues``: the number of messages of each, by its new name. ``done_before``: by an earlier command."""

    plan: Plan
    queues: dict[str, int | None]
    done_before: list[str]
    access_records: int


def restore(admin: AdminClient, repository: Repository, wish: Wish, work: Work, *, dry_run: bool = False) -> Restored:
    """Raises BackupError, ClusterError."""
    catalog = read_catalog(admin)
    try:
        restorer = _Restorer(admin, repository, wish, work, catalog)
        restorer.check()
    except DamagedError as error:
        advice = "find an intact backup with shadowq backup check, and name it with --backup"
        raise BackupError(f"{error}, so nothing is restored: {advice}") from error
    try:
        return restorer.run(dry_run=dry_run)
    except ShadowQError as error:
        raise BackupError(f"{error}. The restore of backup {restorer.backup} is not finished: {GO_ON}") from error


def abort(admin: AdminClient) -> list[str]:
    """Gives up all queues that are reserved, and returns their names."""
    names = read_catalog(admin).restoring
    for name in names:
        admin.call(routes.RESTORE_ABORT({"name": name}))
    return names


class _Restorer:
    def __init__(self, admin: AdminClient, repository: Repository, wish: Wish, work: Work, catalog: Catalog) -> None:
        self._admin = admin
        self._repository = repository
        self._wish = wish
        self._work = work
        self._catalog = catalog
        self._plan = plan = make_plan(repository, wish)
        self.backup = plan.manifest.number
        origins = {queue.name: queue.restored_from for queue in catalog.queues}
        self._left = [queue for queue in plan.queues if origins.get(plan.names[queue.name]) != self._origin(queue)]
        self._ids = {queue.queue_id: f"{secrets.randbits(SESSION_BITS):016x}" for queue in self._left}
        self._chunks = [one for queue in self._left for shard in queue.shard_keys for one in plan.shards[shard].chunks]

    def _origin(self, queue: QueueMetadata) -> str:
        return f"{self._plan.cut}/{queue.queue_id}"

    def _post(self, request: Request[T]) -> T:
        return self._admin.call(request, timeout_s=STEP_SECONDS_MAX + TIMEOUT_S)

    def check(self) -> None:
        manifest, catalog = self._plan.manifest, self._catalog
        if manifest.version > catalog.version:
            raise BackupError(
                f"the backup needs cluster version {manifest.version}: run shadowq upgrade --finish first"
            )
        others = [queue.name for queue in catalog.queues if not queue.restored_from.startswith(f"{self._plan.cut}/")]
        if self._wish.is_whole and others and not self._wish.only_keys:
            raise BackupError(
                f"a full restore needs an empty cluster, and this one has queue {others[0]}: choose queues with "
                "--queue, or other names with --suffix"
            )
        for queue in self._left:
            self._post(routes.RESTORE_RESERVE({"check": "1"}, encode(self._record(queue, queue))))
        self._restore_access(check=1)
        if damaged := damaged_chunks(self._repository, set(self._chunks), self._work):
            raise DamagedError(min(damaged.values()))

    def run(self, *, dry_run: bool) -> Restored:
        """Access keys come last, so that clients cannot create a queue whose name is still to be restored."""
        names = [self._plan.names[queue.name] for queue in self._left]
        done_before = sorted(set(self._plan.names.values()) - set(names))
        if dry_run:
            return Restored(self._plan, dict.fromkeys(names), done_before, 0)
        for queue in self._left:
            self._post(routes.RESTORE_RESERVE({}, encode(self._record(queue, queue))))
        counts = self._work.each("restoring", len(self._chunks), self._left, self._restore_queue)
        return Restored(self._plan, dict(zip(names, counts, strict=True)), done_before, self._restore_access(check=0))

    def _restore_access(self, *, check: int) -> int:
        if not self._wish.is_whole or self._wish.without_keys:
            return 0
        keys, operators = self._plan.manifest.access.keys, list(self._plan.manifest.access.operators.items())
        added = 0
        for start in range(0, max(len(keys), len(operators)), RECORDS_PER_REQUEST_MAX):
            some = slice(start, start + RECORDS_PER_REQUEST_MAX)
            access = Access(keys[some], dict(operators[some]))
            added += self._post(routes.RESTORE_ACCESS({"check": str(check)}, encode(access)))
        return added

    def _record(self, queue: QueueMetadata, then: QueueMetadata) -> QueueMetadata:
        """The new queue's record. ``then``: the former one at the time to which it goes back."""
        record = renamed(replace(then, name=queue.name), self._plan.names)
        record = placed_anywhere(record) if self._wish.anywhere else record
        return replace(
            record,
            queue_id=self._ids[queue.queue_id],
            shards=queue.shards,
            layout=queue.layout,
            layout_number=queue.layout_number,
            restored_from=self._origin(queue),
        )

    # --- one queue -------------------------------------------------------------------------------------------------

    def _restore_queue(self, queue: QueueMetadata) -> int:
        """Returns how many messages it has."""
        new, then, names = self._record(queue, queue), queue, self._plan.names
        pairs = list(zip(queue.shard_keys, new.shard_keys, strict=True))
        for origin, shard in pairs:
            self._load(new.name, shard, self._plan.shards[origin])
        answers = [self._step(new.name, shard, ApplyEntries([])) for _, shard in pairs]
        logged = max((answer.loaded.queue for answer in answers), key=lambda record: record.version)
        if self._wish.at_ms is not None and logged.version:
            then = decode_record(QueueMetadata, meta_key(queue.queue_id), logged.value)
        record = self._record(queue, then)
        own = {_dead_letter_queue(then): new.name} if _dead_letter_queue(record) == new.name else {}
        fallbacks = [one.fallback for one in subscriptions_of(then.attributes)]
        for (origin, shard), answer in zip(pairs, answers, strict=True):
            plan = self._plan.shards[origin]
            if answer.loaded.position.seq != plan.end_seq:
                raise BackupError(f"the nodes have lost a part of queue {new.name}")
            targets = {one: names[one] for one in (*answer.loaded.targets, *fallbacks) if one in names}
            command = Restore(origin, plan.cut, own | targets, "" if new.name == queue.name else new.name)
            entry = restore_entry(answer, command, plan.unix_ms)
            self._step(new.name, shard, ApplyEntries([entry]))
        now_ms = answers[-1].unix_ms
        self._post(routes.RESTORE_PUBLISH({}, encode(replace(record, created_ms=now_ms, modified_ms=now_ms))))
        return sum(answer.loaded.messages for answer in answers)

    def _load(self, name: str, shard: ShardKey, plan: ShardPlan) -> None:
        checkpoint, count = plan.snapshot.checkpoint, 0
        for chunk in plan.snapshot.chunks:
            rows = self._repository.rows(chunk)
            self._step(name, shard, StageRows(checkpoint, count, rows))
            count += len(rows)
            self._work.advance(1, plan.snapshot.size_bytes // len(plan.snapshot.chunks))
        if count:
            self._step(name, shard, InstallRows(checkpoint, count))
        for piece in plan.log:
            entries = [item for item in self._repository.entries(piece) if checkpoint.seq < item.seq <= plan.end_seq]
            self._step(name, shard, ApplyEntries(entries))
            self._work.advance(1, piece.size_bytes)

    def _step(self, name: str, shard: ShardKey, step: RestoreStep) -> LoadAnswer:
        return decode(self._post(routes.RESTORE_LOAD({"name": name, "shard": shard}, encode(step))), LoadAnswer)


def _dead_letter_queue(queue: QueueMetadata) -> str:
    policy = redrive_policy(queue.attributes.get("RedrivePolicy", ""))
    return "" if policy is None else policy[0]


def restore_entry(answer: LoadAnswer, command: Restore, then_ms: int) -> LogEntry:
    """The last entry of a restored log, in an epoch of its own. For the shard, no time has passed since ``then_ms``."""
    loaded, attempt = answer.loaded, secrets.randbits(SESSION_BITS)
    epoch, seq = loaded.position.epoch + 1, loaded.position.seq + 1
    now_ms = max(loaded.now_ms, then_ms - loaded.unix_offset_ms) if loaded.position.seq else answer.unix_ms
    operations = [Operation(0, 1, command)]
    entry = Entry(epoch, seq, now_ms, [Session(attempt, 0)], operations, [], attempt, answer.unix_ms - now_ms)
    return LogEntry(epoch, seq, encode(entry), attempt)
