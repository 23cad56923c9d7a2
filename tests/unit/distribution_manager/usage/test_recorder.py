"""From the meter to the ledger: every count arrives once, whatever etcd does, and nothing grows without a bound."""

from __future__ import annotations

import asyncio
import random
from collections import Counter

import pytest

from distribution_manager.access.principals import Principal
from distribution_manager.coordination.interface import CoordinationUnavailable
from distribution_manager.coordination.memory_etcd import MemoryCluster
from distribution_manager.core.clock import Clock
from distribution_manager.core.etcd.transactions import KeyValue, Outcome, Put, Transaction
from distribution_manager.usage.counts import OTHER, ROWS_MAX, Counts, summed
from distribution_manager.usage.ledger import HOUR_BYTES_MAX, HOUR_MS, HOURS_KEPT, Hour, Ledger, decode_hour, hour_key
from distribution_manager.usage.recorder import UNSAVED_HOURS_MAX, Recorder
from shadowq.now import Now
from shadowq.protocol.errors import OutcomeUnknownError
from shadowq_tools.cli.monitoring.usage import selected_rows
from tests.waiting import until

NOW = 491_639
"""2026-01-31T23:00:00Z"""
SIZE_MAX = 1_000


class Etcd:
    """``faults``: what may happen to a transaction. A late one is carried out before some later one."""

    def __init__(self, seed: int = 0) -> None:
        self.store = MemoryCluster()
        self.size = 0
        self.faults = ["none"]
        self._late: list[Transaction] = []
        self._chance = random.Random(seed)

    async def database_bytes(self) -> int:
        return self.size

    async def get(self, key: str) -> KeyValue | None:
        return self.store.get(key)

    async def transact(self, transaction: Transaction) -> Outcome:
        if self._late and self._chance.random() < 0.5:
            self.store.transact(self._late.pop())
        match self._chance.choice(self.faults):
            case "none":
                return self.store.transact(transaction)
            case "refused":
                raise CoordinationUnavailable("no quorum")
            case "answer lost":
                self.store.transact(transaction)
            case "late":
                self._late.append(transaction)
        raise OutcomeUnknownError("no answer")

    def recorder(self, process_id: int = 1) -> Recorder:
        return Recorder(Ledger(self), process_id, lambda: NOW * HOUR_MS, self.database_bytes, SIZE_MAX)

    def hour(self, hour: int = NOW) -> Hour:
        found = self.store.get(hour_key(hour))
        return decode_hour(hour, None if found is None else found.value)

    def operations(self, hour: int = NOW) -> int:
        return sum(counts.operations for counts in self.hour(hour).table.values())


ANN = Principal("", "KEY", "ann")


def count(recorder: Recorder, queue: str = "orders", who: Principal = ANN, operations: int = 1) -> None:
    recorder.meter.count(queue, who, Counts(operations), 0.0)


@pytest.mark.parametrize("seed", range(5))
async def test_each_request_counts_once_despite_races_and_lost_answers(seed: int) -> None:
    etcd, expected = Etcd(seed), Counter[int]()
    etcd.faults = ["none", "refused", "answer lost", "late"]
    recorders = [etcd.recorder(number) for number in range(3)]

    async def work(recorder: Recorder, chance: random.Random) -> None:
        for _ in range(30):
            saving = asyncio.create_task(recorder.save())
            for _ in range(3):  # requests come during a save, and the clock goes back and forth
                recorder.count_in(NOW + chance.randrange(2))
                count(recorder)
                expected[recorder.hour] += 1
                await asyncio.sleep(0)
            if chance.random() < 0.2:
                saving.cancel()
            await asyncio.wait([saving])

    await asyncio.gather(*(work(recorder, random.Random(3 * seed + n)) for n, recorder in enumerate(recorders)))
    etcd.faults = ["none"]
    for recorder in recorders:
        await recorder.close()
    assert {hour: etcd.operations(hour) for hour in expected} == expected


