"""Task mode on random histories: it keeps its invariants, survives restarts, and is SQS if nothing is asked for."""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Iterator
from typing import Any

import pytest

from shadow_nodes.core.machine import Kind, Machine
from shadow_nodes.core.machine.backlog import memory_window
from shadow_nodes.core.machine.checkpoints import btree
from shadow_nodes.core.machine.state import State
from shadow_nodes.core.machine.tasks import ended_tasks, timers
from shadow_nodes.core.machine.tasks.bridge_loans import KEY_OF_LEFT_TASK
from shadow_nodes.core.machine.tasks.task_index import is_placeholder, placeholder
from shadowq.protocol.browsing import Browse, Cursor, Filter
from shadowq.protocol.commands import Batch, Entry, Receive, Received, Redrive, Settle, Statuses, Tick, Upgrade
from shadowq.protocol.history import UNDONE
from shadowq.protocol.tasks import EXCLUSIVE_KEY_PREFIX, Phase, TaskRules
from tests.unit.shadow_nodes.core.machine.histories import RETENTION_MS, Histories, dense_steps
from tests.unit.shadow_nodes.core.machine.machine_driver import RowStore, make_all_contents_large
from tests.unit.shadow_nodes.core.machine.row_histories import RowHistories
from tests.unit.shadow_nodes.core.machine.task_histories import RedriveHistories, TaskHistories
from tests.unit.shadow_nodes.core.machine.undo_histories import WholeUndoHistories

BEGINNING = (0, [(0, 0, ("configure", 2, 0, RETENTION_MS, True, False)), (0, 0, Upgrade(2))], 0, "")
IDLE_ENTRIES_MAX = 20_000
"""Each task that waits behind a lease of twelve hours takes an entry in each retention period."""
SEEDS = [range(16), pytest.param(range(16, 1_000), marks=pytest.mark.long)]
both_kinds = pytest.mark.parametrize("fifo", [False, True], ids=["standard", "fifo"])


@pytest.mark.slow
@both_kinds
@pytest.mark.parametrize("seeds", SEEDS, ids=str)
def test_task_mode_changes_no_answer_if_nothing_is_asked_for(fifo: bool, seeds: range) -> None:
    """Left out: redrives, which take other steps, and dead letters, which task mode ranks by their age."""
    for seed in seeds:
        sides = [(Machine(), Histories(fifo)), (Machine(), Histories(fifo, TaskRules(fair=False, status_ms=1)))]
        for dt_ms, drawn, answered, _ in [BEGINNING, *dense_steps(random.Random(seed), 60)]:
            operations = [(1, 0, Tick())]
            for session, back, command in drawn:
                kind = command[0] if isinstance(command, tuple) else type(command)
                if kind is not Redrive and (fifo or kind != "accept"):
                    operations.append((session, back, Settle(2**62) if kind == "settle" else command))
            seen = []
            for machine, history in sides:
                results = machine.apply(history.entry(dt_ms, operations, answered))
                history.learn(results)
                summary = machine.summary(history.now)
                counts = summary.ready > 0, summary.in_flight, summary.delayed, summary.held, summary.dead_letters
                seen.append((results, counts, list(machine.read_outbox(0, 100))))
            assert seen[0] == seen[1], seed
        assert sides[1][0]._state.task_mode


