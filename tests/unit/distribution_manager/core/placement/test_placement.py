from __future__ import annotations

from itertools import combinations

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from distribution_manager.core.placement.placement import (
    UNKNOWN_ROUND_TRIP_MS,
    NotEnoughRegionsError,
    Placement,
    Preferences,
    Site,
    placements,
    why_not,
)


class Table:
    """Round-trip times by pairs of regions."""

    def __init__(self, table: dict[tuple[str, str], float]) -> None:
        self._table = table

    def round_trip_ms(self, region: str, other: str) -> float:
        return self._table.get((region, other), self._table.get((other, region), UNKNOWN_ROUND_TRIP_MS))


class Line:
    """Regions on a line, each named by its place."""

    def round_trip_ms(self, region: str, other: str) -> float:
        return abs(float(region) - float(other))


def site(region: str, node: str = "", **state: object) -> Site:
    return msgspec.structs.replace(Site(node or f"node-{region}", region), **state)


def regions(placement: Placement) -> list[str]:
    return [site.region for site in placement.sites]


EUROPE = Table(
    {
        ("dublin", "paris"): 20,
        ("dublin", "virginia"): 70,
        ("dublin", "tokyo"): 220,
        ("paris", "virginia"): 85,
        ("paris", "tokyo"): 230,
        ("virginia", "tokyo"): 150,
    }
)
FOUR = [site(name) for name in ("tokyo", "virginia", "paris", "dublin")]


def test_the_primary_is_near_the_clients_and_a_shadow_is_near_the_primary() -> None:
    best = placements(FOUR, 3, EUROPE, {"dublin": 1})[0]
    assert regions(best) == ["dublin", "paris", "virginia"]
    assert (best.clients_ms, best.quorum_ms) == (0, 20)


def test_two_near_regions_are_chosen_if_a_distant_one_has_few_clients() -> None:
    best = placements(FOUR, 2, EUROPE, {"tokyo": 1, "paris": 3})[0]
    assert regions(best) == ["paris", "dublin"]
    assert best.clients_ms == pytest.approx(230 / 4)


def test_among_sets_with_equal_latency_the_fastest_after_a_failover_is_chosen() -> None:
    table = Table({("a", "b"): 10, ("a", "c"): 90, ("a", "d"): 90, ("b", "c"): 100, ("b", "d"): 30, ("c", "d"): 60})
    assert regions(placements([site(name) for name in "abcd"], 3, table, {"a": 1})[0]) == ["a", "b", "d"]


def test_a_shadow_goes_to_distant_clients_if_it_can_answer_them() -> None:
    clients = {"dublin": 2, "tokyo": 1}
    best = placements(FOUR, 3, EUROPE, clients)[0]
    assert (regions(best), best.saved_ms) == (["dublin", "paris", "tokyo"], pytest.approx(20 / 3))
    assert placements(FOUR, 4, EUROPE, clients)[0].saved_ms == 0
    assert placements(FOUR, 3, EUROPE, clients, preferences=Preferences(is_asynchronous=True))[0].saved_ms == 0


def test_unfit_nodes_come_last_even_if_they_are_near() -> None:
    nodes = [site("0"), site("1", reachable=False), site("2", draining=True), site("3", disk_free=0.01), site("9")]
    assert regions(placements(nodes, 2, Line(), {"0": 1})[0]) == ["0", "9"]
    assert regions(placements(nodes, 3, Line(), {"0": 1})[0])[0] == "0"


def test_an_unfit_node_becomes_primary_only_if_there_is_no_other() -> None:
    found = placements([site("a", reachable=False), site("b")], 2, Table({("a", "b"): 50}), {"a": 1})
    assert [regions(item) for item in found] == [["b", "a"]]


