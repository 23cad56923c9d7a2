"""Around a day's peak, on links with a round trip of 300 ms and 1 % loss, no needless promotion happens.

The cores of managers and nodes run on virtual time, with heartbeats at the real pace: links are judged by them.
"""

from __future__ import annotations

import math
from random import Random

import pytest

from distribution_manager.core.load.load_signals import Signal, Thresholds
from distribution_manager.core.manager_messages import Verdict
from distribution_manager.core.moves.promotion_config import PromotionConfig
from shadowq.protocol.commands import Content, Send
from tests.simulation.cluster.cluster import SHARD
from tests.simulation.cluster.node import Node
from tests.simulation.cluster.promotion_world import MANAGERS, PromotionWorld

ONE_WAY_MS = 150
RETRANSMISSION_MS = 500
LOSS = 0.01
MINUTE_MS = 60_000
DAY_MS = 24 * 60 * MINUTE_MS
STEP_MS = 1_000
MESSAGE_RATE_MAX = 0.8
PEAK_RATE, LOW_RATE = 0.7, 0.45
ACK_LATENCY_MS = 1_500
CONFIG = PromotionConfig(Thresholds(MESSAGE_RATE_MAX, ACK_LATENCY_MS, cpu=0.85, disk_free=0.1))


class LossyWorld(PromotionWorld):
    def __init__(self) -> None:
        self.random = Random(1)
        self._arrived_ms: dict[tuple[str, str], int] = {}
        self._loss = 0.0
        super().__init__(CONFIG, ONE_WAY_MS)
        self.run(10_000)  # A link that loses one of its very first packets can pass for failed, and cost one move.
        self._loss = LOSS

    def delay_ms(self, source: str, target: str) -> int:
        """Messages on a connection stay in order. A lost segment delays those after it."""
        delay_ms = super().delay_ms(source, target)
        if delay_ms > 1:
            delay_ms += int(self.random.expovariate(1 / 5))
            delay_ms += RETRANSMISSION_MS if self.random.random() < self._loss else 0
        arrives_ms = max(self.ms + delay_ms, self._arrived_ms.get((source, target), 0))
        self._arrived_ms[source, target] = arrives_ms
        return arrives_ms - self.ms


def wobble(node: Node, random: Random) -> None:
    """Only the primary's node is busy. It stays primary because its load is below the threshold."""
    cpu = 0.6 + random.gauss(0, 0.08) if node.name == "a" else 0.1
    node.cpu, node.disk_free = min(1.0, max(0.0, cpu)), 0.4


@pytest.mark.parametrize("minutes", [5, pytest.param(240, marks=pytest.mark.long)])
@pytest.mark.slow
def test_a_peak_without_a_false_promotion(minutes: int) -> None:
    world = LossyWorld()
    random = Random(2)
    done: list[int] = []
    most = dict.fromkeys(Signal, 0.0)
    owed = 0.0
    owner = world.owner
    core = world.managers[owner].core
    for begin_ms in range((DAY_MS - minutes * MINUTE_MS) // 2, (DAY_MS + minutes * MINUTE_MS) // 2, STEP_MS):
        for node in world.nodes.values():
            wobble(node, random)
        share = 0.5 - 0.5 * math.cos(2 * math.pi * begin_ms / DAY_MS)
        owed += (LOW_RATE + (PEAK_RATE - LOW_RATE) * share) * STEP_MS / 1_000
        while owed >= 1:
            owed -= 1
            region = random.choices("abc", (45, 50, 5))[0]
            world.answers.append(world.submit(Send([Content("x")]), manager=MANAGERS[region]))
        world.run(STEP_MS)
        for reading in view.readings if (view := core.planner.snapshot.shards.get(SHARD)) else ():
            most[reading.signal] = max(most[reading.signal], reading.value)
        done += [1 for answer in world.answers if answer and answer[0][0] is Verdict.DONE]
        world.answers = [answer for answer in world.answers if not answer]
    assert world.promotions == []
    assert world.moves == []
    assert world.owner == owner
    assert len(done) + len(world.answers) > minutes * MINUTE_MS / 1_000 * LOW_RATE
    assert most[Signal.MESSAGE_RATE] > 0.6, "the load came near its threshold"
    assert most[Signal.ACK_LATENCY] > 2 * ONE_WAY_MS + RETRANSMISSION_MS / 2, "losses were seen"
