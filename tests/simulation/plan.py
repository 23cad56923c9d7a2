"""What a seed decides before its run begins: the cluster, its limits, the load, and the schedule of faults.

Model: a ``Plan`` is plain data and depends only on seed and profile. A shrunk run is the same plan with fewer faults.
"""

from __future__ import annotations

from math import inf
from random import Random
from typing import Any

import msgspec

from distribution_manager.core.limits import BALANCE_AFTER_MS_DEFAULT
from distribution_manager.core.shard.sequencer import UNIX_STEP_MS
from shadow_nodes.storage.log.segments import BLOCK_BYTES
from shadowq.protocol.topics import TOPIC_PREFIX
from shadowq.protocol.versions import NEWEST, OLDEST_PEER
from tests.simulation import swarm
from tests.simulation.cluster.loop import MS, SECOND
from tests.simulation.flows.queues import ACTS, HOARDS_US, FlowPlan, draw_flow_queues, draw_flows, policy
from tests.simulation.outages import schedule
from tests.simulation.tasks.queues import (
    SCHEDULE,
    TASK_SIZES,
    TaskPlan,
    draw_bounds,
    draw_queues,
    draw_tasks,
    draw_weights,
    draw_workflow_bounds,
    draw_workflow_queues,
    draw_workflow_tasks,
    for_shards,
)
from tests.simulation.topics.queues import HIGH_THROUGHPUT, TopicPlan, draw_topic_queues, draw_topics

NODE_KINDS = ("node_crash", "node_pause", "node_corrupt", "node_slow_disk")
MANAGER_KINDS = ("manager_crash", "manager_pause")
NETWORK_KINDS = ("partition", "one_way", "isolate", "slow_link", "resets", "stall", "manager_links", "owner_cut")
ETCD_KINDS = ("etcd_restore", "etcd_down", "etcd_slow", "etcd_loss", "etcd_cut", "lease_end", "watch_gap", "compact")
DISK_KINDS = ("node_full", "all_full", "node_crash", "node_slow_disk", "manager_crash", "resets")
CLOCK_KINDS = ("clock_jump",)
PLANNED_KINDS = ("handoff", "manager_promote")
LOAD_KINDS = ("drain", "busy")
"""Drains by an operator, and load that makes a primary move. These are not faults: no operation may fail."""
RESTORE_KINDS = ("etcd_restore", "etcd_restore", "etcd_down", "watch_gap", "manager_crash", "node_crash", "owner_cut")
"""Replica sets change (HEALING_KINDS), and etcd is restored from a backup that is older than the change."""
HEALING_KINDS = ("node_gone", "factor")
"""These have their own random generator. So they do not affect the other faults of a seed."""
DAMAGE_KINDS = ("node_damage", "read_operations")
"""These have their own random generator, too."""
SINGLE_KINDS = (
    "node_down",
    "node_pause",
    "manager_crash",
    "manager_pause",
    "isolate_node",
    "isolate_manager",
    *PLANNED_KINDS,
)
SINGLE_HEALING_SHARE = 0.3
"""When faults come one at a time, this share of them is drawn from HEALING_KINDS."""
CALM_PROFILES = frozenset({"none", "single", "moves", "memory", "values", "calm-etcd"})
"""No operation may fail, except at a manager that had a fault."""
LOAD_PROFILES = frozenset({"all", "moves", "swarm"})
AIMED_KINDS: dict[str, tuple[str, ...]] = {
    "tails": ("minority",),
    "deserters": ("deserter",),
    "delegates": ("mid_delegation",),
    "relearn": ("late_retire", "slow_retire", "wavering"),
    "room": ("all_full", "handoff", "manager_promote", "manager_crash", "resets"),
    "locks": ("etcd_loss", "etcd_slow", "etcd_cut", "manager_crash", "owner_cut", "handoff"),
    "restored": ("etcd_restore", "manager_crash", "owner_cut", "handoff"),
    "time": ("clock_stop", "clock_stop", "clocks_set", "manager_crash", "owner_cut", "handoff"),
    "backups": ("disk_set_back", "disk_set_back", "node_crash", "manager_crash", "owner_cut", "handoff"),
    "memory": ("memory_limit", "memory_limit", "node_crash", *PLANNED_KINDS),
    "values": ("slip", "slip", *PLANNED_KINDS),
    "failing": ("failing_entry", "node_crash", "manager_crash", "owner_cut", "handoff"),
    "deep": ("node_crash", "node_crash", "node_slow_disk", "node_corrupt", "node_full", "manager_crash", "factor"),
    "slips": ("slip", "factor", "manager_crash", "owner_cut", "handoff", "node_crash", "etcd_loss", "watch_gap"),
}
"""Profiles that aim at one rare coincidence: see rare_faults.py. ``_aim`` adapts the rest of the plan."""
SHARED_PROFILES = frozenset({"memory", "values"})
"""One fault hits all replicas at once (shared_faults.py), and nothing else happens but planned moves."""
NEAR_US = 20 * MS
"""The greatest latency between their regions."""
RESTART_US = 500 * MS
"""How long their nodes are down. What has run with some memory must be able to start with it again."""
SHARD_PROFILES = {"shards": ("all", "all", "restored"), "calm-shards": ("moves",)}
"""Each has the faults of one of these other profiles."""
SIZES = {"MaxMessagesPerShard": ("5", "5", "15"), "MaxBytesPerShard": ("30", "60", "200")}
"""Smaller than clients could set them."""
MIXTURES = (("shards",), ("size",), ("shards", "size"), ("async",), ("shards", "async"))
"""The first three are also for FIFO queues."""
TASKS_LOAD_US = 15 * SECOND
FLOWS_LOAD_US = 12 * SECOND
TOPICS_LOAD_US, STUCK_US = 14 * SECOND, 10 * SECOND
CALM_TOPICS_CHANCE = 0.25
"""Such a run with topics has no fault but a stuck subscriber."""
SINGLE_EVERY_US = 20 * SECOND
ASYNC_PROFILES = {"async": ("all", "healing", "tails", "shards"), "calm-async": ("moves", "calm-shards")}
"""Each has the faults of one of these other profiles, and its standard queues are asynchronous."""
BALANCE_PROFILES = {
    "balance": ("all", "all", "healing", "restores", "shards", "async", "deep"),
    "calm-balance": ("moves", "single", "calm-shards", "calm-async"),
}
"""Each is one of these other profiles, with several nodes in its regions."""
BUNDLE_PROFILES = ("all", "all", "deep", "tasks", "tasks", "shards", "calm-shards", "async", "calm-async", "single")
"""The profile ``bundles`` is one of these, with operations as large as a manager makes them of single calls."""
FILE_PROFILES = ("all", "nodes", "disks", "deep", "deep", "tails", "healing", "relearn", "tasks", "shards", "bundles")
"""The profile ``files`` is one of these, on the store of production."""
PAUSE_PROFILES = ("all", "shards", "shards", "calm-shards", "etcd", "locks", "restored", "outages", "async", "tasks")
PAUSES_CHANCE, WORKFLOWS_CHANCE, SHORT_LOGS_CHANCE, BIT_ROT_CHANCE = 0.2, 0.5, 0.4, 0.5
IDLE_QUEUES_CHANCE = 0.4
UPGRADE_CHANCE = 0.25
"""Such a run begins at the last release's version, and an operator finishes the upgrade under load."""
BIT_ROT_PROFILES = ("all", "nodes", "deep", "tasks", "disks", "tails")
BIT_ROT_FAULTS = 40
MODELLED_KINDS = frozenset({"node_corrupt", "node_damage"})
"""Only a FaultyStore knows how to have these faults."""
RECEIVE_HOPS = 6
"""There and back: to the owner, to a quorum of replicas, and to the one that applies the entry."""
RECEIVE_WRITES = 4
"""An entry waits for the write that is under way, and then for its own. Either may take twice the mean."""
ALL_KINDS = (
    "node_full",
    "all_full",
    *NODE_KINDS,
    *MANAGER_KINDS,
    *NETWORK_KINDS,
    *ETCD_KINDS,
    *CLOCK_KINDS,
    *PLANNED_KINDS,
)