def test_of_each_region_only_the_node_with_the_fewest_shards_is_used() -> None:
    nodes = [site("a", "a1", shards=9), site("a", "a2", shards=3), site("b")]
    best = placements(nodes, 2, Equidistant(), {"a": 1})[0]
    assert [item.node for item in best.sites] == ["a2", "node-b"]
    with pytest.raises(NotEnoughRegionsError, match="nodes in 3 regions; there are 2: a, b"):
        placements(nodes, 3, Equidistant(), {})


class Equidistant:
    def round_trip_ms(self, region: str, other: str) -> float:
        return 1.0


def test_kept_nodes_are_in_every_set_even_outside_allowed_regions() -> None:
    nodes = [site(str(place)) for place in (0, 1, 2, 50)]
    found = placements(nodes, 3, Line(), {"0": 1}, preferences=Preferences(frozenset({"0", "1"})), keep={"node-50"})
    assert {frozenset(regions(item)) for item in found} == {frozenset({"0", "1", "50"})}
    assert regions(found[0])[0] == "0"


def test_if_more_nodes_are_kept_than_needed_the_best_of_them_stay() -> None:
    nodes = [site(str(place)) for place in (0, 5, 80)]
    best = placements(nodes, 2, Line(), {"0": 1}, keep=[item.node for item in nodes])[0]
    assert regions(best) == ["0", "5"]


def test_preferred_and_allowed_regions_are_respected() -> None:
    assert (
        regions(placements(FOUR, 3, EUROPE, {"dublin": 1}, preferences=Preferences(primary_region="virginia"))[0])[0]
        == "virginia"
    )
    allowed = Preferences(frozenset({"tokyo", "virginia"}))
    assert set(regions(placements(FOUR, 2, EUROPE, {"dublin": 1}, preferences=allowed)[0])) == {"tokyo", "virginia"}
    with pytest.raises(NotEnoughRegionsError, match="AllowedRegions"):
        placements(FOUR, 3, EUROPE, {"dublin": 1}, preferences=allowed)


@given(
    st.lists(st.integers(0, 300), min_size=3, max_size=7, unique=True),
    st.integers(1, 3),
    st.dictionaries(st.integers(0, 300), st.integers(1, 9), min_size=1, max_size=3),
)
def test_no_other_set_has_a_lower_latency_than_the_best_one(
    places: list[int], count: int, clients: dict[int, int]
) -> None:
    """Compares with all other sets and primaries. Their latency is computed in a simpler way.

    The best set may be a little slower than the fastest, because its latency after a failover counts as well.
    """
    total = sum(clients.values())

    def obvious(chosen: tuple[int, ...], primary: int, saved: float = 0.75) -> float:
        to_owner = sum(weight * abs(region - primary) for region, weight in clients.items()) / total
        beside = sum(clients.get(region, 0) for region in chosen if abs(region - primary) >= 5) / total
        return to_owner + (1 - saved * beside) * sorted(abs(primary - other) for other in chosen)[count // 2]

    least = min(obvious(chosen, primary) for chosen in combinations(places, count) for primary in chosen)
    weights = {str(region): float(weight) for region, weight in clients.items()}
    best = placements([site(str(place)) for place in places], count, Line(), weights)[0]
    chosen = tuple(map(int, best.regions))
    assert best.acknowledged_ms == pytest.approx(obvious(chosen, chosen[0], saved=1))
    assert obvious(chosen, chosen[0]) <= least + 0.02 * 600 + 1e-6


def test_reasons_why_a_node_is_not_chosen() -> None:
    sites = [
        site("dublin"),
        site("dublin", "busier", shards=3),
        site("paris", disk_free=0.01),
        site("tokyo"),
        site("virginia"),
    ]
    reasons = {
        item.node: why for item, why in why_not(sites, preferences=Preferences(frozenset({"dublin", "paris", "tokyo"})))
    }
    assert reasons == {
        "busier": "node-dublin, in the same region, holds a replica or has less load",
        "node-paris": "disk nearly full: used only if there is no other",
        "node-virginia": "its region is not among AllowedRegions",
    }
