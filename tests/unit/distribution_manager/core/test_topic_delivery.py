"""Copies on their way from a topic, with the real cores in virtual time."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from distribution_manager.core.etcd.records import ShardRecord, encode_record, meta_key, queue_key, shard_record_key
from distribution_manager.core.limits import OUTBOX_RETRY_MS
from distribution_manager.core.manager_messages import Verdict
from distribution_manager.core.queue_config.keeper_queues import keeper_name
from distribution_manager.core.shard import outbox_lanes, summaries
from shadow_nodes.core import response_size, salvage
from shadowq.protocol.commands import (
    Accept,
    Command,
    Content,
    Delete,
    Export,
    Heading,
    Publish,
    Published,
    Receive,
    Recipient,
    Redrive,
    Refusal,
    Refused,
    Seal,
    Send,
    Settle,
    Submit,
    decode_entry,
)
from shadowq.protocol.node_messages import Append
from shadowq.protocol.salvage import Cut, Place, Salvage
from shadowq.protocol.tasks import TaskOptions
from tests.simulation.cluster.cluster import SHARD
from tests.simulation.cluster.virtual_cluster import World


class Site:
    def __init__(self, *names: str, source: str = "topic:t") -> None:
        self.world = world = World(managers=2, name=source)
        self.shards: dict[str, str] = {}
        self.stuck: set[str] = set()
        self.entries: dict[tuple[str, int], list[Command]] = {}
        for name in names:
            self.create(name)
        world.loses = self._loses
        world.run(1_000)

    def create(self, name: str) -> None:
        world = self.world
        queue = replace(world.queue, queue_id=f"{0xF0 + len(self.shards):016x}", name=name)
        shard = self.shards[name] = queue.home
        world.put(shard_record_key(shard), encode_record(ShardRecord(primary="a", replicas=world.record.replicas)))
        world.put(meta_key(queue.queue_id), encode_record(queue))
        world.put(queue_key(name), queue.queue_id.encode())

    def kept(self) -> list:
        """Creates the keeper that a manager asks for, and returns what then arrives there."""
        (name,) = {name for one in self.world.managers.values() for name in one.core.env.wanted_keepers}
        self.create(name)
        self.world.run(5_000)
        assert self.world.ask(None)[2].outbox == 0
        return list(self.world.nodes["a"].core.replicas[self.shards[name]].machine.browse())

    def _loses(self, source: str, target: str, message: object) -> bool:
        if isinstance(message, Append):
            for entry in map(decode_entry, message.entries):
                self.entries[message.shard, entry.seq] = [one.command for one in entry.operations]
        return isinstance(message, Append) and message.shard in map(self.shards.get, self.stuck)

    def mend(self) -> None:
        """Links lose nothing unless they break."""
        self.stuck.clear()
        for node in "abc":
            self.world.crash(node)
            self.world.start(node)

    def change(self, name: str, **fields: object) -> None:
        queue = self.world.managers["m1"].core.directory.queue(name)
        self.world.put(meta_key(queue.queue_id), encode_record(replace(queue, version=queue.version + 1, **fields)))
        self.world.run(1_000)

    def publish(self, body: str, *recipients: Recipient, **how: object) -> object:
        named = recipients or tuple(map(Recipient, self.shards))
        command = Publish([Published(body, recipients=named, heading=Heading("arn:aws:sns:r:0:t"))], 1, **how)
        verdict, result, _ = self.world.ask(command)
        assert verdict is Verdict.DONE
        return result

    def held(self, name: str) -> list[str]:
        replica = self.world.nodes["a"].core.replicas.get(self.shards[name])
        return [one.content.body for one in replica.machine.browse()] if replica else []

    def logged(self, shard: str, kind: type) -> list[list[Command]]:
        return [one for (where, _), one in self.entries.items() if where == shard and kind in map(type, one)]


def test_a_stuck_subscriber_delays_no_other_and_gets_everything_later() -> None:
    site, bodies = Site("stuck", "well"), [str(number) for number in range(30)]
    site.publish(bodies[0])
    site.world.run(500)
    site.stuck.add("stuck")
    for count, body in enumerate(bodies[1:], 2):
        site.publish(body)
        site.world.run(20)
        assert site.held("well") == bodies[:count]
        site.world.run(500)
    assert site.held("stuck") == bodies[:1]
    owner = site.world.record.owner.manager
    site.world.crash(owner)
    site.world.start(owner)
    site.mend()
    site.world.run(30_000)
    assert site.held("stuck") == site.held("well") == bodies
    assert site.world.ask(None)[2].outbox == 0


def test_a_sealed_topic_delivers_under_a_new_owner_and_says_when_it_is_done() -> None:
    site = Site("stuck")
    site.stuck.add("stuck")
    site.publish("kept")
    assert site.world.ask(Seal())[2].outbox == 1
    owner = site.world.record.owner.manager
    site.world.crash(owner)
    site.world.start(owner)
    site.mend()
    site.world.run(30_000)
    assert (site.world.ask(Seal())[2].outbox, site.held("stuck")) == (0, ["kept"])


@pytest.mark.parametrize(("bound", "value"), [("OUTBOX_MESSAGES_MAX", 3), ("OUTBOX_COPIED_BYTES_MAX", 900)])
def test_at_the_bound_publishes_are_refused_and_nothing_is_dropped(
    bound: str, value: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(summaries, bound, value)
    site = Site("stuck")
    site.stuck.add("stuck")
    assert [site.publish(letter * 100) for letter in "abcd"] == [None, None, None, Refused(Refusal.OUTBOX_FULL)]
    site.mend()
    site.world.run(30_000)
    assert site.publish("e") is None
    site.world.run(100)
    assert [body[0] for body in site.held("stuck")] == list("abce")


def test_copies_for_a_missing_queue_go_to_its_fallback_or_wait_for_the_keeper() -> None:
    site = Site("dead", "well")
    site.publish("kept", Recipient("gone", "", "dead"), Recipient("well"))
    site.publish("without", Recipient("gone"))
    site.publish("both gone", Recipient("gone", "", "gone too"))
    site.world.run(10_000)
    site.publish("later", Recipient("well"))
    site.world.run(1_000)
    assert (site.held("dead"), site.held("well"), site.world.ask(None)[2].outbox) == (["kept"], ["kept", "later"], 2)
    assert [(one.content.body, one.source) for one in site.kept()] == [("without", "gone"), ("both gone", "gone")]


def test_copies_wait_for_a_queue_that_a_recovery_has_left_out() -> None:
    site = Site("well")
    for left_out in ["away", "well"], []:
        site.world.etcd.transact(site.world.managers["m1"].core.recoveries.begin(None, [], left_out))
        site.world.run(30_000)
    assert site.world.managers["m1"].core.recoveries.recorded.left_out == ("away",)
    site.publish("kept", Recipient("away"), Recipient("well"))
    site.publish("undeliverable", Recipient("gone"))
    site.world.run(10_000)
    waiting = site.world.nodes["a"].core.replicas[SHARD].machine.read_outbox(0, 100)
    assert (site.held("well"), [one.target for one in waiting]) == (["kept"], ["away", keeper_name(site.world.queue)])


@pytest.mark.parametrize("attempts", [(1, 2), (2, 1), (0, 0), (1, 1)])
def test_a_retried_publish_is_copied_once(attempts: tuple[int, int]) -> None:
    site = Site("a")
    for attempt in attempts:
        site.publish("once", calls=b"c" * 12, attempt=attempt)
    site.world.run(500)
    assert site.held("a") == ["once"]


def test_a_waiting_receive_joins_the_entry_of_its_copy_and_one_settle_serves_all_lanes() -> None:
    site = Site(*"abc")
    site.publish("first")
    site.world.run(1_000)
    manager, got = site.world.managers["m1"], []
    for wait_ms in (0, 5_000):
        manager.submit(site.shards["a"], Receive(10), wait_ms, lambda _, __, batch, ___: got.extend(batch.messages))
        site.world.run(500)
    site.entries.clear()
    site.publish("second")
    site.world.run(1_000)
    assert [one.content.body for one in got] == ["first", "second"]
    assert [list(map(type, entry)) for entry in site.logged(site.shards["a"], Accept)] == [[Accept, Receive]]
    assert [sorted(settle.lanes) for (settle,) in site.logged(SHARD, Settle)] == [list("abc")]


def test_a_salvage_finds_each_waiting_copy_though_a_page_ends_among_them(monkeypatch: pytest.MonkeyPatch) -> None:
    site = Site(*"abcde")
    site.stuck.update("abcde")
    for body in "xy":
        site.publish(body * 1_000)
    monkeypatch.setattr(response_size, "ENTRY_BYTES_MAX", 2_000)
    node, place, found = site.world.nodes["a"], Place(), []
    while place is not None:
        page = salvage.salvage(node.core.replicas[SHARD], node.store, Salvage(SHARD, Cut(), place), node.now())
        found += [one.message.content.body[0] + target for one, target in page.found]
        place = page.place
    assert found == [body + name for body in "xy" for name in "abcde"]


def test_a_subscriptions_dead_letter_has_a_reason_and_is_redriven_to_its_queue() -> None:
    site = Site("closed", "dead")
    site.change("closed", closed_to=("topic:t",))
    site.publish("kept", Recipient("closed", "", "dead"))
    site.world.run(1_000)
    (dead,) = site.world.nodes["a"].core.replicas[site.shards["dead"]].machine.browse()
    assert (site.held("closed"), dead.source) == ([], "closed")
    assert b"without the right to subscribe" in dead.content.attributes
    site.world.managers["m1"].submit(site.shards["dead"], Redrive("task", 10), 0, lambda *_: None)
    site.world.run(1_000)
    (back,) = site.world.nodes["a"].core.replicas[site.shards["closed"]].machine.browse()
    assert (back.content.body, back.content.attributes, site.held("dead")) == ("kept", b"", [])


def test_a_closed_queue_gets_no_copies_and_no_dead_letters_until_it_is_opened() -> None:
    site = Site("closed", "well", source="q.fifo")
    policy = '{"deadLetterTargetArn": "arn:aws:sqs:r:0:closed", "maxReceiveCount": 1}'
    site.change("q.fifo", attributes={"CopyTo": "closed well", "RedrivePolicy": policy})
    site.change("closed", closed_to=("q.fifo",))
    site.world.ask(Send([Content("a", group_id="g", deduplication_id="a")]))
    for _ in range(2):
        site.world.run(1_000)
        site.world.ask(Receive(1, visibility_timeout_ms=100))
    site.world.run(5_000)
    assert (site.held("closed"), site.held("well"), site.world.ask(None)[2].outbox) == ([], ["a"], 2)
    site.change("closed", closed_to=())
    site.world.run(5_000)
    assert site.held("closed") == ["a"], "the dead letter has waited"
    assert [(one.content.body, one.source) for one in site.kept()] == [("a", "closed")]


def test_a_completion_event_goes_to_no_queue_of_another_creator() -> None:
    site, owners = Site("replies", source="q"), ["ann", "bob", "ann", ""]
    site.change("replies", creator="bob")
    site.world.ask(Submit([Content("t", task=TaskOptions(reply_to="replies", reply_owner=one)) for one in owners]))
    tasks = site.world.ask(Receive(10))[1].messages
    site.world.ask(Delete([(one.key, one.delivery) for one in tasks], tuple(f"for {one}." for one in owners)))
    site.world.run(5_000)
    assert [[one for one in owners if f"for {one}." in body] for body in site.held("replies")] == [["bob"], [""]]
    assert [("for ann." in one.content.body, one.source) for one in site.kept()] == [(True, "replies")] * 2


@pytest.mark.parametrize(("exports", "is_kept"), [("other", True), ("replies", False)])
def test_a_completion_event_stays_in_the_regions_of_its_task(exports: str, is_kept: bool) -> None:
    site = Site("replies", source="q")
    site.world.ask(Submit([Content("t", task=TaskOptions(reply_to="replies", reply_owner="ann"))]))
    site.change("q", attributes={"AllowedRegions": "a,b,c", "AllowedExports": exports})
    (task,) = site.world.ask(Receive(10))[1].messages
    site.world.ask(Delete([(task.key, task.delivery)], ("the result",)))
    site.world.run(5_000)
    assert len(site.held("replies")) == (not is_kept)
    assert not is_kept or "the result" in site.kept()[0].content.body


def test_a_completion_event_of_a_fifo_queue_is_kept_apart_from_its_dead_letters() -> None:
    site = Site("dead.fifo", source="q.fifo")
    policy = '{"deadLetterTargetArn": "arn:aws:sqs:r:0:dead.fifo", "maxReceiveCount": 1}'
    site.change("q.fifo", attributes={"RedrivePolicy": policy})
    site.world.ask(Submit([Content("t", group_id="g", deduplication_id="t", task=TaskOptions(reply_to="gone"))]))
    (task,) = site.world.ask(Receive(10))[1].messages
    site.world.ask(Delete([(task.key, task.delivery)], ("the result",)))
    site.world.run(5_000)
    (event,) = site.kept()
    assert ("the result" in event.content.body, event.content.group_id, site.held("dead.fifo")) == (True, "gone", [])


def test_a_sealed_queue_waits_neither_for_a_sealed_target_nor_a_missing_one_nor_a_bridge() -> None:
    site = Site("sealed", source="q.fifo")
    policy = '{"deadLetterTargetArn": "arn:aws:sqs:r:0:gone", "maxReceiveCount": 1}'
    site.change("q.fifo", attributes={"CopyTo": "sealed", "RedrivePolicy": policy})
    site.world.managers["m1"].submit(site.shards["sealed"], Seal(), 0, lambda *_: None)
    site.world.run(1_000)
    site.world.ask(Send([Content(name, group_id=name, deduplication_id=name) for name in "ab"]))
    for command in Export(0, 1), Receive(1, visibility_timeout_ms=100), Receive(1):
        site.world.ask(command)
        site.world.run(1_000)
    assert site.world.ask(None)[2].outbox == 4
    site.world.ask(Seal())
    site.world.run(10_000)
    assert site.world.ask(Seal())[2].outbox == 0


BUDGET_BYTES, LARGE = 20_000, "x" * 3_000


@pytest.fixture
def crowded(monkeypatch: pytest.MonkeyPatch) -> Site:
    """A read has one large copy. Those for the first 30 subscribers take several times the budget."""
    monkeypatch.setattr(outbox_lanes, "COPIES_UNDER_WAY_BYTES_MAX", BUDGET_BYTES)
    monkeypatch.setattr(response_size, "ENTRY_BYTES_MAX", len(LARGE))
    site = Site(*(f"stuck{number}" for number in range(30)), "well")
    site.publish("first")
    site.world.run(1_000)
    site.stuck = site.shards.keys() - {"well"}
    return site


def copies_in_memory_bytes(site: Site) -> int:
    return sum(one.core.router._admission.waiting_bytes.total for one in site.world.managers.values())


def test_stuck_subscribers_leave_room_for_the_others_and_get_everything_later(crowded: Site) -> None:
    bodies, held_bytes = ["first"], []
    for number in range(15):
        bodies.append(f"{number} {LARGE}")
        crowded.publish(bodies[-1])
        crowded.world.run(200)
        assert crowded.held("well") == bodies
        held_bytes.append(copies_in_memory_bytes(crowded))
        crowded.world.run(1_700)
    assert 0 < max(held_bytes) <= BUDGET_BYTES
    crowded.mend()
    crowded.world.run(30_000)
    assert [crowded.held(name) for name in crowded.shards] == [bodies] * 31
    assert crowded.world.ask(None)[2].outbox == 0


def test_subscribers_that_fail_right_after_they_have_answered_delay_the_others_once(crowded: Site) -> None:
    stuck, crowded.stuck = crowded.stuck, {f"stuck{number}" for number in range(4)}
    crowded.publish(LARGE)
    crowded.world.run(200)
    crowded.stuck = stuck
    crowded.publish(LARGE)
    crowded.world.run(OUTBOX_RETRY_MS + 200)
    assert crowded.held("well") == ["first", LARGE, LARGE]
    assert copies_in_memory_bytes(crowded) <= 2 * BUDGET_BYTES


def test_a_probe_ends_when_its_queue_is_replaced(crowded: Site) -> None:
    crowded.publish(LARGE)
    crowded.world.run(200)
    crowded.shards["former"] = crowded.shards["stuck9"]
    crowded.stuck = crowded.stuck - {"stuck9"} | {"former"}
    crowded.create("stuck9")
    crowded.world.run(30_000)
    assert crowded.held("stuck9") == [LARGE]


@pytest.mark.slow
@pytest.mark.parametrize("size_bytes", [30_000, 1_000_000])
def test_stuck_subscribers_on_the_same_path_fill_its_window_only_once(size_bytes: int) -> None:
    """All queues have the same owner and nodes. No limit is scaled down."""
    site = Site(*(f"stuck{number}" for number in range(30)), "well")
    site.publish("first")
    site.world.run(1_000)
    site.stuck = site.shards.keys() - {"well"}
    for number in range(6):
        site.publish("x" * size_bytes)
        site.world.run(100 if number else 1_000)
        assert len(site.held("well")) == number + 2
        site.world.run(4_900)
    assert not copies_in_memory_bytes(site)


def test_an_owner_without_memory_for_a_copy_is_not_flooded(monkeypatch: pytest.MonkeyPatch) -> None:
    site, refused = Site("a"), []
    site.publish("first")
    site.world.managers["m2"].take(site.shards["a"])
    site.world.run(2_000)
    admission = site.world.managers["m2"].core.router._admission
    take_memory = admission.take_memory

    def refuse_copies(request, **options):
        return refused.append(request) if request.size_bytes else take_memory(request, **options)

    monkeypatch.setattr(admission, "take_memory", refuse_copies)
    site.publish(LARGE)
    site.world.run(3 * OUTBOX_RETRY_MS)
    assert 0 < len(refused) <= 4
    monkeypatch.undo()
    site.world.run(2 * OUTBOX_RETRY_MS)
    assert site.held("a") == ["first", LARGE]
