"""The work that time, or an earlier entry, has left for this entry. And what the owner is told about it.

Model: each kind of work has a budget in each entry, which grows with the entry's operations. So no client outruns it,
and a million delays that end together take many short entries. While work is due, the owner sends Ticks.
Invariant: work may be late, but never early.
"""

from collections.abc import Iterator
from itertools import islice, takewhile
from math import ceil
from typing import Any

from msgspec.structs import replace

from shadow_nodes.core.machine.checkpoints.btree import Tree
from shadow_nodes.core.machine.state import TICK_INTERVAL_MS, State
from shadow_nodes.core.machine.tasks import (
    completion,
    dependencies,
    dequeue,
    ended_tasks,
    enqueue,
    priority_order,
    retention,
    retiming,
)
from shadowq.protocol.commands import AcceptRows, Delete, Entry, Send, Summary
from shadowq.protocol.limits import BATCH_MESSAGES_MAX, EXPIRE_PER_ENTRY_MAX
from shadowq.protocol.tasks import Phase

WORK_PER_ENTRY = 250
"""The budget of an entry for each kind of work, before its operations add to it."""
WORK_PER_BATCH = BATCH_MESSAGES_MAX
"""What an operation adds to the budget. A bundle adds this for each batch that its messages would fill."""
OUTBOX_FULL_MESSAGES = EXPIRE_PER_ENTRY_MAX
"""With so many messages in the outbox, work waits that could add more."""
AT_ONCE_MS = 1
"""As a time for a Tick: long ago."""


def _budget(entry: Entry) -> int:
    batches = 0
    for operation in entry.operations:
        command = operation.command
        named = (
            command.messages
            if isinstance(command, Send | AcceptRows)
            else command.handles
            if type(command) is Delete
            else ()
        )
        batches += max(1, ceil(len(named) / BATCH_MESSAGES_MAX))
    return WORK_PER_ENTRY + WORK_PER_BATCH * batches


def before_entry(state: State, entry: Entry) -> None:
    index, now_ms, budget = state.index, state.now_ms, _budget(entry)
    for _, key in _due(index.flights, now_ms, budget):
        task = index.tasks[key]
        dequeue.give_back(state, task, task.delivery)
    for _, key in _due(index.delays, now_ms, budget):
        priority_order.move(state, index.tasks[key], Phase.READY)
    for _, group_id in _due(index.group_timers, now_ms, budget):
        priority_order.arrange(state, index.groups[group_id])
    priority_order.reopen_if_due(state, budget)
    for timer in _due(index.unique_timers, now_ms, budget):
        scoped = index.unique_timers[timer]
        if (holder := index.unique.get(scoped)) and holder[0] == timer[1]:  # A backdated key's timer may outlast it.
            index.unique.pop(scoped)
        index.unique_timers.pop(timer)
    for ended in _due(index.ended_timers, now_ms - state.settings.rules.status_ms, budget):
        ended_tasks.review(state, ended)
    if not _outbox_is_full(state):
        for _, key in _due(index.deadlines, now_ms, budget):
            if state.has_moved_enough:
                break
            completion.miss_deadline(state, index.tasks[key])
        for _, key in _due(index.ages, state.horizon_ms, budget):
            if state.has_moved_enough:
                break
            retention.review(state, index.tasks[key])


def after_entry(state: State, entry: Entry) -> None:
    index, budget = state.index, _budget(entry)
    if enqueue.adopts_all(state):
        enqueue.adopt_oldest(state, budget)
    for _ in range(2 * budget):  # a task with one dependent takes two steps
        if not _may_release(state) or (state.has_moved_enough and _next_release_fails(state)):
            break
        dependencies.release_one(state, has_room=not (_outbox_is_full(state) or state.has_moved_enough))
    for _ in range(budget):
        if index.reviewed is None:
            break
        index.reviewed = index.groups.after(index.reviewed)
        if index.reviewed is not None:
            priority_order.arrange(state, index.groups[index.reviewed])
    retiming.retime_some(state, budget)
    ended_tasks.erase_some(state, budget)
    if index.is_empty and not (enqueue.adopts_all(state) or state.settings.rules.concern_all_messages):
        state.task_mode = False
    index.pages.release()