def check_index(state: State) -> None:
    index = state.index
    tasks = [task for _, task in index.tasks.items()]
    in_phase = {phase: [task for task in tasks if task.phase is phase] for phase in Phase}
    ranked = tasks if state.settings.fifo else in_phase[Phase.READY]
    groups = [group for _, group in index.groups.items()]
    places = {(0, task.rank or task.key) if state.settings.fifo else (task.rank, task.key): task for task in ranked}
    assert dict(index.rankings.items()).keys() == {(task.group_id, *place) for place, task in places.items()}
    assert dict(index.returned.items()) == {task.rank: task.key for task in tasks if task.rank and state.settings.fifo}
    assert dict(index.flights.items()).keys() == {(t.delivery.until_ms, t.key) for t in in_phase[Phase.IN_FLIGHT]}
    assert dict(index.delays.items()).keys() == {(task.due_ms, task.key) for task in in_phase[Phase.DELAYED]}
    holders = {key for _, (key, _, until_ms) in index.unique.items() if not until_ms}
    lines = {task.key: placeholder(task.group_id, f"key {task.unique_key}") for task in tasks if task.unique_key}
    edges = {(key, task.key) for task in tasks for key in task.waits_for if key != KEY_OF_LEFT_TASK}
    in_line = {(line, key) for key, line in lines.items() if key not in holders}
    assert edges <= dict(index.dependents.items()).keys() <= edges | in_line
    assert in_phase[Phase.BLOCKED] == [task for task in tasks if task.waits_for]
    assert all(task.phase is Phase.IN_FLIGHT and not task.id for task in tasks if task.cancelled)
    assert index.blocked == len(in_phase[Phase.BLOCKED])
    assert index.offer == sum(group.offer for group in groups)
    assert dict(index.open_groups.items()) == {group.place: group.id for group in groups if group.offer}
    flying = Counter(task.group_id for task in in_phase[Phase.IN_FLIGHT])
    assert flying == Counter({group.id: group.load.in_flight for group in groups})
    assert index.load.in_flight == flying.total()
    ended = dict(index.ended.items())
    assert dict(index.ended_timers.items()).keys() == {(since_ms, one) for one, (since_ms, _) in ended.items()}
    assert dict(index.results.items()).keys() == {one for one, (_, status) in ended.items() if status.result_apart}
    assert {one for (one, _), _ in index.readers.items()} <= {*ended, *(task.id for task in tasks)}
    parents = dict(index.parents.items())
    assert parents.keys() <= {task.key for task in in_phase[Phase.BLOCKED]}
    assert len(parents) == (index.blocked if state.version > 4 else 0), "no history is upgraded to 5 under way"
    assert state.settings.fifo or not any(one.failure for one in parents.values())
    for task in in_phase[Phase.BLOCKED] if parents else ():
        ids = parents[task.key].ids
        for key in task.waits_for:
            other = index.tasks.get(key)
            assert other is None or other.id in ids
            awaited = {placeholder(task.group_id, one) for one in (*ids, f"turn {task.key}")}
            assert not is_placeholder(key) or key in {*awaited, lines.get(task.key)}
    assert holders <= {task.key for task in tasks if task.unique_key}
    if state.version > 4:
        lacking = [one for one in tasks if one.unique_key.startswith(EXCLUSIVE_KEY_PREFIX) and one.key not in holders]
        assert all(index.dependents.get((lines[one.key], one.key)) for one in lacking)
        assert all(index.unique[one.group_id, one.unique_key][0] in holders for one in lacking)


def check_entry(state: State, entry: Entry, results: list[object], ready: int, delivered: dict[str, int]) -> None:
    """``delivered``: the greatest key of each group that was received. After an undo, keys do not tell the order."""
    for operation, result in zip(entry.operations, results, strict=True):
        assert not (isinstance(result, Statuses) and any(one and one.result_apart for one in result.found))
        if not isinstance(result, Batch) or not isinstance(operation.command, Receive):
            continue
        if operation is entry.operations[0] and not (operation.command.again or operation.command.attempt_id):
            assert ready or not result.messages, "the owner would have answered that the queue is empty"
        for one in result.messages if state.settings.fifo and not state.accepted.last_of(UNDONE) else ():
            delivered[one.content.group_id] = max(one.key, delivered.get(one.content.group_id, 0))
    tasks = [task for _, task in state.index.tasks.items()] if state.task_mode else []
    for message in [*state.table.messages.values(), *state.tail, *tasks]:
        assert message.delivery.number or message.key > delivered.get(message.group_id, 0), "it was overtaken"


