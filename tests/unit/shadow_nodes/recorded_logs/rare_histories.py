"""Scripted histories for the rules that random ones do not reach. Since version 6."""

from collections.abc import Callable

from shadowq.protocol.commands import FINGERPRINT_BYTES, Act, Content, Purge, Recall, Receive, Repair, Send, Tick
from shadowq.protocol.limits import STANDARD_WINDOW_MESSAGES
from tests.unit.shadow_nodes.core.machine.machine_driver import Shard


def repair_a_deep_queue(shard: Shard) -> None:
    """Delayed messages enter the tail, and an operator's act adopts the first few messages."""
    shard.send("late", "later", delay_ms=1_000)
    shard.do(Send([Content("x")] * (STANDARD_WINDOW_MESSAGES + 10)))
    shard.now += 1_000
    shard.do(Tick())
    _delete_all_of(shard, shard.do(Receive(1, 0)).messages[0].key)


def repair_a_group_in_flight(shard: Shard) -> None:
    sent = shard.do(Send([Content(body, group_id="g", deduplication_id=body) for body in "abc"]))
    shard.do(Receive(1, 30_000))
    _delete_all_of(shard, *(key for key, _ in sent.messages))


def purge_after_a_later_attempt(shard: Shard) -> None:
    call = b"p" * FINGERPRINT_BYTES
    shard.do(Recall(call, 2))
    shard.send("stays")
    shard.do(Purge(call, 1))


def _delete_all_of(shard: Shard, *keys: int) -> None:
    shard.do(Repair(Act.DELETE, [(key, 0) for key in keys], job="job"))


SCRIPTS: list[tuple[Callable[[Shard], None], bool]] = [
    (repair_a_deep_queue, False),
    (repair_a_group_in_flight, True),
    (purge_after_a_later_attempt, False),
]
"""Each with whether its queue is FIFO."""
