"""This manager's copy of the cluster's keys in etcd. Requests find the owners of their shards by it.

Model: the newest value of each key, by mod_revision. Values come from a watch and from this manager's own transactions.
A value that cannot be read is kept in ``unreadable`` until the key gets another value. It blocks only the queue, node
or key that it belongs to.
Invariants: only a snapshot of all keys, or ``correct``, may replace a value by one with a lower revision. An outdated
value costs a request a detour, never safety. A queue whose record cannot be read is reported as unreadable, never as
missing; so is an access key.
"""

from bisect import bisect_left
from collections import Counter
from collections.abc import Callable, Iterator, Set
from typing import Any, NamedTuple

import msgspec

from distribution_manager.core.etcd.records import (
    AccessKeyRecord,
    ClusterVersion,
    Drain,
    LastDeletion,
    LatencyRecord,
    ManagerProcess,
    ManagerRecord,
    MoveSlot,
    NodeRecord,
    OperatorRecord,
    QueueMetadata,
    RecoveryRecord,
    Reservation,
    ShardRecord,
    StoreAgeRecord,
    StoredRecord,
    Tombstone,
    UnreadableValueError,
    access_key_key,
    check_key,
    check_name,
    decode_queue_id,
    decode_record,
    decode_shard,
    meta_key,
    node_drain_key,
    queue_id_of,
    queue_key,
    region_drain_key,
    tombstone_key,
)
from distribution_manager.core.etcd.transactions import ABSENT, Change, KeyValue, Outcome, Snapshot
from distribution_manager.core.metadata.idempotent_changes import DoneCalls
from distribution_manager.core.metadata.redrive_tasks import RedriveTasks
from distribution_manager.core.queue_config.protection import stated_pairs
from distribution_manager.core.queue_config.queue_attributes import decode_queue
from shadowq.protocol.commands import ShardKey

REVOCATIONS_KEPT_MAX = 100


class Unreadable(msgspec.Struct, frozen=True):
    """An unreadable value, identified by its mod_revision. ``reason``: a sentence that names the key."""

    mod_revision: int
    reason: str


class _Table(NamedTuple):
    """How the values under one prefix are decoded and stored here."""

    records: dict[str, Any]
    decode: Callable[[str, bytes], Any]
    """Raises UnreadableValueError."""
    whole_key: bool = False
    """The table is indexed by the whole key, not only by the part after the prefix."""
    with_revision: bool = False
    """The table holds (record, mod_revision), because transactions compare the revision."""
    notice: bool = False
    """Changes are added to ``Directory.changed``."""


def _record(kind: type[StoredRecord]) -> Callable[[str, bytes], Any]:
    return lambda key, value: decode_record(kind, key, value)


