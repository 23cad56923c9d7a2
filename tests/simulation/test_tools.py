"""Tests of the simulation's tools: drawing and shrinking faults, counting payloads, and mutations."""

from __future__ import annotations

import inspect
import json
from collections import deque

import pytest

from shadowq.protocol.commands import Content, OutboxMessage
from tests.simulation.cluster.faulty_store import FaultyStore
from tests.simulation.coverage import COMMON, PATHS, RARE, Campaign
from tests.simulation.faults import Faults
from tests.simulation.flows.payloads import BODY_BYTES, payload_bytes
from tests.simulation.hunt import CATCHES, hunt
from tests.simulation.mutation import MANAGER, Mutation, edited
from tests.simulation.mutations import MUTATIONS
from tests.simulation.plan import Fault, make_plan
from tests.simulation.shrink import fewest


def test_the_swarm_draws_every_kind_of_fault() -> None:
    methods = inspect.getmembers(Faults, inspect.isfunction)
    kinds = {name[1:] for name, one in methods if [*inspect.signature(one).parameters] == ["self", "random", "fault"]}
    drawn = {fault.kind for seed in range(500) for fault in make_plan(seed, "swarm").faults}
    assert drawn == kinds - {"owner", "others", "ways_of_region"}  # these only choose victims


def test_shrinking_finds_the_two_faults_that_matter() -> None:
    faults = [Fault(number, "resets", 1, number) for number in range(40)]
    found = fewest(faults, lambda some: {7, 23} <= {fault.at_us for fault in some})
    assert [fault.at_us for fault in found] == [7, 23]


def test_each_payload_counts_once_wherever_it_is_held_except_in_a_store() -> None:
    first, second, stored = (Content(letter * BODY_BYTES) for letter in "abc")
    store = FaultyStore(stored.body)
    outbox = deque([OutboxMessage(1, (1, 1, 0), first, 0, "target")])
    assert payload_bytes([outbox, {1: first, 2: (second.body.encode(), "short")}, store]) == 2 * BODY_BYTES


def test_every_mutation_still_finds_its_text() -> None:
    assert all(edited(mutation.edits) for mutation in MUTATIONS)


def test_each_recorded_catch_belongs_to_one_mutation() -> None:
    names = {mutation.name for mutation in MUTATIONS}
    assert len(names) == len(MUTATIONS)
    assert json.loads(CATCHES.read_text()).keys() <= names


@pytest.mark.slow
@pytest.mark.parametrize(
    ("before", "after", "verdict"),
    [
        ("size // 2 + 1", "1", "caught"),
        ("size // 2 + 1", "1 + size // 2", "SURVIVED"),
        ("size // 2 + 1", "renamed // 2", "STALE"),
        ("no such text", "", "STALE"),
    ],
)
def test_the_verdict_on_a_mutation(before: str, after: str, verdict: str) -> None:
    mutation = Mutation("quorum", f"{MANAGER}/quorum.py", f"return {before}", f"return {after}")
    assert hunt(mutation, "scenario figure_8", range(0))[0] == verdict


def test_a_campaign_fails_once_it_is_long_enough_for_what_it_has_missed() -> None:
    common, rare = "a failover meets refusals", "all nodes lose power"
    campaign, gaps = Campaign(), {}
    for seeds in range(1, RARE + 1):
        campaign.add({path: int(path not in {common, rare}) for path in PATHS}, {"once": seeds == 1, "never": False})
        gaps[seeds] = set(campaign.gaps())
    assert gaps[COMMON - 1] == set()
    assert gaps[COMMON] == {f"never reached: {common}", "always off: never"}
    assert gaps[RARE] - gaps[RARE - 1] == {f"never reached: {rare}"}