class Fault(msgspec.Struct, frozen=True, repr_omit_defaults=True, omit_defaults=True):
    """``pick`` seeds the random choice of victims, which is made when the fault begins."""

    at_us: int
    kind: str
    lasts_us: int
    pick: int
    regions: tuple[str, ...] = ()
    """The victims of a scripted outage."""


class Plan(msgspec.Struct, omit_defaults=True, forbid_unknown_fields=True):
    seed: int
    regions: list[str]
    nodes: dict[str, str]
    """The region of each node."""
    managers: dict[str, str]
    latency_us: dict[str, dict[str, int]]
    jitter: float
    hiccups: float
    codec: bool
    turn_us: int
    fsync_us: int
    etcd_us: int
    lease_ms: int
    log_retained_bytes: int
    chunk_bytes: int
    chunk_us: int
    """The longest time that copying one chunk of a snapshot takes."""
    bounds: dict[str, int]
    """Limits of the production code that this run replaces: see bounds.py."""
    queues: list[dict[str, Any]]
    clients: int
    think_us: int
    weights: dict[str, int]
    load_us: int
    """How long clients work and faults begin."""
    skew_ms: int
    drift: float
    faults: list[Fault]
    timeouts_us: tuple[int, ...] = (3 * SECOND, 25 * SECOND, 25 * SECOND)
    """How long clients wait for an answer."""
    promises_success: bool = False
    """No operation may fail (P6): each fault hits only a minority of replicas or one manager, and none overlap."""
    heal_after_ms: int = 0
    quick_promotion: bool = False
    """Load, moving clients and failback move a primary within seconds: see moves/primary_rules.py."""
    message_rate: int = 0
    """The message rate at which the primary of any queue moves. 0: no such threshold."""
    memory_stays: bool = False
    """A memory limit may stay after all other faults, until clients have emptied the queues."""
    version: int = NEWEST
    """At which the cluster works in the beginning. If it is not the newest, an operator finishes the upgrade."""
    asynchronous: bool = False
    tasks: TaskPlan | None = None
    workflows: bool = False
    """The tasks meet redrives, short retention periods, and results that are kept apart."""
    shards: bool = False
    pauses: bool = False
    """An operator pauses and resumes the queues: see pauses.py."""
    bundles: bool = False
    files: bool = False
    """Nodes have the store of production: see file_store.py."""
    balance_after_ms: int = BALANCE_AFTER_MS_DEFAULT
    flows: FlowPlan | None = None
    topics: TopicPlan | None = None
    visible_ms_min: int = 0
    """A manager rightly fails a receive whose visibility timeout ends on its way, again and again. So where no
    operation may fail, clients ask for no less than this."""
    etcd_leader: str = ""
    """The region of etcd's first leader. "": etcd belongs to no region, and TCP recovers from a cut without backoff."""
    connections_max: float = inf
    """Of each manager. It bounds the calls that wait for a full path."""
    idle_queues: list[dict[str, Any]] = []
    """No client uses them once the faults begin: see idle_queues.py."""

    @property
    def is_judged_by_logs(self) -> bool:
        """Whether its checkers read the committed logs, and not the clients' history alone."""
        return bool(self.tasks or self.flows or self.topics)


def make_plan(seed: int, profile: str = "all") -> Plan:
    plan = _plan(seed, profile)
    if profile == "tasks" and swarm.happens("workflows", seed, WORKFLOWS_CHANCE):
        plan = _with_workflows(plan, Random(f"workflows {seed}"))
    if profile == "swarm" and swarm.happens("pauses", seed, PAUSES_CHANCE):
        plan.pauses = plan.flows is None and plan.topics is None
    if profile == "swarm" and swarm.happens("idle queues", seed, IDLE_QUEUES_CHANCE):
        plan.idle_queues = _idle_queues(plan, Random(f"idle {seed}"))
    if plan.promises_success:
        plan.visible_ms_min = _receive_ms(plan)
    stored = Random(f"stored {seed} {profile}")
    if not (plan.flows and plan.flows.large) and stored.random() < 0.3:  # all bodies are referred to, not held
        plan.bounds |= {"large_bytes": 1, "outbox_kept_bytes": 0, "outbox_encoded_bytes": stored.choice((0, 1 << 22))}
    return _with_upgrade(plan, Random(f"last upgrade {seed} {profile}"))


def _idle_queues(plan: Plan, random: Random) -> list[dict[str, Any]]:
    """One gets a few messages before the faults, and one is never used."""
    kinds = [("idle", {}), ("idle.fifo", {"FifoQueue": "true"}), *[("idle-shards", {"Shards": "2"})] * plan.shards]
    used = kinds.pop(random.randrange(len(kinds)))
    unused = random.choice([*kinds, (f"{TOPIC_PREFIX}idle", {})])
    return [
        {"name": name, "factor": 2, "attributes": attributes, "messages": messages}
        for (name, attributes), messages in ((used, random.randint(1, 5)), (unused, 0))
    ]


