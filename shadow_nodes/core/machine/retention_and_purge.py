"""Messages that no consumer deletes: they expire at the end of their retention period, or are purged."""

from itertools import islice

from shadow_nodes.core.machine import log_versions
from shadow_nodes.core.machine.backlog import memory_window
from shadow_nodes.core.machine.state import State
from shadow_nodes.core.machine.tasks import enqueue, priority_order
from shadow_nodes.core.machine.tasks.fairness_and_rate_limits import ConsumerLoad
from shadow_nodes.core.machine.tasks.task_index import Group
from shadowq.protocol.limits import EXPIRE_PER_ENTRY_MAX

PURGE_KEPT_RATES_MAX = 10_000
"""A purge is one step, so it keeps the rates of only this many groups."""


def tick(state: State) -> None:
    """Deletes expired messages, also those in flight; then ended deduplication records and idle sessions.

    Only messages count against the entry's budget. A machine that was loaded from rows has fewer ended records than one
    that never stopped; if those counted, the two would delete different numbers of messages.
    """
    now_ms = state.now_ms
    state.budget -= expire(state, state.budget)
    state.duplicates.sweep(now_ms, EXPIRE_PER_ENTRY_MAX)
    state.attempts.sweep(now_ms, EXPIRE_PER_ENTRY_MAX)
    for bars in state.send_bars, state.receive_bars:
        bars.sweep(now_ms, bars.count)
    state.call_log.forget(now_ms)
    state.sessions.end_idle(now_ms)
    state.ticked_ms = now_ms


def expire(state: State, limit: int) -> int:
    """Deletes expired messages, ``limit`` at most, and keeps the window filled. Returns how many it has deleted.

    A queue that keeps expired messages makes tasks of them instead, and tasks/retention.py ends those.
    """
    horizon_ms = state.horizon_ms
    count = 0
    memory_window.refill(state)
    while count < limit and (message := state.table.expired(horizon_ms)) is not None:
        count += 1
        if state.keeps_expired:
            enqueue.as_task(state, message)
        else:
            state.drop(message)
            count += memory_window.expire_in_tail(state, horizon_ms, limit - count)
        memory_window.refill(state)
    return count


def guard_expired(state: State) -> bool:
    """Enters task mode if a message has expired, since receives and redrives would delete it. Returns if it did."""
    if (oldest_ms := state.table.oldest_ms()) is not None and oldest_ms <= state.horizon_ms:
        state.enter_task_mode()
    return state.task_mode


def purge_but_keep_rates(state: State) -> None:
    """Since version 6, a group's recent receives still count against its limit after a purge."""
    kept = []
    if state.task_mode and state.version >= log_versions.RATE_PERIODS:
        for (_, group_id), _ in islice(state.index.group_timers.items(), PURGE_KEPT_RATES_MAX):
            kept.append(Group(group_id, ConsumerLoad(recent=state.index.groups[group_id].load.recent)))
    purge(state)
    for group in kept:
        priority_order.arrange(state, group)


def purge(state: State) -> None:
    """Deletes all messages at once; their memory is freed in steps. The outbox stays.

    Version 1 also keeps the deduplication ids: it takes a message that is sent again after the purge for a duplicate.
    """
    containers = state.order.containers()
    state.table.purge(state.message_count, containers)
    state.tail.clear()
    if state.task_mode or (state.has_index and state.index.latecomers.count):
        state.index.clear()
    state.turns.purge()
    state.order = state.new_order()
    forget_purged(state)


def forget_purged(state: State) -> None:
    """Since version 2 there are no deduplication ids of purged messages. Version 6 keeps them for retries."""
    if log_versions.SQS_DEDUPLICATION <= state.version < log_versions.PURGED_CALLS:
        state.duplicates.forget_below(state.table.purged_below)
