"""Faults of links, processes and disks that are held together, and the managers that P10 covers under them."""

from __future__ import annotations

from itertools import product
from random import Random
from typing import NamedTuple

Way = tuple[str, str]
BREAKING = frozenset({"cut", "mtu", "down", "hung", "disk_hung"})
SLOWING = frozenset({"slow", "thin", "throttled", "disk_slow"})
AMOUNTS = {"slow": (150, 400), "thin": (60_000, 125_000), "mtu": (1_200, 1_400), "throttled": (180, 450)}
AMOUNTS |= {"disk_slow": (200, 500)}


class Gray(NamedTuple):
    """It hits ``ways`` (sender, receiver) or ``processes``. A ``firewall`` stops the connections that a sender dials.

    ``amount``: milliseconds; bytes per second for ``thin``; bytes for ``mtu``.
    """

    kind: str
    ways: tuple[Way, ...] = ()
    processes: tuple[str, ...] = ()
    amount: int = 0
    after_ms: int = 0


def places(regions: str) -> list[str]:
    return [f"{kind}{region}" for region in regions for kind in ("m", "n", "etcd.")]


def between(some: list[str], others: list[str]) -> tuple[Way, ...]:
    return (*product(some, others), *product(others, some))


def draw_matrix(random: Random, regions: str) -> list[Gray]:
    return [_draw(random, regions) for _ in range(random.choice((1, 2, 2, 3, 3, 4, 6)))]


def _draw(random: Random, regions: str) -> Gray:
    """Region ``a`` has the owner, and is hit most often."""
    region = random.choice("aa" + regions)
    rest, after_ms = regions.replace(region, ""), random.choice((0, 0, random.randrange(1_500)))
    kind = random.choice((*2 * ("cut", "cut", "mtu", "slow", "firewall"), *sorted(BREAKING | SLOWING)))
    amount, manager, node = random.choice(AMOUNTS.get(kind, (0,))), f"m{region}", f"n{region}"
    if kind.startswith("disk"):
        return Gray(kind, (), (node,), amount, after_ms)
    if kind in {"down", "hung", "throttled"}:
        return Gray(kind, (), random.choice(((manager,), (node,), (manager, node))), amount, after_ms)
    some, others = random.choice(
        (
            (places(region), places(rest)),
            (places(region), places(random.choice(rest))),
            ([manager], [f"m{other}" for other in rest]),
            ([manager], [f"n{random.choice(regions)}"]),
            ([manager], [f"n{other}" for other in random.sample(regions, 2)]),
        )
    )
    ways = random.choice((between(some, others), tuple(product(some, others)), tuple(product(others, some))))
    return Gray(kind, ways, (), amount, after_ms)


def covered(matrix: list[Gray], managers: list[str], replicas: list[str]) -> set[str]:
    """The managers with working links to a quorum of working replicas, or to a manager that has them."""
    broken = [one for one in matrix if one.kind in BREAKING]
    failed = {name for one in broken for name in one.processes}
    blocked = {way for one in broken for source, target in one.ways for way in ((source, target), (target, source))}
    blocked |= {way for one in matrix if one.kind == "firewall" for way in one.ways}

    def reaches(manager: str, peer: str) -> bool:
        return not {manager, peer} & failed and (manager, peer) not in blocked

    able = [one for one in managers if 2 * sum(reaches(one, node) for node in replicas) > len(replicas)]
    return {one for one in managers if any(reaches(one, other) for other in able)}