def _receive_ms(plan: Plan) -> int:
    """How long a receive may take without any fault, if all its messages go the longest way."""
    longest_us = max(us for ways in plan.latency_us.values() for us in ways.values()) * (1 + plan.jitter)
    return int(RECEIVE_HOPS * longest_us + RECEIVE_WRITES * plan.fsync_us) // MS


def _with_upgrade(plan: Plan, random: Random) -> Plan:
    if random.random() >= UPGRADE_CHANCE:
        return plan
    finish = Fault(random.randrange(plan.load_us), "finish_upgrade", 0, random.getrandbits(32))
    return msgspec.structs.replace(plan, version=OLDEST_PEER, faults=sorted([*plan.faults, finish], key=_order))


def _plan(seed: int, profile: str) -> Plan:  # noqa: PLR0911, PLR0912 (one case each)
    random = Random(f"plan {seed} {profile}")
    is_calm = swarm.happens("calm topics", seed, CALM_TOPICS_CHANCE)
    if profile == "topics" or (profile == "swarm" and is_calm and swarm.has_topics(seed)):
        plan = _with_topics(_plan(seed, "none" if is_calm else "all"), random, is_calm=is_calm)
        return _with_topic_faults(plan, random)
    if profile == "swarm":
        return _swarm(_basic_plan(seed, profile, random), random)
    if profile in ASYNC_PROFILES:
        return _asynchronous(_plan(seed, random.choice(ASYNC_PROFILES[profile])), random)
    if profile in BALANCE_PROFILES:
        return _with_more_nodes(_plan(seed, random.choice(BALANCE_PROFILES[profile])), random)
    if profile == "pauses":
        return _with_pauses(_plan(seed, random.choice(PAUSE_PROFILES)))
    if profile == "bundles":
        return _with_bundles(seed, random.choice(BUNDLE_PROFILES), random)
    if profile == "files":
        return _with_files(_plan(seed, random.choice(FILE_PROFILES)), random)
    if profile == "bit-rot":
        return _with_bit_rot(_with_files(_plan(seed, random.choice(BIT_ROT_PROFILES)), random), random)
    if profile == "tasks":
        return _with_tasks(_plan(seed, "all"), random, draw_tasks(random))
    if profile == "mixed-tasks":
        return _with_mixed_tasks(_plan(seed, "all"), random)
    if profile == "outages":
        return _with_outages(_basic_plan(seed, profile, random), random)
    if profile in ACTS:
        return _with_flows(_plan(seed, "all"), profile, random)
    if profile in SHARD_PROFILES:
        return _with_shards(_plan(seed, random.choice(SHARD_PROFILES[profile])), random)
    return _basic_plan(seed, profile, random)


def _basic_plan(seed: int, profile: str, random: Random) -> Plan:
    """For a profile that is not made of another."""
    count = random.choice({"outages": schedule.REGIONS, "swarm": swarm.REGIONS}.get(profile, (3, 3, 3, 4, 5, 5, 6, 7)))
    regions = [f"r{number}" for number in range(count)]
    nodes = {f"n{region[1:]}": region for region in regions}
    managers = {}
    for region in regions[: random.randint(2, min(count, 4))]:
        for twin in range(random.choice((1, 1, 1, 2))):
            managers[f"m{region[1:]}{'ab'[twin]}"] = region
    load_us = random.randint(12, 30) * SECOND * (2 if profile == "backups" else 1)
    queues, weights, faults = _queues(random, count), _weights(random), _faults(random, load_us, profile)
    healing = Random(f"healing {seed} {profile}")
    faults = sorted([*faults, *_healing_faults(healing, load_us, profile)], key=_order)
    moving = Random(f"moving {seed} {profile}")
    faults = sorted([*faults, *_load_faults(moving, load_us, profile)], key=_order)
    damaging = Random(f"damage {seed} {profile}")
    faults = sorted([*faults, *_damage_faults(damaging, load_us, profile)], key=_order)
    quick = profile in LOAD_PROFILES and moving.random() < 0.7
    if quick and moving.random() < 0.5:
        for queue in queues:
            wish = {"PreferredPrimaryRegion": moving.choice(regions), "Failback": "true"}
            queue["attributes"] |= wish if moving.random() < 0.5 else {}
    if any(fault.kind in swarm.LOSING_KINDS for fault in faults):
        # A new queue might get a replica on a store that is lost or damaged, before anybody has noticed. Or the queue
        # might be missing from the restored etcd.
        weights["recreate"] = 0
    skew_ms = random.choice((0, 0, 0, 200, 3_000)) if profile not in CALM_PROFILES else 0
    if profile == "time":
        skew_ms = UNIX_STEP_MS  # a shard's offset to Unix time is not more exact
    calm = profile in CALM_PROFILES
    if profile == "single":
        load_us = SINGLE_EVERY_US * 3
        faults = _single_faults(random, healing, load_us)
        queues = [{**queue, "factor": max(2, queue["factor"])} for queue in queues]
        weights["recreate"] = 0
    if profile == "calm-etcd":  # changes of queues do need etcd
        weights |= {"recreate": 0, "configure": 0}
    plan = Plan(
        seed=seed,
        promises_success=calm,
        timeouts_us=(25 * SECOND,) if calm else (3 * SECOND, 25 * SECOND, 25 * SECOND),
        regions=regions,
        nodes=nodes,
        managers=managers,
        latency_us=_latencies(random, regions),
        jitter=random.choice((0.0, 0.2, 1.0)),
        hiccups=random.choice((0.0, 0.0, 0.01)),
        codec=random.random() < 0.3,
        turn_us=random.choice((10, 50, 300, 2_000)),
        fsync_us=random.choice((50, 500, 2_000, 10_000)),
        etcd_us=random.choice((1_000, 5_000, 30_000)),
        lease_ms=random.choice((3_000, 5_000, 10_000)),
        log_retained_bytes=random.choice((300, 3_000, 1 << 26)),
        chunk_bytes=random.choice((100, 2_000, 262_144)),
        chunk_us=20 * MS,
        bounds={
            **_bounds(random),
            "learner_timeout_ms": healing.choice((1_000, 3_000)),
            "learners": healing.choice((1, 4)),
            "shards_at_once": healing.choice((1, 50)),
            "log_kept_ms": healing.choice((0, 1_000, 1_000)),
            **(_SHORT_LOGS if swarm.happens("short logs", seed, SHORT_LOGS_CHANCE) else {}),
        },
        queues=queues,
        clients=random.randint(3, 7),
        think_us=1_500 * MS if profile == "quiet" else random.choice((50, 150, 400)) * MS,
        weights=weights,
        load_us=load_us,
        skew_ms=skew_ms,
        drift=random.choice((0.0, 0.0, 0.001)) if profile not in CALM_PROFILES else 0.0,
        faults=faults,
        quick_promotion=quick,
        message_rate=moving.choice((0, 2, 10)) if quick else 0,
        heal_after_ms=healing.choice((0, 1_500, 4_000) if profile in {"all", "single", "swarm"} else (1_500, 4_000)),
    )
    plan = _aim(plan, profile, random) if profile in AIMED_KINDS else plan
    plan = _for_delegation(plan, random) if profile == "delegates" else plan
    plan = _deepen(plan, random) if profile == "deep" else plan
    return _share(plan, profile) if profile in SHARED_PROFILES else plan


