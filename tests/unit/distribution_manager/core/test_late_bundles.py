"""A bundle of receives that was slow to reach the owner gets its messages again, as a single receive does."""

import pytest

from shadowq.protocol.commands import FINGERPRINT_BYTES, FIRST_ATTEMPT, Content, Receive, Send
from tests.simulation.cluster.cluster import SHARD
from tests.simulation.cluster.virtual_cluster import World


@pytest.mark.parametrize("count", [1, 3])
def test_a_slow_way_to_the_owner_hides_no_message_from_everybody(count):
    world, results = World(managers=2), []
    world.ask(Send([Content(str(number)) for number in range(count)]))
    world.ask(None, manager="m2")
    calls = b"".join(bytes([number + 1]) * FINGERPRINT_BYTES for number in range(count))
    command, asker = Receive(count, 1_000, calls=calls, attempt=FIRST_ATTEMPT), world.managers["m2"]
    world.delays |= {("m2", "m1"): 1_100, ("m1", "m2"): 1}
    asker.input_now(asker.core.receive, SHARD, command, 0, lambda _, verdict, result, summary: results.append(result))
    for left_ms in range(1_100, 0, -1):  # the link stalls
        world.delays["m2", "m1"] = left_ms
        world.run(1)
    world.run(3_000)
    assert [(one.content.body, one.delivery) for one in results[0].messages] == [(str(n), 1) for n in range(count)]
