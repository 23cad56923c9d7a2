"""Deliberate faults in topics and in the lanes of an outbox. See ../mutations.py."""

from __future__ import annotations

from tests.simulation.mutation import MANAGER, NODE, Mutation

MACHINE = f"{NODE}/machine"
LANES = f"{MANAGER}/shard/outbox_lanes.py"
SETTLING = f"{MACHINE}/commands/settings_and_upgrade.py"


def _fault(name: str, path: str, before: str, after: str, *also: tuple[str, str, str]) -> Mutation:
    return Mutation(f"topics: {name}", path, before, after, "topics", also)


TOPIC_MUTATIONS = (
    _fault(
        "a publish goes by an outdated record",
        f"{MACHINE}/machine.py",
        "if type(command) is Publish and command.version < state.queue.version:",
        "if False:",
    ),
    _fault(
        "a checkpoint lacks the cursors",
        f"{MACHINE}/checkpoints/checkpoint.py",
        "state.outbox.cursors = row.outbox_cursors",
        "pass",
    ),
    _fault(
        "a lane is read past an unanswered delivery",
        LANES,
        "lane.retry_ms, lane.answered_ms = self._read_again_ms, -inf",
        "lane.through = run[-1].number",
        (LANES, "return lane.requests > 0 or ", "return "),
        (LANES, "or lane.accepted or ", "or lane.accepted or lane.requests or "),
    ),
    _fault(
        "a copy for a fallback keeps its number",
        f"{MACHINE}/fan_out.py",
        "outbox.put_again(copy, fifo=False, recipients",
        "outbox.put_again(copy, fifo=False, first_received_ms=copy.number, recipients",
        (
            f"{MANAGER}/outbox_delivery.py",
            "Accept(read.outbox, run,",
            "Accept(read.outbox, [msgspec.structs.replace(one, number=one.copy and one.first_received_ms or one.number)"
            " for one in run],",
        ),
    ),
    _fault(
        "lanes are settled together",
        SETTLING,
        "command.lanes or dict.fromkeys(outbox.lanes, command.through)",
        "dict.fromkeys(outbox.lanes, max(command.lanes.values(), default=command.through))",
    ),
    _fault(
        "a busy lane holds up the others",
        LANES,
        "and self._has_room(now_ms)):",
        "and not any(map(self._is_busy, self.lanes.values()))):",
    ),
    Mutation(
        "topics: a lane is read on before its new target is committed",
        LANES,
        "lane.awaits_settle = True",
        "pass",
        test="test_lanes.py",
    ),
)
