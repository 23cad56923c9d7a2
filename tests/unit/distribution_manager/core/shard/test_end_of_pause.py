"""A receive that waits in a paused queue gets its message when the pause ends."""

import pytest
from msgspec.structs import replace

from distribution_manager.core.etcd.records import encode_record, meta_key
from shadowq.protocol.commands import Content, Receive, Send
from tests.simulation.cluster.cluster import QUEUE_ID, SHARD
from tests.simulation.cluster.virtual_cluster import World


@pytest.mark.parametrize("sent_before_ms", [2_000, 100, 1, -100])
def test_sends_near_the_end_delay_no_waiting_receive(sent_before_ms):
    world = World()
    world.ask(None)
    leader = world.managers["m1"].core.ownership.leader(SHARD)
    end_s = leader.sequencer.unix_ms() // 1000 + 5
    paused = replace(
        world.queue, attributes={"Paused": "true", "PausedUntil": str(end_s)}, version=world.queue.version + 1
    )
    world.put(meta_key(QUEUE_ID), encode_record(paused))
    world.run(600)
    answers = world.submit(Receive(1), 20_000)
    world.run(1000 * end_s - leader.sequencer.unix_ms() - sent_before_ms)
    answers = world.submit(Receive(1), 20_000) if answers else answers  # it has found the queue empty at the end
    world.submit(Send([Content("x")]))
    world.run(max(0, sent_before_ms - 1))
    assert answers == []
    world.run(50)
    assert [message.content.body for message in answers[0][1].messages] == ["x"]
