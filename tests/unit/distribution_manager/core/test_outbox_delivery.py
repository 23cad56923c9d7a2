"""Dead letters whose target queue does not exist, or knows more than their source: none is lost or delays others."""

from __future__ import annotations

import copy

import msgspec
import pytest

from distribution_manager.core.etcd.records import (
    ReplicaId,
    ShardPlace,
    ShardRecord,
    encode_record,
    meta_key,
    queue_key,
    shard_record_key,
)
from distribution_manager.core.etcd.transactions import Put, Transaction
from distribution_manager.core.limits import DEAD_LETTER_WAIT_MS
from distribution_manager.core.manager_messages import Verdict
from distribution_manager.core.queue_config.keeper_queues import keeper_name
from distribution_manager.core.recovery.rolled_back_shards import set_back_shards
from shadowq.protocol.commands import Batch, Content, Export, Purge, Receive, Received, Send
from tests.simulation.cluster.cluster import QUEUE_ID, SHARD
from tests.simulation.cluster.process import EPOCH_MS
from tests.simulation.cluster.virtual_cluster import World

POLICY = '{"deadLetterTargetArn": "arn:aws:sqs:us-east-1:000000000000:gone%s", "maxReceiveCount": 1}'

OTHER_ID = "00000000000000ff"
DAY_MS = 24 * 3_600_000


def world_without_target(name: str) -> World:
    world = World(name=name)
    suffix = ".fifo" if name.endswith(".fifo") else ""
    changed = msgspec.structs.replace(world.queue, attributes={"RedrivePolicy": POLICY % suffix}, version=2)
    world.etcd.transact(Transaction([], [Put(meta_key(QUEUE_ID), encode_record(changed))]))
    world.run(1_000)  # until the nodes have said that they hold no such queue either
    return world


def received(world: World) -> list[Received]:
    verdict, batch, _ = world.ask(Receive(10, visibility_timeout_ms=100))
    assert verdict is Verdict.DONE
    assert isinstance(batch, Batch)
    return batch.messages


def bodies(world: World) -> list[str]:
    return [message.content.body for message in received(world)]


def test_a_dead_letter_without_a_target_queue_returns_to_its_source() -> None:
    world = world_without_target("q")
    world.ask(Send([Content("a")]))
    assert bodies(world) == ["a"]
    world.run(200)
    assert bodies(world) == [], "it has reached maxReceiveCount, and is in the outbox"
    world.run(10_000)
    assert bodies(world) == ["a"]
    summary = world.ask(None)[2]
    assert summary is not None
    assert (summary.held, summary.outbox) == (1, 0)


def test_a_dead_letter_outlives_clocks_that_are_set_while_it_is_under_way() -> None:
    """P1: Unix time was 400 days behind when it was sent. By that time it would expire at once."""
    world = world_without_target("q")
    clocks = [process.clock for process in world.processes.values()]
    for clock in clocks:
        clock.offset_ms = -400 * DAY_MS
    world.run(5_000)
    world.ask(Send([Content("a")]))
    (message,) = received(world)
    assert abs(message.sent_ms - (EPOCH_MS + world.ms - 400 * DAY_MS)) < 1_000
    world.run(200)
    world.submit(Receive(10))
    for clock in clocks:
        clock.offset_ms = 0
    world.run(10_000)
    (message,) = received(world)
    assert abs(message.sent_ms - (EPOCH_MS + world.ms - 10_200)) < 1_000


def test_a_fifo_dead_letter_without_a_target_blocks_only_its_group() -> None:
    world = world_without_target("q.fifo")
    world.ask(
        Send([Content("a", group_id="1", deduplication_id="a"), Content("b", group_id="1", deduplication_id="b")])
    )
    world.ask(Send([Content("c", group_id="2", deduplication_id="c")]))
    assert bodies(world) == ["a", "b", "c"]
    world.run(200)
    world.ask(Send([Content("d", group_id="3", deduplication_id="d")]))
    assert bodies(world) == ["d"]
    world.run(10_000)
    summary = world.ask(None)[2]
    assert summary is not None
    assert summary.outbox >= 1


