"""Replication over links of limited bandwidth, and to slow disks."""

from __future__ import annotations

from collections import Counter
from math import inf
from unittest.mock import Mock

import pytest

from distribution_manager.core.consensus import replication_and_commit
from distribution_manager.core.consensus.replication_and_commit import Replication
from distribution_manager.core.link_health import link_credit
from distribution_manager.core.manager_messages import Verdict
from shadowq.protocol.commands import Content, Receive, Send, ShardKey
from shadowq.protocol.limits import MIB
from shadowq.protocol.node_messages import Answered, Append, Learn, encode_frame
from tests.simulation.cluster.crowded_world import CrowdedWorld
from tests.simulation.cluster.loop import MS

LINK_BYTES_PER_MS = 5_000
BODY_BYTES = 100_000
FULL_STEP_MS = BODY_BYTES // LINK_BYTES_PER_MS
"""One message so often fills a link."""


class NarrowWorld(CrowdedWorld):
    """All that goes to a process of ``narrow`` shares one link. ``queued_ms``: the last message's wait there."""

    def __init__(self, *narrow: str) -> None:
        self.narrow = dict.fromkeys(narrow, float(LINK_BYTES_PER_MS))
        self.further_ms = Counter[tuple[str, str]]()
        self.queued_ms = 0.0
        self.done = 0
        self._free_ms: dict[str, float] = {}
        super().__init__(after_ms=0)
        self.loud, self.quiet = self.add_queue(), self.add_queue()
        self.run(1_000)

    def delay_ms(self, source: str, target: str) -> int:
        return super().delay_ms(source, target) + self.further_ms[source, target]

    def carry(self, source, target, message, arrive, lost=None) -> None:
        carry = super().carry
        if target not in self.narrow or source not in self.processes:
            carry(source, target, message, arrive, lost)
            return
        self.queued_ms = max(0, self._free_ms.get(target, 0) - self.ms)
        self._free_ms[target] = self.ms + self.queued_ms + len(encode_frame(message)) / self.narrow[target]
        wait_us = (int(self._free_ms[target]) + 1) * MS - self.loop.now_us
        self.loop.later(wait_us, lambda: carry(source, target, message, arrive, lost))

    def replication(self, shard: ShardKey) -> Replication:
        return self.managers["m1"].leader(shard).replication

    def call(self, shard: ShardKey, command) -> None:
        def answered(_, verdict, *__) -> None:
            self.done += verdict is Verdict.DONE

        manager = self.managers["m1"]
        manager.input_now(manager.submit, shard, command, 0, answered)

    def flood(self, load: float, duration_ms: int, *shards: ShardKey) -> None:
        """``load``: in links."""
        step_ms, shards = int(FULL_STEP_MS / load), shards or (self.loud,)
        for number in range(duration_ms // step_ms):
            self.call(shards[number % len(shards)], Send([Content("x" * BODY_BYTES)]))
            self.run(step_ms)

    def log_end(self, shard: ShardKey) -> int:
        return self.nodes["c"].core.replicas[shard].log.last.seq

    def bytes_to_c(self) -> int:
        appends = (one for _, target, one in self.sent if target == "c" and isinstance(one, Append))
        return sum(len(entry) for append in appends for entry in append.entries)


@pytest.mark.slow
def test_a_slow_link_stays_full_with_a_bounded_queue_and_delays_nobody() -> None:
    world = NarrowWorld("c")
    world.flood(2, 2_000)
    assert world.done >= 190
    assert world.bytes_to_c() > 0.9 * 2_000 * LINK_BYTES_PER_MS
    assert world.queued_ms < link_credit.QUEUEING_MS + 120
    assert not world.replication(world.loud).all_keep_up
    assert set(world.replication(world.loud).lags()) == {"c"}

    world.call(world.quiet, Send([Content("x")]))
    world.run(1)
    assert world.replication(world.quiet).followers["c"].next_seq > world.replication(world.quiet).last.seq
    world.run(3_000)
    assert world.log_end(world.loud) == world.replication(world.loud).last.seq
    assert world.managers["m1"].core.env.all_owners.kept_windows_bytes == 0


@pytest.mark.slow
def test_a_longer_route_is_not_taken_for_a_queue() -> None:
    world = NarrowWorld("c")
    world.further_ms["m1", "c"] = 150
    world.flood(2, 2_500)
    world.sent.clear()
    world.run(800)
    assert world.bytes_to_c() > 0.9 * 800 * LINK_BYTES_PER_MS


def test_a_slow_disk_gets_a_bounded_backlog(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(link_credit, "UNWRITTEN_BYTES_MAX", MIB)
    world = NarrowWorld()
    world.further_ms["c", "disk"] = 1_000
    world.flood(2, 1_000)
    assert world.bytes_to_c() < 3 * MIB
    world.further_ms.clear()
    world.run(1_500)
    assert world.log_end(world.loud) == world.replication(world.loud).last.seq


def test_held_followers_share_one_budget_and_copy_beyond_it(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(replication_and_commit, "KEPT_WINDOWS_BYTES_MAX", 3 * MIB)
    world = NarrowWorld("c")
    shards = world.loud, world.quiet
    world.flood(4, 700, *shards)
    world.run(200)
    assert sum(world.replication(shard).window_bytes for shard in shards) <= 3 * MIB
    world.narrow["c"] = inf
    world.wait(lambda: all(world.log_end(shard) == world.replication(shard).last.seq for shard in shards))
    assert any(isinstance(one, Learn) for *_, one in world.sent)


@pytest.mark.slow
def test_a_replica_that_returns_to_a_busy_link_streams_again_and_stops_copying() -> None:
    world = NarrowWorld("c")
    world.crash("c")
    world.flood(0.8, 600)
    world.start("c")
    world.flood(0.8, 6_000)
    assert any(isinstance(one, Learn) for *_, one in world.sent)
    assert world.replication(world.loud).all_keep_up
    assert not world.nodes["c"].core.copies.requests


def test_results_that_are_slow_to_arrive_are_sent_once_by_each_replica_at_most() -> None:
    world = NarrowWorld("m1")
    world.flood(1, 200)
    world.run(1_000)
    world.done, manager = 0, world.managers["m1"]
    world.call(world.loud, Receive(10))
    for _ in range(40):
        manager.input_now(manager.leader(world.loud).renew_summary)
        world.run(5)
    world.run(5_000)
    assert world.done == 1
    assert sum(isinstance(one, Answered) and bool(one.answers) for *_, one in world.sent) <= 3


def test_an_empty_link_measures_a_much_longer_route() -> None:
    credit = link_credit.LinkCredit()
    for sent_ms, size_bytes, took_ms in (0, 0, 40), (1_000, 0, 500), (2_000, 2 * MIB, 500):
        credit.sent_bytes += size_bytes
        credit.pinged(sent_ms, is_heartbeat=True)
        credit.answered(Mock(sent_at=sent_ms, unwritten_bytes=0), sent_ms + took_ms)
    assert credit._window_bytes > link_credit.CREDIT_BYTES_FIRST
