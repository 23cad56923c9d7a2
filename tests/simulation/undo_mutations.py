"""Deliberate faults in undos and replays. See mutations.py."""

from __future__ import annotations

from tests.simulation.mutation import NODE, Mutation

_HISTORY = "distribution_manager/admin/operation_log"

UNDO_MUTATIONS = (
    Mutation(
        "undo: a shard takes it from a sender that has missed another one",
        f"{NODE}/machine/commands/undoing.py",
        "if state.accepted.last_of(UNDONE) > command.seen_seq:",
        "if False:",
        "undo",
    ),
    Mutation(
        "undo: a FIFO message returns behind its group",
        f"{NODE}/machine/commands/undoing.py",
        "priority_order.put_back(state, task, command.place_of(number))",
        "pass",
        "undo",
    ),
    Mutation(
        "undo: it reads no sends from before its range",
        f"{_HISTORY}/undo.py",
        "extent = await reader.extent(since_ms=max(1, wanted.since_ms - CLOCKS_APART_MS_MAX))",
        "extent = await reader.extent(since_ms=max(1, wanted.since_ms))",
        "undo",
        also=((f"{_HISTORY}/undo.py", "return min(seqs)", "return read.after_seq"),),
    ),
    Mutation(
        "replay: it takes sends that were repeated or refused",
        f"{_HISTORY}/selection.py",
        "key = keys[identity].pop() if logged.happened else 0",
        "key = keys[identity].pop() if keys[identity] else 0",
        "undo",
        also=(
            (
                f"{_HISTORY}/selection.py",
                "if not (is_new if logged.happened is None else is_new is not False and keys[identity]):",
                "if False:",
            ),
        ),
    ),
)
