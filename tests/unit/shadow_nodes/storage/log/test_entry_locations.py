"""The index of the log, against a dictionary."""

import gc
import os
import random
import tracemalloc
from collections import Counter

import pytest

from shadow_nodes.storage.log import entry_locations
from shadow_nodes.storage.log.entry_locations import ENTRY_HEAD_BYTES, RUN_HEAD_BYTES, AllLogs, LogPlaces
from shadow_nodes.storage.log.log_part import place_at, segment_of
from shadowq.protocol.node_messages import Position


def entry(seq, segment, epoch=1):
    return Position(epoch, seq, 0), place_at(segment, seq), seq % 7


@pytest.mark.parametrize("has_disk", [True, False])
@pytest.mark.parametrize("seed", range(10))
def test_random_changes(tmp_path, monkeypatch, seed, has_disk):
    monkeypatch.setattr(entry_locations, "RUN_ENTRIES_MAX", 8)
    chance, logs = random.Random(seed), AllLogs(tmp_path if has_disk else tmp_path / "absent")
    places, model, epoch = LogPlaces(logs), {}, 1
    for step in range(300):
        segment, end = 1 + step // 5, max(model, default=0)
        seq = chance.randint(min(model, default=1), end + 2)
        match chance.choices(["add", "move", "cut", "trim"], [8, 4, 1, 1])[0]:
            case "add":
                for number in range(end + 1, end + chance.randint(2, 7)):
                    model[number] = entry(number, segment, epoch)
                    places.add(*model[number])
            case "move":  # in a replay, also into gaps and over other tokens
                token = chance.choice([epoch, epoch - 1])
                moved = {
                    number: entry(number, segment, token) for number in range(seq, seq + 12) if chance.random() < 0.7
                }
                places.put(moved.values())
                model |= moved
            case "cut":
                places.cut(seq)
                model, epoch = {number: one for number, one in model.items() if number <= seq}, epoch + 1
            case "trim":
                places.trim(seq)
                model = {number: one for number, one in model.items() if number > seq}
        expected = [model[number][:2] for number in sorted(model)]
        assert list(places.entries(0, 10_000)) == expected
        assert list(places.entries(seq, seq + 9)) == [one for one in expected if seq < one[0].seq <= seq + 9]
        wanted = range(seq + 20, seq - 20, -3)
        assert places.places_of(wanted) == {number: model[number][1] for number in wanted if number in model}
        assert places.entries_in(segment) == [one for one in expected if segment_of(one[1]) == segment]
        sizes = Counter(number for run in places.runs for number in [*run.use] * RUN_HEAD_BYTES)
        for _, place, data_bytes in model.values():
            sizes[segment_of(place)] += ENTRY_HEAD_BYTES + data_bytes
        assert logs.size_bytes == sizes
    places.reset()
    assert not logs.size_bytes
    assert not list(tmp_path.iterdir())


@pytest.mark.slow
@pytest.mark.no_cover  # Its records would count as well.
def test_a_slow_shards_long_log_takes_under_a_byte_of_memory_per_entry(tmp_path, monkeypatch):
    """Each segment gets a few of its entries, and is emptied later."""
    monkeypatch.setattr(entry_locations, "RUN_ENTRIES_MAX", 1_024)
    logs, count = AllLogs(tmp_path), 30 * 1_024
    places = LogPlaces(logs)
    tracemalloc.start()
    try:
        for first in range(1, count, 32):
            for seq in range(first, first + 32):
                places.add(*entry(seq, 1_000 + first))
            places.put(entry(seq, 1 + first // 500) for seq in range(first, first + 32))
        gc.collect()  # Python keeps freed objects in free lists, which count unless earlier tests have filled them.
        held_bytes, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert held_bytes < count
    assert len(places.runs) == 31
    assert os.fstat(logs.spill_file.descriptor).st_size < 13 * count


def test_a_damaged_page_is_an_error_and_never_a_wrong_place(tmp_path):
    logs = AllLogs(tmp_path)
    places = LogPlaces(logs)
    for seq in range(1, entry_locations.RUN_ENTRIES_MAX):
        places.add(*entry(seq, 1))
    os.pwrite(logs.spill_file.descriptor, b"\2", 0)
    with pytest.raises(OSError, match="a restart rebuilds it"):
        list(places.entries(0, 1))