def test_one_dead_letter_after_another_leaves_at_once() -> None:
    """If the outbox was empty in between, the next message must not wait for the time of a retry."""
    world = world_without_target("q")
    for number in range(20):
        world.ask(Send([Content("x")]))
        assert bodies(world) == ["x"]
        world.run(110 + 7 * number)
        assert bodies(world) == []
        world.run(200)
        summary = world.ask(None)[2]
        assert summary is not None
        assert (number, summary.held, summary.outbox) == (number, 1, 0)
        world.ask(Purge())


def test_a_receive_is_answered_when_its_dead_letters_have_arrived() -> None:
    world = world_without_target("q")
    world.ask(Send([Content("a")]))
    assert bodies(world) == ["a"]
    world.run(200)
    assert bodies(world) == []
    assert bodies(world) == ["a"], "without a target queue it has come back, and nobody had to wait for it"


def test_receives_do_not_wait_for_a_target_that_is_out_of_reach() -> None:
    """The first one waits for a short time. Those without a dead letter do not wait at all, and later ones neither."""
    world = world_without_target("q.fifo")
    for name in "ab":
        world.ask(Send([Content(name, group_id=name, deduplication_id=name)]))
    assert bodies(world) == ["a", "b"]
    world.run(200)
    begun_ms = world.ms
    first = world.submit(Receive(1))
    world.run(20)
    world.ask(Send([Content("c", group_id="c", deduplication_id="c")]), within_ms=20)
    assert world.ask(Receive(1, visibility_timeout_ms=100), within_ms=20)[1] != Batch([])
    assert not first
    world.run(begun_ms + DEAD_LETTER_WAIT_MS + 20 - world.ms)
    assert first == [(Verdict.DONE, Batch([]), None)]
    assert world.ask(Receive(1), within_ms=20)[1] == Batch([]), "c is a dead letter now"


@pytest.mark.slow
def test_dead_letters_still_arrive_after_an_operator_has_accepted_older_disks() -> None:
    """P9: the target queue lives elsewhere, and knows outbox numbers that the queue has forgotten."""
    world = World(spares="def")
    shard = f"{OTHER_ID}/0"
    source = msgspec.structs.replace(world.queue, attributes={"RedrivePolicy": POLICY % ""}, version=2)
    target = msgspec.structs.replace(world.queue, queue_id=OTHER_ID, name="gone")
    replicas = tuple(ReplicaId(node=name, incarnation=f"{name}1") for name in "def")
    records = {
        meta_key(QUEUE_ID): encode_record(source),
        meta_key(OTHER_ID): encode_record(target),
        queue_key("gone"): OTHER_ID.encode(),
        shard_record_key(shard): encode_record(ShardRecord(primary="d", replicas=replicas)),
    }
    world.etcd.transact(Transaction([], [Put(key, value) for key, value in records.items()]))

    def make_dead_letters() -> int:
        """Returns how many the target has then."""
        for body in "abc":
            world.ask(Send([Content(body)]), within_ms=9_000)
            assert bodies(world) == [body]
            world.run(5_000)
            assert bodies(world) == []
        world.run(5_000)
        return world.nodes["d"].core.replicas[shard].machine.messages()

    assert make_dead_letters() == 3
    old = {name: copy.deepcopy(world.nodes[name].store) for name in "abc"}
    assert make_dead_letters() == 6
    for name, store in old.items():
        world.crash(name)
        world.nodes[name].store = store
        world.start(name)
    world.run(5_000)
    (waiting,) = set_back_shards(world.managers["m1"].core.env)
    world.write_key(shard_record_key(SHARD), encode_record(waiting.accepted))
    world.run(5_000)
    assert make_dead_letters() == 9


