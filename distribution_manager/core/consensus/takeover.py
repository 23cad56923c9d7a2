"""How a manager becomes a shard's owner: it takes the lock, fences the replicas, and chooses the log to go on from.

Model: the steps follow each other. Each asks a question, and ends with the answer.

    CHECK  -> for an asynchronous queue, the replicas are asked whether it has a successor (successor_check.py)
    LOCK   -> a transaction in etcd raises the epoch and names this process as the owner
    FENCE  -> every replica is asked to promise the new token, and to refuse older ones; a quorum must answer
    FETCH  -> the end of the most recent log among them is fetched from its replica (log_fetch.py)
    DONE   -> the caller becomes the Leader, with this log

A successor leaves LOCK out, and claims the shard with the epoch that is reserved for it (succession.py). Replicas
promise that only while their logs prove that etcd still names this set. If they refuse, it takes the lock after all.

If a replica or the chosen log knows a newer replica set than the record, etcd was restored from a backup. Then the
record is corrected while the lock is taken anew, and the newer set is fenced (logged_members.py).
Invariants: an epoch is used only if this process knows that it has won it, or if a quorum has granted its claim. A log
is chosen only after a quorum has promised, and only if it names no newer replica set than the one that voted.
Sources: Lamport, Malkhi & Zhou 2009 (Vertical Paxos); Ongaro & Ousterhout 2014, section 5.4.
"""

import enum
from functools import partial
from math import inf

import msgspec

from distribution_manager.core.consensus.log_fetch import LogFetch
from distribution_manager.core.consensus.logged_members import as_logged, corrected, members_of
from distribution_manager.core.consensus.shard_time import ShardTime
from distribution_manager.core.consensus.successor_check import SuccessorCheck
from distribution_manager.core.environment import Environment
from distribution_manager.core.etcd.records import (
    ManagerProcess,
    ReplicaId,
    ShardRecord,
    UnreadableValueError,
    decode_shard,
    encode_record,
    manager_key,
    shard_record_key,
)
from distribution_manager.core.etcd.transactions import ABSENT, Compare, KeyValue, Outcome, Put, Transaction
from distribution_manager.core.events import RecordRestored, TombstoneMet
from distribution_manager.core.failover.evidence import health_of, may_lose_sends
from distribution_manager.core.failover.succession import (
    holder_of,
    is_running_rival,
    may_be_taken_in_doubt,
    must_spare_successor,
    stands_aside,
)
from distribution_manager.core.limits import (
    HANDOFF_PAUSE_MS,
    OUTBID_WITHOUT_QUORUM_MS,
    SUCCESSOR_STAGGER_MS,
    TAKEOVER_RETRY_MS,
)
from distribution_manager.core.link_health.link import NodeLink
from distribution_manager.core.queue_config.shard_layout import is_asynchronous
from distribution_manager.core.quorum import quorum
from shadowq.protocol.commands import ReplicaSet, ShardKey
from shadowq.protocol.limits import CLOCK_SKEW_MAX_MS
from shadowq.protocol.node_messages import (
    LOG_START,
    Claim,
    Fence,
    Fenced,
    Fetch,
    FromReplica,
    Log,
    Position,
    Stale,
    Unsettled,
)
from shadowq.protocol.recovery import was_recovered


class Step(enum.Enum):
    CHECK = "check"
    LOCK = "lock"
    FENCE = "fence"
    FETCH = "fetch"
    DONE = "done"
    LOST = "lost"


EPOCHS_SKIPPED = 1_000_000
"""More takeovers than a shard has between a backup of etcd and its restore."""


