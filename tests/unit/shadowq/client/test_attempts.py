"""How often a client probes its managers while it only waits."""

from collections import Counter

import pytest

from shadowq.client.attempts import QUIET_AFTER_S, Attempt, Attempts
from shadowq.client.failover import PROBE_PAUSE_QUIET_S, PROBE_PAUSE_S_MAX, TICK_S


class Consumer:
    """It has a long poll at the first of three endpoints."""

    def __init__(self):
        self.attempts, self.now_s, self.is_dark, self.abandoned = Attempts(3), 100.0, False, []
        self.attempts.begin(Attempt(0, self.now_s, waits=True), self.abandoned.append)

    def run(self, seconds):
        probes = Counter()
        for _ in range(round(seconds / TICK_S)):
            self.now_s += TICK_S
            for index in self.attempts.tick(self.now_s):
                probes[index] += 1
                if index or not self.is_dark:
                    self.attempts.failover.probed(index, self.now_s)
        return probes


def test_a_quiet_client_probes_seldom_until_it_has_work():
    consumer = Consumer()
    consumer.run(QUIET_AFTER_S + 1)
    assert consumer.run(60) == {0: pytest.approx(60 / PROBE_PAUSE_QUIET_S, abs=1)}
    consumer.attempts.begin(delete := Attempt(0, consumer.now_s), print)
    consumer.attempts.end(delete)
    probes = consumer.run(5)
    assert probes[0] >= 5 / PROBE_PAUSE_S_MAX - 1
    assert probes.keys() == {0, 1, 2}


def test_a_quiet_client_leaves_a_dark_endpoint():
    consumer = Consumer()
    consumer.run(QUIET_AFTER_S + 1)
    consumer.is_dark = True
    consumer.run(PROBE_PAUSE_QUIET_S + 0.5)
    assert consumer.abandoned