def _swarm(plan: Plan, random: Random) -> Plan:
    """Adds a subset of the features. A subset of all faults then replaces those that the features bring along."""
    features = swarm.draw_features(random)
    if swarm.has_topics(plan.seed):
        features = ["topics", *(one for one in features if one in {"files", "members"})]
    kinds = swarm.draw_kinds(random, features)
    plan.managers = dict(sorted(random.sample(sorted(plan.managers.items()), min(len(plan.managers), 3))))
    plan.load_us, plan.think_us = min(plan.load_us, 22 * SECOND), max(plan.think_us, 150 * MS)
    if random.random() < 0.6:  # the usual size, which leaves regions for replicas to move to
        plan.queues = [{**queue, "factor": 2} for queue in plan.queues]
    for feature in features:
        plan = _with_feature(plan, feature, random)
    if swarm.LOSING_KINDS.intersection(kinds):
        plan.weights["recreate"] = 0
        plan.topics = plan.topics and msgspec.structs.replace(plan.topics, drops=False)
    if {"clock_stop", "clocks_set"}.intersection(kinds):
        plan.skew_ms = max(plan.skew_ms, UNIX_STEP_MS)
        plan.queues = [{**queue, "attributes": _without_retention(queue["attributes"])} for queue in plan.queues]
    if "etcd_restore" not in kinds and random.random() < 0.85:  # only a restored etcd needs these waits
        plan.bounds |= {"set_logged_ms": 200, "settle_after_ms": 500, "membership_retry_ms": 100}
    plan.bounds |= swarm.draw_congestion(Random(f"congestion {plan.seed}"))
    faults = [Fault(*fault) for kind in kinds for fault in swarm.draw_faults(random, kind, plan.load_us)]
    if (gray := Random(f"gray links {plan.seed}")).random() < swarm.GRAY_CHANCE:
        faults += [Fault(*fault) for fault in swarm.draw_faults(gray, gray.choice(swarm.GRAY_KINDS), plan.load_us)]
        plan.codec = True
    if (aimed := Random(f"delegations {plan.seed}")).random() < swarm.MID_DELEGATION_CHANCE:
        faults += [Fault(*fault) for fault in swarm.draw_faults(aimed, "mid_delegation", plan.load_us)]
    if "flight_bytes" in plan.bounds and "payloads" not in features:
        floods = Random(f"floods {plan.seed}")
        faults += [Fault(*fault) for fault in swarm.draw_floods(floods, plan.load_us)]
        plan.connections_max = floods.choice(swarm.FLOODED_CONNECTIONS)
    if plan.asynchronous:
        faults += [Fault(*fault) for fault in swarm.draw_resets(Random(f"resets {plan.seed}"), plan.load_us)]
    plan = msgspec.structs.replace(plan, faults=sorted(faults, key=_order))
    plan = _with_topic_faults(plan, random)
    rots = plan.files and swarm.happens("rots", plan.seed, BIT_ROT_CHANCE) and swarm.COPY_TAKING_KINDS.isdisjoint(kinds)
    return _with_bit_rot(plan, Random(f"bit rot {plan.seed}")) if rots else plan


def _with_feature(plan: Plan, feature: str, random: Random) -> Plan:
    if feature in ACTS:
        return _with_flows(plan, feature, random)
    if feature == "tasks":
        return _with_tasks(plan, random, draw_tasks(random))
    if feature == "bundles":
        plan.bundles = plan.flows is None and not any(SIZES.keys() & queue["attributes"] for queue in plan.queues)
    if feature == "members":
        plan.etcd_leader = random.choice(plan.regions)
    changes = {
        "mixed-tasks": _with_mixed_tasks,
        "topics": _with_topics,
        "shards": _with_shards,
        "async": _asynchronous,
        "deep": _deepen,
        "balance": _with_more_nodes,
        "files": _with_files,
    }
    return changes[feature](plan, random) if feature in changes else plan


def _aim(plan: Plan, profile: str, random: Random) -> Plan:
    """Changes a plan so that the coincidence becomes likely.

    There is more load, or queues are mostly empty. Logs are short and are sent one entry at a time. Replica sets leave
    some regions free, so that they can grow.
    """
    small = {
        "tails": {
            "append_bytes": 1,
            "window_bytes": random.choice((500, 3_000)),
            "checkpoint_rows": random.choice((5, 40)),
        },
        "relearn": {"entries_under_way": random.choice((2, 256)), "checkpoint_rows": 5},
    }
    slow_copy = profile == "relearn" and random.random() < 0.5
    largest = len(plan.regions) - random.choice((1, 1, 2))
    idle = {"send": 2, "receive": 12, "delete": 8} if profile == "deserters" and random.random() < 0.7 else {}
    return msgspec.structs.replace(
        plan,
        bounds=plan.bounds | small.get(profile, {}),
        log_retained_bytes=random.choice((300, 3_000)) if profile in small else plan.log_retained_bytes,
        chunk_bytes=100 if slow_copy else plan.chunk_bytes,
        chunk_us=100 * MS if slow_copy else plan.chunk_us,
        queues=[
            {**queue, "factor": min(3, largest) if profile == "relearn" else max(2, queue["factor"])}
            | ({"attributes": _without_retention(queue["attributes"])} if profile == "time" else {})
            for queue in plan.queues
        ],
        clients=7,
        think_us=50 * MS,
        weights={**plan.weights, "recreate": 0, "purge": 0, **idle},
        heal_after_ms=0 if profile == "deserters" else plan.heal_after_ms,
    )