class Takeover:
    """``record`` and ``revision``: the shard's record as last read, with its mod_revision.

    Transactions compare the revision and the bytes in etcd, which people or other releases may have written.
    """

    sealed = False
    """Only a leader knows whether the queue is being deleted."""

    def __init__(
        self,
        env: Environment,
        shard: ShardKey,
        record: ShardRecord,
        revision: int,
        *,
        granted: bool = False,
        unless_registered: str = "",
        claim: tuple[int, int] | None = None,
        check: SuccessorCheck | None = None,
    ) -> None:
        """Begin the takeover. ``granted`` says that this process has the lock already, as it has created the queue.

        With ``unless_registered``, the lock is taken only while etcd itself has no manager of that name.
        If the shard may be claimed, ``claim`` holds the epoch of the owner to replace, and our place among successors.
        ``check`` has to pass before the claim or the lock.
        """
        self.shard = shard
        self.record = record
        self.revision = revision
        self.step = Step.LOCK
        self.fenced: dict[str, Fenced] = {}
        self.time = ShardTime(env, self.fenced)
        self.began_ms = env.now.monotonic_ms
        self._value = encode_record(record)
        self._env = env
        self._absent_keys = [manager_key(unless_registered)] if unless_registered else []
        self._epoch_floor = 0
        self._known_epoch = env.directory.epoch_and_owner(shard)[0]
        """The newest epoch that this manager knew of when it decided on the takeover."""
        self._fence_asked_ms: dict[str, int] = {}
        """When each replica was first asked to promise the token, over its present link: no other brings an answer."""
        self._fenced_over: dict[str, NodeLink | None] = {}
        self._asked_ms = 0
        self._transacting = False
        self._unconfirmed: ShardRecord | None = None
        """Our latest lock, if etcd has not said whether it has stored it. No replica has seen its token."""
        self.log: LogFetch
        """From FETCH on."""
        self.predecessor: ShardRecord | None = None
        """While the shard is claimed: the record in etcd. ``record`` then has our token, which etcd does not know."""
        self._replaces, self._place = claim or (0, 0)
        self._unsettled: set[str] = set()
        """The replicas that have refused the claim."""
        self._rival: ManagerProcess | None = None
        """The manager that has outbid our present lock at a replica; when; and how many locks were outbid."""
        self._outbid_ms = 0
        self._outbids = 0
        self._tied = False
        """Whether a replica has promised the epoch of our present lock to another."""
        self._check = check
        self._needs_failure = may_lose_sends(env, shard) and not is_running_rival(env, shard, record, record.owner)
        """It may lose sends, and only the owner's failure justifies that. So no lock is repeated after a recovery."""
        if claim is not None:
            self.predecessor = record
        if granted:
            self._begin_fence()
        elif check is not None:
            self._begin_check(check)
        else:
            self._claim_or_lock(self._replaces)

    def _claim_or_lock(self, replaces: int) -> None:
        if self.predecessor is None:
            self._begin_lock()
        else:
            self._begin_claim(replaces)

    def receive(self, node: str, message: FromReplica) -> None:
        if self.step is Step.CHECK:
            if self._check is not None and isinstance(message, Stale):
                self._checked(self._check, node, message)
        elif isinstance(message, Fenced):
            self.on_fenced(node, message)
        elif isinstance(message, Log):
            self.on_log(node, message)
        elif isinstance(message, Stale):
            self.on_stale(message)
        elif isinstance(message, Unsettled) and self.predecessor is not None and message.token == self.record.token:
            self._unsettled.add(node)
            if len(self.record.replicas) - len(self._unsettled) < quorum(len(self.record.replicas)):
                self._lock_instead()

    # --- check -----------------------------------------------------------------------------------------------------

    def _begin_check(self, check: SuccessorCheck) -> None:
        self.step, self._asked_ms = Step.CHECK, self._env.now.monotonic_ms
        check.begin_round()

    def _checked(self, check: SuccessorCheck, node: str, answer: Stale) -> None:
        check.hear(node, answer)
        if check.successor is not None:
            self._env.directory.hint(self.shard, *check.successor)
            self.step = Step.LOST
        elif self._owner_has_recovered():
            self.step = Step.LOST
        elif check.has_passed:
            self._epoch_floor = max(self._epoch_floor, check.last_epoch)
            self._claim_or_lock(self._epoch_floor)

    def _owner_has_recovered(self) -> bool:
        return self.predecessor is not None and is_running_rival(
            self._env, self.shard, self.record, self.predecessor.owner
        )

    def _retry_check(self, check: SuccessorCheck) -> None:
        if self._record_changed() or stands_aside(self._env, self.shard, self.record):
            self.step = Step.LOST
            return
        if not check.has_quorum:
            self._env.report(TombstoneMet(self.shard))
        self._begin_check(check)

    # --- claim -----------------------------------------------------------------------------------------------------

    def _begin_claim(self, replaces: int) -> None:
        """The attempt is new each time. So a replica promises an epoch once, even to a process that has forgotten."""
        self._replaces, self._fence_asked_ms, self._unsettled = replaces, {}, set()
        self.record = msgspec.structs.replace(
            self.record, epoch=replaces + 1 + self._place, attempt=self._env.random_bits(), owner=self._env.me
        )
        self._begin_fence()

    def _claim_refused(self, message: Stale) -> None:
        """Another owner has come after the one that we replace. If that has failed too, we replace that one."""
        env, epoch = self._env, message.promised.epoch
        holder = holder_of(message)
        is_later = epoch > self._replaces
        if is_later and is_running_rival(env, self.shard, self.record, holder):
            env.directory.hint(self.shard, epoch, holder)
            self.step = Step.LOST
        elif is_later and self._check is not None:
            self._epoch_floor = max(self._epoch_floor, epoch)
            self._begin_check(self._check)
        elif is_later and holder is not None:
            self._begin_claim(epoch)
        else:
            self._epoch_floor = max(self._epoch_floor, epoch)
            self._lock_instead()

    def _is_claim_needless(self) -> bool:
        """Return whether an asynchronous queue's owner has recovered before any replica has granted the claim."""
        return self._check is not None and not self._fenced_over and self._owner_has_recovered()

    def _claim_timed_out(self) -> None:
        """A successor may have come since the check, and only a quorum's answers rule that out."""
        has_answers = len(self._unsettled | self.fenced.keys()) >= quorum(len(self.record.replicas))
        if self._check is None or has_answers:
            self._lock_instead()
        else:
            self.step = Step.LOST

    def _lock_instead(self) -> None:
        if self.predecessor is not None:
            if self.fenced:
                self._epoch_floor = max(self._epoch_floor, self.record.epoch)
            self.record, self.predecessor = self.predecessor, None
        self._begin_lock()

    # --- lock ------------------------------------------------------------------------------------------------------

    def _begin_lock(self, *, corrects_record: bool = False) -> None:
        """A restored record is corrected even without a quorum of the newer set: nobody else may know of that."""
        if not corrects_record and stands_aside(self._env, self.shard, self.record):
            self.step = Step.LOST
            self._env.wake(self.shard, self._env.now.monotonic_ms)
            return
        self.step, self._unconfirmed = Step.LOCK, None
        self._asked_ms = self._env.now.monotonic_ms
        self._transacting = True
        wanted = msgspec.structs.replace(
            self.record,
            epoch=max(self.record.epoch, self._epoch_floor) + 1,
            attempt=self._env.random_bits(),
            owner=self._env.me,
        )
        key = shard_record_key(self.shard)
        compares = [Compare(key, self.revision, self._value), *(Compare(one, ABSENT) for one in self._absent_keys)]
        self._env.transact(
            Transaction(compares, [Put(key, encode_record(wanted))], [key, *self._absent_keys]),
            lambda outcome: self._locked(wanted, outcome),
        )

    def _locked(self, wanted: ShardRecord, outcome: Outcome | None) -> None:
        self._transacting = False
        if self.step is not Step.LOCK:
            return
        if outcome is not None and outcome.succeeded:
            self._won(wanted, outcome.revision)
            return
        self._unconfirmed = wanted if outcome is None else None
        if outcome is not None and any(key in outcome.found for key in self._absent_keys):
            self.step = Step.LOST
            self._env.wake(self.shard, self._env.now.monotonic_ms)
            return
        if outcome is None:
            self.read_again()
            return
        self._refused(outcome.found.get(shard_record_key(self.shard)))

    def _won(self, record: ShardRecord, revision: int) -> None:
        self.record, self.revision, self._value, self._unconfirmed = record, revision, encode_record(record), None
        self._fence_asked_ms, self._absent_keys, self._rival, self._tied = {}, [], None, False
        self._check = None
        self._begin_fence()

    def _confirm_by_watch(self) -> None:
        """etcd may have failed since. The former owner resigns when it sees our lock, so nobody would serve."""
        known = self._env.directory.shards.get(self.shard)
        if self.step is Step.LOCK and known is not None and known[0] == self._unconfirmed:
            self._transacting = False
            self._won(*known)

    def read_again(self) -> None:
        """The outcome is unknown: the record says who has the lock. Even if it is ours, a new epoch is taken."""
        self._transacting = True
        self._asked_ms = self._env.now.monotonic_ms
        read = Transaction([], [], [shard_record_key(self.shard)])
        self._env.transact(read, partial(self._record_read, self.revision))

    def _record_read(self, known_revision: int, outcome: Outcome | None) -> None:
        if known_revision != self.revision:  # the watch was quicker
            return
        self._transacting = False
        if self.step is not Step.LOCK or outcome is None:
            return
        self._refused(outcome.found.get(shard_record_key(self.shard)))

    def _refused(self, found: KeyValue | None) -> None:
        """The record has changed. If its owner is this process, or still has the same lock, the lock is tried again.

        An owner that has taken the lock anew is left alone: the reason for this takeover is older than that.
        """
        if found is None or found.mod_revision == ABSENT:
            self.step = Step.LOST
            return
        try:
            record = decode_shard(found.key, found.value)
        except UnreadableValueError:  # the record is not overwritten, so the former owner may go on
            self.step = Step.LOST
            self._env.wake(self.shard, self._env.now.monotonic_ms)
            return
        if record.owner == self._env.me:  # an earlier attempt got the lock: the former owner's lease is of no account
            self._absent_keys = []
        unchanged = record.owner == self.record.owner and record.epoch <= self.record.epoch
        ours = unchanged or record.owner == self._env.me
        self.record, self.revision, self._value = record, found.mod_revision, found.value
        is_check_outdated = self._check is not None and self._unconfirmed is not None and unchanged  # etcd was away
        if not ours or is_check_outdated or self._has_later_owner() or self._would_lose_sends():
            self.step = Step.LOST
            self._env.wake(self.shard, self._env.now.monotonic_ms)
        elif not self._yields():
            self._begin_lock()

    def _has_later_owner(self) -> bool:
        """Return whether a running manager has got the shard since this takeover began. etcd may not name it yet."""
        epoch, holder = self._env.directory.epoch_and_owner(self.shard)
        is_later = epoch > max(self._known_epoch, self.record.epoch)
        return is_later and is_running_rival(self._env, self.shard, self.record, holder)

    def _would_lose_sends(self) -> bool:
        """Return whether another lock would depose a working owner of an asynchronous queue.

        That owner may have recovered, have ended its pause for a handoff, or have claimed the shard after our lock.
        """
        env, shard, record = self._env, self.shard, self.record
        is_late = env.now.monotonic_ms - self.began_ms >= HANDOFF_PAUSE_MS and may_lose_sends(env, shard)
        if (self._needs_failure or is_late) and is_running_rival(env, shard, record, record.owner):
            return True
        was_claimed = self._rival is not None and not self._tied and must_spare_successor(env, shard, record)
        return was_claimed and is_running_rival(env, shard, record, self._rival)

    def _yields(self) -> bool:
        """Return whether the next lock has to wait. It would depose a live rival, which is useless without a quorum.

        A rival with the epoch of our lock resigns as soon as it reads the record, so nobody would serve while we wait.
        That excuses only the first repetition, so that ties cannot become a duel.
        """
        links, now_ms = self._env.links, self._env.now.monotonic_ms
        if self._rival is None or self._rival == self._env.me or not links.is_seen_running(self._rival):
            return False
        if self._tied and self._outbids == 1:
            return False
        if self._env.failures.hears_quorum(self.record, self._env.me, now_ms):
            return self._outbids > 1 and now_ms - self._outbid_ms < SUCCESSOR_STAGGER_MS
        return now_ms - self._outbid_ms < OUTBID_WITHOUT_QUORUM_MS << self._outbids - 1

    # --- fence -----------------------------------------------------------------------------------------------------

    def _begin_fence(self) -> None:
        self.step = Step.FENCE
        self.fenced.clear()
        self._asked_ms = self._env.now.monotonic_ms
        for replica in self.record.replicas:
            self.link_up(replica.node)

    def link_up(self, node: str) -> None:
        if self.step is Step.FENCE and node in self.record.nodes and not self._is_claim_needless():
            link = self._env.links.nodes.get(node)
            if link is not None and self._fence_asked_ms.get(node, -inf) < link.up_since_ms:
                self._fence_asked_ms[node] = self._env.now.monotonic_ms
            self._env.send(node, self._question())
        elif self.step is Step.FETCH and node == self.log.source:
            self._fetch()
        elif self.step is Step.CHECK and self._check is not None and node in self.record.nodes:
            self._check.link_up(node)

    def _question(self) -> Fence | Claim:
        record = self.record
        if self.predecessor is None:
            return Fence(self.shard, record.token)
        return Claim(self.shard, record.token, self._replaces, record.version, as_logged(record).members)

    def on_fenced(self, node: str, message: Fenced) -> None:
        """An answer counts as a vote only if the set names this very store: a new store has promised nothing.

        A retired replica has no vote either. It is in the set only if etcd was restored from a backup. Then the shard
        waits for a replica that knows the newer set, or for an operator to write that set into etcd.
        """
        if self.step not in {Step.FENCE, Step.FETCH} or message.token != self.record.token:
            return
        if self._correct_record(message.replica_set):
            return
        if self.step is Step.FETCH and node == self.log.source and not _same_log(message, self.fenced[node]):
            self._begin_fence()  # the chosen log is gone with its store
            return
        self.fenced[node], self._fenced_over[node] = message, self._env.links.nodes.get(node)
        self.time.hear(node, message, self._fence_asked_ms.get(node, self._env.now.monotonic_ms))
        if self.step is not Step.FENCE or not self._has_quorum() or self._links_missing():
            return
        queue = self._env.directory.metadata(self.shard)
        if queue is not None and is_asynchronous(queue) and self._answers_missing():
            return  # one replica alone may have acknowledged sends; ``retry`` goes on without it
        if not self._answers_missing() or (self.time.clocks_agree() and not self._is_empty()):
            self._choose()

    @property
    def still_fenced(self) -> list[str]:
        """The replicas that have answered over their present links. Behind a new link may be another store."""
        return [node for node in self.fenced if self._fenced_over[node] is self._env.links.nodes.get(node)]

    @property
    def has_met_tombstone(self) -> bool:
        """Return whether the takeover waits for a quorum of a replica set from which a member has retired."""
        return self.step is Step.FENCE and any(answer.retired for answer in self.fenced.values())

    def hear_of_set(self, known: ReplicaSet) -> None:
        """A replica that has not voted has applied this set: see cleanup/orphan_replicas.py."""
        if known.version > self.record.version:
            self._correct_record(known)

    def _correct_record(self, known: ReplicaSet) -> bool:
        """Correct a record that is older than the ``known`` set, and return whether the lock is being taken anew.
        etcd was restored then, unless the shard is being claimed: there, only our copy of the record may be old."""
        record = corrected(self.record, known)
        if record is self.record:
            return False
        if self.predecessor is not None:  # only our copy of the record may be old
            if known.version == self.record.version and record.replicas == self.record.replicas:
                self.record = record
                return False
            self._lock_instead()
            return True
        self.record = record
        self._env.report(RecordRestored(self.shard, self.record))
        self._begin_lock(corrects_record=True)
        return True

    @property
    def former(self) -> tuple[ReplicaId, ...]:
        """The previous replica set, if the last owner died before it had logged the record's set; otherwise ().

        After a recovery nobody waits for the previous set.
        """
        logged, version = self.log.replica_set, self.record.version
        return members_of(logged) if logged.version < version and not was_recovered(logged.version, version) else ()

    def _has_quorum(self) -> bool:
        return len(self._votes()) >= quorum(len(self.record.replicas))

    def _is_empty(self) -> bool:
        """Return whether no voter has a log: the shard was never used, or was deleted and a restored etcd has it."""
        return all(vote.last == LOG_START for vote in self._votes().values())

    def _skips_epochs(self) -> bool:
        """Lock again with a much greater epoch if the shard begins anew while a member is away. Return True if so.

        That member may still have the log of a deleted queue. It must not win against the new one when it is back.
        """
        everybody_answered = len(self.fenced) == len(self.record.replicas)
        if self._epoch_floor >= EPOCHS_SKIPPED or self.record.epoch == 1 or everybody_answered or not self._is_empty():
            return False
        self._epoch_floor = self.record.epoch + EPOCHS_SKIPPED
        self._begin_lock()
        return True

    def _answers_missing(self) -> bool:
        """Return whether a linked replica has not answered the Fence yet."""
        return any(item.node not in self.fenced and self._env.links.linked(item.node) for item in self.record.replicas)

    def _links_missing(self) -> bool:
        """Return whether this process has just started, and still waits for its first link to one of the replicas."""
        links, now_ms = self._env.links, self._env.now.monotonic_ms
        return any(links.expects(item.node, now_ms) for item in self.record.replicas)

    def _votes(self) -> dict[str, Fenced]:
        incarnations = {replica.node: replica.incarnation for replica in self.record.replicas}
        return {
            node: answer
            for node, answer in self.fenced.items()
            if incarnations.get(node) == answer.incarnation and not answer.retired
        }

    def on_stale(self, message: Stale) -> None:
        """A replica refuses our token.

        If it has promised this epoch or a later one, the record is read again. It will name another owner, or a
        restored etcd has given an epoch out twice. If the replica has promised less, it has lost its earlier promise,
        and all replicas are fenced again.
        """
        if self.step is Step.LOST or message.token != self.record.token:
            return
        if self.predecessor is not None:
            self._claim_refused(message)
        elif message.promised.epoch >= self.record.epoch:
            self._epoch_floor = max(self._epoch_floor, message.promised.epoch)
            self._tied |= message.promised.epoch == self.record.epoch
            if self.step is not Step.LOCK or not self._outbids:
                self._outbid_ms, self._outbids = self._env.now.monotonic_ms, self._outbids + 1
            self.step, self._rival = Step.LOCK, holder_of(message) or self._rival
            if not self._transacting:
                self.read_again()
        elif self.step is Step.FETCH:
            self._begin_fence()

    # --- fetch -----------------------------------------------------------------------------------------------------

    def _choose(self) -> None:
        """Chooses the most recent log. Logs with entries from the future are left out if a quorum remains: such entries
        cannot be committed, and replicas would refuse what follows them until that time has come."""
        if self._skips_epochs():
            return
        votes = self._votes()
        committed = max(vote.committed for vote in votes.values())
        votes = {node: vote for node, vote in votes.items() if not _contradicts(vote.last, committed)}
        latest_ms = self._env.now.monotonic_ms + self.time.offset_ms() + CLOCK_SKEW_MAX_MS
        timely = {node: vote for node, vote in votes.items() if vote.time_ms <= latest_ms}
        if len(timely) >= quorum(len(self.record.replicas)):
            votes = timely
        self.time.quorum = quorum(len(self.record.replicas))
        self.time.members = {replica.node: replica.incarnation for replica in self.record.replicas}
        self.time.floor_ms = max(vote.time_ms for vote in votes.values())
        source = max(votes, key=lambda node: (votes[node].last, -self._env.links.distance_ms(node), node))
        self.log = LogFetch(source, votes[source], min(vote.committed.seq for vote in votes.values()))
        self.step = Step.FETCH
        self._fetch_or_done()

    def _fetch_or_done(self) -> None:
        last = self.fenced[self.log.source].last
        if self.log.end.seq < last.seq:
            self._fetch()
            return
        assert self.log.end == last, f"shard {self.shard}: fetched {self.log.end}, {self.log.source} said {last}"
        if not self._correct_record(self.log.replica_set):
            self.step = Step.DONE

    def _fetch(self) -> None:
        self._asked_ms = self._env.now.monotonic_ms
        self._env.send(self.log.source, Fetch(self.shard, self.record.token, self.log.end.seq))

    def on_log(self, node: str, message: Log) -> None:
        if self.step is not Step.FETCH or node != self.log.source or message.token != self.record.token:
            return
        if message.after_seq == self.log.end.seq:
            has_spare = len(self._votes()) > quorum(len(self.record.replicas))
            self.log.add(message, self.fenced[node], has_spare=has_spare)
            self._fetch_or_done()

    # --- time ------------------------------------------------------------------------------------------------------

    def retry(self) -> None:
        """Repeats what was not answered in time. If the replica with the chosen log is gone, another is chosen."""
        self._confirm_by_watch()
        nodes = [self.log.source] if self.step is Step.FETCH else self.record.nodes
        bound_ms = max(
            (self._env.links.timeout_ms(node, TAKEOVER_RETRY_MS) for node in nodes), default=TAKEOVER_RETRY_MS
        )
        if self._transacting or self._env.now.monotonic_ms - self._asked_ms < bound_ms:
            return
        if self.step is Step.CHECK and self._check is not None:
            self._retry_check(self._check)
        elif self.step is Step.LOCK:
            if self._record_changed() or not self._yields():
                self.read_again()
        elif self.step is Step.FENCE and self._is_claim_needless():
            self.step = Step.LOST
        elif self.step is Step.FENCE and self._has_quorum() and not self._links_missing():
            self._choose()
        elif self.step is Step.FENCE and self.predecessor is not None and (self._unsettled or self._record_changed()):
            self._claim_timed_out()
        elif self.step is Step.FENCE and self._record_changed():
            self.step = Step.LOCK
            self.read_again()
        elif self.step is Step.FENCE:
            self._asked_ms = self._env.now.monotonic_ms
            for replica in self.record.replicas:
                self.link_up(replica.node)
            if self.has_met_tombstone:
                self._env.report(TombstoneMet(self.shard))
        elif self.step is Step.FETCH:
            self._retry_fetch(bound_ms)

    def _retry_fetch(self, bound_ms: int) -> None:
        waited_ms = self._env.now.monotonic_ms - self._asked_ms
        if not self._env.links.linked(self.log.source) or self._has_better_sources():
            self._begin_fence()
        elif waited_ms >= bound_ms + self._env.links.node_probes[self.log.source].current_ms:
            self._fetch()  # not while pulses are as late: they wait behind the log, which would come twice

    def _has_better_sources(self) -> bool:
        """Return whether the link to the chosen log's node is impaired, while the links to a quorum are not.
        The answer is False unless a needless takeover is quick and loses nothing."""
        env = self._env
        is_impaired = env.links.node_probes[self.log.source].delay_ms > 0
        return (
            is_impaired
            and may_be_taken_in_doubt(env, self.shard, self.record)
            and health_of(env, self.shard, self.record, env.me).is_good
        )

    def _record_changed(self) -> bool:
        """Return whether somebody has written a newer record since our lock: an operator may have accepted a store."""
        known = self._env.directory.shards.get(self.shard)
        return known is not None and known[1] > self.revision


def _contradicts(last: Position, committed: Position) -> bool:
    """Return whether a log ending at ``last`` lacks committed entries because a restored etcd issued an epoch twice."""
    return last.epoch == committed.epoch and last.attempt != committed.attempt


def _same_log(one: Fenced, other: Fenced) -> bool:
    return (one.incarnation, one.last) == (other.incarnation, other.last)
