"""Carries out a restore: checks all that can be checked, reserves the names, and then loads and publishes each queue.

Model: a restored queue is a new queue, whose record says where it came from. So a repeated command leaves out the
queues that are done, and begins the others anew.
Invariants: nothing changes in the cluster before all checks have passed. A queue is loaded only into regions that the
later backups and the cluster still allow it, and gets no right that they have withdrawn, unless the operator consents.
"""

import secrets
from collections import defaultdict
from fnmatch import fnmatchcase
from typing import NamedTuple, TypeVar

from msgspec.structs import asdict, replace

from distribution_manager.admin.backup_messages import (
    BRIEF_BYTES_MAX,
    Access,
    Catalog,
    LoadAnswer,
    RestoredQueue,
    decode,
)
from distribution_manager.core.etcd.records import QueueMetadata
from distribution_manager.core.metadata.revocations import Credential
from distribution_manager.core.queue_config.queue_attributes import dead_letter_queue
from distribution_manager.core.queue_config.regions import forbidden_regions, leaves_regions
from distribution_manager.core.queue_config.task_attributes import COPY_TO, subscribers_of
from distribution_manager.core.queue_config.topic_attributes import subscriptions_of
from distribution_manager.service.consent import targets_in
from shadowq.admin import routes
from shadowq.admin.backup import BackupRecord, CheckQuery
from shadowq.admin.route import Request
from shadowq.client.admin import TIMEOUT_S, AdminClient
from shadowq.protocol import versions
from shadowq.protocol.commands import Command, Entry, EraseHistory, Operation, Restore, Session, ShardKey, encode
from shadowq.protocol.copies import STEP_SECONDS_MAX, ApplyEntries, InstallRows, LogEntry, RestoreStep, StageRows
from shadowq.protocol.errors import ShadowQError
from shadowq.protocol.ids import SESSION_BITS
from shadowq.protocol.moves import Move, Property, holds, refuse
from shadowq_tools.backup import succession
from shadowq_tools.backup.check_and_prune import damaged_chunks
from shadowq_tools.backup.create import read_catalog, read_marks
from shadowq_tools.backup.errors import BackupError, DamagedError
from shadowq_tools.backup.forecast import Forecast, forecast
from shadowq_tools.backup.later_rights import confined, restricted
from shadowq_tools.backup.new_records import placed_anywhere, renamed
from shadowq_tools.backup.repository import Repository
from shadowq_tools.backup.restore_plan import Plan, ShardPlan, Wish, make_plan
from shadowq_tools.backup.work import Work, always

GO_ON = (
    "rerun the command, with --backup if there is a newer backup by then, or discard the remaining queues with "
    "shadowq restore --abort"
)
T = TypeVar("T")


class Restored(NamedTuple):
    """``queues``: the number of messages of each, by its new name. ``done_before``: by an earlier command.

    ``revoked``: the access keys and operators that are left out. ``owns_place``: the cluster may back up there.
    ``restricted``: by a queue's new name, what follows later changes: attributes, "sources" and "history".
    Only a dry run has ``forecasts``.
    """

    plan: Plan
    queues: dict[str, int]
    done_before: list[str]
    access_records: int
    revoked: list[str]
    owns_place: bool
    restricted: dict[str, list[str]]
    forecasts: dict[str, Forecast]


