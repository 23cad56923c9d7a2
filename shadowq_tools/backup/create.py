"""Makes a backup of a running cluster.

Model: all shards are copied in rounds, until one round has needed only their logs. Its beginning is the backup's time.
Invariant: the backup has all that was acknowledged before that time, and each message once; or a warning names the
queue. One queue without a quorum does not keep the others from being saved. No message of a queue with AllowedRegions
is written to a place that is not known to be in one of them, unless the operator consents.
"""

import secrets
from contextlib import suppress
from itertools import batched, compress

from msgspec.structs import replace

from distribution_manager.admin.backup_messages import MARKS_MAX, Access, Catalog, Mark, decode
from distribution_manager.core.etcd.records import QueueMetadata
from distribution_manager.core.placement.queue_preferences import preferences_of
from shadowq.admin import routes
from shadowq.admin.backup import BackupRecord
from shadowq.client.admin import AdminClient, ClusterError
from shadowq.now import utc_text
from shadowq.protocol import versions
from shadowq.protocol.commands import ShardKey
from shadowq.protocol.limits import CLOCK_SKEW_MAX_MS
from shadowq.version import VERSION
from shadowq_tools.backup import succession
from shadowq_tools.backup.consistent_cut import consistent_cut, effects_in
from shadowq_tools.backup.errors import BackupError, DamagedError, RestoreFirstError
from shadowq_tools.backup.later_rights import without_messages
from shadowq_tools.backup.manifest import Manifest, ShardCopy
from shadowq_tools.backup.repository import Repository, Writer, writing
from shadowq_tools.backup.shard_copier import ShardCopier
from shadowq_tools.backup.work import Work, always

ROUNDS_MAX = 5
ANY_REGION = "any"
FROM_SURVIVORS = (
    "this backup is from surviving replicas: each queue is complete only until the time that shadowq recover shows"
)


def read_catalog(admin: AdminClient, *, survivors: bool = False) -> Catalog:
    """Raises ClusterError, and BackupError if this command cannot work with the cluster's version."""
    catalog = decode(admin.call(routes.BACKUP_CATALOG({"survivors": "1"} if survivors else {})), Catalog)
    if catalog.version > versions.NEWEST:
        raise BackupError(f"the cluster is at version {catalog.version}: use the shadowq of the managers' release")
    return catalog


def read_marks(admin: AdminClient, work: Work, text: str, shards: list[ShardKey]) -> dict[ShardKey, Mark]:
    """Return the marks that are quickly found. Raises ClusterError if no manager answers."""

    def read(page: tuple[ShardKey, ...]) -> dict[ShardKey, Mark]:
        work.advance(1)
        with suppress(ClusterError):
            return decode(admin.call(routes.BACKUP_MARKS({"shards": ",".join(page)})), dict[ShardKey, Mark])
        admin.call(routes.HEALTH())
        return {}

    pages = list(batched(shards, MARKS_MAX, strict=False))
    return {shard: mark for found in work.each(text, len(pages), pages, read) for shard, mark in found.items()}


def create(
    admin: AdminClient,
    repository: Repository,
    work: Work,
    *,
    full: bool,
    survivors: bool = False,
    take_over: bool = False,
    region: str = "",
) -> tuple[Manifest, int]:
    """The new backup, and how many bytes were written. ``full``: trust no data that the repository has.

    ``survivors``: take what the reachable replicas have committed, without etcd and without a quorum.
    ``take_over``: the place may be another cluster's. ``region``: the place's, ANY_REGION, or "" if it is unknown.
    """
    if survivors:
        admin = admin.without(admin.silent())  # or each request would wait for the lost managers
    catalog = read_catalog(admin, survivors=survivors)
    with writing(repository) as writer:
        record = None if survivors else succession.read_record(admin)
        newest, last = max(repository.numbers(needed=False), default=0), next(repository.newest_first(), None)
        if last is not None:
            if survivors and FROM_SURVIVORS not in last.warnings:
                raise BackupError(f"{repository.target} has regular backups, which may hold more: name another place")
            if not (take_over or succession.is_own(last, catalog, record)):
                raise RestoreFirstError(
                    f"{repository.target} has the backups of another cluster: give this one another place. To replace "
                    f"that cluster, restore first. Then, {succession.TAKE_OVER}"
                )
        forgot = last is not None and not full and succession.has_forgotten(last, record)
        if last is not None and forgot and last.queues and not catalog.queues:
            also = " --take-over" if take_over else ""
            raise RestoreFirstError(
                f"the cluster has no queue, and no record of backup {last.number}: restore first (if only etcd was "
                f"lost: shadowq recover). If its queues are not needed, run shadowq backup create --full{also} once"
            )
        if last is not None and not survivors:
            succession.repeat_revocations(admin, last.access.revoked, catalog)
        if full:
            writer.stored.clear()
        try:
            former = repository.manifest(newest) if newest and not full else None
            manifest = _Backup(admin, writer, work, former, survivors=survivors, region=region).make(
                newest + 1, catalog
            )
        except DamagedError as error:
            raise BackupError(f"{error}: make a backup that needs no earlier one, with --full") from error
        if last is not None:
            manifest = _with_deleted_of(last, _with_access_of(last, manifest, forgot=forgot), repository)
        writer.commit(manifest)
        return manifest, writer.written_bytes