def _for_delegation(plan: Plan, random: Random) -> Plan:
    """Three distant regions, each with a manager and a replica. Sets change seldom, and then wait long for etcd."""
    regions, load_us = plan.regions[:3], 12 * SECOND
    faults = [fault for fault in plan.faults if fault.at_us < load_us]
    return msgspec.structs.replace(
        plan,
        regions=regions,
        nodes={node: region for node, region in plan.nodes.items() if region in regions},
        managers={f"m{region[1:]}a": region for region in regions},
        latency_us=_latencies(random, regions, (60_000,)),
        etcd_us=100 * MS,
        queues=[{**queue, "factor": 2} for queue in plan.queues],
        load_us=load_us,
        faults=sorted([*faults, Fault(random.randrange(load_us), "wavering", 0, random.getrandbits(32))], key=_order),
    )


def _asynchronous(plan: Plan, random: Random) -> Plan:
    """Clients switch the attribute on and off. Owners are cut off with their regions. Other faults are fewer."""
    queues = [queue for queue in plan.queues if not queue["name"].endswith(".fifo")]
    queues = queues or [{"name": "s0", "factor": 2, "attributes": {}}]
    for queue in queues:
        queue["attributes"] = {name: value for name, value in queue["attributes"].items() if name not in SIZES}
        queue["attributes"]["Acknowledge"] = "first"
        queue["factor"] = max(2, queue["factor"])
    share = random.choice((0.05, 0.2, 0.6))
    faults = [fault for fault in plan.faults if random.random() < share]
    for at_us in () if plan.promises_success else range(2 * SECOND, plan.load_us, 6 * SECOND):
        kind = random.choice(("region_cut", "region_cut", "etcd_cut"))
        faults.append(Fault(at_us, kind, 4 * SECOND, random.getrandbits(32)))
    return msgspec.structs.replace(
        plan,
        asynchronous=True,
        queues=queues,
        bounds=plan.bounds | {"ahead_ms": random.choice((50, 400)), "ahead_messages": random.choice((4, 5_000))},
        weights=plan.weights | {"send": 12, "receive": 6, "delete": 8, "purge": 0, "recreate": 0},
        faults=sorted(faults, key=_order),
        clients=7,
        think_us=100 * MS,
    )


def _with_outages(plan: Plan, random: Random) -> Plan:
    """A short run with few clients. Regions are apart, and each has a member of etcd."""
    mixture = random.choice(schedule.MIXTURES)
    for queue in plan.queues:
        queue["factor"] = max(2, queue["factor"])
    plan.weights |= {"recreate": 0, "delete": 8}
    if mixture == "shards":
        plan = _with_shards(plan, random)
    elif mixture == "async":
        plan = _asynchronous(plan, random)
    elif mixture == "deletions":
        plan.weights["recreate"] = 8
    elif mixture == "sets" and len(plan.regions) < 5:  # replicas need somewhere to go
        plan.nodes |= {f"{node}x": plan.nodes[node] for node in random.sample(sorted(plan.nodes), 5 - len(plan.nodes))}
    faults = [Fault(*fault, random.getrandbits(32)) for fault in schedule.draw_faults(random, mixture)]
    return msgspec.structs.replace(
        plan,
        managers={f"m{region[1:]}a": region for region in plan.regions[: random.choice(schedule.MANAGERS)]},
        latency_us=_latencies(random, plan.regions, (20_000, 40_000, 60_000)),
        jitter=min(plan.jitter, 0.2),
        etcd_leader=random.choice(plan.regions),
        etcd_us=min(plan.etcd_us, 5_000),
        faults=sorted(faults, key=_order),
        load_us=schedule.LOAD_US,
        clients=5,
        think_us=150 * MS,
        timeouts_us=(SECOND, SECOND, 3 * SECOND),
    )


def _with_pauses(plan: Plan) -> Plan:
    return msgspec.structs.replace(plan, pauses=True, think_us=min(plan.think_us, 150 * MS))


def _with_bundles(seed: int, profile: str, random: Random) -> Plan:
    """A plan of this profile in which all queues get large bundles: none is a FIFO queue, and none has a size."""
    while True:
        plan = _plan(random.getrandbits(32), profile)
        if not any(queue["name"].endswith(".fifo") or SIZES.keys() & queue["attributes"] for queue in plan.queues):
            return msgspec.structs.replace(plan, seed=seed, bundles=True)


def _with_bit_rot(plan: Plan, random: Random) -> Plan:
    kinds = random.choices(("bit_rot", "scrub"), (9, 1), k=BIT_ROT_FAULTS)
    faults = [Fault(random.randrange(plan.load_us), kind, 0, random.getrandbits(32)) for kind in kinds]
    faults += [one for one in plan.faults if one.kind not in swarm.COPY_TAKING_KINDS]
    return msgspec.structs.replace(plan, faults=sorted(faults, key=_order))


def _with_files(plan: Plan, random: Random) -> Plan:
    """Segments and packs are tiny, and folds frequent. How much space is reclaimed does not depend on real time."""
    bounds = {
        "segment_bytes": random.choice((5, 40)) * BLOCK_BYTES,
        "dead_bytes": random.choice((0, 80 * BLOCK_BYTES)),
        "thrifty_bytes": random.choice((0, 1 << 60)),
        "unfolded_bytes": random.choice((4_000, 400_000)),
        "part_bytes": 4,
        "pack_rows_min": 2,
        "statement_rows": 3,
        "reclaim_time": 0,
        "checkpoint_rows": random.choice((5, 10, 40)),
    }
    faults = [fault for fault in plan.faults if fault.kind not in MODELLED_KINDS]
    return msgspec.structs.replace(plan, files=True, bounds=plan.bounds | bounds, faults=faults)


def _with_more_nodes(plan: Plan, random: Random) -> Plan:
    """The least difference in the load makes replicas move, again and again. Many seeds keep only some faults."""
    more = {
        f"{node}{twin}": region for node, region in plan.nodes.items() for twin in "xy"[: random.choice((0, 1, 1, 2))]
    }
    share = random.choice((0.1, 0.3, 1))
    faults = [fault for fault in plan.faults if random.random() < share]
    return msgspec.structs.replace(
        plan,
        nodes=plan.nodes | more,
        queues=[*plan.queues, *({"name": f"b{number}", "factor": 2, "attributes": {}} for number in range(3))],
        bounds=plan.bounds | {"rate_gap_min": 0, "rate_slots": 2, "rate_round_ms": 500, "look_interval_ms": 0},
        balance_after_ms=random.choice((1, 500)),
        faults=faults,
    )


