"""Deliberate faults in moves, which model.py must find. Each lies beside a case that the model excuses."""

from __future__ import annotations

from tests.simulation.mutation import MOVES_MODEL, NODE, Mutation

UNDOING = f"{NODE}/machine/commands/undoing.py"
REPLAYED = "distribution_manager/admin/operation_log/replayed_sends.py"
TABLE = "shadowq/protocol/moves.py"

MOVE_MUTATIONS = tuple(
    Mutation(f"moves: {name}", path, before, after, MOVES_MODEL)
    for name, path, before, after in (
        (
            "a task does not wait for an undone dependency",
            UNDOING,
            "dependencies.wait_again(state, task_id, parent_id)",
            "pass",
        ),
        (
            "an undone FIFO message returns behind its group",
            UNDOING,
            "priority_order.put_back(state, task, command.place_of(number))",
            "pass",
        ),
        (
            "an undone task loses its deadline",
            TABLE,
            "Property.DEADLINE:         _row(GUARD,",
            "Property.DEADLINE:         _row(ENDS,",
        ),
        (
            "an undone task loses its due time",
            TABLE,
            "Property.DUE_TIME:         _row(KEPT,",
            "Property.DUE_TIME:         _row(ENDS,",
        ),
        (
            "a task that comes back does not wait for its key",
            f"{NODE}/machine/tasks/key_waits.py",
            "blocks = not is_fifo and set(holder.waits_for).isdisjoint(index.keys_awaiting(task))",
            "blocks = False",
        ),
        (
            "a task fails when its undone dependency comes back",
            f"{NODE}/machine/tasks/dependencies.py",
            "    _break_cycle(state, task)\n\n\ndef _note_for_return",
            "    _go_on(state, task, 'undone')\n\n\ndef _note_for_return",
        ),
        (
            "a replayed task does not wait for its replayed dependency",
            REPLAYED,
            "chosen.append((arrival, after))",
            "chosen.append((arrival, ()))",
        ),
        (
            "a replay takes a return for a send",
            REPLAYED,
            "return type(arrival.command) is Undo or bool(self._returns[shard][arrival.key])",
            "return type(arrival.command) is Undo",
        ),
        (
            "a move leaves out every task that has a deadline",
            TABLE,
            "return 0 < deadline_unix_ms <= unix_ms and",
            "return 0 < deadline_unix_ms and",
        ),
        (
            "a move task counts its messages twice",
            "distribution_manager/service/redrive_runner.py",
            "self._moved += moved.count",
            "self._moved += 2 * moved.count",
        ),
    )
)
