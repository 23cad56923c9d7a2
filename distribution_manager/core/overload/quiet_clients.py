"""Whether anybody needs protection from a load that is merely high.

Model: short rounds and small windows keep quiet calls quick, but make small batches, which cost throughput. A *client*
is an access key in a region, with a shard. It is *quiet* if it has lately been active, but sends far less than another.
Invariant: in doubt, there is a quiet client.
"""

from __future__ import annotations

from math import inf

from shadowq.protocol.commands import ShardKey

QUIET_SHARE = 1 / 4
REMEMBERED_MS = 10_000
CLIENTS_MAX = 256


class QuietClients:
    """``exist``: among this manager's own clients, and those of the shards that it owns."""

    def __init__(self) -> None:
        self.exist = False
        self.large_ms = -inf
        """When any client last had a large operation."""
        self._costs: dict[str, int] = {}
        """Since the last review."""
        self._active_ms: dict[str, int] = {}

    def count(self, caller: str, shard: ShardKey, cost: int) -> None:
        costs, client = self._costs, caller + shard
        if client in costs:
            costs[client] += cost
        elif len(costs) < CLIENTS_MAX:
            self.exist, costs[client] = bool(costs), cost

    def review(self, now_ms: int) -> None:
        seen = {client: now_ms if cost else self._active_ms[client] for client, cost in self._costs.items()}
        self._active_ms = {client: at_ms for client, at_ms in seen.items() if now_ms - at_ms < REMEMBERED_MS}
        costs = [self._costs[client] for client in self._active_ms]
        if any(costs):
            self.exist = len(seen) >= CLIENTS_MAX or min(costs) <= QUIET_SHARE * max(costs)
        self._costs = dict.fromkeys(self._active_ms, 0)
