"""One step of a change of a replica set, as plain data, and the record that each step makes."""

from __future__ import annotations

import msgspec

from distribution_manager.core.cluster.records import ReplicaId, ShardRecord
from distribution_manager.core.shard import change_reasons


class AddLearner(msgspec.Struct, frozen=True):
    """``node`` begins to copy the shard. Any other learner is dropped."""

    node: str


class PromoteLearner(msgspec.Struct, frozen=True):
    """The learner joins the set and replaces ``leaver``. If that is "", the set grows.

    ``cause``: why the leaver has to go. If it is the primary, the learner becomes primary.
    """

    leaver: str
    cause: str = change_reasons.REPLACED


class RemoveMember(msgspec.Struct, frozen=True):
    node: str


class DropLearner(msgspec.Struct, frozen=True):
    """The learner is not needed any more, or does not come back."""


MembershipStep = AddLearner | PromoteLearner | RemoveMember | DropLearner


def after(step: MembershipStep, record: ShardRecord, incarnation: str) -> ShardRecord:
    """The record after the step. ``incarnation`` is that of the learner's store."""
    replicas, learner, outside = list(record.replicas), record.learner, set(record.outside)
    primary = record.primary
    match step:
        case AddLearner(node):
            learner = node
            outside.add(node)
        case DropLearner():
            learner = ""
        case PromoteLearner(leaver):
            replicas.append(ReplicaId(node=learner, incarnation=incarnation))
            primary = learner if leaver == primary else primary
            outside.discard(learner)
            learner = ""
    if isinstance(step, PromoteLearner | RemoveMember):
        leaver = step.leaver if isinstance(step, PromoteLearner) else step.node
        replicas = [replica for replica in replicas if replica.node != leaver]
        outside |= {leaver} - {""}
    return msgspec.structs.replace(
        record,
        primary=primary,
        replicas=tuple(replicas),
        version=record.version + (tuple(replicas) != record.replicas),
        learner=learner,
        outside=tuple(sorted(outside)),
    )


def cause_of(step: MembershipStep) -> str:
    match step:
        case AddLearner():
            return change_reasons.LEARNING
        case PromoteLearner(leaver, cause):
            return cause if leaver else change_reasons.GROWN
        case RemoveMember():
            return change_reasons.SHRUNK
        case DropLearner():
            return change_reasons.NOT_NEEDED
