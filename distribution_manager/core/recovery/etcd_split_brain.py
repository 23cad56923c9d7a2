"""Detects managers that share nodes but use different etcd clusters, and isolates all sides but one.

Model: a copy of etcd may keep the cluster id and every key, but a manager's registration stays only where its lease is
renewed. A *stranger* is a manager that a node hears, and that our etcd lacks. Strangers exchange reports through the
nodes, and take turns at linearizable reads. If each keeps finding its own registration unchanged and the other's
missing, no single etcd can have answered. The side of lower rank then isolates itself: recovery_isolation.py parks its
links.
Invariants: of two managers that hear a common node and are served by different etcds, one stops admitting clients.
Only that proof isolates a manager, never a timeout or its cache, and only in favour of one that served during the
proof. The isolation outlasts the other side's silence. docs/design/recovery.md has the argument.
"""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from msgspec.structs import replace

from distribution_manager.core.environment import Environment
from distribution_manager.core.etcd.records import ManagerRecord, UnreadableValueError, decode_record, manager_key
from distribution_manager.core.etcd.transactions import ABSENT, Compare, Outcome, Transaction
from distribution_manager.core.events import EtcdSplitChanged, RevocationCopied
from distribution_manager.core.metadata.queue_transactions import READS_MAX
from distribution_manager.core.metadata.revocations import revoke
from shadowq.protocol.etcd_reports import EtcdReport, EtcdSide

ROUNDS_MIN = 3
"""One proves the split. The others let both sides' ranks settle, and rule out restores between the reads."""
_ADVICE = 'See "Two etcd clusters" in docs/disasters.md'


@dataclass(frozen=True)
class _Proof:
    """``facts``: both sides and registrations. A round ends when the stranger has read its etcd after ``round_ms``."""

    facts: tuple[EtcdSide, int, EtcdSide, int]
    round_ms: int
    rounds: int = 0


