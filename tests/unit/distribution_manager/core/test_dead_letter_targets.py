"""A dead-letter queue is deleted, replaced, or the queue itself: each dead letter ends up in one queue, once."""

from __future__ import annotations

import json

import pytest
from msgspec.structs import replace

from distribution_manager.core.etcd.records import ShardRecord, encode_record, meta_key, queue_key, shard_record_key
from distribution_manager.core.queue_config.keeper_queues import keeper_name
from shadow_nodes.core.machine import fan_out
from shadow_nodes.core.machine.state import State
from shadowq.protocol.commands import Accept, Content, Receive, Recipient, Send, Settle, Submit, decode_entry
from shadowq.protocol.node_messages import Append
from shadowq.protocol.tasks import TaskOptions
from tests.simulation.cluster.cluster import QUEUE_ID, SHARD
from tests.simulation.cluster.virtual_cluster import World


class Site:
    """The queue q, whose policy names the queue "gone" at first. Names lack the ending .fifo here."""

    def __init__(self, *, fifo: bool, **attributes: str) -> None:
        self.ending = ".fifo" if fifo else ""
        self.world = World(managers=2, name="q" + self.ending)
        self.shards = {"q": SHARD}
        self._attributes, self._version = attributes, 1
        self.set_policy("gone")
        self.world.run(1_000)

    def set_policy(self, name: str) -> None:
        arn = f"arn:aws:sqs:us-east-1:000000000000:{name}{self.ending}"
        policy = {"RedrivePolicy": json.dumps({"deadLetterTargetArn": arn, "maxReceiveCount": 1})} if name else {}
        self._version += 1
        queue = replace(self.world.queue, attributes=self._attributes | policy, version=self._version)
        self.world.put(meta_key(QUEUE_ID), encode_record(queue))

    def create(self, name: str) -> None:
        world = self.world
        queue = replace(world.queue, queue_id=f"{0xF0 + len(self.shards):016x}", name=name + self.ending, attributes={})
        shard = self.shards[name] = queue.shard(0)
        world.put(shard_record_key(shard), encode_record(ShardRecord(primary="a", replicas=world.record.replicas)))
        world.put(meta_key(queue.queue_id), encode_record(queue))
        world.put(queue_key(queue.name), queue.queue_id.encode())

    def send(self, body: str, task: TaskOptions | None = None) -> None:
        content = Content(body, group_id="g" * bool(self.ending), deduplication_id=body, task=task)
        self.world.ask((Submit if task else Send)([content]))

    def receive(self) -> list[str]:
        return [message.content.body for message in self.world.ask(Receive(1, 0))[1].messages]

    def fail(self, body: str, task: TaskOptions | None = None) -> None:
        self.send(body, task)
        assert self.receive() == [body]
        self.world.submit(Receive(1, 0))
        self.world.run(5)

    def held(self) -> dict[str, list[str]]:
        """What the queues have after a while. "outbox": what is still on its way."""
        self.world.run(8_000)
        replicas = self.world.nodes["a"].core.replicas
        found = {name: replicas[shard].machine.browse() for name, shard in self.shards.items() if shard in replicas}
        found["outbox"] = list(replicas[SHARD].machine.read_outbox(0, 100))
        return {name: [message.content.body for message in some] for name, some in found.items() if some}


@pytest.mark.parametrize(
    ("fifo", "task"), [(True, None), (True, TaskOptions(name="n")), (False, TaskOptions(name="n"))]
)
@pytest.mark.parametrize(("policy", "queue"), [("new", "new"), ("gone", "gone"), ("", "q")])
def test_a_waiting_dead_letter_goes_where_the_policy_says_now(
    fifo: bool, task: TaskOptions | None, policy: str, queue: str
) -> None:
    site = Site(fifo=fifo)
    bodies = [str(number) for number in range(3)]
    for body in bodies:
        site.fail(body, task)
    assert site.held() == {"outbox": bodies}
    if policy:
        site.create(policy)
    site.set_policy(policy)
    assert site.held() == {queue: bodies}


