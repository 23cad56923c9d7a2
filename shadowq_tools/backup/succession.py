"""How a cluster relates to the backups in a place: whether they are its own, and which credentials still count.

Invariants: a place belongs to the cluster that made its newest backup. A credential is carried over or restored only
if no revocation covers it. A credential is removed only for a recorded revocation, never for its absence.
"""

from collections.abc import Collection, Set
from contextlib import suppress

from msgspec.structs import replace

from distribution_manager.admin.backup_messages import Access, Catalog
from distribution_manager.core.etcd.records import AccessKeyRecord
from distribution_manager.core.metadata.revocations import Credential, name_of, names_against
from shadowq.admin import routes
from shadowq.admin.backup import BackupRecord
from shadowq.client.admin import AdminClient, ClusterError
from shadowq.protocol.commands import encode
from shadowq_tools.backup.manifest import Manifest

RECORDED_REVOCATIONS = 6
"""Backups of this cluster version and of later ones name the credentials that were revoked."""
RECORDS_PER_REQUEST_MAX = 50
TAKE_OVER = "if that cluster is gone for good, run shadowq backup create --take-over once"


def read_record(admin: AdminClient) -> BackupRecord | None:
    """Returns None if etcd is down."""
    with suppress(ClusterError):
        return admin.call(routes.BACKUP_RECORD())
    return None


def is_own(backup: Manifest, catalog: Catalog, record: BackupRecord | None) -> bool:
    """Each sign outlasts a loss that the others may not. A restored cluster has none, for its queues get new ids."""
    return (
        not set(backup.stores).isdisjoint(catalog.stores)
        or not {one.queue_id for one in backup.queues}.isdisjoint(one.queue_id for one in catalog.queues)
        or (record is not None and backup.unix_ms in {record.get("good_ms"), record.get("written_ms")})
        or not (backup.stores or backup.queues)
    )


def has_forgotten(backup: Manifest, record: BackupRecord | None) -> bool:
    """Whether etcd is older than the backup's access keys, as after its loss. What it lacks was then not revoked."""
    if record is None:
        return False
    written_ms = 0 if backup.carries_access else record.get("written_ms", 0)
    return max(written_ms, record.get("good_ms", 0), record.get("restored_ms", 0)) < backup.unix_ms


def unrevoked(access: Access, revoked: Set[str]) -> dict[str, Credential]:
    return {key: one for key, one in access.credentials().items() if revoked.isdisjoint(names_against(key, one))}


def revived(credential: Credential, unix_ms: int) -> Credential:
    """Returns it as a new credential, which no revocation covers."""
    if isinstance(credential, AccessKeyRecord):
        return replace(credential, created_ms=unix_ms, first_created_ms=0)
    return replace(credential, created_ms=unix_ms)


def still_valid(
    backup: Manifest, later: list[Manifest], catalog: Catalog, record: BackupRecord | None, revoked: Set[str]
) -> dict[str, Credential]:
    """Earlier versions record a revocation only by lacking the credential, in a later backup or in the same etcd."""
    valid, witnesses = unrevoked(backup.access, revoked), [one.access for one in later]
    newest = later[0] if later else backup
    if backup.version < RECORDED_REVOCATIONS and record and is_own(newest, catalog, record):
        witnesses += [] if has_forgotten(newest, record) else [catalog.access]
    for held in map(Access.credentials, witnesses):
        valid = {key: one for key, one in valid.items() if name_of(key, held.get(key)) == name_of(key, one)}
    return valid


def repeat_revocations(admin: AdminClient, revoked: Collection[str], catalog: Catalog) -> None:
    """An etcd that was restored from a snapshot has the credentials that were revoked since."""
    for some in in_requests(sorted(set(revoked).difference(catalog.access.revoked))):
        admin.call(routes.RESTORE_ACCESS({}, encode(Access(revoked=some))))


def in_requests[T](items: list[T]) -> list[list[T]]:
    return [items[start : start + RECORDS_PER_REQUEST_MAX] for start in range(0, len(items), RECORDS_PER_REQUEST_MAX)]
