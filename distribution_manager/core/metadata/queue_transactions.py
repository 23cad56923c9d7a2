"""Creating, looking up, changing and deleting queues in etcd.

Model: each function here is a generator. It yields a Transaction, is sent its Outcome, and returns its result at the
end. The driver carries out the transactions. If an outcome is unknown, the driver starts the generator anew, which is
safe because each one first finds out what etcd holds.
Invariant: nothing is changed where a value that is needed cannot be read; UnreadableValueError is raised instead.
"""

from collections.abc import Callable, Generator, Mapping, Sequence
from types import MappingProxyType

import msgspec

from distribution_manager.core.etcd.records import (
    LastDeletion,
    ManagerProcess,
    QueueMetadata,
    ReplicaId,
    ShardRecord,
    Tombstone,
    check_name,
    compare_and_swap,
    decode_queue_id,
    decode_shard,
    deletion_key,
    encode_record,
    meta_key,
    queue_key,
    shard_record_key,
    tombstone_key,
)
from distribution_manager.core.etcd.transactions import ABSENT, Compare, Outcome, Put, Remove, Transaction
from distribution_manager.core.queue_config.pause_attributes import PAUSE_ATTRIBUTES, without_ended_pause
from distribution_manager.core.queue_config.queue_attributes import decode_queue, differing_attribute
from distribution_manager.core.queue_config.shard_layout import conflict
from shadowq.protocol.errors import RejectedError
from shadowq.protocol.versions import DATED_ROWS, NEWEST

CHANGE_ATTEMPTS_MAX = 16
"""How often a change is tried while other managers keep changing the same keys."""
READS_MAX = 100
"""Keys that one transaction reads. etcd takes 128 operations."""

FORMER_RECORD = "etcd has an outdated record of queue {}; the newest one is being restored"


class AttributesDifferError(RejectedError):
    """The queue exists with another value of the attribute that ``args[0]`` names."""


class NoSuchQueueError(RejectedError):
    """The queue does not exist, or was deleted."""


class ChangedMeanwhileError(RejectedError):
    """An attribute no longer has the value that the change was based on; ``args[0]`` names it."""


class ShardConflictError(RejectedError):
    """The attributes would not hold with the queue's shards. The text says why."""


class QueueBusyError(RejectedError):
    """Others are changing the queue, or its record is being put back. It may be tried again."""


class CreatedQueue(msgspec.Struct, frozen=True):
    """``record``: the home shard's record; None if the queue existed already."""

    metadata: QueueMetadata
    record: ShardRecord | None


def create_queue(
    wanted: QueueMetadata,
    replicas: tuple[ReplicaId, ...],
    owner: ManagerProcess,
    attempt: int,
    shadow_factor: int | None = None,
    *,
    others: Sequence[ShardRecord] = (),
) -> Generator[Transaction, Outcome, CreatedQueue]:
    """Creates the queue, its shards and their locks in one transaction, or returns the existing queue of that name.

    ``shadow_factor``: as the client asked for it; None if it did not, and an existing queue may have any.
    ``others``: the records of the shards after the home shard.
    Raises AttributesDifferError, QueueBusyError.
    """
    name_key = queue_key(wanted.name)
    record = ShardRecord(epoch=1, attempt=attempt, owner=owner, primary=replicas[0].node, replicas=replicas)
    records = zip(wanted.shard_keys, [record, *others], strict=True)
    outcome = yield Transaction(
        # an attempt with an unknown outcome may arrive when its retry's queue has been deleted again
        [Compare(key, ABSENT) for key in (name_key, meta_key(wanted.queue_id), tombstone_key(wanted.queue_id))],
        [
            Put(name_key, wanted.queue_id.encode()),
            Put(meta_key(wanted.queue_id), encode_record(wanted)),
            *(Put(shard_record_key(shard), encode_record(one)) for shard, one in records),
        ],
        [name_key, meta_key(wanted.queue_id), *map(shard_record_key, wanted.shard_keys)],
    )
    if outcome.succeeded:
        return CreatedQueue(wanted, record)
    found = yield from look_up(wanted.name)
    if found is None:
        raise QueueBusyError(f"queue {wanted.name} is being created and deleted concurrently")
    differing = differing_attribute(found, wanted.attributes, shadow_factor)
    if differing is not None:
        raise AttributesDifferError(differing)
    return CreatedQueue(found, None)


def look_up(name: str) -> Generator[Transaction, Outcome, QueueMetadata | None]:
    """The queue's metadata as etcd has it now (a linearizable read); None if there is no such queue.

    Reads the records of its shards as well: from the outcomes, this manager's directory learns who owns them.
    """
    name_key = queue_key(name)
    outcome = yield Transaction([], [], [name_key])
    item = outcome.found.get(name_key)
    if item is None:
        return None
    queue_id = decode_queue_id(name_key, item.value)
    key = meta_key(queue_id)
    outcome = yield Transaction([], [], [key, shard_record_key(f"{queue_id}/0")])
    meta = outcome.found.get(key)
    if meta is None:
        return None
    queue = decode_queue(key, meta.value)
    check_name(name, queue)
    records = [shard_record_key(shard) for shard in queue.shard_keys]
    for start in range(1, len(records), READS_MAX):  # the first has been read: the others were unknown until now
        yield Transaction([], [], records[start : start + READS_MAX])
    return queue


