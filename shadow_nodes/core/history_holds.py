"""Holds: what undos and replays that have begun still need of a node's logs.

Model: a hold is a lease, which its reader renews on every replica. It suspends the budget and the expiry for the
entries after its seq. It is no part of the log, so it needs no owner.
Invariant: a hold ends with its lease or with an erasure, and counts for nothing while the disk has no room for it.
"""

from shadow_nodes.core.history import erased_seq
from shadow_nodes.core.replica import Replica
from shadowq.protocol.commands import ShardKey
from shadowq.protocol.history import HOLD_MS_MAX

Leases = dict[ShardKey, dict[int, tuple[int, int]]]
"""By shard and reader: the seq after which the log is held, and until which Unix time."""


class Holds:
    def __init__(self, replicas: dict[ShardKey, Replica]) -> None:
        self._replicas = replicas
        self.leases: Leases = {}
        self.have_room = True

    def take(self, shard: ShardKey, reader: int, after_seq: int, lease_ms: int, now_ms: int) -> None:
        """Begin or renew a hold. A lease of 0 ends it."""
        replica = self._replicas.get(shard)
        if replica is not None and replica.has_machine and replica.machine.settings.history_ms != 0:
            held = max(after_seq, erased_seq(replica)), now_ms + min(lease_ms, HOLD_MS_MAX)
            self.leases.setdefault(shard, {})[reader] = held
            self.review(now_ms)

    def review(self, now_ms: int) -> None:
        """End the holds that are over, and tell the logs of the others."""
        before, self.leases = self.leases, {}
        for shard, leases in before.items():
            if (replica := self._replicas.get(shard)) is None:
                continue
            first_seq = erased_seq(replica) if replica.has_machine else 0
            if lasting := {reader: one for reader, one in leases.items() if one[0] >= first_seq and one[1] > now_ms}:
                self.leases[shard] = lasting
            seqs = [after_seq for after_seq, _ in lasting.values() if self.have_room]
            replica.retained.held_after = min(seqs, default=None)