def test_copies_in_the_form_of_version_4_are_delivered(monkeypatch: pytest.MonkeyPatch) -> None:
    def copy_for_each(state: State, identity: tuple[int, int, int], content: Content, to: list[Recipient]) -> None:
        for one in to:
            fan_out._pass_on(state, identity, content, one.queue)

    monkeypatch.setattr(fan_out, "_copy", copy_for_each)
    site = Site(fifo=True, CopyTo="a.fifo,new.fifo")
    site.create("a")
    site.create("new")
    site.fail("poison")
    site.send("later")
    site.set_policy("new")
    assert site.held() == {"q": ["later"], "a": ["poison", "later"], "new": ["poison", "later", "poison"]}


@pytest.mark.parametrize("fifo", [False, True])
def test_copies_for_missing_subscribers_are_dead_letters_with_their_source(fifo: bool) -> None:
    site = Site(fifo=fifo, CopyTo="a.fifo,b.fifo" if fifo else "a,b")
    site.create("gone")
    site.send("m")
    assert site.held() == {"q": ["m"], "gone": ["m", "m"]}
    dead = site.world.nodes["a"].core.replicas[site.shards["gone"]].machine.browse()
    assert sorted(one.source for one in dead) == ["a" + site.ending, "b" + site.ending]
    assert len({one.message_id for one in dead}) == 2
    assert all(b"its queue does not exist" in one.content.attributes for one in dead)


@pytest.mark.parametrize("policy", ["gone", "a", "q"])
def test_a_copy_is_counted_and_waits_for_the_keeper_if_no_other_queue_can_keep_it(policy: str) -> None:
    site = Site(fifo=False, CopyTo="a")
    site.set_policy(policy)
    site.world.run(1_000)
    site.send("m")
    assert site.held() == {"q": ["m"], "outbox": ["m"]}
    site.create(keeper := keeper_name(site.world.queue))
    assert site.held() == {"q": ["m"], keeper: ["m"]}
    assert any(one.core.env.observers.undeliverable_copies for one in site.world.managers.values())


def test_the_new_dead_letter_queue_may_have_accepted_later_copies_already() -> None:
    site = Site(fifo=True, CopyTo="new.fifo")
    site.create("new")
    site.fail("poison")
    site.send("later")
    assert site.held() == {"q": ["later"], "new": ["poison", "later"], "outbox": ["poison"]}
    site.set_policy("new")
    assert site.held() == {"q": ["later"], "new": ["poison", "later", "poison"]}


def test_a_dead_letter_arrives_once_though_its_owner_dies_and_the_deleted_queue_comes_back() -> None:
    site = Site(fifo=True)
    world = site.world
    site.fail("poison")
    site.create("new")
    owner, arrived = world.record.owner.manager, []

    def loses_the_last_settle(source: str, _: str, message: object) -> bool:
        entries = message.entries if isinstance(message, Append) else []
        commands = [one.command for entry in entries for one in decode_entry(entry).operations]
        arrived.extend(command for command in commands if isinstance(command, Accept))
        return bool(arrived) and source == owner and any(isinstance(command, Settle) for command in commands)

    world.loses = loses_the_last_settle
    site.set_policy("new")
    assert site.held() == {"new": ["poison"], "outbox": ["poison"]}
    world.crash(owner)
    site.create("gone")
    site.set_policy("gone")
    world.run(10_000)
    assert site.held() == {"new": ["poison"]}


@pytest.mark.parametrize("task", [TaskOptions(after=("mistyped",)), TaskOptions(expires_unix_ms=1)])
def test_a_failed_task_ends_once_in_a_queue_that_is_its_own_dead_letter_queue(task: TaskOptions) -> None:
    site = Site(fifo=False, OnDeadline="dead-letter", OnFailedDependency="dead-letter")
    site.set_policy("q")
    site.create("replies")
    site.send("task", replace(task, reply_to="replies"))
    held = site.held()
    assert (len(held.pop("replies")), held) == (1, {"q": ["task"]})
    (message,) = site.world.ask(Receive(1))[1].messages
    assert message.source == "q", "consumers can tell that it is a dead letter"