@pytest.mark.parametrize(("queues", "keys"), [(100_000, 500), (12_000, 12_000)])
async def test_too_many_names_cost_names_and_no_counts(queues: int, keys: int) -> None:
    etcd, chance = Etcd(), random.Random(0)
    recorder = etcd.recorder()
    principals = [Principal("", chance.randbytes(10).hex(), f"user-{number}") for number in range(keys)]
    count(recorder, operations=1_000)
    for number in range(1, queues + 1):
        count(recorder, chance.randbytes(40).hex(), principals[number % keys])
        if number % 25_000 == 0 or number == queues:
            assert len(recorder.meter.table) <= 2 * ROWS_MAX + 1
            await recorder.save()
    (stored,) = etcd.store.list_prefix("").items
    assert len(stored.value) <= HOUR_BYTES_MAX
    assert etcd.operations() == queues + 1_000
    by_user = summed((user, counts) for (_, _, user), counts in etcd.hour().table.items())
    assert by_user.pop("ann") == Counts(1_000)
    if keys == 500:
        assert list(by_user.values()) == [Counts(queues // keys)] * keys
        assert etcd.hour().table["orders", "KEY", "ann"] == Counts(1_000)


async def test_an_hour_stays_until_the_ring_comes_round() -> None:
    etcd = Etcd()
    recorder = etcd.recorder()
    for later, left in ((0, 1), (HOURS_KEPT - 1, 1), (100_000, 1), (HOURS_KEPT, 0)):
        recorder.count_in(NOW + later)
        count(recorder)
        await recorder.save()
        assert (etcd.operations(), etcd.operations(NOW + later)) == (left, 1)
    assert len(etcd.store.list_prefix("").items) == 3


async def test_a_large_etcd_gets_nothing_and_counts_wait_for_days(caplog: pytest.LogCaptureFixture) -> None:
    etcd = Etcd()
    recorder, etcd.size = etcd.recorder(), SIZE_MAX + 1
    hours = range(NOW, NOW + UNSAVED_HOURS_MAX + 2)
    for hour in hours:
        recorder.count_in(hour)
        count(recorder)
        await recorder.save()
    assert etcd.store.list_prefix("").items == []
    assert "up to 1 operations in the hour from 2026-01-31T23:00:00Z is lost: etcd's database has" in caplog.text
    etcd.size = 0
    await recorder.save()
    assert [etcd.operations(hour) for hour in hours] == [0] + [1] * (UNSAVED_HOURS_MAX + 1)
    assert recorder.problem == ""


async def test_an_unreadable_hour_is_left_alone_and_holds_up_no_other() -> None:
    etcd = Etcd()
    etcd.store.transact(Transaction([], [Put(hour_key(NOW), b"of a later release")]))
    recorder = etcd.recorder()
    count(recorder)
    recorder.count_in(NOW + 1)
    count(recorder)
    await recorder.save()
    assert (await recorder.ledger.read(range(NOW, NOW + 1)))[NOW] == b"of a later release"
    assert "cannot be read" in recorder.problem
    assert etcd.operations(NOW + 1) == 1


async def test_the_meter_follows_the_clock_into_the_next_hour() -> None:
    etcd, now_ms = Etcd(), (NOW + 1) * HOUR_MS - 1
    recorder = Recorder(Ledger(etcd), 1, lambda: now_ms, etcd.database_bytes, SIZE_MAX)
    following = asyncio.create_task(recorder.follow_clock())
    await asyncio.sleep(0)
    count(recorder)
    now_ms += 1
    await until(lambda: recorder.hour > NOW)
    count(recorder, operations=2)
    following.cancel()
    await recorder.close()
    months = summed(selected_rows([etcd.hour(), etcd.hour(NOW + 1)], ("month",), {}))
    assert months == {("2026-01",): Counts(1), ("2026-02",): Counts(2)}


def test_a_report_says_when_it_lacks_names(capsys: pytest.CaptureFixture[str]) -> None:
    hours = [Hour(NOW, {}, {("orders", "KEY", "ann"): Counts(5), (OTHER, "KEY", "ann"): Counts(2)})]
    assert summed(selected_rows(hours, ("user",), {})) == {("ann",): Counts(7)}
    assert capsys.readouterr().err == ""
    assert summed(selected_rows(hours, ("user",), {"queue": "ord*"})) == {("ann",): Counts(5)}
    assert "2 operations count as (other)" in capsys.readouterr().err


async def test_a_wrong_clock_at_the_start_replaces_no_stored_hour() -> None:
    """A manager goes by its own clock until it is linked with nodes."""
    etcd, now_ms = Etcd(), (NOW + HOURS_KEPT) * HOUR_MS
    right, wrong = etcd.recorder(), Recorder(Ledger(etcd), 2, lambda: now_ms, etcd.database_bytes, SIZE_MAX)
    count(right, operations=1_000)
    await right.save()
    count(wrong)
    now_ms = (NOW + 24) * HOUR_MS
    following = asyncio.create_task(wrong.follow_clock())
    await asyncio.sleep(0)
    following.cancel()
    await wrong.save()
    assert (etcd.operations(), etcd.operations(NOW + 24)) == (1_000, 1)


async def test_a_wrong_clock_without_nodes_replaces_no_stored_hour() -> None:
    etcd, linked = Etcd(), []
    clock = Clock(lambda: linked)
    clock.now = Now(monotonic_ms=0, clock_ms=(NOW + HOURS_KEPT) * HOUR_MS)
    confirmed = clock.confirmed_offset_ms
    right = etcd.recorder()
    wrong = Recorder(
        Ledger(etcd),
        2,
        lambda: confirmed() or clock.now.clock_ms,
        etcd.database_bytes,
        0,
        None,
        lambda: bool(confirmed()),
    )
    count(right, operations=1_000)
    await right.save()
    count(wrong)
    for node in "ab":  # One node cannot outvote the manager.
        await wrong.save()
        assert (etcd.operations(), "time" in wrong.problem) == (1_000, True)
        linked.append(node)
        clock.now = Now(monotonic_ms=clock.now.monotonic_ms + 1_000, clock_ms=clock.now.clock_ms + 1_000)
        clock.hear(node, NOW * HOUR_MS + HOUR_MS // 2 + clock.now.monotonic_ms, clock.now.monotonic_ms)
    await wrong.save()
    linked.clear()
    count(wrong)
    await wrong.save()
    assert (etcd.operations(), wrong.problem) == (1_002, "")