def restore(admin: AdminClient, repository: Repository, wish: Wish, work: Work, *, dry_run: bool = False) -> Restored:
    """Raises BackupError, ClusterError, ConsentError."""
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
        self._saved = {one.name: one for one in plan.queues if origins.get(plan.names[one.name]) != self._origin(one)}
        self._left = self._as_allowed_now()
        self._erased = self._erased_since() if holds(Move.RESTORE, Property.PROTECTION, wish.without) else set()
        self._ids = {queue.queue_id: f"{secrets.randbits(SESSION_BITS):016x}" for queue in self._left}
        self._chunks = [one for queue in self._left for shard in queue.shard_keys for one in plan.shards[shard].chunks]
        self._credentials: dict[str, Credential] = {}
        self._revoked: set[str] = set()
        self._skipped: list[str] = []
        self._owns_place = True
        if wish.is_whole:
            record = succession.read_record(admin)
            self._owns_place = succession.is_own([*plan.later, plan.manifest][0], catalog, record)
            if not wish.without_keys:
                self._plan_access(record)

    def _as_allowed_now(self) -> list[QueueMetadata]:
        backups = [self._plan.manifest, *self._plan.later]
        whole, placed = defaultdict[str, list[QueueMetadata]](list), defaultdict[str, list[QueueMetadata]](list)
        for queue in (*self._catalog.queues, *(queue for one in backups for queue in one.queues)):
            whole[queue.name].append(queue)
        for backup in backups:
            for queue in backup.placements:
                (whole if backup.has_rights else placed)[queue.name].append(queue)
        queues = list(self._saved.values())
        if holds(Move.RESTORE, Property.REGIONS, self._wish.without):
            queues = [confined(one, whole[one.name] + placed[one.name]) for one in queues]
        if holds(Move.RESTORE, Property.PROTECTION, self._wish.without):
            queues = [restricted(one, whole[one.name]) for one in queues]
        return queues

    def _erased_since(self) -> set[ShardKey]:
        """Return the shards whose history was erased later. The restore must not make it readable again."""
        ends = {shard: self._plan.shards[shard].end_seq for queue in self._left for shard in queue.shard_keys}
        live = [shard for queue in self._catalog.queues for shard in queue.shard_keys if shard in ends]
        seqs = [(shard, one.erased_seq) for shard, one in read_marks(self._admin, self._work, "asking", live).items()]
        for backup in self._plan.manifest, *self._plan.later:
            seqs += [(shard, copy.erased_seq) for shard, copy in backup.shards.items()]
        return {shard for shard, seq in seqs if seq > ends.get(shard, seq)}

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
        self._check_subscribers()
        self._check_regions()
        self._reserve({"check": "1"})
        self._restore_access(check=1)
        if damaged := damaged_chunks(self._repository, manifest, set(self._chunks), self._work):
            raise DamagedError(min(damaged.values()))

    def run(self, *, dry_run: bool) -> Restored:
        """Access keys come last, so that clients cannot create a queue whose name is still to be restored."""
        names = [self._plan.names[queue.name] for queue in self._left]
        done_before = sorted(set(self._plan.names.values()) - set(names))
        changes = {name: found for name, one in zip(names, self._left, strict=True) if (found := self._changes(one))}
        added = len(self._credentials.keys() - self._catalog.access.credentials().keys())
        done = Restored(self._plan, {}, done_before, added, self._skipped, self._owns_place, changes, {})
        if dry_run:
            shards = sum(len(queue.shard_keys) for queue in self._left)
            seen = dict(zip(names, self._work.each("counting", shards, self._left, self._forecast), strict=True))
            return done._replace(queues={name: one.messages for name, one in seen.items()}, forecasts=seen)
        succession.repeat_revocations(self._admin, self._revoked, self._catalog)
        self._reserve({})
        counts = self._work.each("restoring", len(self._chunks), self._left, self._restore_queue, self._is_small)
        return done._replace(queues=dict(zip(names, counts, strict=True)), access_records=self._restore_access(check=0))

    def _forecast(self, queue: QueueMetadata) -> Forecast:
        shards = [(self._plan.shards[one], self._plan.manifest.shards[one]) for one in queue.shard_keys]
        return forecast(self._repository, shards, self._catalog.unix_ms, self._work)

    def _changes(self, queue: QueueMetadata) -> list[str]:
        before, after = (self._record(one).attributes for one in (self._saved[queue.name], queue))
        changes = sorted({name for name, _ in before.items() ^ after.items()})
        changes += [] if queue.sources == self._saved[queue.name].sources else ["sources"]
        return changes + ([] if self._erased.isdisjoint(queue.shard_keys) else ["history"])

    def _reserve(self, query: CheckQuery) -> None:
        def reserve(queue: QueueMetadata) -> None:
            self._work.advance(1)
            self._post(routes.RESTORE_RESERVE(query, encode(self._record(queue))))

        self._work.each("preparing", len(self._left), self._left, reserve, always)

    def _is_small(self, queue: QueueMetadata) -> bool:
        plans = [self._plan.shards[shard] for shard in queue.shard_keys]
        sizes = [plan.snapshot.size_bytes for plan in plans] + [one.size_bytes for plan in plans for one in plan.log]
        return max(sizes) <= BRIEF_BYTES_MAX

    def _check_subscribers(self) -> None:
        """A queue or topic that appears before its subscribers would drop the copies that waited for them."""
        plan, catalog = self._plan, self._catalog
        missing = {queue.name for queue in plan.manifest.queues}
        missing -= {*plan.names.values(), *catalog.restoring, *(queue.name for queue in catalog.queues)}
        for queue in self._left:
            attributes = self._record(queue).attributes
            targets = {one.queue for one in subscribers_of(attributes.get(COPY_TO, ""))}
            targets.update(name for one in subscriptions_of(attributes) for name in (one.queue, one.fallback))
            if lacking := sorted(targets & missing):
                raise BackupError(
                    f"{queue.name} would drop its copies for {', '.join(lacking)}: restore those too, with --queue, "
                    "or restore it under another name with --as"
                )

    def _check_regions(self) -> None:
        """Refuse a link whose target may store outside its source's regions, unless that was so in the backup."""
        saved = {self._plan.names.get(queue.name, queue.name): queue for queue in self._plan.manifest.queues}
        restored = {record.name: record for record in map(self._record, self._left)}
        queues = {queue.name: queue for queue in self._catalog.queues} | restored
        for source in queues.values():
            for name in targets_in(source.attributes):
                if name not in queues or restored.keys().isdisjoint((source.name, name)):
                    continue
                was_so = source.name in saved and name in saved and leaves_regions(saved[source.name], saved[name])
                if not was_so and (regions := forbidden_regions(source, queues[name])):
                    reason = (
                        f"{name} could store messages of {source.name} in {', '.join(sorted(regions))}, outside its "
                        "AllowedRegions: restore the queue alone, under another name"
                    )
                    refuse(Move.RESTORE, Property.REGIONS, self._wish.without, reason)

    def _plan_access(self, record: BackupRecord | None) -> None:
        manifest, later, held = self._plan.manifest, self._plan.later, self._catalog.access.credentials()
        self._revoked = set(self._catalog.access.revoked).union(*(one.access.revoked for one in (manifest, *later)))
        self._credentials = succession.still_valid(manifest, later, self._catalog, record, self._revoked)
        for key, one in manifest.access.credentials().items():
            if key not in self._credentials and any(fnmatchcase(key.partition("/")[2], it) for it in self._wish.revive):
                self._credentials[key] = succession.revived(one, self._catalog.unix_ms)
            elif key not in self._credentials and key not in held:
                self._skipped.append(key.partition("/")[2])

    def _restore_access(self, *, check: int) -> int:
        return sum(
            self._post(routes.RESTORE_ACCESS({"check": str(check)}, encode(Access.of(dict(some)))))
            for some in succession.in_requests(list(self._credentials.items()))
        )

    def _record(self, queue: QueueMetadata) -> QueueMetadata:
        """The new queue's record."""
        record = renamed(queue, self._plan.names)
        record = placed_anywhere(record) if self._wish.anywhere else record
        return replace(
            record,
            queue_id=self._ids[queue.queue_id],
            restored_from=self._origin(queue),
            former_ids=(*queue.former_ids, queue.queue_id) if record.name == queue.name else (),
        )

    # --- one queue -------------------------------------------------------------------------------------------------

    def _restore_queue(self, queue: QueueMetadata) -> int:
        """Returns how many messages it has."""
        new, then, names, count = self._record(queue), self._saved[queue.name], self._plan.names, 0
        pairs = list(zip(queue.shard_keys, new.shard_keys, strict=True))
        for origin, shard in pairs:
            self._load(new.name, shard, self._plan.shards[origin])
        answers = [self._step(new.name, shard, ApplyEntries([])) for _, shard in pairs]
        own = {dead_letter_queue(then): new.name} if dead_letter_queue(new) == new.name else {}
        fallbacks = [one.fallback for one in subscriptions_of(then.attributes)]
        for (origin, shard), answer in zip(pairs, answers, strict=True):
            plan = self._plan.shards[origin]
            if answer.loaded.position.seq != plan.end_seq:
                raise BackupError(f"the nodes have lost a part of queue {new.name}")
            targets = {one: names[one] for one in (*answer.loaded.targets, *fallbacks) if one in names}
            command = Restore(origin, plan.cut, own | targets, "" if new.name == queue.name else new.name)
            if self._catalog.version >= versions.WHOLE_MOVES:
                command = replace(command, age_ms=max(0, answer.unix_ms - _resumed_unix_ms(answer, plan.unix_ms)))
            entry = restore_entry(answer, command, plan.unix_ms, *[EraseHistory()] * (origin in self._erased))
            count += self._step(new.name, shard, ApplyEntries([entry])).loaded.messages
        now_ms = answers[-1].unix_ms
        linked = set(targets_in(queue.attributes))
        opened = (one for one in self._plan.manifest.queues if one.name in linked and queue.name not in one.closed_to)
        creators = {names.get(one.name, one.name): one.creator for one in opened}
        published = RestoredQueue(**asdict(new), target_creators=creators)
        self._post(routes.RESTORE_PUBLISH({}, encode(replace(published, created_ms=now_ms, modified_ms=now_ms))))
        return count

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


def _resumed_unix_ms(answer: LoadAnswer, then_ms: int) -> int:
    """Return the Unix time at which the shard's time has stopped."""
    return max(answer.loaded.now_ms + answer.loaded.unix_offset_ms, then_ms)


def restore_entry(answer: LoadAnswer, command: Restore, then_ms: int, *further: Command) -> LogEntry:
    """The last entry of a restored log, in an epoch of its own. For the shard, no time has passed since ``then_ms``."""
    loaded, attempt = answer.loaded, secrets.randbits(SESSION_BITS)
    epoch, seq = loaded.position.epoch + 1, loaded.position.seq + 1
    now_ms = _resumed_unix_ms(answer, then_ms) - loaded.unix_offset_ms if loaded.position.seq else answer.unix_ms
    operations = [Operation(0, counter, one) for counter, one in enumerate((command, *further), 1)]
    entry = Entry(epoch, seq, now_ms, [Session(attempt, 0)], operations, [], attempt, answer.unix_ms - now_ms)
    return LogEntry(epoch, seq, encode(entry), attempt)