def lost_messages(admin: AdminClient) -> list[str]:
    """Warnings that no manifest has: only earlier backups hold these messages."""
    lost = set[str]()
    with suppress(ClusterError):  # the backup is complete even if the cluster does not answer now
        lost = {one["queue"] for node in admin.call(routes.STORAGE())["nodes"] for one in node["lost"]}
    return [
        f"queue {name} has lost messages: keep the earlier backups, and see shadowq doctor" for name in sorted(lost)
    ]


def report(admin: AdminClient, news: BackupRecord) -> None:
    """Tells the cluster, unless its etcd is down."""
    with suppress(ClusterError):
        admin.call(routes.REPORT_BACKUP({}, news))


def _with_access_of(former: Manifest, new: Manifest, *, forgot: bool) -> Manifest:
    """The newest backup has all revocations, and the credentials that went with etcd and are not restored yet."""
    revoked, held = {*former.access.revoked, *new.access.revoked}, new.access.credentials()
    lost = {key: one for key, one in succession.unrevoked(former.access, revoked).items() if forgot and key not in held}
    warning = (
        f"the cluster lacks {len(lost):,} of the access keys and operators of backup {former.number}: run shadowq "
        "restore --only-keys, or if they are not needed, shadowq backup create --full once"
    )
    warnings = [*new.warnings, warning] if lost else new.warnings
    return replace(new, access=Access.of(held | lost, revoked), warnings=warnings, carries_access=bool(lost))


def _with_deleted_of(former: Manifest, new: Manifest, repository: Repository) -> Manifest:
    """A deleted queue's last record outlasts pruning, for as long as some backup may have an earlier one."""
    ids = {queue.queue_id for queue in (*new.queues, *new.placements)}
    records = (*former.queues, *(former.placements if former.has_rights else ()))
    deleted, oldest_ms = [queue for queue in records if queue.queue_id not in ids], 0
    with suppress(DamagedError):
        oldest_ms = repository.manifest(repository.numbers()[0]).unix_ms if deleted else 0
    kept = [one for one in deleted if max(one.created_ms, one.modified_ms) + CLOCK_SKEW_MAX_MS > oldest_ms]
    return replace(new, placements=[*new.placements, *map(without_messages, kept)])


class _Backup:
    def __init__(
        self, admin: AdminClient, writer: Writer, work: Work, former: Manifest | None, *, survivors: bool, region: str
    ) -> None:
        self._region = region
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
        for queue in filter(self._is_allowed, catalog.queues):
            copiers = [self._copiers[shard] for shard in queue.shard_keys]
            if any(copier.deleted for copier in copiers):
                continue
            warnings += [_warning(queue, copier) for copier in copiers if copier.shard not in cut]
            copies = {copier.shard: copier.copy for copier in copiers if copier.copy is not None}
            if len(copies) == len(copiers):
                queues.append(queue)
                for shard, copy in copies.items():
                    shards[shard] = replace(copy, cut_seq=cut.get(shard, copy.last.seq), in_step=shard in cut)
        name, withheld = secrets.token_hex(8), [queue.name for queue in catalog.queues if not self._is_allowed(queue)]
        manifest = Manifest(
            catalog.version, VERSION, number, catalog.unix_ms, name, queues, shards, catalog.access, warnings
        )
        placements = [without_messages(queue) for queue in catalog.queues if queue.home not in shards]
        return replace(manifest, stores=catalog.stores, withheld=withheld, placements=placements, has_rights=True)

    def _is_allowed(self, queue: QueueMetadata) -> bool:
        allowed = preferences_of(queue).allowed_regions
        return not allowed or self._region in {ANY_REGION, *allowed}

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
            for queue in filter(self._is_allowed, catalog.queues)
            for shard in queue.shard_keys
        }
        served = [] if self._survivors else [shard for shard, one in self._copiers.items() if not one.failure]
        marks = read_marks(self._admin, self._work, text, served)

        def is_left(copier: ShardCopier) -> bool:
            mark = marks.get(copier.shard)
            return mark is None or not copier.catch_up_briefly(mark)

        copiers = self._copiers.values()
        left = list(compress(copiers, self._work.each(text, len(copiers), copiers, is_left, always)))
        self._work.each(text, len(left), left, ShardCopier.catch_up)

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
        present = {shard for queue in filter(self._is_allowed, self._catalog().queues) for shard in queue.shard_keys}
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
