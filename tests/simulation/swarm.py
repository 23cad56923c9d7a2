"""Swarm testing: each seed draws a subset of all features, faults and operator actions.

Model: a run with every fault makes too little progress to reach deep states, and a fixed profile finds only what its
author has thought of. So a seed takes a few families of faults, and a few kinds of each. Each kind has its own pace.
Source: Groce, Zhang, Eide, Chen & Regehr 2012, "Swarm testing".
"""

from __future__ import annotations

from collections.abc import Iterator
from random import Random

from tests.simulation.cluster.loop import MS, SECOND

REGIONS = (3, 3, 3, 4, 4, 4, 5, 5)
WORKLOADS = (*9 * ("messages",), "tasks", "mixed-tasks", "repairs", "targets")
FEATURES = {"shards": 0.2, "async": 0.15, "deep": 0.2, "bundles": 0.15, "balance": 0.1, "files": 0.05, "members": 0.35}
"""The chance of each. ``members``: etcd has a member in each region."""
TOPICS_CHANCE = 0.12
CONGESTION_CHANCE = 0.2
CONGESTION = {
    "flight_bytes": (1, 1, 1_500),
    "reserve_bytes": (0, 0, 500),
    "stuck_bytes": (500, 65_536),
    "admission_wait_ms": (20, 200),
    "metered_bytes": (0, 100),
}
FLOODS, FLOOD_US = 3, 2 * SECOND
FLOOD_FAILURES = ("owner_restart", "region_killed", "region_reset", "region_dark", "owner_reset", "handoff")
"""One of these comes in the middle of each flood, while a burst is being committed."""
FLOODED_CONNECTIONS = (4, 8, 1_000)
PROFILES = (*17 * ("swarm",), "single", "gray", "calm-etcd")
"""P6, P10 and P7 promise that calls succeed, but only under certain faults. So some seeds run those profiles."""
FAMILIES = {
    "replicas": (
        0.8,
        "evacuation cancelled_evacuation cancelled_evacuation drain factor wavering late_retire slow_retire",
    ),
    "moves": (0.4, "handoff manager_promote busy etcd_leader_moved hasty_changes"),
    "slow disks": (0.6, "disks_hang disks_hang node_slow_disk"),
    "pauses": (0.25, "node_pause nodes_pause manager_pause owner_pause"),
    "crashes": (0.35, "node_crash node_down manager_crash owner_restart region_killed"),
    "stores": (0.25, "node_gone node_corrupt node_damage read_operations store_wiped deserter"),
    "restores": (0.2, "etcd_restore disk_set_back"),
    "limits": (0.15, "node_full all_full memory_limit"),
    "partitions": (0.35, "partition one_way isolate isolate_node isolate_manager owner_cut owner_hidden minority"),
    "regions": (0.25, "region_dark region_deaf region_cut link_cut region_lossy region_flapping"),
    "links": (0.25, "slow_link resets stall manager_links light_loss"),
    "etcd": (0.25, "etcd_down etcd_away etcd_slow etcd_loss lease_end compact"),
    "etcd's clients": (0.25, "etcd_cut heirs_cut bystander_cut watch_gap watch_lag"),
    "clocks": (0.15, "clock_jump clock_stop clocks_set"),
    "mistakes": (0.1, "slip failing_entry"),
}
"""The chance of each family, and its kinds. A test checks that none is missing."""
GRAY_CHANCE, GRAY_KINDS = 0.2, ("region_mtu", "region_thin", "region_firewall", "owner_throttled")
"""Drawn apart from the others, since they need frames in bytes."""
MID_DELEGATION_CHANCE = 0.1
DURATIONS_S = ((0.01, 0.4), (0.4, 3), (3, 9), (3, 9), (9, 20))
OPERATOR_KINDS = frozenset({"cancelled_evacuation", "drain", "factor", "manager_promote"})

NEEDS = {
    "etcd_away": "members",
    "etcd_leader_moved": "members",
    "bystander_cut": "shards",
    "hasty_changes": "shards",
}
LOSING_KINDS = frozenset(
    {"node_corrupt", "node_damage", "node_gone", "store_wiped", "deserter", "disk_set_back", "etcd_restore"}
)
COPY_TAKING_KINDS = (LOSING_KINDS - {"etcd_restore"}) | {"factor", "wavering", "late_retire"}
"""They could take a record's last intact copy. Real files rot in half of the runs without them."""
CONFLICTS = (
    # one model of etcd's failures at a time
    ({"members"}, {"etcd_down", "etcd_slow", "etcd_loss"}),
    # a backup would bring the unreadable value back, and nobody would correct it again
    ({"slip"}, {"etcd_restore"}),
    # only the model store can be damaged or copied
    ({"files"}, {"node_corrupt", "node_damage", "disk_set_back"}),
    # they create queues, which might begin with most of their stores lost, or be missing from the restored etcd
    ({"repairs", "targets", "payloads"}, LOSING_KINDS),
    # their clients name Unix times by a true clock, so a cluster that is set back rightly holds tasks for minutes
    ({"tasks", "mixed-tasks"}, {"clocks_set"}),
)
"""Nothing on one side is drawn together with anything on the other."""