def _with_tasks(plan: Plan, random: Random, tasks: TaskPlan) -> Plan:
    """The same cluster with other queues and clients. Many seeds keep only some faults, so that more work gets done."""
    share = random.choice((0.15, 0.4, 1))
    faults = [fault for fault in plan.faults if fault.at_us < TASKS_LOAD_US]
    return msgspec.structs.replace(
        plan,
        tasks=tasks,
        queues=draw_queues(random, tasks, min(2, plan.queues[-1]["factor"])),
        bounds=plan.bounds | draw_bounds(random),
        weights=draw_weights(random, tasks),
        faults=[fault for fault in faults if random.random() < share],
        chunk_bytes=max(plan.chunk_bytes, 2_000),
        clients=7,
        think_us=150 * MS,
        latency_us=_near(plan),
        load_us=TASKS_LOAD_US,
        timeouts_us=(3 * SECOND,),
    )


def _with_workflows(plan: Plan, random: Random) -> Plan:
    """Clients send less, so that more redriven tasks get their turn."""
    tasks = draw_workflow_tasks(random)
    queues = draw_workflow_queues(random, tasks, plan.queues[-1]["factor"])
    weights = draw_weights(random, tasks) | {"send": random.randint(2, 4), "delete": 9, "describe": 3}
    if SCHEDULE in queues[-1]["attributes"]:  # a run that is purged looks like one that was left out
        weights["purge"] = 0
    bounds = plan.bounds | draw_workflow_bounds(random)
    return msgspec.structs.replace(plan, workflows=True, tasks=tasks, queues=queues, weights=weights, bounds=bounds)


def _with_mixed_tasks(plan: Plan, random: Random) -> Plan:
    """Tasks in a queue with shards, with a size, or that is asynchronous: each mixture that a queue can have."""
    tasks = draw_tasks(random)
    fifo = tasks.queue.endswith(".fifo")
    mixture = random.choice(MIXTURES[:3] if fifo else MIXTURES)
    plan = _with_tasks(plan, random, for_shards(tasks) if "shards" in mixture else tasks)
    attributes = plan.queues[-1]["attributes"]
    if "shards" in mixture:
        plan.shards = True
        attributes |= {"Shards": random.choice("23")} | (HIGH_THROUGHPUT if fifo else {})
        plan.bounds |= {"layout_step_ms": 0, "shards_at_once": 50}
        plan.weights |= {"reshard": 1}
    if "size" in mixture:
        size = random.choice(sorted(TASK_SIZES))
        attributes[size] = random.choice(TASK_SIZES[size])
        if not fifo and random.random() < 0.8:
            if "RedrivePolicy" not in attributes:
                plan.queues.insert(0, {**plan.queues[0], "name": "ds0", "attributes": {}})
            attributes |= {"OnFull": "dead-letter", "RedrivePolicy": policy("ds0", 3)}
    if "async" in mixture:
        plan.asynchronous = True
        attributes["Acknowledge"] = "first"
        plan.queues[-1]["factor"] = 2
        plan.bounds |= {"ahead_ms": random.choice((50, 400)), "ahead_messages": random.choice((4, 5_000))}
        cut = Fault(random.randrange(plan.load_us), "region_cut", 4 * SECOND, random.getrandbits(32))
        plan.faults = sorted([*plan.faults, cut], key=_order)
    return plan


def _with_flows(plan: Plan, profile: str, random: Random) -> Plan:
    """The same cluster with other queues and clients, and an operator. Many seeds keep only some faults."""
    flows = draw_flows(random, profile)
    share = random.choice((0.15, 0.4, 1))
    faults = [fault for fault in plan.faults if fault.kind not in swarm.LOSING_KINDS and fault.at_us < FLOWS_LOAD_US]
    faults = [fault for fault in faults if random.random() < share]
    plan = msgspec.structs.replace(
        plan,
        flows=flows,
        queues=draw_flow_queues(random, flows, min(2, plan.queues[-1]["factor"])),
        weights={"send": 4, "receive": 6, "delete": 2, "recreate": 0},
        faults=faults,
        chunk_bytes=max(plan.chunk_bytes, 2_000),
        clients=5,
        think_us=150 * MS,
        latency_us=_near(plan),
        load_us=FLOWS_LOAD_US,
        timeouts_us=(3 * SECOND,),
    )
    return _with_payloads(plan, random) if flows.large else plan


def _with_topics(plan: Plan, random: Random, *, is_calm: bool = False) -> Plan:
    """The same cluster with a topic and its subscribers. Many seeds keep only some faults."""
    topics = draw_topics(random, plan.regions, is_calm=is_calm)
    share, unwanted = random.choice((0.15, 0.4, 1)), swarm.LOSING_KINDS if topics.drops else ()
    faults = [fault for fault in plan.faults if fault.kind not in unwanted and fault.at_us < TOPICS_LOAD_US]
    bounds = {} if is_calm else plan.bounds | {"window_ms": 300_000}  # deduplication has to outlast the retries
    return msgspec.structs.replace(
        plan,
        topics=topics,
        shards=topics.sharded,
        promises_success=False,
        queues=draw_topic_queues(random, topics),
        bounds=bounds | {"copies_per_delivery": random.choice((30 if is_calm else 5, 1_000))},
        weights={"send": 5, "receive": 3, "delete": 3, "recreate": 0},
        faults=[fault for fault in faults if random.random() < share],
        hiccups=0.0 if is_calm else plan.hiccups,
        chunk_bytes=max(plan.chunk_bytes, 2_000),
        clients=4,
        think_us=200 * MS,
        latency_us=_near(plan),
        load_us=TOPICS_LOAD_US,
        timeouts_us=(SECOND, 3 * SECOND),
    )


def _with_topic_faults(plan: Plan, random: Random) -> Plan:
    """A subscriber gets stuck, and managers fall behind the subscriptions in etcd."""
    topics, faults = plan.topics, list(plan.faults)
    if topics is not None and topics.stuck_regions:
        kind, at_us = random.choice(("node_down", "node_pause")), random.randrange(plan.load_us - STUCK_US)
        faults.append(Fault(at_us, kind, STUCK_US, random.getrandbits(32), topics.stuck_regions[:1]))
    if topics is not None and not topics.is_calm and random.random() < 0.6:
        times_us = range(random.randrange(SECOND), plan.load_us, 3 * SECOND)
        faults += [Fault(at_us, "watch_gap", 2 * SECOND, random.getrandbits(32)) for at_us in times_us]
    return msgspec.structs.replace(plan, faults=sorted(faults, key=_order))


