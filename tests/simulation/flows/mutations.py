"""Deliberate faults in the code by which messages travel between queues. See ../mutations.py."""

from __future__ import annotations

from tests.simulation.mutation import MANAGER, NODE, Mutation

MACHINE = f"{NODE}/machine"
REPAIRING = f"{MACHINE}/tasks/operator_repairs.py"
DELIVERY = f"{MANAGER}/outbox_delivery.py"


def _fault(profile: str, name: str, path: str, before: str, after: str) -> Mutation:
    return Mutation(f"{profile}: {name}", path, before, after, profile)


FLOW_MUTATIONS = (
    _fault("repairs", "a moved message stays", REPAIRING, "completion.end_as_moved(state, task, BY_OPERATOR)", "pass"),
    _fault(
        "repairs",
        "a message in flight is taken",
        REPAIRING,
        "has_consumer = task.phase is Phase.IN_FLIGHT and",
        "has_consumer = False and",
    ),
    _fault(
        "repairs",
        "a restored queue forgets what it has accepted",
        f"{MACHINE}/commands/restore.py",
        'outbox_name("", _outbox_id(source, command.cut))',
        'outbox_name("", _outbox_id(source, ""))',
    ),
    _fault(
        "targets",
        "dead letters wait for the former queue",
        DELIVERY,
        "        return dead\n",
        '        return ""\n',
    ),
    _fault(
        "targets",
        "dead letters for a deleted queue are dropped",
        DELIVERY,
        "self._missing, self._instead, lanes",
        'self._missing, "", lanes',
    ),
    _fault(
        "payloads",
        "the outbox keeps contents in memory",
        f"{MACHINE}/outbox.py",
        "KEPT_BYTES_MAX = 512\n",
        "KEPT_BYTES_MAX = 1 << 40\n",
    ),
)
