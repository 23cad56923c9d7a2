"""Three regions, 40 and 80 ms apart, each with a manager and a node. Their queue has several shards."""

from __future__ import annotations

from collections.abc import Callable
from itertools import product

from msgspec.structs import replace

from distribution_manager.core.etcd.records import QueueMetadata, decode_record, encode_record, meta_key
from distribution_manager.core.load.load_signals import SignalTiming
from distribution_manager.core.manager_messages import Verdict
from distribution_manager.core.moves.promotion_config import PromotionConfig
from shadowq.protocol.commands import Batch, Content, Receive, Send
from shadowq.protocol.versions import NEWEST
from tests.simulation.cluster.cluster import QUEUE_ID
from tests.simulation.cluster.virtual_cluster import Answer, World

PLACES_MS = {"a": 0, "m1": 0, "b": 20, "m2": 20, "c": 40, "m3": 40, "m4": 0}
QUORUM_MS = 40
QUICK = PromotionConfig(timing=SignalTiming(2_000, 2_000, 20_000), cooldown_ms=8_000, failback_after_ms=2_000)


class ShardedWorld(World):
    def __init__(self, shards: int = 3, managers: int = 3, version: int = NEWEST, **attributes: str) -> None:
        delays = {
            (one, other): abs(PLACES_MS[one] - PLACES_MS[other]) or 1 for one, other in product(PLACES_MS, repeat=2)
        }
        super().__init__(managers, delays=delays, promotion=QUICK, version=version)
        self.ask(None)
        self.run(1_000)
        self.change(Shards=str(shards), **attributes)
        self.reach(*["open"] * shards)

    @property
    def stored(self) -> QueueMetadata:
        found = self.etcd._items[meta_key(QUEUE_ID)]
        return decode_record(QueueMetadata, found.key, found.value)

    @property
    def states(self) -> tuple[str, ...]:
        return tuple(place.state for place in self.stored.layout) or ("open",)

    def change(self, **attributes: str) -> None:
        queue = replace(self.stored, attributes=self.stored.attributes | attributes, version=self.stored.version + 1)
        self.put(meta_key(QUEUE_ID), encode_record(queue))

    def wait(self, condition: Callable[[], object], within_ms: int = 30_000, step_ms: int = 1) -> int:
        """Returns how long it took."""
        began_ms = self.ms
        while not condition():
            assert self.ms - began_ms < within_ms, self.states
            self.run(step_ms)
        return self.ms - began_ms

    def reach(self, *states: str) -> None:
        self.wait(lambda: self.states == states, step_ms=100)
        self.run(500)

    def held(self) -> list[int]:
        self.run(700)
        return [self.nodes["a"].core.replicas[shard].machine.messages() for shard in self.stored.shard_keys]

    def give(self, manager: str, *texts: str) -> None:
        assert self.ask(Send([Content(text) for text in texts]), manager=manager) == (Verdict.DONE, None, None)

    def take(self, manager: str, count: int = 1, timeout_ms: int = 600_000) -> list[str]:
        return bodies(self.ask(Receive(count, timeout_ms), manager=manager, within_ms=5_000))


def bodies(answer: Answer) -> list[str]:
    assert isinstance(answer[1], Batch), answer
    return [message.content.body for message in answer[1].messages]