class Directory:
    def __init__(self) -> None:  # noqa: PLR0915 (each table has a docstring)
        self.managers: dict[str, ManagerRecord] = {}
        self.nodes: dict[str, NodeRecord] = {}
        self.queues: dict[str, QueueMetadata] = {}
        """By queue id, 16 hex digits."""
        self.queue_ids: dict[str, str] = {}
        """Queue ids by name."""
        self.sources: dict[str, Counter[str]] = {}
        """By a follower's name: its sources' names, each with the number of records that say so (followers.py)."""
        self.followers: dict[str, Counter[str]] = {}
        """The same pairs, by the source's name."""
        self.queue_changes = 0
        """It rises with each change of a queue's record or name."""
        self.names: list[str] = []
        """The names that etcd has for queues, sorted. Their values may be unreadable."""
        self.tombstones: dict[str, Tombstone] = {}
        """By the id of the deleted queue."""
        self.deletions: dict[str, LastDeletion] = {}
        """By key."""
        self.reservations: dict[str, Reservation] = {}
        """By the name of the queue."""
        self.shards: dict[ShardKey, tuple[ShardRecord, int]] = {}
        """With the record's mod_revision."""
        self.shards_revision = 0
        """The greatest of these mod_revisions since the last snapshot."""
        self.watched_revision = 0
        """This copy has every change up to here. Our own transactions may have read single later values."""
        self.replica_counts = Counter[str]()
        """By node: how many of these records have it in their replica set."""
        self.access_keys: dict[str, AccessKeyRecord] = {}
        self.operators: dict[str, OperatorRecord] = {}
        """By name."""
        self.revocations: dict[str, int] = {}
        """The last access keys and operators whose removal the watch has brought: ``created_ms`` by key in etcd."""
        self.revoked: dict[str, StoredRecord] = {}
        """The revocations that etcd records, by name (revocations.py)."""
        self.redrives: dict[str, RedriveTasks] = {}
        """By queue id."""
        self.done_calls: dict[str, DoneCalls] = {}
        self.latencies: dict[str, LatencyRecord] = {}
        """By the manager that has measured them."""
        self.drains: dict[str, Drain] = {}
        """By key."""
        self.move_slots: dict[str, tuple[MoveSlot, int]] = {}
        """By key, with the record's mod_revision."""
        self.store_ages: dict[str, tuple[StoreAgeRecord, int]] = {}
        """By node, with the record's mod_revision."""
        self.versions: dict[str, tuple[ClusterVersion, int]] = {}
        """By key, with the record's mod_revision. There is at most CLUSTER_VERSION_KEY."""
        self.recoveries: dict[str, tuple[RecoveryRecord, int]] = {}
        """The same for RECOVERY_KEY."""
        self.unreadable: dict[str, Unreadable] = {}
        """By key."""
        self.synchronized = False
        """Whether the first snapshot has arrived."""
        self.age_ms = 0
        """For how long etcd has not answered; 0 while it does. What this copy lacks may have been created since."""
        self.changed: list[tuple[str, str]] = []
        """(prefix, name) of what has changed: shards, queues ("meta", "graves"), managers, the cluster's version, and
        the ages of stores. The reader empties it.

        ("snapshot", ""): all keys were read again; etcd may have been restored.
        ("unreadable", key): the key has got a value that cannot be read, or has it no more."""
        self._tables = {
            "shards": _Table(self.shards, decode_shard, with_revision=True, notice=True),
            "meta": _Table(self.queues, decode_queue, notice=True),
            "queues": _Table(self.queue_ids, decode_queue_id),
            "graves": _Table(self.tombstones, _record(Tombstone), notice=True),
            "deletions": _Table(self.deletions, _record(LastDeletion), whole_key=True),
            "restores": _Table(self.reservations, _record(Reservation)),
            "managers": _Table(self.managers, _record(ManagerRecord), notice=True),
            "nodes": _Table(self.nodes, _record(NodeRecord)),
            "latency": _Table(self.latencies, _record(LatencyRecord)),
            "keys": _Table(self.access_keys, _record(AccessKeyRecord)),
            "operators": _Table(self.operators, _record(OperatorRecord)),
            "revoked": _Table(self.revoked, _record(StoredRecord)),
            "moves": _Table(self.redrives, _record(RedriveTasks)),
            "calls": _Table(self.done_calls, _record(DoneCalls)),
            "drains": _Table(self.drains, _record(Drain), whole_key=True),
            "promotions": _Table(self.move_slots, _record(MoveSlot), whole_key=True, with_revision=True),
            "ages": _Table(self.store_ages, _record(StoreAgeRecord), with_revision=True, notice=True),
            "recovery": _Table(
                self.recoveries, _record(RecoveryRecord), whole_key=True, with_revision=True, notice=True
            ),
            "cluster": _Table(self.versions, _record(ClusterVersion), whole_key=True, with_revision=True, notice=True),
        }
        self._revisions: dict[str, int] = {}
        self._removal_revision = 0
        """Of the last removal that the watch has brought."""
        self._hints: dict[ShardKey, tuple[int, ManagerProcess | None]] = {}
        """(epoch, owner) as another manager has told us; epoch 0 for the last known owner of an unreadable record."""
        self._further_shards: dict[str, dict[int, int]] = {}
        """By queue id: when its home shard last named each further shard, by that one's number. See ``hint_shards``."""

    # --- updates from etcd -----------------------------------------------------------------------------------------

    def snapshot(self, snapshot: Snapshot) -> None:
        """Takes over all keys of the cluster, even if their revisions are older: etcd may be restored from a backup.

        If one of our own transactions has read a newer value than the snapshot has, the watch brings it again.
        """
        self._hints = {shard: hint for shard, hint in self._hints.items() if hint[0] == 0}
        self._removal_revision = self.shards_revision = 0
        self.watched_revision = snapshot.revision
        present = {item.key for item in snapshot.items}
        for key in [key for key in self._revisions if key not in present]:
            self._forget(key, self._revisions[key])
        for item in snapshot.items:
            # after a restore the same revision can belong to another value
            self._revisions.pop(item.key, None)
            self.learn(item)
        self.synchronized = True
        self.changed.append(("snapshot", ""))

    def changes(self, changes: list[Change]) -> None:
        removals = Counter(change.mod_revision for change in changes if change.value is None)
        for change in changes:
            self.watched_revision = change.mod_revision
            if change.value is None:
                # whoever wipes a range of etcd revokes nothing
                if removals[change.mod_revision] == 1 and (held := self.credential(change.key)) is not None:
                    self._note_revocation(change.key, held.created_ms)
                self._forget(change.key, change.mod_revision)
                self._removal_revision = change.mod_revision
            else:
                self.learn(KeyValue(change.key, change.value, change.mod_revision))
                if isinstance(held := self.credential(change.key), AccessKeyRecord) and held.first_created_ms:
                    self._note_revocation(change.key, held.created_ms - 1)  # it has lost a right: see key_changes.py
                if change.key in self.revocations and self.is_revoked_with(change.key, self.revocations[change.key]):
                    del self.revocations[change.key]  # it was put back on purpose

    def _note_revocation(self, key: str, created_ms: int) -> None:
        self.revocations.pop(key, None)
        self.revocations[key] = created_ms
        if len(self.revocations) > REVOCATIONS_KEPT_MAX:
            del self.revocations[next(iter(self.revocations))]

    def outcome(self, outcome: Outcome) -> None:
        """Takes over the values that one of our own transactions has read.

        An answer that the watch has overtaken brings no key back: nothing would remove it again.
        """
        for item in outcome.found.values():
            if outcome.revision >= self._removal_revision or item.key in self._revisions:
                self.learn(item)

    def correct(self, item: KeyValue, known_revision: int) -> None:
        """Takes a value that was read after we knew ``known_revision`` of its key, although it is no newer.

        Then etcd was restored. Nothing changes if the watch has brought another value meanwhile.
        """
        if self._revisions.get(item.key) == known_revision >= item.mod_revision:
            del self._revisions[item.key]
            self.learn(item)

    def learn(self, item: KeyValue) -> None:
        if item.mod_revision <= self._revisions.get(item.key, 0):
            return
        self._revisions[item.key] = item.mod_revision
        prefix, _, name = item.key.partition("/")
        table = self._tables.get(prefix)
        if table is None:
            return
        if prefix == "queues":
            self._list_name(name, listed=True)
        try:
            check_key(prefix, name)
            record = table.decode(item.key, item.value)
        except UnreadableValueError as error:
            self._mark_unreadable(prefix, name, item, str(error))
            return
        value = (record, item.mod_revision) if table.with_revision else record
        if prefix == "shards":
            # a hint may be from before a restore, and would keep us from taking the shard. But an owner may still
            # change its record when a successor serves already
            if name not in self.shards or self.shards[name][0].token != record.token:
                self._hints.pop(name, None)
            self.shards_revision = max(self.shards_revision, item.mod_revision)
            self._uncount(name)
            for replica in record.replicas:
                self.replica_counts[replica.node] += 1
        elif prefix == "meta":
            self._count_pairs(self.queues.get(name), -1)
            self._count_pairs(record, 1)
        table.records[item.key if table.whole_key else name] = value
        self._mark_readable(item.key)
        if table.notice:
            self.changed.append((prefix, name))

    def _mark_unreadable(self, prefix: str, name: str, item: KeyValue, reason: str) -> None:
        """The kind of key decides what is still used while its value cannot be read.

        Shard: requests still go to the last known owner, but no manager takes the shard over.
        Node: the last known address is still dialled; the node itself then says who it is.
        Drain, move slot: the key alone says that the node is drained, or that the slot is taken.
        Everything else counts as unknown: requests for such queues, redrives, access keys and operators have to wait,
        and replicas of deleted queues are not erased. Managers write their own records again.
        """
        if prefix == "drains":
            self.drains[item.key] = Drain()
        elif prefix == "promotions":
            self.move_slots[item.key] = (MoveSlot(manager="", process_id=0, shard=""), item.mod_revision)
        elif prefix != "nodes":
            if prefix == "shards":
                self._hints[name] = (0, self.epoch_and_owner(name)[1])
            self._drop(prefix, name, item.key)
        found = Unreadable(item.mod_revision, reason)
        if self.unreadable.get(item.key) != found:
            self.unreadable[item.key] = found
            self.changed.append(("unreadable", item.key))

    def _mark_readable(self, key: str) -> None:
        if self.unreadable.pop(key, None) is not None:
            self.changed.append(("unreadable", key))

    def _forget(self, key: str, revision: int) -> None:
        if revision < self._revisions.get(key, 0):
            return
        self._revisions.pop(key, None)
        prefix, _, name = key.partition("/")
        self._drop(prefix, name, key)
        self._mark_readable(key)
        if prefix == "queues":
            self._list_name(name, listed=False)
        if prefix == "shards":
            self._hints.pop(name, None)
        if prefix == "meta":
            self._further_shards.pop(name, None)
        if prefix in {"shards", "managers"}:
            self.changed.append((prefix, name))

    def _list_name(self, name: str, *, listed: bool) -> None:
        self.queue_changes += 1
        place = bisect_left(self.names, name)
        was_listed = self.names[place : place + 1] == [name]
        self.names[place : place + was_listed] = [name] if listed else []

    def _drop(self, prefix: str, name: str, key: str) -> None:
        table = self._tables.get(prefix)
        if prefix == "shards":
            self._uncount(name)
        elif prefix == "meta":
            self._count_pairs(self.queues.get(name), -1)
        if table is not None:
            table.records.pop(key if table.whole_key else name, None)

    def _count_pairs(self, queue: QueueMetadata | None, step: int) -> None:
        self.queue_changes += 1
        for source, follower in stated_pairs(queue) if queue else ():
            for index, name, other in (self.sources, follower, source), (self.followers, source, follower):
                counts = index.setdefault(name, Counter())
                counts[other] += step
                if counts[other] <= 0:
                    del counts[other]
                if not counts:
                    del index[name]

    def _uncount(self, shard: ShardKey) -> None:
        if (known := self.shards.get(shard)) is not None:
            for replica in known[0].replicas:
                self.replica_counts[replica.node] -= 1

    def hint(self, shard: ShardKey, epoch: int, owner: ManagerProcess | None) -> bool:
        """Another manager has told us a shard's owner. Returns whether it is used: its epoch must be a newer one."""
        is_news = epoch > self.epoch_and_owner(shard)[0] and not self.is_deleted(shard)
        if is_news:
            self._hints[shard] = (epoch, owner)
        return is_news

    def refute_hint(self, shard: ShardKey, process: ManagerProcess | None) -> None:
        """The process does not serve the shard. A hint that names it is dropped.

        Such a hint may be from before a restore of etcd. It would keep this manager from taking the shard.
        """
        epoch, owner = self._hints.get(shard, (0, None))
        if epoch and owner == process:
            del self._hints[shard]

    def hint_shards(self, home: ShardKey, further: list[int], since_ms: float, now_ms: int) -> None:
        """At some time since ``since_ms``, the home shard's log said that these further shards may hold messages.

        Answers may overtake each other. So one that lacks a shard counts only if that was named before ``since_ms``.
        Versions are not compared: a restored etcd gives them out again.
        """
        queue_id = queue_id_of(home)
        if queue_id in self.queues:
            kept = {number: ms for number, ms in self._further_shards.get(queue_id, {}).items() if ms >= since_ms}
            self._further_shards[queue_id] = kept | dict.fromkeys(further, now_ms)

    # --- questions -------------------------------------------------------------------------------------------------

    def copy(self) -> Directory:
        """The records as they are now, for a reader in another thread."""
        other = Directory()
        for prefix, table in self._tables.items():
            other._tables[prefix].records.update(table.records)
        other.names, other.unreadable = list(self.names), dict(self.unreadable)
        other.replica_counts = self.replica_counts.copy()
        return other

    def check(self, key: str) -> None:
        """Raises UnreadableValueError if the key's value cannot be read."""
        found = self.unreadable.get(key)
        if found is not None:
            raise UnreadableValueError(found.reason)

    def queue(self, name: str) -> QueueMetadata | None:
        """None if there is no such queue. Raises UnreadableValueError if there is one, but its record is unreadable."""
        queue_id = self.queue_ids.get(name)
        queue = None if queue_id is None else self.queues.get(queue_id)
        if queue is None:
            self.check(queue_key(name) if queue_id is None else meta_key(queue_id))
        else:
            check_name(name, queue)
        return queue

    def queue_names(self, first: str = "") -> Iterator[str]:
        """The names of the queues from ``first`` on, sorted, including those whose records cannot be read."""
        unreadable = self.unreadable_queues()
        names = (self.names[place] for place in range(bisect_left(self.names, first), len(self.names)))
        return (name for name in names if self.queue_ids.get(name) in self.queues or name in unreadable)

    def unreadable_queues(self) -> set[str]:
        """The names of the queues that have an unreadable value in etcd."""
        names, unreadable_ids = set(), set()
        for key in self.unreadable:
            prefix, _, name = key.partition("/")
            if prefix == "queues":
                names.add(name)
            elif prefix in {"meta", "shards"}:
                unreadable_ids.add(queue_id_of(name))
        if unreadable_ids:
            names |= {name for name, queue_id in self.queue_ids.items() if queue_id in unreadable_ids}
        return names

    def access_key(self, access_key_id: str) -> AccessKeyRecord | None:
        """None if there is no such key. Raises UnreadableValueError if its record, or etcd, cannot be read."""
        record = self.access_keys.get(access_key_id)
        if record is None:
            self.check(access_key_key(access_key_id))
            if self.age_ms:
                raise UnreadableValueError("This manager does not know the access key, and cannot reach etcd.")
        return record

    def credential(self, key: str) -> AccessKeyRecord | OperatorRecord | None:
        """None unless this key in etcd holds an access key or an operator."""
        prefix, _, name = key.partition("/")
        return self._tables[prefix].records.get(name) if prefix in {"keys", "operators"} else None

    def is_revoked_with(self, key: str, created_ms: int) -> bool:
        """Return whether the key holds the credential created at ``created_ms``, or an earlier one of the same name."""
        held = self.credential(key)
        return held is not None and held.created_ms <= created_ms

    def revision(self, key: str) -> int:
        """The key's mod_revision in this copy."""
        return self._revisions.get(key, ABSENT)

    def metadata(self, shard: ShardKey) -> QueueMetadata | None:
        return self.queues.get(queue_id_of(shard))

    def hinted_shards(self, queue: QueueMetadata) -> Set[int]:
        """The numbers of the further shards that the queue's home shard has named. Its record may lack them."""
        return self._further_shards.get(queue.queue_id, {}).keys()

    def region_of(self, node: str) -> str:
        """Returns "" for an unknown node."""
        record = self.nodes.get(node)
        return "" if record is None else record.region

    def is_draining(self, node: str) -> bool:
        """Whether the node, or its region, is drained: it should hold no primaries."""
        return node_drain_key(node) in self.drains or self.region_draining(self.region_of(node))

    def region_draining(self, region: str) -> bool:
        """Whether the region is drained: its managers should own no shards."""
        return region_drain_key(region) in self.drains

    def is_evacuated(self, node: str) -> bool:
        """Whether the node, or its region, is evacuated: it should hold no replicas."""
        keys = (node_drain_key(node), region_drain_key(self.region_of(node)))
        return any(key in self.drains and self.drains[key].evacuate for key in keys)

    def is_listed(self, queue_id: str) -> bool:
        """Whether etcd has the queue's record or its tombstone, be it readable or not."""
        if queue_id in self.queues or queue_id in self.tombstones:
            return True
        return meta_key(queue_id) in self.unreadable or tombstone_key(queue_id) in self.unreadable

    def is_being_restored(self, name: str) -> bool:
        return name in self.reservations and name not in self.queue_ids

    def is_deleted(self, shard: ShardKey) -> bool:
        return bool(self.tombstones) and queue_id_of(shard) in self.tombstones

    def epoch_and_owner(self, shard: ShardKey) -> tuple[int, ManagerProcess | None]:
        """The newest known epoch and its owner, from etcd or from another manager."""
        known = self.shards.get(shard)
        hinted = self._hints.get(shard)
        if known is None:
            return hinted or (0, None)
        if hinted is not None and hinted[0] > known[0].epoch:
            return hinted
        return known[0].epoch, known[0].owner