@both_kinds
@pytest.mark.parametrize("seeds", SEEDS, ids=str)
@pytest.mark.slow
@pytest.mark.parametrize(
    ("version", "kind"),
    [
        (2, None),
        (5, RedriveHistories),
        (6, RedriveHistories),
        (6, RowHistories),
        (7, RowHistories),
        (7, WholeUndoHistories),
    ],
    ids=["2", "5", "6", "rows", "dated rows", "undos"],
)
@pytest.mark.timeout(1200)
def test_no_answer_depends_on_memory_or_restarts(
    fifo: bool, version: int, kind: Any, seeds: range, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ended_tasks, "INLINE_RESULT_CHARACTERS_MAX", 1)
    monkeypatch.setattr(ended_tasks, "RECHECK_MS", ended_tasks.DEAD_LETTER_MS_MAX // 3)  # or an idle shard takes long
    monkeypatch.setattr(btree, "PAGE_ITEMS_MAX", 3)
    monkeypatch.setattr(btree, "PAGES_CACHED_MAX", 0)
    monkeypatch.setattr(timers, "WORK_PER_BATCH", 0)
    for seed in seeds:
        chance = random.Random(seed)
        if seed == seeds[len(seeds) // 2]:
            make_all_contents_large(monkeypatch, late=True)
        monkeypatch.setattr(timers, "WORK_PER_ENTRY", chance.choice([1, 100]))
        monkeypatch.setattr(memory_window, "STANDARD_WINDOW_MESSAGES", chance.choice([2, 100]))
        monkeypatch.setattr(memory_window, "FIFO_WINDOW_MESSAGES", chance.choice([2, 100]))
        try:
            steady = Machine()
            history = TaskHistories(fifo, chance) if version < 5 else kind(fifo, chance, steady)
            run(history, steady, (0, [BEGINNING[1][0], (0, 0, Upgrade(version))], 0, ""))
        except Exception as error:
            error.add_note(f"seed {seed}")
            raise


def browsed(machine: Machine) -> Iterator[Received]:
    cursor: Cursor | None = Cursor()
    while cursor is not None:
        page = machine.page(Browse(0, cursor, Filter(), 3, contents=True), machine.now_ms)
        yield from (found.message for found in page.found)
        cursor = page.cursor


def run(history: TaskHistories, steady: Machine, beginning: tuple[Any, ...]) -> None:
    store, chance = RowStore(lazy=True), history.chance
    restarted, writing = Machine(store), None
    delivered: dict[str, int] = {}
    slower = chance.choice([1, 10])
    for dt_ms, drawn, answered, event in [beginning, *dense_steps(chance, 60)]:
        entry = history.entry(dt_ms // slower, [(0, 0, command) for _, _, command in drawn], answered)
        ready = steady.summary(history.now).ready
        results = steady.apply(entry)
        assert restarted.apply(entry) == results
        history.learn(results)
        check_entry(steady._state, entry, list(results), ready, delivered)
        if steady._state.task_mode:
            check_index(steady._state)
        if writing is not None:  # the store has a checkpoint only after the next entry
            store.write(*writing)
            restarted.checkpoint_written()
        writing = (restarted.applied, restarted.take_changes()) if event else None
        if writing and event == "restart":
            store.write(*writing)
            restarted, writing = store.load(), None
            tasks = steady._state.index.tasks.items() if steady._state.has_index else ()
            cancelled = {key for key, task in tasks if task.cancelled}
            live = [one for one in steady.browse() if one.key not in cancelled]
            assert sorted(browsed(restarted), key=lambda one: one.key) == live
            assert restarted.digest() == steady.digest()
    if writing is not None:
        store.write(*writing)
        restarted.checkpoint_written()
    history.is_idle = True
    for _ in range(IDLE_ENTRIES_MAX):  # an owner that is left alone
        summary = restarted.summary(history.now)
        if not (summary.next_tick_ms or summary.outbox):
            break
        work = [(0, 0, Settle(2**62) if summary.outbox else Tick())]
        restarted.apply(history.entry(max(0, summary.next_tick_ms - history.now), work, 0))
    store.write(restarted.applied, restarted.take_changes())
    store.sweep()
    assert not {kind for kind, _ in store.rows} & {Kind.MESSAGE, Kind.CONTENT, Kind.TASK_PAGE, Kind.INDEX_PAGE}
    restarted.checkpoint_written()
    assert restarted.contents_bytes == 0
