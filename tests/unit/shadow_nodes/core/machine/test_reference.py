"""The state machine against the reference queue, with random histories, with and without restarts."""

from __future__ import annotations

import random
from typing import Any

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from shadow_nodes.core.machine import Kind, Machine, machine
from shadow_nodes.core.machine.backlog import memory_window, paged_queue
from shadow_nodes.core.machine.commands import receiving, redrive
from shadowq.protocol.commands import (
    Batch,
    Configure,
    Content,
    Entry,
    Operation,
    Purge,
    Receive,
    Redrive,
    Refused,
    Seal,
    Send,
    Session,
    Tick,
    Upgrade,
)
from shadowq.protocol.versions import NEWEST
from tests.unit.shadow_nodes.core.machine import machine_driver, machine_reference
from tests.unit.shadow_nodes.core.machine.histories import DELAYS, RETENTION_MS, Histories, dense_steps

PER_ENTRY = 4
IN_FLIGHT_MAX = 6
EXAMINED_MAX = 3

contents = st.builds(
    Content,
    body=st.sampled_from(["a", "b", "ü"]),
    attributes=st.sampled_from([b"", b"x"]),
    group_id=st.sampled_from(["g", "g", "h", "i", ""]),
    deduplication_id=st.sampled_from(["", "", "d", "e", "f"]),
    sender_id=st.sampled_from(["", "s"]),
    delay_ms=st.sampled_from(DELAYS),
)
picks = st.integers(0, 30)
timeouts = st.sampled_from([0, 300, 5_000, 5_000, 43_200_000])
commands = st.one_of(
    st.builds(Send, st.lists(contents, min_size=1, max_size=4)),
    st.builds(Send, st.lists(contents, min_size=1, max_size=4)),
    st.builds(
        Receive,
        max_messages=st.sampled_from([1, 2, 10]),
        visibility_timeout_ms=st.sampled_from([None, None, 0, 500, 5_000]),
        attempt_id=st.sampled_from(["", "t", "u"]),
    ),
    st.builds(Receive, max_messages=st.sampled_from([1, 3])),
    st.tuples(st.just("again"), st.sampled_from([1, 3]), st.sampled_from([None, 0, 500]), st.lists(picks, max_size=3)),
    st.tuples(st.just("delete"), st.lists(picks, min_size=1, max_size=3)),
    st.tuples(st.just("change"), st.lists(st.tuples(picks, timeouts), min_size=1, max_size=3)),
    st.tuples(st.just("accept"), st.integers(-2, 2), st.lists(st.tuples(contents, picks), max_size=3)),
    st.tuples(st.just("settle"), st.integers(0, 3)),
    st.builds(Redrive, st.just("task"), st.sampled_from([1, 3, 10]), st.sampled_from(["", "", "elsewhere"]), picks),
    st.sampled_from([Tick(), Tick(), Purge(), Purge(), Upgrade(NEWEST)]),
    st.tuples(
        st.just("configure"),
        st.sampled_from([0, 0, 3]),
        st.sampled_from([0, 1_000]),
        st.sampled_from([RETENTION_MS, 400_000]),
        st.booleans(),
        st.booleans(),
    ),
)
operations = st.tuples(st.integers(0, 1), st.sampled_from([0, 0, 0, 0, 0, 0, -2, -3]), commands)
entries = st.tuples(
    st.sampled_from([0, 0, 1, 200, 500, 1_000, 5_000, 29_000, 61_000, 120_000, 300_000]),
    st.lists(operations, min_size=1, max_size=4),
    st.sampled_from([0, 0, 0, 1, 5]),
    st.sampled_from(["", "", "", "checkpoint", "restart", "sweep"]),
)


SEEDS = [*range(20), *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(20, 100))]


