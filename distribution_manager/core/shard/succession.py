"""Who may replace a shard's owner without asking etcd, and when.

Model: the lock on an epoch reserves the following epochs for the other managers in etcd's registry, in an order that
the shard's record gives: the primary's region, the shadows' regions, the rest. When the owner has failed, the first
successor that is alive claims the shard at its replicas (takeover.py), serves, and then writes the record.
Invariant: a wrong guess here costs time, never safety. docs/design/takeovers.md says why.
"""

from __future__ import annotations

from math import inf

from distribution_manager.core.cluster.records import ManagerProcess, ShardRecord
from distribution_manager.core.environment import Environment
from distribution_manager.core.limits import CLAIM_REPLICAS_MIN, SUCCESSOR_STAGGER_MS
from distribution_manager.core.queue_config.shard_layout import is_asynchronous
from shadowq.protocol import versions
from shadowq.protocol.commands import ShardKey
from shadowq.protocol.node_messages import Stale


def can_be_claimed(env: Environment, record: ShardRecord) -> bool:
    return env.version >= versions.CLAIMS and len(record.replicas) >= CLAIM_REPLICAS_MIN


def may_be_taken_in_doubt(env: Environment, shard: ShardKey, record: ShardRecord) -> bool:
    """Whether a needless takeover is quick and loses nothing."""
    queue = env.directory.metadata(shard)
    return can_be_claimed(env, record) and queue is not None and not is_asynchronous(queue)


def may_have_successor(env: Environment, record: ShardRecord) -> bool:
    """Whether the record names this manager as it was before its restart, and another may have claimed the shard."""
    owner = record.owner
    return owner is not None and owner.manager == env.me.manager and owner != env.me and can_be_claimed(env, record)


def has_failed(env: Environment, shard: ShardKey, record: ShardRecord, owner: ManagerProcess) -> bool:
    """Whether the owner is to be replaced.

    Suspicion is enough where a needless takeover does no harm: not for an asynchronous queue, which may lose messages
    by it. A manager that is suspected itself would serve no better. Nor is it enough against one that has just won a
    shard from us: two that suspect each other would take it in turns, as fast as they can.
    """
    links, now_ms = env.links, env.now.monotonic_ms
    if not can_be_claimed(env, record):
        return links.owner_gone(record, owner, now_ms)
    if not links.suspected(record, owner, now_ms):
        return False
    if links.owner_gone(record, owner, now_ms):
        return True
    if now_ms - links.won_ms.get(owner.manager, -inf) < SUCCESSOR_STAGGER_MS:
        return False
    return may_be_taken_in_doubt(env, shard, record) and not links.suspected(record, env.me, now_ms)


def successors(env: Environment, record: ShardRecord) -> list[str]:
    """The registered managers but the owner, and this one in any case. Those of a drained region come last."""
    directory = env.directory
    near = [directory.region_of(node) for node in (record.primary, *record.shadows)]
    regions = {name: item.region for name, item in directory.managers.items()} | {env.me.manager: env.region}
    if record.owner is not None and record.owner.manager != env.me.manager:
        regions.pop(record.owner.manager, None)

    def place(manager: str) -> tuple[bool, int, str]:
        region = regions[manager]
        return directory.region_draining(region), near.index(region) if region in near else len(near), manager

    return sorted(regions, key=place)


def holder_of(refusal: Stale) -> ManagerProcess | None:
    return None if refusal.holder is None else ManagerProcess(manager=refusal.holder[0], process_id=refusal.holder[1])
