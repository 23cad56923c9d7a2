"""A search of a replica's log finds what a reading of every entry finds, wherever it is interrupted."""

import random

import pytest

from shadow_nodes.core import checkpoint_policy, history, logged_outcomes
from shadow_nodes.core.machine import log_versions
from shadowq.protocol.browsing import Filter
from shadowq.protocol.commands import Content, Receive, Send, Upgrade
from shadowq.protocol.history import Search
from tests.unit.shadow_nodes.core.test_logged_outcomes import shard  # noqa: F401


def finds(replica, text, up_to_seq=0):
    return history.search(replica, Search([], Filter(body=text), up_to_seq))


@pytest.mark.parametrize("seed", range(3))
def test_a_search_finds_each_send_once_and_can_go_on_after_any_step(shard, monkeypatch, seed):  # noqa: F811
    monkeypatch.setattr(checkpoint_policy, "CHECKPOINT_ROWS_MAX", 20)
    monkeypatch.setattr(logged_outcomes, "OUTCOME_CHUNK_BYTES", 1_000)
    monkeypatch.setattr(history, "STEP_BYTES_MAX", 2_000)
    chance, wanted = random.Random(seed), []
    for number in range(200):
        if number == 40:  # Earlier entries have no events.
            shard.do(Upgrade(log_versions.HISTORY))
        body = chance.choice(["needle", "hay", "hay"]) + "x" * chance.choice([0, 0, 3_000])
        seq = shard.do(*chance.choice([[], [Receive(1)]]), Send([Content("hay"), Content(body)]))
        wanted[:0] = [seq] * ("needle" in body)
        shard.do(Receive(10))
    seen = []
    for found, up_to_seq in finds(shard.replica, "needle"):
        seen += found
        assert seen == [seq for seq in wanted if seq > up_to_seq]
    assert (seen, up_to_seq) == (wanted, 0)
    middle = wanted[len(wanted) // 2]
    assert [seq for found, _ in finds(shard.replica, "needle", middle) for seq in found] == wanted[len(wanted) // 2 :]


def test_a_search_reads_only_entries_that_brought_messages(shard, monkeypatch):  # noqa: F811
    shard.do(Upgrade(log_versions.HISTORY))
    sends = [(shard.do(Send([Content("a")])), shard.do(Receive(1)))[0] for _ in range(50)]
    asked, read_entries = [], shard.store.read_entries

    def noting(key, seqs, limit_bytes):
        asked.extend(seqs)
        return read_entries(key, seqs, limit_bytes)

    monkeypatch.setattr(shard.store, "read_entries", noting)
    assert [seq for found, _ in finds(shard.replica, "a") for seq in found] == sends[::-1]
    assert sorted(seq for seq in asked if seq >= sends[0]) == sends


def test_a_step_gets_only_the_unsaved_outcomes_that_it_needs(shard, monkeypatch):  # noqa: F811
    monkeypatch.setattr(logged_outcomes, "OUTCOME_CHUNK_BYTES", 100)
    shard.do(Upgrade(log_versions.HISTORY))
    seqs = [shard.do(Send([Content("a")])) for _ in range(50)]
    for seq in seqs:
        (chunk,) = shard.replica.retained.chunks(seq - 1, seq)
        assert len(logged_outcomes.outcomes_between([chunk], seq - 1, seq)) == 1