@pytest.fixture(autouse=True)
def small_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(machine, "EXPIRE_PER_ENTRY_MAX", PER_ENTRY)
    monkeypatch.setattr(receiving, "IN_FLIGHT_MAX_FIFO_VERSION_2", IN_FLIGHT_MAX)
    monkeypatch.setattr(receiving, "IN_FLIGHT_MAX_FIFO", IN_FLIGHT_MAX)
    monkeypatch.setattr(receiving, "IN_FLIGHT_MAX_STANDARD", IN_FLIGHT_MAX)
    monkeypatch.setattr(redrive, "EXAMINED_PER_REDRIVE_MAX", EXAMINED_MAX)


def check_summary(subject: Machine, model: machine_reference.Reference, now_ms: int) -> None:
    """``now_ms`` is the last entry's time, or a later one."""
    entry_now, model.now = model.now, now_ms
    summary = subject.summary(now_ms)
    room = len(model.in_flight()) < IN_FLIGHT_MAX
    if not model.settings.fifo:
        assert summary.ready == len(model.visible()) + len(model.tail)
    elif now_ms == entry_now:
        assert (summary.ready > 0) == bool(model.group_runs() and room)
    else:
        assert summary.ready or not model.group_runs() or not room
    assert summary.in_flight == len(model.in_flight())
    assert summary.delayed == len(model.delayed())
    assert summary.next_ready_ms == model.next_ready_ms()
    assert summary.outbox == len(model.outbox)
    assert summary.dead_letters == sum(1 for m in model.held + model.tail if m.source)
    assert summary.sealed == model.sealed
    assert subject.queue == model.queue
    if any(map(model.expired, model.held[:1])) or any(model.expired(m) for m in model.held if m.source is not None):
        assert 0 < summary.next_tick_ms <= now_ms
    assert subject.messages() == len(model.held) + len(model.tail) + len(model.outbox)
    assert list(subject.read_outbox(0, 100)) == model.outbox
    model.now = entry_now


def check_waiting(history: list[Entry], seen: Histories, at_ms: int) -> None:
    """Checks that no receive finds a message while ``ready`` is 0."""
    witness = Machine()
    for entry in history:
        witness.apply(entry)
    ready = witness.summary(at_ms).ready
    ops = [Operation(0, 1, Receive(10))]
    result = witness.apply(Entry(1, seen.seq + 1, at_ms, [Session(999, 0)], ops))[0]
    assert ready or isinstance(result, Refused) or result == Batch([])


def run(fifo: bool, steps: list[Any], lazy: bool, seal: bool, release: int) -> None:
    """Compares a machine that never stops, a machine that is restarted, and the reference."""
    seen = Histories(fifo)
    store = machine_driver.RowStore(lazy)
    steady, restarted = Machine(), Machine(store)
    model = machine_reference.Reference(
        PER_ENTRY, IN_FLIGHT_MAX, EXAMINED_MAX, memory_window.STANDARD_WINDOW_MESSAGES, memory_window.REFILL_MESSAGES
    )
    writing = None
    history: list[Entry] = []
    first = [(0, 0, Configure(seen.settings(0, 0, RETENTION_MS, fifo, False)))]
    last: list[Any] = [(0, [(0, 0, Seal()), *steps[-1][1]], 0, "restart")] if seal else []
    for dt_ms, ops, answered_step, event in [(0, first, 0, ""), *steps, *last]:
        entry = seen.entry(dt_ms, ops, answered_step)
        history.append(entry)
        expected = model.apply(entry)
        assert steady.apply(entry) == expected
        assert restarted.apply(entry) == expected
        seen.learn(expected)
        check_summary(steady, model, seen.now)
        check_summary(restarted, model, seen.now)
        check_summary(restarted, model, seen.now + 1_000)
        for op in entry.operations:
            session = 100 + op.session
            assert steady.answer(session, op.counter) == restarted.answer(session, op.counter)
        summary = steady.summary(seen.now)
        if not summary.ready and dt_ms == 0:
            check_waiting(history, seen, seen.now)
            if summary.next_ready_ms:
                check_waiting(history, seen, summary.next_ready_ms - 1)
        if writing is not None:
            store.write(*writing)
            restarted.checkpoint_written()
            writing = None
        if event == "sweep":
            store.sweep()
        elif event == "slow checkpoint":  # the store has it only after the next entry
            writing = restarted.applied, restarted.take_changes()
            restarted.release_contents(release)
        elif event:
            digest = steady.digest()
            assert restarted.digest() == digest
            rows = restarted.changed_rows()
            changes = restarted.take_changes()
            assert len(changes.all_puts) + len(changes.deletes) <= rows + 3 + len(changes.drop)
            assert restarted.changed_rows() == 0
            store.write(restarted.applied, changes)
            restarted.checkpoint_written()
            assert 0 <= restarted.release_contents(release) <= release
            assert sum(kind == Kind.CONTENT for kind, _ in store.rows) == summary.held or lazy
            if event == "restart":
                restarted = store.load()
                restarted.release_contents(release)
            assert restarted.digest() == digest
    assert restarted.digest() == steady.digest()


