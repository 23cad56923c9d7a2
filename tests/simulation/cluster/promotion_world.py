"""Three regions 40 ms apart, a manager in each, and clients whose load is a function of time."""

from __future__ import annotations

import math
from collections.abc import Callable

import msgspec

from distribution_manager.core.etcd.records import ShardRecord, encode_record, meta_key, queue_key, shard_record_key
from distribution_manager.core.events import PrimaryMove
from distribution_manager.core.load.load_signals import SignalTiming, Thresholds
from distribution_manager.core.manager_messages import Verdict
from distribution_manager.core.moves.promotion_config import PromotionConfig
from shadowq.protocol.commands import Content, Send, ShardKey, shard_key
from shadowq.protocol.saturation import Bottleneck, Saturation
from tests.simulation.cluster.virtual_cluster import Answer, World

MANAGERS = {"a": "m1", "b": "m2", "c": "m3"}
ONE_WAY_MS = 20
QUICK = PromotionConfig(
    defaults=Thresholds(message_rate=50),
    timing=SignalTiming(window_ms=2_000, after_ms=3_000, horizon_ms=20_000),
    cooldown_ms=20_000,
    failback_after_ms=5_000,
)
BATCH = 10
"""Messages per send, so that a rate needs a tenth as many calls."""


class PromotionWorld(World):
    """``promotions``: (ms, from, to, cause) of each change of the primary.

    ``moves``: (event, node, reason), as managers log them.
    """

    def __init__(self, config: PromotionConfig = QUICK, one_way_ms: int = ONE_WAY_MS, **attributes: str) -> None:
        delays = {
            (manager, peer): one_way_ms
            for region, manager in MANAGERS.items()
            for other in "abc"
            if other != region
            for peer in (other, MANAGERS[other])
        }
        super().__init__(managers=3, delays=delays, promotion=config)
        self.answers: list[list[Answer]] = []
        self.promotions: list[tuple[int, str, str, str]] = []
        self.etcd.listeners.append(self._note_primary)
        self._primary = "a"
        self.run(500)
        if attributes:
            self.change_queue(**attributes)
        self.ask(Send([Content("x")]))

    def change_queue(self, **attributes: str) -> None:
        self.queue = msgspec.structs.replace(
            self.queue, attributes={**self.queue.attributes, **attributes}, version=self.queue.version + 1
        )
        self.put(meta_key(self.queue.queue_id), encode_record(self.queue))

    @property
    def moves(self) -> list[PrimaryMove]:
        """What managers have logged of them."""
        events = (event for manager in self.managers.values() for event in manager.events)
        return [event for event in events if isinstance(event, PrimaryMove)]

    @property
    def owner(self) -> str:
        return self.record.owner.manager if self.record.owner else ""

    def _note_primary(self) -> None:
        record = self.record
        if record.primary != self._primary:
            self.promotions.append((self.ms, self._primary, record.primary, record.promoted_for))
            self._primary = record.primary

    def load_node(self, node: str, cpu: float = 0.0, disk_free: float = 0.9) -> None:
        self.nodes[node].cpu, self.nodes[node].disk_free = cpu, disk_free
        self.nodes[node].measure()

    def load_manager(self, manager: str, cpu: float, *waits_for: Bottleneck) -> None:
        """The manager reports this from now on, in place of what it measures."""
        core = self.managers[manager].core
        env, core.admission.saturations.report = core.env, lambda queues: None
        env.load.cpu, env.load.saturations = cpu, tuple(Saturation(one, 1_000, 1_000, 0, ()) for one in waits_for)

    def add_queue(self) -> ShardKey:
        """Like the first queue, with its primary at a. m1 owns it."""
        number = 100 + self.number()
        queue = msgspec.structs.replace(self.queue, queue_id=f"{number:016x}", name=f"q{number}")
        shard = shard_key(number, 0)
        self.write_key(queue_key(queue.name), queue.queue_id.encode())
        self.write_key(meta_key(queue.queue_id), encode_record(queue))
        self.put(shard_record_key(shard), encode_record(ShardRecord(primary="a", replicas=self.record.replicas)))
        self.send_to(shard, "a", 1)
        return shard

    def send_to(self, shard: ShardKey, region: str, messages: int) -> None:
        answers: list[Answer] = []
        one = self.managers[MANAGERS[region]]
        one.input_now(one.submit, shard, Send([Content("x")] * messages), 0, lambda _, *answer: answers.append(answer))
        self.answers.append(answers)

    def drive(self, region: str, duration_ms: int, rate: Callable[[int], float]) -> None:
        """Clients of a region send ``rate(milliseconds since now)`` messages a second."""
        began_ms, owed = self.ms, 0.0
        while (passed_ms := self.ms - began_ms) < duration_ms:
            owed += rate(passed_ms) * 0.1
            for _ in range(math.floor(owed / BATCH)):
                owed -= BATCH
                self.answers.append(self.submit(Send([Content("x")] * BATCH), manager=MANAGERS[region]))
            self.run(100)

    def failed(self) -> int:
        """Waits for all answers. Returns how many operations were not done."""
        self.run(3_000)
        return sum(1 for answer in self.answers if len(answer) != 1 or answer[0][0] is not Verdict.DONE)

    def move_slots(self) -> list[str]:
        return [item.key for item in self.etcd.list_prefix("promotions/").items]
