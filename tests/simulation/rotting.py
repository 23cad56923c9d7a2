"""Chooses what the profile ``bit-rot`` damages in a node's real files.

Invariant: each record keeps an intact copy. Every node has its own share of the keys and seqs, and only the first one
gets a damaged index.
"""

from __future__ import annotations

from contextlib import suppress
from random import Random
from typing import TYPE_CHECKING

from shadow_nodes.core.machine.backlog.message_table import decode_content
from shadow_nodes.core.machine.checkpoints.rows import Kind
from shadow_nodes.core.store_interface import NOT_INTACT
from shadow_nodes.storage.log.log_part import LogPart
from shadowq.protocol.errors import DamagedError
from tests.simulation.cluster.bit_rot import flip_content, flip_entry, flip_row

if TYPE_CHECKING:
    from tests.simulation.node_process import NodeProcess

INDEX_CHANCE = 0.1
REPLICAS_MIN = 3


def rot(node: NodeProcess, random: Random) -> str:
    """Returns the kind of record, or ""."""
    records, store, nodes = node.world.records(), node.store._files, node.world.node_list
    shards = [shard for shard in store._shards if shard in records and len(records[shard].replicas) >= REPLICAS_MIN]
    if not shards:
        return ""
    shard, share = random.choice(shards), nodes.index(node)
    record = store._shards[shard].record
    node.store.has_rotted = True
    store._fold()
    if share == 0 and random.random() < INDEX_CHANCE:
        flip_row(store, shard, random.choice([kind for kind in Kind if kind != Kind.CONTENT]))
        return "index"
    rows = []
    with suppress(DamagedError):
        rows += store._database.scan_rows(shard, set(Kind) - {Kind.CONTENT})[1]
    choices = [("content", key) for _, key, value in rows if isinstance(value, LogPart)]
    choices += [("entry", seq) for seq in range(record.checkpoint.seq + 1, record.commit_seq + 1)]
    kind, key = random.choice([one for one in choices if one[1] % len(nodes) == share] or [("", 0)])
    if kind == "content" and (value := store.read_row(shard, Kind.CONTENT, key)) not in NOT_INTACT:
        node.world.watch.rotted[shard, key] = decode_content(value)
    if kind:
        {"content": flip_content, "entry": flip_entry}[kind](store, shard, key)
    return kind
