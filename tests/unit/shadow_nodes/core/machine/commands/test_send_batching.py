"""Sends that are applied together leave the same state, results and rows as sends that are applied one by one."""

from random import Random
from unittest.mock import patch

import pytest

from shadow_nodes.core.machine.backlog import memory_window, paged_queue
from shadow_nodes.core.machine.commands.send_batching import RUN_SENDS_MAX, SEND_BYTES_MAX
from shadow_nodes.core.machine.idempotency import call_log
from shadowq.protocol.commands import (
    FINGERPRINT_BYTES,
    Configure,
    Content,
    Entry,
    Operation,
    Purge,
    Recall,
    Receive,
    Send,
    Session,
    Settings,
    Tick,
    Upgrade,
    decode_entry,
    encode,
)
from shadowq.protocol.limits import SESSION_IDLE_MS
from tests.unit.shadow_nodes.core.machine.machine_driver import START_MS, Shard, bodies


def new_shard():
    shard = Shard()
    shard.do(Upgrade(3))
    return shard


def collected(shard):
    return len(shard.machine._run.sends) if shard.machine._run else 0


def history(chance):
    """Mostly single sends. Now and then comes one of the things that must end a run, or prevent one."""

    def rarely(usual, *others):
        return chance.choice(others) if seq > 4 and chance.random() < 0.03 else usual

    now_ms, offset_ms, retention_ms = START_MS, 0, chance.choice([300, 10**9])
    for seq in range(3, 300):
        now_ms += rarely(chance.randrange(20), 61_000, SESSION_IDLE_MS)
        offset_ms += rarely(0, 5_000)
        call, later_call = (number.to_bytes(FINGERPRINT_BYTES) for number in (seq, seq + 3))
        rule = chance.choice([{}, {}, {}, {"delay_ms": 50}, {"messages_max": 5}, {"bytes_max": 30}])
        configure = Configure(Settings(version=seq, retention_ms=retention_ms, **rule))
        group = "tenant" if seq == 280 else ""
        content = Content(rarely(str(seq), "\u20ac"), group_id=group, delay_ms=rarely(None, 0, 50))
        command = Send([content] * rarely(1, 2), calls=rarely(call, b""), attempt=1)
        command = rarely(rarely(command, Receive(3, 60)), Tick(), Purge(), configure, Recall(later_call, 2, 1))
        session = Session(rarely(7, 8), rarely(seq - seq % 3, 0, seq + 2))
        operation = Operation(0, rarely(seq, seq - 1, seq - 2), command)
        yield Entry(1, seq, now_ms, [session], [operation], unix_offset_ms=offset_ms)


@pytest.mark.parametrize("seed", range(34))
@pytest.mark.slow
def test_a_run_changes_nothing_but_the_cost(seed, monkeypatch):
    chance = Random(seed)
    monkeypatch.setattr(memory_window, "STANDARD_WINDOW_MESSAGES", chance.choice([6, 40, 1_000]))
    monkeypatch.setattr(memory_window, "REFILL_MESSAGES", 3)
    monkeypatch.setattr(paged_queue, "PAGE_MESSAGES", 4)
    monkeypatch.setattr(call_log, "PAGE_BYTES", 200)
    together, alone, joined = new_shard(), new_shard(), 0
    for entry in history(chance):
        data = together.log[entry.seq] = alone.log[entry.seq] = encode(entry)
        assert together.machine.apply(decode_entry(data)) == alone.machine._apply_alone(decode_entry(data))
        assert together.machine.extra_outcomes == alone.machine.extra_outcomes
        assert together.machine.contents_bytes == alone.machine.contents_bytes
        joined += bool(collected(together))
        if joined and chance.random() < 0.08:
            with monkeypatch.context() as unreadable:
                unreadable.setattr(together.store, "rows", {})
                assert together.machine.now_ms == entry.now_ms
            assert together.machine.summary(entry.now_ms) == alone.machine.summary(entry.now_ms)
            assert together.machine.digest() == alone.machine.digest()
            assert together.checkpoint() == alone.checkpoint()
            together.restart()
            alone.restart()
    assert joined


def test_a_run_is_bounded_and_counted():
    shard, lengths = new_shard(), []
    for count in range(1, 2 * RUN_SENDS_MAX):
        shard.send("x" * SEND_BYTES_MAX)
        assert shard.machine.contents_bytes == count * SEND_BYTES_MAX
        assert shard.machine.changed_rows() >= 2 * count
        lengths.append(collected(shard))
    assert max(lengths) == RUN_SENDS_MAX
    shard.send("x" * (SEND_BYTES_MAX + 1))
    assert not collected(shard)


def test_a_receive_gets_the_messages_of_a_run_in_order():
    shard = new_shard()
    for body in "abcd":
        shard.send(body)
    assert collected(shard) == 3
    assert bodies(shard.do(Receive(10))) == list("abcd")


def test_a_run_does_not_begin_a_tail_whose_page_is_in_the_store(monkeypatch):
    monkeypatch.setattr(memory_window, "STANDARD_WINDOW_MESSAGES", 3)
    shard, lengths = new_shard(), []
    for _ in range(6):
        shard.send("x")
        lengths.append(collected(shard))
    assert lengths == [0, 1, 2, 0, 1, 2]


def test_a_run_that_could_not_end_is_never_taken_for_applied():
    shard = new_shard()
    for body in "abc":
        shard.send(body)
    with patch.object(memory_window, "add_visible", side_effect=MemoryError), pytest.raises(MemoryError):
        shard.machine.messages()
    for use in (shard.checkpoint, shard.summary, lambda: shard.send("d")):
        with pytest.raises(AssertionError, match="could not be applied"):
            use()
