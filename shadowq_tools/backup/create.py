"""Makes a backup of a running cluster.

Model: all shards are copied in rounds, until one round has needed only their logs. Its beginning is the backup's time.
Invariant: the backup has all that was acknowledged before that time, and each message once; or a warning names the
queue. One queue without a quorum does not keep the others from being saved.
"""

from __future__ import annotations

import secrets
from contextlib import suppress

from msgspec.structs import replace

from distribution_manager.admin.backup_messages import Catalog, decode
from distribution_manager.core.cluster.records import QueueMetadata
from shadowq.admin import routes
from shadowq.admin.backup import BackupRecord
from shadowq.client.admin import AdminClient, ClusterError
from shadowq.now import utc_text
from shadowq.protocol import versions
from shadowq.protocol.commands import ShardKey
from shadowq.version import VERSION
from shadowq_tools.backup.consistent_cut import consistent_cut, effects_in
from shadowq_tools.backup.errors import BackupError, DamagedError, RestoreFirstError
from shadowq_tools.backup.manifest import Manifest, ShardCopy
from shadowq_tools.backup.repository import Repository, Writer, writing
from shadowq_tools.backup.shard_copier import ShardCopier
from shadowq_tools.backup.work import Work

ROUNDS_MAX = 5
FROM_SURVIVORS = (
    "this backup is from surviving replicas: each queue is complete only until the time that shadowq recover shows"
)


def read_catalog(admin: AdminClient, *, survivors: bool = False) -> Catalog:
    """Raises ClusterError, and BackupError if this command cannot work with the cluster's version."""
    catalog = decode(admin.call(routes.BACKUP_CATALOG({"survivors": "1"} if survivors else {})), Catalog)
    if catalog.version < versions.BACKUPS:
        raise BackupError("the cluster is at version 1, which has no backups: run shadowq upgrade --finish first")
    if catalog.version > versions.NEWEST:
        raise BackupError(f"the cluster is at version {catalog.version}: use the shadowq of the managers' release")
    return catalog


def create(
    admin: AdminClient, repository: Repository, work: Work, *, full: bool, survivors: bool = False, forgot: bool = False
) -> tuple[Manifest, int]:
    """The new backup, and how many bytes were written. ``full``: trust nothing that the repository has.

    ``survivors``: take what the reachable replicas have committed, without etcd and without a quorum.
    ``forgot``: the cluster has no record of the newest backup, as after the loss of etcd. It may have lost keys, too.
    """
    if survivors:
        admin = admin.without(admin.silent())  # or each request would wait for the lost managers
    catalog = read_catalog(admin, survivors=survivors)
    with writing(repository) as writer:
        newest = max(repository.numbers(needed=False), default=0)
        if full:
            writer.stored.clear()
        try:
            former = repository.manifest(newest) if newest and not full else None
            if former is not None and (lost := _lost(former, catalog, forgot=forgot)):
                raise RestoreFirstError(
                    f"the cluster lacks {lost}: restore first (if only etcd was lost: shadowq recover, then restore "
                    "--only-keys), or give this cluster another repository. If they are not needed, run "
                    "shadowq backup create --full once"
                )
            manifest = _Backup(admin, writer, work, former, survivors=survivors).make(newest + 1, catalog)
        except DamagedError as error:
            raise BackupError(f"{error}: make a backup that needs no earlier one, with --full") from error
        writer.commit(manifest)
        return manifest, writer.written_bytes


def lost_messages(admin: AdminClient) -> list[str]:
    """Warnings that no manifest has: only earlier backups hold these messages."""
    lost = set[str]()
    with suppress(ClusterError):  # the backup is complete, and earlier releases cannot tell
        lost = {one["queue"] for node in admin.call(routes.STORAGE())["nodes"] for one in node["lost"]}
    return [
        f"queue {name} has lost messages: keep the earlier backups, and see shadowq doctor" for name in sorted(lost)
    ]


def report(admin: AdminClient, news: BackupRecord) -> None:
    """Tells the cluster, unless its etcd is down or its managers are of an earlier release."""
    with suppress(ClusterError):
        admin.call(routes.REPORT_BACKUP({}, news))


def _lost(former: Manifest, catalog: Catalog, *, forgot: bool) -> str:
    """What must be restored before the next backup, or ""."""
    if lost := _lost_queues(former, catalog):
        return f"{len(lost):,} of the queues of backup {former.number}, such as {min(lost)}"
    had, has = ({*(key.access_key_id for key in one.keys), *one.operators} for one in (former.access, catalog.access))
    count = len(had - has) if forgot else 0
    return f"{count:,} of the access keys and operators of backup {former.number}" if count else ""