def _with_payloads(plan: Plan, random: Random) -> Plan:
    """Bounds in bytes are those of production, to scale. Large messages travel one at a time, so all ways are short.

    Faults begin when the hoard is there, and most are restarts of nodes.
    """
    load_us = HOARDS_US + 4 * SECOND
    faults = [fault for fault in plan.faults if HOARDS_US < fault.at_us < load_us and random.random() < 0.2]
    faults += [
        Fault(at_us, "node_crash", RESTART_US, random.getrandbits(32))
        for at_us in range(HOARDS_US + SECOND, load_us, SECOND)
    ]
    return msgspec.structs.replace(
        plan,
        bounds={name: value for name, value in plan.bounds.items() if "bytes" not in name}
        | {"expire_per_entry": 1_000},
        weights=plan.weights | {"send": 0},
        faults=sorted(faults, key=_order),
        chunk_bytes=20_000,
        latency_us=_near(plan, MS),
        fsync_us=min(plan.fsync_us, 500),
        turn_us=min(plan.turn_us, 300),
        load_us=load_us,
    )


def _with_shards(plan: Plan, random: Random) -> Plan:
    """The same cluster, with clients that change the number of shards. Many seeds keep only some faults."""
    queues = plan.queues
    if all(queue["name"].endswith(".fifo") for queue in queues):
        queues = [*queues, {"name": "s0", "factor": 2, "attributes": {}}]
    for queue in queues:
        queue["factor"], fifo = min(2, queue["factor"]), queue["name"].endswith(".fifo")
        queue["attributes"] |= {"Shards": random.choice("11223")} | (HIGH_THROUGHPUT if fifo else {})
        queue["attributes"] |= _size(random, queue)
    deep = {"window_messages": 4, "refill_messages": 2, "page_messages": 2} if random.random() < 0.3 else {}
    share = random.choice((0.15, 0.4, 1))
    faults = [fault for fault in plan.faults if random.random() < share]
    faults += _lagging_faults(random, plan)
    mostly_empty = {"send": 3, "receive": 10} if random.random() < 0.5 else {}
    return msgspec.structs.replace(
        plan,
        shards=True,
        queues=queues,
        bounds=plan.bounds
        | deep
        | {"layout_step_ms": 0, "shards_at_once": 50}
        | ({"expire_per_entry": 1_000} if plan.promises_success else {}),
        weights=plan.weights | {"recreate": 0, "reshard": 2, "delete": 10} | mostly_empty,
        faults=sorted(faults, key=_order),
        think_us=150 * MS,
        latency_us=_near(plan),
    )


def _lagging_faults(random: Random, plan: Plan) -> list[Fault]:
    """Managers and logs fall behind the layouts in etcd. A long cut outlasts the calls that wait."""
    faults = []
    if random.random() < 0.7:
        kind = random.choice(("etcd_cut", "bystander_cut"))
        lasts_us = random.choice((3, 15, 30)) * SECOND
        times_us = range(random.randrange(SECOND), plan.load_us, lasts_us + SECOND)
        faults += [Fault(at_us, kind, lasts_us, random.getrandbits(32)) for at_us in times_us]
    if not plan.promises_success and random.random() < 0.3:
        faults += [Fault(at_us, "hasty_changes", 3 * SECOND, 0) for at_us in range(SECOND, plan.load_us, 6 * SECOND)]
    return faults


def _size(random: Random, queue: dict[str, Any]) -> dict[str, str]:
    size = {name: random.choice(SIZES[name]) for name in random.sample(sorted(SIZES), random.choice((1, 1, 2)))}
    if "RedrivePolicy" in queue["attributes"] and not queue["name"].endswith(".fifo") and random.random() < 0.6:
        return size | {"OnFull": "dead-letter"}
    return size if random.random() < 0.35 else {}


def _deepen(plan: Plan, random: Random) -> Plan:
    """A few messages fill a window, and clients send more than they delete."""
    bounds = {
        "window_messages": random.choice((4, 10, 20)),
        "refill_messages": random.choice((1, 3)),
        "page_messages": random.choice((1, 2, 5)),
        "checkpoint_rows": random.choice((5, 40)),
    }
    weights = {"send": 10, "receive": 5, "delete": 8}
    return msgspec.structs.replace(plan, bounds=plan.bounds | bounds, weights=plan.weights | weights, think_us=150 * MS)


def _share(plan: Plan, profile: str) -> Plan:
    """Regions are near to each other: answers come within the shortest visibility timeout."""
    plan = msgspec.structs.replace(plan, latency_us=_near(plan), think_us=400 * MS)
    if profile == "values":
        faults = [msgspec.structs.replace(fault, lasts_us=10 * fault.lasts_us) for fault in plan.faults]
        return msgspec.structs.replace(plan, faults=faults, timeouts_us=(8 * SECOND,))
    return msgspec.structs.replace(
        plan,
        # all nodes hold the same: if only a minority has no memory left, queues may grow until it is killed
        queues=[{**queue, "factor": len(plan.regions) - 1} for queue in plan.queues],
        weights=plan.weights | {"send": 10, "receive": 4, "delete": 3},
        # a node's memory is that of its messages, so there must be little else
        bounds=plan.bounds | {"window_ms": 3_000},
        faults=[
            msgspec.structs.replace(fault, lasts_us=RESTART_US) if fault.kind == "node_crash" else fault
            for fault in plan.faults
        ],
        memory_stays=True,
    )


def _near(plan: Plan, most_us: int = NEAR_US) -> dict[str, dict[str, int]]:
    return {one: {other: min(us, most_us) for other, us in ways.items()} for one, ways in plan.latency_us.items()}


def _without_retention(attributes: dict[str, str]) -> dict[str, str]:
    """The time that an owner's clock loses makes messages stay longer."""
    return {name: value for name, value in attributes.items() if name != "MessageRetentionPeriod"}


def _latencies(
    random: Random, regions: list[str], scales: tuple[int, ...] = (1_000, 10_000, 60_000)
) -> dict[str, dict[str, int]]:
    """One-way latencies in microseconds. They are symmetric, and grow with the distance of random places on a map."""
    scale = random.choice(scales)
    places = {region: (random.random(), random.random()) for region in regions}

    def way(one: str, other: str) -> int:
        (x1, y1), (x2, y2) = places[one], places[other]
        return 100 + int(scale * ((x1 - x2) ** 2 + (y1 - y2) ** 2) ** 0.5)

    return {one: {other: way(one, other) for other in regions} for one in regions}


_SHORT_LOGS = {"deep_bytes": 1_000, "fetch_bytes": 200}