class EtcdSplit:
    def __init__(self, env: Environment) -> None:
        self.report: EtcdReport | None = None
        """For the next heartbeats. None while there is no stranger."""
        self.isolated = ""
        """Why this manager must not use its etcd; "" if it may."""
        self.rivals: dict[int, str] = {}
        """The managers that are known to use another etcd, by process id."""
        self.has_foreign_endpoint: Callable[[], bool] = lambda: False
        """Whether a second cluster answers this manager. It may have come from there before it knew."""
        self._env = env
        self._since_ms = 0
        self._revision = ABSENT
        self._echoes: dict[int, int] = {}
        self._proofs: dict[int, _Proof] = {}
        self._reading = False
        self._removing: set[str] = set()
        self._isolated_with: set[int] = set()
        """The processes that our etcd had when the isolation began. A copy may still name a rival's former process."""

    def snapshot_read(self) -> None:
        """This may be another etcd than before."""
        self._since_ms = self._env.now.clock_ms
        self._proofs = {}

    def lift(self) -> None:
        """The rivals share our etcd now, or a recovery has decided which one counts."""
        self.isolated, self.report, self._proofs = "", None, {}
        self._set_rivals({})

    def strangers(self) -> dict[int, str]:
        """By process id. They may merely have lost etcd."""
        registered = self._registered()
        return {process: name for process, name in self._running(self._reports()).items() if process not in registered}

    def tick(self) -> None:
        if self.isolated:
            newcomers = (one for process, one in self._registered().items() if process not in self._isolated_with)
            if any(one.manager in self.rivals.values() for one in newcomers):
                self.lift()
            return
        reports, registered = self._reports(), self._registered()
        foreign = {process: one for process, one in reports.items() if process not in registered}
        rivals = [one for process, one in foreign.items() if one.isolated or process in self.rivals]
        self._set_rivals({one.process_id: one.manager for one in rivals})
        if not self._env.registered:
            self.report = None
            return
        self.report = self._own_report(reports) if self.strangers() else None
        for rival in rivals:
            self._copy_revocations(rival.manager, rival.revocations)
        if self.has_foreign_endpoint():
            self._copy_revocations(self._env.me.manager, self._env.directory.revocations)
        serving = [one for one in foreign.values() if not one.isolated]
        if self.report is not None and serving and not self._reading:
            self._read(self.report, serving[: READS_MAX - 1])

    # --- who is there ----------------------------------------------------------------------------------------------

    def _registered(self) -> dict[int, ManagerRecord]:
        return {one.process_id: one for one in self._env.directory.managers.values()}

    def _reports(self) -> dict[int, EtcdReport]:
        """The newest of each other process."""
        every = (one for link in self._env.links.nodes.values() for one in link.etcd_reports)
        return {one.process_id: one for one in sorted(every, key=lambda one: one.sent_at)}

    def _running(self, reports: dict[int, EtcdReport]) -> dict[int, str]:
        """Other processes that are not isolated. Of two with the same name, a node's sightings have only one."""
        heard = self._env.links.seen_running() | {process: one.manager for process, one in reports.items()}
        left_out = {self._env.me.process_id, *(process for process, one in reports.items() if one.isolated)}
        return {process: name for process, name in heard.items() if process not in left_out}

    def _own_report(self, reports: dict[int, EtcdReport]) -> EtcdReport:
        env, directory = self._env, self._env.directory
        running = {env.me.process_id, *self._running(reports)}
        ours = {process: one for process, one in self._registered().items() if process in running}
        side = EtcdSide(
            has_contents=bool(directory.queues or directory.access_keys),
            regions=len({one.region for one in ours.values()}),
            managers={process: one.manager for process, one in ours.items()},
            since_ms=min([self._since_ms, *(one.since_ms for process, one in reports.items() if process in ours)]),
        )
        return EtcdReport(
            env.me.manager,
            env.me.process_id,
            env.now.monotonic_ms,
            self._since_ms,
            side,
            self._revision,
            self._echoes,
            dict(directory.revocations),
        )

    # --- the proof -------------------------------------------------------------------------------------------------

    def _read(self, own: EtcdReport, strangers: list[EtcdReport]) -> None:
        self._reading = True
        keys = sorted({manager_key(one.manager) for one in (own, *strangers)})
        self._env.transact(Transaction([], [], keys), partial(self._judge, own, strangers))

    def _judge(self, own: EtcdReport, strangers: list[EtcdReport], outcome: Outcome | None) -> None:
        """The reports are from before the read."""
        before, now_ms = self._proofs, self._env.now.monotonic_ms
        self._reading, self._proofs, self._echoes = False, {}, {}
        if outcome is None:
            return
        try:
            self._revision = _revision_of(own, outcome)
            missing = [one for one in strangers if self._revision != ABSENT and _revision_of(one, outcome) == ABSENT]
        except UnreadableValueError:
            return
        for one in missing:
            self._echoes[one.process_id] = one.sent_at
            if own.side.managers.keys() & one.side.managers.keys():
                continue  # a lease that was copied has yet to expire, and would count for the wrong side
            facts, proof = (own.side, self._revision, one.side, one.revision), before.get(one.process_id)
            if proof is None or proof.facts != facts:
                proof = _Proof(facts, now_ms)
            elif one.echoes.get(own.process_id, proof.round_ms) > proof.round_ms:
                proof = _Proof(facts, now_ms, proof.rounds + 1)
                if proof.rounds >= ROUNDS_MIN and not self.isolated:
                    self._decide(own, one)
            self._proofs[one.process_id] = proof

    def _decide(self, own: EtcdReport, rival: EtcdReport) -> None:
        self._copy_revocations(rival.manager, rival.revocations)
        if own.side.rank > rival.side.rank:
            self._set_rivals(self.rivals | {rival.process_id: rival.manager})
            return
        self.rivals, self._isolated_with = rival.side.managers, set(self._registered())
        self.isolated = (
            f"this manager uses another etcd cluster than {_names(self.rivals)}, so its access keys and policies may "
            f"be stale. {_ADVICE}"
        )
        env = self._env
        self.report = replace(
            own, sent_at=env.now.monotonic_ms + 1, revocations=dict(env.directory.revocations), isolated=True
        )

    def _set_rivals(self, rivals: dict[int, str]) -> None:
        if rivals != self.rivals:
            text = f"another etcd cluster is in use by {_names(rivals)}; this manager keeps serving. {_ADVICE}"
            self._env.log(EtcdSplitChanged(text if rivals else ""))
        self.rivals = rivals

    def _copy_revocations(self, manager: str, revocations: dict[str, int]) -> None:
        """A revocation was acknowledged, whichever etcd took it."""

        def removed(key: str, outcome: Outcome | None) -> None:
            self._removing.discard(key)
            if outcome is not None and outcome.succeeded:
                self._env.log(RevocationCopied(key, manager))

        directory = self._env.directory
        for key, created_ms in revocations.items():
            if directory.is_revoked_with(key, created_ms) and key not in self._removing:
                self._removing.add(key)
                changes = revoke(directory, key).changes
                removal = Transaction([Compare(key, directory.revision(key))], changes)
                self._env.transact(removal, partial(removed, key))


def _revision_of(report: EtcdReport, outcome: Outcome) -> int:
    """Of the sender's registration, or ABSENT. Raises UnreadableValueError."""
    found = outcome.found.get(manager_key(report.manager))
    if found is None or decode_record(ManagerRecord, found.key, found.value).process_id != report.process_id:
        return ABSENT
    return found.mod_revision


def _names(managers: dict[int, str]) -> str:
    return ", ".join(sorted(managers.values()))