def test_copies_wait_for_a_subscriber_that_a_restored_etcd_has_lost() -> None:
    """P9: nodes still hold it, and an operator can put it back."""
    world = World()
    world.ask(None)
    backup, shard = world.etcd.backup(), f"{OTHER_ID}/0"
    replicas = tuple(ReplicaId(node=name, incarnation=f"{name}1") for name in "abc")
    subscriber = [
        Put(meta_key(OTHER_ID), encode_record(msgspec.structs.replace(world.queue, queue_id=OTHER_ID, name="new"))),
        Put(queue_key("new"), OTHER_ID.encode()),
        Put(shard_record_key(shard), encode_record(ShardRecord(primary="a", replicas=replicas))),
    ]
    topic = msgspec.structs.replace(world.queue, attributes={"CopyTo": "new,never"}, version=2)
    world.etcd.transact(Transaction([], [*subscriber, Put(meta_key(QUEUE_ID), encode_record(topic))]))
    world.run(1_000)
    world.ask(Send([Content("before")]))
    world.run(3_000)
    world.etcd.restore(backup)
    for _ in range(10):
        world.run(300)
        world.ask(Send([Content("meanwhile")]), within_ms=9_000)
    world.etcd.transact(Transaction([], subscriber))
    world.run(10_000)
    machines = {key: replica.machine for key, replica in world.nodes["a"].core.replicas.items()}
    assert machines[shard].messages() == 11
    waiting = [(one.target, one.source) for one in machines[SHARD].read_outbox(0, 99)]
    assert waiting == [(keeper_name(topic), "never")] * 11, "copies for a queue that nobody holds go to the keeper"


@pytest.mark.parametrize("subscribers", ["audit", "audit,stuck"])
def test_a_copy_is_written_once_though_regions_are_far_apart_or_another_subscriber_is_stuck(subscribers: str) -> None:
    world = World(delays={way: 40 for node in "bc" for way in (("m1", node), (node, "m1"))})
    shard, replicas = f"{OTHER_ID}/0", tuple(ReplicaId(node=name, incarnation=f"{name}1") for name in "abc")
    audit = msgspec.structs.replace(world.queue, queue_id=OTHER_ID, name="audit")
    stuck = msgspec.structs.replace(world.queue, queue_id=f"{0xEE:016x}", name="stuck")  # its shard has no record
    topic = msgspec.structs.replace(world.queue, attributes={"CopyTo": subscribers}, version=2)
    world.put(shard_record_key(shard), encode_record(ShardRecord(primary="a", replicas=replicas)))
    for queue in (audit, stuck, topic):
        world.put(meta_key(queue.queue_id), encode_record(queue))
        world.put(queue_key(queue.name), queue.queue_id.encode())
    world.run(1_000)
    for _ in range(2):
        world.ask(Send([Content("x")]))
        world.run(10_000)
    machine = world.nodes["a"].core.replicas[shard].machine
    assert (machine.messages(), machine.applied.seq) == (2, 3), "the takeover, and one entry for each copy"


def test_the_owner_delivers_what_is_before_a_bridge_s_batch_and_leaves_the_batch() -> None:
    world = World()
    policy = POLICY.replace("gone", "q") % ""
    own = msgspec.structs.replace(world.queue, attributes={"RedrivePolicy": policy}, version=2)
    world.put(meta_key(QUEUE_ID), encode_record(own))
    world.ask(Send([Content("dead")]))
    assert bodies(world) == ["dead"]
    world.run(200)
    world.ask(Send([Content("out")]))
    world.ask(Export(0, 10))
    world.run(5_000)
    assert bodies(world) == ["dead"]
    assert [message.content.body for message in world.ask(Export(0, 0))[1].messages] == ["out"]


def test_copies_for_several_shards_stay_until_each_has_its_own() -> None:
    world = World(name="q.fifo")
    record = world.record
    layout = (ShardPlace(region="a", replicas=record.replicas, state="open"),) * 2
    audit = msgspec.structs.replace(world.queue, queue_id=OTHER_ID, name="audit.fifo", shards=2, layout=layout)
    for queue in (audit, msgspec.structs.replace(world.queue, attributes={"CopyTo": audit.name}, version=2)):
        world.put(meta_key(queue.queue_id), encode_record(queue))
        world.put(queue_key(queue.name), queue.queue_id.encode())
    world.ask(Send([Content("x", group_id=group, deduplication_id=group) for group in ("g0", "g1")]))
    for shard in audit.shard_keys:  # the second is out of reach for longer than an operation waits
        world.put(shard_record_key(shard), encode_record(record))
        world.run(12_000)
    assert [world.nodes["a"].core.replicas[shard].machine.messages() for shard in audit.shard_keys] == [1, 1]