def _bounds(random: Random) -> dict[str, int]:
    if random.random() < 0.25:
        return {}
    return {
        "checkpoint_rows": random.choice((5, 10, 40, 2_000)),
        "window_bytes": random.choice((500, 3_000, 1 << 25)),
        "append_bytes": random.choice((1, 500, 4_000, 1 << 22)),
        "fetch_entries": random.choice((5, 50, 2_000)),
        "expire_per_entry": random.choice((2, 20, 1_000)),
        "window_ms": random.choice((3_000, 10_000, 300_000)),
        "content_bytes": random.choice((10, 1 << 28)),
    }


def _queues(random: Random, regions: int) -> list[dict[str, Any]]:
    factors = [factor for factor in (1, 2, 2, 2, 4, 6) if factor < regions]
    queues: list[dict[str, Any]] = []
    for name in random.choice((("s0",), ("f0.fifo",), ("s0", "f0.fifo"), ("s0", "f0.fifo"))):
        fifo = name.endswith(".fifo")
        queue: dict[str, Any] = {"name": name, "factor": random.choice(factors), "attributes": {}}
        if fifo:
            queue["attributes"]["FifoQueue"] = "true"
        elif random.random() < 0.15:
            queue["attributes"]["DelaySeconds"] = "1"
        elif random.random() < 0.4:
            queue["attributes"]["MessageRetentionPeriod"] = random.choice(("2", "5", "12"))
        if "MessageRetentionPeriod" not in queue["attributes"] and random.random() < 0.5:
            target = f"d{name}"
            arn = f"arn:aws:sqs:us-east-1:000000000000:{target}"
            queue["attributes"]["RedrivePolicy"] = (
                f'{{"deadLetterTargetArn":"{arn}","maxReceiveCount":{random.randint(1, 3)}}}'
            )
            queues.append(
                {
                    "name": target,
                    "factor": random.choice(factors),
                    "attributes": {"FifoQueue": "true"} if fifo else {},
                }
            )
        queues.append(queue)
    return queues


def _weights(random: Random) -> dict[str, int]:
    return {
        "send": random.randint(3, 8),
        "receive": random.randint(4, 10),
        "delete": random.randint(2, 8),
        "change": random.randint(0, 2),
        "purge": random.choice((0, 0, 0, 1)),
        "configure": random.choice((0, 0, 1)),
        "recreate": random.choice((0, 0, 0, 1)),
    }


def _single_faults(random: Random, healing: Random, load_us: int) -> list[Fault]:
    """One fault after the other. Between them the cluster has time to recover."""
    faults = [
        Fault(at_us, random.choice(SINGLE_KINDS), int(random.uniform(0.5, 7) * SECOND), random.getrandbits(32))
        for at_us in range(3 * SECOND, load_us, SINGLE_EVERY_US)
    ]
    return [
        msgspec.structs.replace(fault, kind=healing.choice(HEALING_KINDS))
        if healing.random() < SINGLE_HEALING_SHARE
        else fault
        for fault in faults
    ]


def _healing_faults(random: Random, load_us: int, profile: str) -> list[Fault]:
    faults: list[Fault] = []
    for kind in HEALING_KINDS if profile in {"all", "healing", "restores"} else ():
        if random.random() < (0.35 if profile == "all" else 0.9):
            mean_us = random.choice((3, 8)) * SECOND
            at_us = random.expovariate(1 / mean_us)
            while at_us < load_us:
                lasts_us = int(random.choice((random.uniform(0.4, 3), random.uniform(3, 12))) * SECOND)
                faults.append(Fault(int(at_us), kind, lasts_us, random.getrandbits(32)))
                at_us += random.expovariate(1 / mean_us)
    return faults


def _load_faults(random: Random, load_us: int, profile: str) -> list[Fault]:
    faults: list[Fault] = []
    for kind in LOAD_KINDS if profile in LOAD_PROFILES else ():
        if random.random() < (0.35 if profile == "all" else 0.9):
            mean_us = random.choice((2, 5)) * SECOND
            at_us = random.expovariate(1 / mean_us)
            while at_us < load_us:
                lasts_us = int(random.uniform(0.5, 8) * SECOND)
                faults.append(Fault(int(at_us), kind, lasts_us, random.getrandbits(32)))
                at_us += random.expovariate(1 / mean_us)
    return faults


def _damage_faults(random: Random, load_us: int, profile: str) -> list[Fault]:
    faults: list[Fault] = []
    if random.random() < {"all": 0.3, "nodes": 0.5, "damage": 1}.get(profile, 0):
        for kind in DAMAGE_KINDS:
            at_us = random.expovariate(1 / (2 * SECOND))
            while at_us < load_us:
                faults.append(Fault(int(at_us), kind, 0, random.getrandbits(32)))
                at_us += random.expovariate(1 / (2 * SECOND))
    return faults


def _order(fault: Fault) -> tuple[int, str, int]:
    return (fault.at_us, fault.kind, fault.pick)


def _faults(random: Random, load_us: int, profile: str) -> list[Fault]:
    kinds = {
        "none": (),
        "single": (),
        "outages": (),
        "swarm": (),
        "quiet": ("owner_cut",),
        "all": ALL_KINDS,
        "nodes": NODE_KINDS,
        "managers": MANAGER_KINDS,
        "network": NETWORK_KINDS,
        "etcd": ETCD_KINDS,
        "calm-etcd": ("etcd_down", "etcd_down", "etcd_slow", "etcd_loss", "etcd_cut", "watch_gap", "compact"),
        "clocks": CLOCK_KINDS,
        "disks": DISK_KINDS,
        "planned": PLANNED_KINDS,
        "moves": PLANNED_KINDS,
        "healing": (*PLANNED_KINDS, "node_crash", "manager_crash", "owner_cut"),
        "restores": RESTORE_KINDS,
        "damage": ("node_crash", "manager_crash", "handoff", "isolate"),
        **AIMED_KINDS,
    }[profile]
    aimed = profile in AIMED_KINDS
    faults: list[Fault] = []
    for kind in kinds:
        if random.random() < (0.45 if profile == "all" else 0.9) or aimed:
            mean_us = random.choice((1.5, 4) if aimed else (1.5, 4, 10)) * SECOND
            at_us = random.expovariate(1 / mean_us)
            while at_us < load_us:
                lasts_us = random.choice((random.uniform(0.01, 0.4), random.uniform(0.4, 3), random.uniform(3, 9)))
                faults.append(Fault(int(at_us), kind, int(lasts_us * SECOND), random.getrandbits(32)))
                at_us += random.expovariate(1 / mean_us)
    return sorted(faults, key=_order)