def change_queue(
    queue_id: str,
    attributes: dict[str, str | None],
    tags: dict[str, str | None],
    shadow_factor: int | None,
    now_ms: int,
    *,
    logged_version: int = 0,
    grows: bool = False,
    provided: Mapping[str, str | None] = MappingProxyType({}),
    check: Callable[[QueueMetadata, QueueMetadata], QueueMetadata] = lambda before, after: after,
) -> Generator[Transaction, Outcome, QueueMetadata]:
    """Sets attributes and tags; a value of None removes one.

    ``logged_version``: that of the record that the queue's log has. An older one is not changed: etcd was restored from
    a backup, and the newest one is being put back (recovery/stale_queue_records.py).
    ``grows``: from now on, the cluster decides the ShadowFactor (placement/default_shadow_factor.py).
    ``provided``: attributes that must still have these values (None: must not be set), or nothing is changed.
    ``check``: gets the record that is replaced, and the new one. It returns what is written, or raises.
    Raises NoSuchQueueError, ChangedMeanwhileError, ShardConflictError, QueueBusyError.
    """

    def edit(before: QueueMetadata) -> QueueMetadata:
        for name, value in provided.items():
            if before.attributes.get(name) != value:
                raise ChangedMeanwhileError(name)
        if PAUSE_ATTRIBUTES.intersection(attributes):  # removing the end of a pause that has ended must not renew it
            before = msgspec.structs.replace(before, attributes=without_ended_pause(before.attributes, now_ms))
        after = msgspec.structs.replace(
            changed(before, attributes, tags),
            shadow_factor=before.shadow_factor if shadow_factor is None else shadow_factor,
            shadow_factor_grows=grows or (before.shadow_factor_grows and shadow_factor is None),
            modified_ms=now_ms,
            version=before.version + 1,
        )
        after = check(before, after)
        if attributes and (reason := conflict(after)):
            raise ShardConflictError(reason)
        return after

    return edit_queue(queue_id, edit, now_ms, logged_version)


def edit_queue(
    queue_id: str, edit: Callable[[QueueMetadata], QueueMetadata], now_ms: int, logged_version: int
) -> Generator[Transaction, Outcome, QueueMetadata]:
    """Writes what ``edit`` makes of the newest record, if that differs. See ``change_queue``."""
    key = meta_key(queue_id)
    outcome = yield Transaction([], [], [key])
    for _ in range(CHANGE_ATTEMPTS_MAX):
        item = outcome.found.get(key)
        if item is None:
            raise NoSuchQueueError(queue_id)
        before = decode_queue(key, item.value)
        if before.version < logged_version:
            raise QueueBusyError(FORMER_RECORD.format(before.name))
        if (after := edit(before)) == before:
            return before
        after = msgspec.structs.replace(after, modified_ms=now_ms, version=before.version + 1)
        outcome = yield compare_and_swap(key, item.mod_revision, after)
        if outcome.succeeded:
            return after
    raise QueueBusyError(f"queue {before.name} is being changed concurrently")


def changed(
    queue: QueueMetadata, attributes: Mapping[str, str | None], tags: Mapping[str, str | None]
) -> QueueMetadata:
    """The record with these attributes and tags; a value of None removes one."""
    return msgspec.structs.replace(
        queue, attributes=_changed(queue.attributes, attributes), tags=_changed(queue.tags, tags)
    )


def _changed(before: dict[str, str], changes: Mapping[str, str | None]) -> dict[str, str]:
    merged = {**before, **changes}
    return {name: value for name, value in merged.items() if value is not None}


def delete_queue(metadata: QueueMetadata, now_ms: int, version: int = NEWEST) -> Generator[Transaction, Outcome]:
    """Removes the queue from etcd and leaves a tombstone. The queue must be sealed: it accepts no more operations.

    Raises NoSuchQueueError, QueueBusyError.
    """
    name_key, key = queue_key(metadata.name), meta_key(metadata.queue_id)
    last = Put(deletion_key(metadata.name), encode_record(LastDeletion(deleted_ms=now_ms)))
    for _ in range(CHANGE_ATTEMPTS_MAX):
        records = [shard_record_key(shard) for shard in metadata.shard_keys]
        outcome = yield Transaction([], [], [name_key, key, *records])
        item = outcome.found.get(name_key)
        if item is None or decode_queue_id(name_key, item.value) != metadata.queue_id:
            raise NoSuchQueueError(metadata.name)
        stored = decode_queue(key, outcome.found[key].value) if key in outcome.found else metadata
        if stored.shards > metadata.shards:
            metadata = stored
            continue
        nodes: set[str] = set()
        for record in records:
            if record in outcome.found:
                shard = decode_shard(record, outcome.found[record].value)
                nodes.update(shard.nodes, shard.outside)
        tombstone = Tombstone(
            name=metadata.name, deleted_ms=now_ms, shards=metadata.shards, replicas=tuple(sorted(nodes))
        )
        outcome = yield Transaction(
            [Compare(found.key, found.mod_revision) for found in outcome.found.values()]
            + [Compare(record, ABSENT) for record in records if record not in outcome.found],
            [
                Remove(name_key),
                Remove(key),
                *(Remove(record) for record in records),
                Put(tombstone_key(metadata.queue_id), encode_record(tombstone)),
                *([last] if version >= DATED_ROWS else []),
            ],
            [tombstone_key(metadata.queue_id)],
        )
        if outcome.succeeded:
            return
    raise QueueBusyError(f"queue {metadata.name} is being changed concurrently")
