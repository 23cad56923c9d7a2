"""Three regions, 40 and 80 ms apart, with a manager each, and any number of queues and nodes.

A node is named after its region: a, a2, a3.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping

from msgspec.structs import replace

from distribution_manager.core.etcd.records import (
    ReplicaId,
    ShardRecord,
    decode_record,
    encode_record,
    meta_key,
    shard_record_key,
)
from distribution_manager.core.etcd.transactions import Remove, Transaction
from distribution_manager.core.events import MoveStage, ReplicaMove
from distribution_manager.core.manager_messages import Verdict
from distribution_manager.core.moves.promotion_config import PromotionConfig
from distribution_manager.core.request import Request
from shadowq.protocol.commands import Content, Result, Send, ShardKey, Summary
from tests.simulation.cluster.cluster import SHARD
from tests.simulation.cluster.virtual_cluster import World

PLACES_MS = {"a": 0, "m1": 0, "b": 20, "m2": 20, "c": 40, "m3": 40}
AFTER_MS = 2_000
QUICK = PromotionConfig(cooldown_ms=5_000, failback_after_ms=3_000)


class CrowdedWorld(World):
    """It begins without queues. ``sent_to``: acknowledged messages by shard."""

    def __init__(self, after_ms: int = AFTER_MS, heal_after_ms: int = 0) -> None:
        self.balance_after_ms = after_ms
        super().__init__(managers=3, promotion=QUICK, heal_after_ms=heal_after_ms)
        self.etcd.transact(Transaction([], [Remove(shard_record_key(SHARD))]))
        self.shards: list[ShardKey] = []
        self.sent_to = Counter[ShardKey]()
        self._unanswered = 0
        self.run(500)

    def delay_ms(self, source: str, target: str) -> int:
        one, other = (PLACES_MS.get(name, PLACES_MS.get(name[0])) for name in (source, target))
        if one is None or other is None:
            return super().delay_ms(source, target)
        return abs(one - other) + (1 if {source, target} <= PLACES_MS.keys() else 2)  # added nodes are a bit slower

    def add_queue(self, nodes: str = "a b c", *, used: bool = True, **attributes: str) -> ShardKey:
        """The first node is the primary, and the owner is beside it."""
        names, number = nodes.split(), 100 + len(self.shards)
        queue = replace(
            self.queue,
            queue_id=f"{number:016x}",
            name=f"q{number}",
            shadow_factor=len(names) - 1,
            attributes=attributes,
        )
        owner = next(manager for manager in self.managers.values() if manager.region == names[0][0])
        replicas = tuple(ReplicaId(node=name, incarnation=self.nodes[name].incarnation) for name in names)
        record = ShardRecord(owner=owner.core.env.me, primary=names[0], replicas=replicas)
        self.write_key(meta_key(queue.queue_id), encode_record(queue))
        self.put(shard_record_key(queue.home), encode_record(record))
        self.shards.append(queue.home)
        if used:
            self.send_to(queue.home, 1)
        return queue.home

    def record_of(self, shard: ShardKey) -> ShardRecord:
        found = self.etcd._items[shard_record_key(shard)]
        return decode_record(ShardRecord, found.key, found.value)

    def nodes_of(self, shard: ShardKey) -> str:
        return " ".join(sorted(replica.node for replica in self.record_of(shard).replicas))

    def counts(self, *nodes: str) -> list[int]:
        return [sum(node in self.nodes_of(shard).split() for shard in self.shards) for node in nodes]

    def moves(self, stage: MoveStage = MoveStage.BEGUN) -> list[ReplicaMove]:
        events = (event for manager in self.managers.values() for event in manager.events)
        return [event for event in events if isinstance(event, ReplicaMove) and event.stage is stage]

    def send_to(self, shard: ShardKey, messages: int) -> None:
        def answered(_: Request, verdict: Verdict, result: Result | None, __: Summary | None) -> None:
            assert (verdict, result) == (Verdict.DONE, None)
            self._unanswered -= 1
            self.sent_to[shard] += messages

        self._unanswered += 1
        manager = self.managers["m2"]
        manager.input_now(manager.submit, shard, Send([Content("x")] * messages), 0, answered)

    def drive(self, rates: Mapping[ShardKey, int], duration_ms: int, step_ms: int = 500) -> None:
        """``rates``: messages a second."""
        for _ in range(duration_ms // step_ms):
            for shard, rate in rates.items():
                self.send_to(shard, rate * step_ms // 1_000)
            self.run(step_ms)

    def wait(self, condition: Callable[[], object], within_ms: int = 30_000, step_ms: int = 50) -> None:
        until_ms = self.ms + within_ms
        while not condition():
            assert self.ms < until_ms, {shard: self.record_of(shard) for shard in self.shards}
            self.run(step_ms)

    def check_messages(self) -> None:
        """Every send was acknowledged. Each member holds them all, and no other node holds any."""
        self.run(3_000)
        assert not self._unanswered
        for shard in self.shards:
            replicas = {name: node.core.replicas.get(shard) for name, node in self.nodes.items() if node.alive}
            held = {name: count for name, one in replicas.items() if one and (count := one.machine.messages())}
            assert held == dict.fromkeys(
                self.nodes_of(shard).split() if self.sent_to[shard] else [], self.sent_to[shard]
            )
