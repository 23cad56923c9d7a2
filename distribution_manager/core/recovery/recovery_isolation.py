"""Keeps the cluster as it was before a recovery apart from the cluster after it (shadowq/protocol/recovery.py).

Model: the manager passes the newest recovery that it knows on to every node. A link whose store or etcd does not fit is
*parked*: it stays open, and counts as down. So a lost region that returns stops as soon as it meets a survivor.
Invariant: a manager whose etcd lacks the newest recovery, has lost a split (etcd_split_brain.py), or is of too old a
version (upgrade.py), has no node, and so commits and erases nothing.
"""

from collections.abc import Iterable

from msgspec.structs import replace

from distribution_manager.core.environment import Environment
from distribution_manager.core.etcd.records import RECOVERY_KEY, RecoveryRecord, compare_and_swap
from distribution_manager.core.etcd.transactions import ABSENT, Snapshot, Transaction
from distribution_manager.core.events import RecoveryNoticed
from distribution_manager.core.metadata import revocations
from distribution_manager.core.metadata.etcd_cache import Directory
from distribution_manager.core.recovery.etcd_split_brain import EtcdSplit
from distribution_manager.core.upgrade import Upgrade
from shadowq.now import utc_text
from shadowq.protocol.node_messages import LinkState, Ping, Recovered, Sightings, ToManager, Welcome
from shadowq.protocol.recovery import NO_RECOVERY, given_up_text

FORMER_COPY_KEPT_MS = 24 * 3_600_000
"""An older copy of a lost etcd would bring back too much that has been deleted or revoked since."""
PARKED_PING_INTERVAL_MS = 10_000
"""Far above SILENCE_BOUND_MS: nodes have to report this manager as silent, so that others take its shards."""
LEFT_OUT_MAX = 4_000
"""So many names of queues fit into one value of etcd. If there are more, ANY_QUEUE stands for the rest."""
ANY_QUEUE = "*"
REVOCATIONS_AT_ONCE_MAX = 16
_CONTENTS = ("meta/", "keys/", "operators/", "graves/")