def _due[T](timers: Tree[tuple[int, T], Any], until_ms: int, budget: int) -> Iterator[tuple[int, T]]:
    """A timer comes again, at the cost of the budget, unless the caller has removed it."""
    while budget and (first := timers.first()) is not None and first[0] <= until_ms:
        budget -= 1
        yield first


def _outbox_is_full(state: State) -> bool:
    return state.outbox.moving >= OUTBOX_FULL_MESSAGES


def _may_release(state: State) -> bool:
    """Failures add to the outbox, so they come last and wait for room."""
    return state.index.releases.count > 0 and not (_outbox_is_full(state) and _next_release_fails(state))


def _next_release_fails(state: State) -> bool:
    first = state.index.releases.first()
    return first is not None and first[0]


# --- the summary ---------------------------------------------------------------------------------------------------


def with_tasks(state: State, plain: Summary, now_ms: int) -> Summary:
    """Adds the tasks to the summary of window and tail. ``now_ms`` may be later than the last entry."""
    index, rules = state.index, state.settings.rules
    returned, woken = _count_due(index.flights, now_ms), _count_due(index.delays, now_ms)
    timer_ms = _earliest(_first_ms(index.flights), _first_ms(index.delays), _first_ms(index.group_timers))
    timer_ms = _earliest(timer_ms, priority_order.reopening_ms(state))
    unfinished = enqueue.adopts_all(state) or _may_release(state) or index.reviewed is not None
    unfinished |= index.retimed is not None or index.erasure.count > 0
    ready = min(plain.ready + index.offer, state.room_for_tasks(now_ms))
    oldest = index.ages.first()
    retention_ms = state.expiry_tick_ms(None if oldest is None else oldest[0])
    ends_ms = 0 if _outbox_is_full(state) else _earliest(_first_ms(index.deadlines), retention_ms)
    if unfinished or 0 < _earliest(timer_ms, ends_ms) <= now_ms or plain.in_flight < state.order.in_flight:
        ready = max(ready, 1)  # only the next entry can tell
    forgets_ms = _earliest(_first_ms(index.unique_timers), _first_ms(index.ended_timers, rules.status_ms))
    if forgets_ms > state.now_ms:
        forgets_ms += TICK_INTERVAL_MS  # any entry does that first, so nobody can tell
    backing_off = returned if rules.backoff_ms else 0
    return replace(
        plain,
        ready=ready,
        in_flight=plain.in_flight + index.flights.count - returned,
        delayed=plain.delayed + index.delays.count + index.blocked - woken + backing_off,
        next_ready_ms=_earliest(
            plain.next_ready_ms, timer_ms, ends_ms, index.load.more_room_ms(rules.queue_limits, now_ms)
        ),
        next_tick_ms=AT_ONCE_MS if unfinished else _earliest(plain.next_tick_ms, timer_ms, ends_ms, forgets_ms),
        oldest_ms=_earliest(plain.oldest_ms, _first_ms(index.ages)),
        dead_letters=plain.dead_letters + index.dead_letters.count,
        tail=plain.tail + index.tasks.count,
        passes_on=plain.passes_on or index.keys.count > 0,
        open_groups=None if plain.open_groups is None else plain.open_groups + index.open_groups.count,
    )


def _first_ms(timers: Tree[tuple[int, Any], Any], later_ms: int = 0) -> int:
    first = timers.first()
    return 0 if first is None else first[0] + later_ms


def _earliest(*times_ms: int) -> int:
    """0 stands for never."""
    return min(filter(None, times_ms), default=0)


def _count_due(timers: Tree[tuple[int, int], bool], now_ms: int) -> int:
    """At most as many as the next entry will handle."""
    return sum(1 for _ in takewhile(lambda item: item[0][0] <= now_ms, islice(timers.items(), WORK_PER_ENTRY)))
