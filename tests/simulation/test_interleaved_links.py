"""Faults of every kind, while links let messages overtake. Few frames of other runs are large enough for that."""

from random import Random

import pytest

from distribution_manager.core.cluster.link_credit import LinkEstimate
from distribution_manager.core.manager import ManagerCore
from distribution_manager.links import interleaving
from distribution_manager.links.fragment_window import FragmentWindow
from tests.simulation.plan import make_plan
from tests.simulation.world import World


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(1, 7))
def test_overtaking_breaks_no_promise(monkeypatch, seed):
    random, remove, overtook = Random(seed), interleaving.Interleaver._remove, []

    def watched(self, one):
        overtook.append(one is not self._waiting[0])
        return remove(self, one)

    monkeypatch.setattr(interleaving.Interleaver, "_remove", watched)
    monkeypatch.setattr(interleaving, "PACED_FRAME_BYTES_MIN", 200 if seed % 2 else 100)
    monkeypatch.setattr(interleaving, "OVERTAKING_BYTES", 250)
    monkeypatch.setattr(FragmentWindow, "fragment_bytes", 150 if seed % 2 else 60)
    monkeypatch.setattr(FragmentWindow, "due_s", property(lambda self: self._sent_s + 0.002))
    monkeypatch.setattr(ManagerCore, "pacing", lambda *_: LinkEstimate(40) if random.random() < 0.9 else None)
    plan = make_plan(seed)
    plan.codec = True
    plan.queues.append({"name": "other", "factor": 2, "attributes": {}})
    plan.clients, plan.think_us = 16, 50_000  # Frames must meet on a link, or none can overtake.
    report = World(plan).run()
    assert (report.verdict, report.violations) == ("valid", [])
    assert any(overtook)