class Recoveries:
    def __init__(self, env: Environment, upgrade: Upgrade) -> None:
        self.newest = NO_RECOVERY
        """That etcd or any node has told this process."""
        self.parked: dict[str, Welcome] = {}
        self._pinged_ms = 0
        self._unanswered: set[str] = set()
        self._sighted: dict[str, dict[str, LinkState]] = {}
        """By parked node: the state of each manager's link to it."""
        self._env = env
        self._upgrade = upgrade
        self.split = EtcdSplit(env)
        self._acted_on = (0, 0), "", False
        self._former: tuple[Directory, int] | None = None
        self._lost_revocations: set[str] = set()
        """etcd had these before it was restored or replaced."""

    @property
    def recorded(self) -> RecoveryRecord:
        """The last recovery that etcd has."""
        known = self._env.directory.recoveries.get(RECOVERY_KEY)
        return RecoveryRecord() if known is None else known[0]

    @property
    def outdated_etcd(self) -> str:
        """Why this manager must not use its etcd; "" if it may."""
        if self.recorded.recovery.rank >= self.newest.rank:
            return self.split.isolated or self._upgrade.refusal
        return (
            f"this manager's etcd lacks the recovery of {utc_text(self.newest.number)}: give it the members of the "
            "recovered etcd. If etcd was restored or replaced since, run shadowq recover"
        )

    def accepts(self, node: str, welcome: Welcome) -> bool:
        """A link to the node is up. If the store has yet to hear of a recovery, it will send another Welcome."""
        standing = welcome.standing
        self.newest = max(self.newest, self.recorded.recovery, standing.recovery, key=lambda one: one.rank)
        if standing.recovery.rank < self.newest.rank:
            self._env.work.to_nodes.setdefault(node, []).append(Recovered(self.newest))
        elif standing.given_up:
            self._env.log(RecoveryNoticed(given_up_text(node)))
        elif not self.outdated_etcd:
            self.parked.pop(node, None)
            return True
        elif self.split.isolated:
            self._ping(node)
        self.parked[node] = welcome
        self._unanswered.discard(node)
        self._sighted[node] = {}
        return False

    def hear(self, node: str, messages: list[ToManager]) -> None:
        if node in self.parked:
            self._unanswered.discard(node)
            for message in messages:
                if isinstance(message, Sightings):
                    self._sighted[node].update((one.manager, one.state) for one in message.sightings)

    def tick(self) -> None:
        """Parked links need heartbeats too. A machine that dies closes no connection, and would never be redialled."""
        self._repeat_revocations()
        work, now_ms = self._env.work, self._env.now.monotonic_ms
        if now_ms - self._pinged_ms < PARKED_PING_INTERVAL_MS:
            return
        for node in list(self.parked):
            if node in self._unanswered:
                del self.parked[node]
                work.silent_nodes.append(node)
            else:
                self._ping(node)
        self._pinged_ms, self._unanswered = now_ms, set(self.parked)

    def _repeat_revocations(self) -> None:
        env = self._env
        if self._lost_revocations and env.transactions_under_way < REVOCATIONS_AT_ONCE_MAX:
            self._lost_revocations = self._lost_revocations.difference(env.directory.revoked)
            for name in sorted(self._lost_revocations)[:REVOCATIONS_AT_ONCE_MAX]:
                env.transact(revocations.repeat(env.directory, name))

    def _ping(self, node: str) -> None:
        report = self.split.report if self.split.isolated else None
        self._env.work.to_nodes.setdefault(node, []).append(Ping(self._env.now.monotonic_ms, report))

    def foreign_managers(self) -> list[str]:
        """Return the managers that reach a kept store, and are not in this etcd.
        They may be serving with the recovered one."""
        kept = (self._sighted[node] for node, welcome in self.parked.items() if not welcome.standing.given_up)
        alive = {name for one in kept for name, state in one.items() if state in {LinkState.UP, LinkState.SUSPECT}}
        return sorted(alive - {self._env.me.manager, *self._env.directory.managers})

    def has_changed(self) -> bool:
        """Return whether the last recovery or a refusal has changed since the last call.
        All links must begin anew then."""
        recorded = self.recorded.recovery
        self.newest = max(self.newest, recorded, key=lambda one: one.rank)
        numbers = recorded.number, self.newest.number
        if numbers != self._acted_on[0]:
            self.split.lift()
        before, self._acted_on = self._acted_on, (numbers, self.split.isolated, bool(self._upgrade.refusal))
        if before == self._acted_on:
            return False
        if self.outdated_etcd and self._env.directory.synchronized:
            self._env.log(RecoveryNoticed(self.outdated_etcd))
        return True

    def begin(self, kept: tuple[str, ...] | None, lost: list[str], left_out: Iterable[str] = ()) -> Transaction:
        """Records a new recovery. It gives up all stores but the ``kept`` ones; with None, no further store."""
        number = max(self._env.clock.unix_ms(), self.newest.number + 1)
        since, kept = (self.newest.since, self.newest.kept) if kept is None else (number, kept)
        # A second recovery may know less than the first, so it keeps the names of the queues that are still missing.
        names = sorted({*left_out, *self.recorded.left_out}.difference(self._env.directory.queue_ids))
        record = RecoveryRecord(number=number, since=since, kept=kept, lost=tuple(lost))
        if len(names) > LEFT_OUT_MAX:
            names = [ANY_QUEUE, *names[: LEFT_OUT_MAX - 1]]
        return self.write(replace(record, left_out=tuple(names)))

    def write(self, record: RecoveryRecord) -> Transaction:
        _, revision = self._env.directory.recoveries.get(RECOVERY_KEY, (None, ABSENT))
        return compare_and_swap(RECOVERY_KEY, revision, record)

    # --- an etcd that is empty -------------------------------------------------------------------------------------

    def before_snapshot(self, snapshot: Snapshot) -> None:
        """Keeps the directory if an empty etcd is about to replace it: no log has access keys or the newest queues."""
        directory = self._env.directory
        self._lost_revocations.update(directory.revoked)
        had_contents = directory.queues or directory.access_keys or directory.operators
        if had_contents and not any(item.key.startswith(_CONTENTS) for item in snapshot.items):
            self._former = directory.copy(), self._env.now.monotonic_ms

    @property
    def former(self) -> Directory:
        """What etcd had before it was found empty, until a recovery has put that back. Otherwise nothing."""
        self.drop_former_if_due()
        return Directory() if self._former is None else self._former[0]

    def drop_former_if_due(self) -> None:
        is_old = self._former is not None and self._env.now.monotonic_ms - self._former[1] >= FORMER_COPY_KEPT_MS
        if is_old or self.recorded.finished:
            self._former = None