def _lost_queues(former: Manifest, catalog: Catalog) -> set[str]:
    """After a disaster, a timer must not make an empty or half restored cluster the newest backup.

    While one of the former queues is left, there was no disaster: the others were deleted.
    """
    ids, names = {queue.queue_id for queue in former.queues}, {queue.name for queue in former.queues}
    if any(queue.queue_id in ids for queue in catalog.queues):
        return set()
    return names - {queue.name for queue in catalog.queues if queue.restored_from}


class _Backup:
    def __init__(
        self, admin: AdminClient, writer: Writer, work: Work, former: Manifest | None, *, survivors: bool = False
    ) -> None:
        self._survivors = survivors
        self._admin = admin
        self._writer = writer
        self._work = work
        self._former = {} if former is None else former.shards
        self._copiers: dict[ShardKey, ShardCopier] = {}

    def make(self, number: int, catalog: Catalog) -> Manifest:
        self._round(catalog, "copying", from_start=bool(self._former))
        for _ in range(1, ROUNDS_MAX):
            catalog = self._catalog()
            earlier = {shard: copier.copy.last.seq for shard, copier in self._copiers.items() if copier.copy}
            self._round(catalog, "copying recent changes", from_start=True)
            if not any(copier.took_snapshot for copier in self._copiers.values()):
                break
        cut = self._cut(earlier)
        warnings = [f"{reason}: it is left out; correct it" for reason in catalog.unreadable]
        warnings += [f"queue {name} is left out: finish its restore, or abort it" for name in catalog.restoring]
        warnings += [FROM_SURVIVORS] if self._survivors else []
        queues, shards = [], {}
        for queue in catalog.queues:
            copiers = [self._copiers[shard] for shard in queue.shard_keys]
            if any(copier.deleted for copier in copiers):
                continue
            warnings += [_warning(queue, copier) for copier in copiers if copier.shard not in cut]
            copies = {copier.shard: copier.copy for copier in copiers if copier.copy is not None}
            if len(copies) == len(copiers):
                queues.append(queue)
                for shard, copy in copies.items():
                    shards[shard] = replace(copy, cut_seq=cut.get(shard, copy.last.seq), in_step=shard in cut)
        name = secrets.token_hex(8)
        return Manifest(
            catalog.version, VERSION, number, catalog.unix_ms, name, queues, shards, catalog.access, warnings
        )

    def _catalog(self) -> Catalog:
        return read_catalog(self._admin, survivors=self._survivors)

    def _round(self, catalog: Catalog, text: str, *, from_start: bool) -> None:
        self._copiers = {
            shard: self._copiers.get(shard)
            or ShardCopier(
                self._admin,
                self._writer,
                self._work,
                shard,
                copy=self._kept(shard),
                from_start=from_start,
                survivors=self._survivors,
            )
            for queue in catalog.queues
            for shard in queue.shard_keys
        }
        self._work.each(text, len(self._copiers), self._copiers.values(), ShardCopier.catch_up)

    def _kept(self, shard: ShardKey) -> ShardCopy | None:
        """The former backup's copy, if none of its objects is missing."""
        copy = self._former[shard].since_newest_snapshot() if shard in self._former else None
        return copy if copy is not None and self._writer.stored.issuperset(copy.chunks()) else None

    def _cut(self, earlier: dict[ShardKey, int]) -> dict[ShardKey, int]:
        """``earlier``: the ends before the last round. Those entries are older than the backup's time, so they stay.

        Of a queue that was made during the last round the cut has nothing. So its dead letters stay in their sources.
        """
        copies = {
            shard: copier.copy
            for shard, copier in self._copiers.items()
            if copier.copy is not None and not (copier.failure or copier.deleted or copier.took_snapshot)
        }
        effects = {
            shard: effects_in(self._writer.repository, copy, earlier.get(shard, 0), copy.last.seq)
            for shard, copy in copies.items()
        }
        present = {shard for queue in self._catalog().queues for shard in queue.shard_keys}
        younger = dict.fromkeys(present - self._copiers.keys(), 0)
        return consistent_cut(younger | {shard: copy.last.seq for shard, copy in copies.items()}, effects)


def _warning(queue: QueueMetadata, copier: ShardCopier) -> str:
    if not copier.failure:
        return (
            f"queue {queue.name} was copied at another moment than the others, so dead letters from or to it may be "
            "missing or duplicated: give its nodes more disk, or a greater --log-retained-bytes"
        )
    state = "is left out" if copier.copy is None else f"is only saved as of {utc_text(copier.copy.copied_ms)}"
    return f"queue {queue.name} {state} ({copier.failure}): see shadowq why {queue.name}"