@pytest.mark.slow
@pytest.mark.parametrize("fifo", [False, True], ids=["standard", "fifo"])
@settings(
    max_examples=60,
    deadline=None,
    suppress_health_check=[HealthCheck.function_scoped_fixture, HealthCheck.too_slow, HealthCheck.data_too_large],
)
@given(
    steps=st.lists(entries, min_size=1, max_size=25), lazy=st.booleans(), seal=st.booleans(), release=st.integers(0, 9)
)
def test_the_machine_agrees_with_the_reference(
    fifo: bool, steps: list[Any], lazy: bool, seal: bool, release: int
) -> None:
    run(fifo, steps, lazy, seal, release)


@pytest.mark.parametrize("fifo", [False, True], ids=["standard", "fifo"])
@pytest.mark.parametrize("seed", SEEDS)
def test_the_machine_agrees_with_the_reference_on_dense_histories(fifo: bool, seed: int) -> None:
    chance = random.Random(seed)
    steps = dense_steps(chance, 50)
    if seed % 2:
        steps.insert(chance.randrange(50), (0, [(0, 0, Upgrade(NEWEST))], 0, ""))
    run(fifo, steps, chance.random() < 0.5, chance.random() < 0.1, chance.choice([0, 0, 3]))


@pytest.mark.parametrize("fifo", [False, True], ids=["standard", "fifo"])
@pytest.mark.parametrize("seed", SEEDS)
def test_a_deep_queue_agrees_with_the_reference(fifo: bool, seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    chance = random.Random(seed)
    size = chance.choice([1, 2, 4])
    monkeypatch.setattr(memory_window, "STANDARD_WINDOW_MESSAGES", size)
    monkeypatch.setattr(memory_window, "FIFO_WINDOW_MESSAGES", size)
    monkeypatch.setattr(memory_window, "REFILL_MESSAGES", chance.choice([1, 3]))
    monkeypatch.setattr(paged_queue, "PAGE_MESSAGES", chance.choice([1, 2, 3]))
    steps = []
    for number, (dt_ms, ops, answered_step, event) in enumerate(dense_steps(chance, 50)):
        more = [Content(f"{number}.{i}", b"", chance.choice("gh"), f"{number}.{i}") for i in range(chance.randrange(3))]
        steps.append(
            (dt_ms, [*ops, (0, 0, Send(more))], answered_step, event or chance.choice(["", "slow checkpoint"]))
        )
    steps.insert(chance.randrange(10), (0, [(0, 0, Upgrade(NEWEST))], 0, ""))
    run(fifo, steps, chance.random() < 0.5, chance.random() < 0.1, chance.choice([0, 3, 100]))


@pytest.mark.parametrize("fifo", [False, True], ids=["standard", "fifo"])
@pytest.mark.parametrize("seed", range(40))
def test_contents_that_stay_in_the_store_change_nothing(fifo: bool, seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    chance = random.Random(seed)
    machine_driver.make_all_contents_large(monkeypatch, late=bool(seed % 4))
    steps = [(*step, event or chance.choice(["", "slow checkpoint"])) for *step, event in dense_steps(chance, 50)]
    steps.insert(chance.randrange(30), (0, [(0, 0, Upgrade(NEWEST))], 0, ""))
    run(fifo, steps, chance.random() < 0.3, False, 0)