def profile_of(seed: int) -> str:
    return Random(f"profile {seed}").choice(PROFILES)


def happens(what: str, seed: int, chance: float) -> bool:
    """Draw from a generator of its own, so that a new feature changes nothing else in a seed's plan."""
    return Random(f"{what} {seed}").random() < chance


def draw_features(random: Random) -> list[str]:
    """A workload, and then features."""
    workload = "payloads" if random.random() < 0.02 else random.choice(WORKLOADS)
    own = () if workload == "messages" else ("shards", "async", "deep", "balance")  # the others draw their own queues
    return [workload, *(name for name, chance in FEATURES.items() if random.random() < chance and name not in own)]


def has_topics(seed: int) -> bool:
    """Then they replace the workload that the seed draws."""
    return happens("topics", seed, TOPICS_CHANCE)


def draw_congestion(random: Random) -> dict[str, int]:
    """Bounds by which a few calls fill a path, so that they wait and are refused in the midst of faults."""
    if random.random() >= CONGESTION_CHANCE:
        return {}
    return {name: random.choice(values) for name, values in CONGESTION.items()}


def draw_floods(random: Random, load_us: int) -> Iterator[tuple[int, str, int, int]]:
    for _ in range(FLOODS):
        at_us, lasts_us = random.randrange(load_us - FLOOD_US), random.randrange(FLOOD_US)
        yield at_us, "flood", FLOOD_US, random.getrandbits(32)
        yield (
            at_us + FLOOD_US // 2 + random.choice((3, 10, 40)) * MS,
            random.choice(FLOOD_FAILURES),
            lasts_us,
            random.getrandbits(32),
        )


def draw_resets(random: Random, load_us: int) -> Iterator[tuple[int, str, int, int]]:
    """Two are too short for a takeover. The third is not, and meets sends that it may lose."""
    for lasts_us in (50 * MS, 500 * MS):
        yield (
            random.randrange(load_us),
            random.choice(("region_reset", "owner_reset")),
            lasts_us,
            random.getrandbits(32),
        )
    at_us = random.randrange(load_us)
    yield at_us, "flood", 100 * MS, random.getrandbits(32)
    yield at_us + 20 * MS, random.choice(("region_reset", "region_dark")), 3 * SECOND, random.getrandbits(32)


def draw_kinds(random: Random, features: list[str]) -> list[str]:
    sparseness = random.choice((1, 1, 2))  # some seeds have little but the most likely families
    wanted = [
        kind
        for chance, kinds in FAMILIES.values()
        if random.random() < chance**sparseness
        for kind in random.sample(kinds.split(), random.choice((1, 1, 2)))
    ]
    random.shuffle(wanted)
    chosen: list[str] = []
    for kind in wanted:
        drawn = {*features, *chosen, kind}
        if NEEDS.get(kind, kind) in drawn and not any(drawn & one and drawn & other for one, other in CONFLICTS):
            chosen.append(kind)
    return chosen


def draw_faults(random: Random, kind: str, load_us: int) -> Iterator[tuple[int, str, int, int]]:
    """(at_us, kind, lasts_us, pick) of each fault. With the same pick, a fault hits the same victims again."""
    durations_s = random.choices(DURATIONS_S, k=random.choice((1, 2)))
    pause_us, repeats = random.choice((1, 3, 8)) * SECOND, random.random() < 0.5
    if kind in OPERATOR_KINDS and random.random() < 0.8:  # several of them fit into one long fault
        durations_s, pause_us = [(0.2, 1.5)], SECOND // 2
    at_us, pick = random.uniform(0, min(2 * pause_us, load_us)), random.getrandbits(32)
    while at_us < load_us:
        lasts_us = random.uniform(*random.choice(durations_s)) * SECOND
        yield int(at_us), kind, int(lasts_us), pick if repeats else random.getrandbits(32)
        at_us += lasts_us * (1 if repeats else random.random()) + random.expovariate(1 / pause_us)
