"""Recoveries on virtual time: the invariants of docs/design/recovery.md. Manager mN is in the region of node N."""

from __future__ import annotations

from random import Random

import msgspec
import pytest
from msgspec.structs import replace

from distribution_manager.admin.disasters.recovery_survey import survey
from distribution_manager.core.etcd.records import ShardRecord, Tombstone, encode_record, meta_key, tombstone_key
from distribution_manager.core.manager_messages import Verdict
from distribution_manager.core.recovery.export_cuts import WHOLE, Cuts, cut_for
from distribution_manager.core.recovery.quorum_loss_plan import QueuePlan, Survivors
from shadow_nodes.core import salvage as salvaging
from shadow_nodes.core.replica_answers import inspect
from shadowq.protocol.commands import Accept, Content, Delete, OutboxMessage, Receive, Send, outbox_name
from shadowq.protocol.node_messages import Erase, Inspected
from shadowq.protocol.recovery import FIRST_STANDING, Recovery, Standing
from shadowq.protocol.salvage import Cut, HeldShard, Place, Salvage
from tests.simulation.cluster.cluster import QUEUE_ID, SHARD
from tests.simulation.cluster.faulty_etcd import FaultyEtcd
from tests.simulation.cluster.process import EPOCH_MS
from tests.simulation.cluster.virtual_cluster import World

LOST = ("a", "b", "m1", "m2")
SEEDS = range(12)


def send(body: str) -> Send:
    return Send([Content(body)])


def held(world: World, node: str) -> list[str]:
    return [one.content.body for one in world.nodes[node].core.replicas[SHARD].machine.browse()]


def plan(world: World, manager: str = "m3") -> QueuePlan:
    core = world.managers[manager].core
    nodes = {name: world.nodes[name] for name in core.env.links.nodes}
    answers = {
        name: Inspected(0, node.incarnation, [inspect(one, False, True) for one in node.core.replicas.values()])
        for name, node in nodes.items()
    }
    regions = {name: node.region for name, node in nodes.items()}
    keyless = {site.node for site in core.topology.sites() if site.keyless}
    return Survivors(core.directory, core.recoveries.former, answers, regions, keyless).plan(QUEUE_ID)


def recover(world: World, manager: str = "m3", *, opens: bool = True) -> QueuePlan:
    one = world.managers[manager]
    kept = tuple(world.nodes[node].incarnation for node in one.core.env.links.nodes)
    assert world.etcd.transact(one.core.recoveries.begin(kept, [])).succeeded
    world.run(1_500)
    planned = plan(world, manager)
    for shard in planned.shards:
        if shard.begins_empty:
            one.step(one.core.env.send, shard.record.primary, Erase(SHARD, if_blank=True))
    assert world.etcd.transact(planned.transaction()).succeeded
    if opens:
        world.run(10)
        assert world.ask(None, manager=manager)[0] is Verdict.DONE
    return planned


def destroy(world: World, *names: str) -> None:
    for name in names:
        world.crash(name)
    world.run(3_000)


def exported(world: World, name: str, cut: Cut) -> list[str]:
    node, place, bodies = world.nodes[name], Place(), []
    assert node.store.identity.standing.given_up
    while place is not None:
        page = salvaging.salvage(node.core.replicas[SHARD], node.store, Salvage(SHARD, cut, place), node.now())
        bodies += [found.message.content.body for found, _ in page.found]
        place = page.place
    return bodies


def cuts_of(*plans: QueuePlan) -> Cuts:
    return {SHARD: {one.record.version: one.cut for planned in plans for one in planned.shards}}


def cut_after(world: World, name: str, *plans: QueuePlan) -> Cut | None:
    node = world.nodes[name]
    version, standing = node.core.replicas[SHARD].machine.replica_set.version, node.store.identity.standing
    return cut_for(HeldShard(SHARD, "q", version, standing.former_since), world.record, cuts_of(*plans))


@pytest.fixture
def world() -> World:
    made = World(managers=3)
    assert made.ask(send("first"))[0] is Verdict.DONE
    made.run(500)
    return made


class Clients:
    """``sent``, ``deleted``: when each was acknowledged, by body. ``deleting``: a delete was at least begun."""

    def __init__(self, world: World, random: Random) -> None:
        self.world, self.random = world, random
        self.sent, self.deleted, self.deleting, self.count = {}, {}, set(), 0

    def run(self, duration_ms: int) -> None:
        for _ in range(duration_ms // 60):
            self.count += 1
            self._call(send(str(self.count)), self._noting(self.sent, str(self.count)))
            if self.random.random() < 0.4:
                self._call(Receive(1, 600_000), self._received)
            self.world.run(self.random.randrange(120))

    def _call(self, command, then) -> None:
        manager = self.random.choice(list(self.world.managers.values()))
        answered = lambda _, verdict, result, __: verdict is Verdict.DONE and then(result)  # noqa: E731
        manager.input(0, manager.submit, SHARD, command, 0, answered)

    def _noting(self, times: dict[str, int], body: str):
        return lambda _: times.setdefault(body, EPOCH_MS + self.world.ms)

    def _received(self, batch) -> None:
        for one in batch.messages if batch else ():
            self.deleting.add(one.content.body)
            self._call(Delete([(one.key, one.delivery)]), self._noting(self.deleted, one.content.body))


def disaster(seed: int) -> set[str]:
    """Region c is cut off for a while, perhaps with the owner; then the others are lost. Returns what that costs."""
    random = Random(seed)
    far = {(near, other): random.randrange(5, 60) for near in ("c", "m3") for other in LOST}
    world = World(managers=3, delays=far)
    world.ask(None, manager=random.choice(["m1", "m3"]))
    clients = Clients(world, random)
    clients.run(2_000)
    world.loses = lambda source, target, _: (source, target) in far or (target, source) in far
    clients.run(random.choice([0, 300, 4_000]))
    destroy(world, *LOST)
    world.loses = lambda *_: False
    if random.random() < 0.5:
        world.crash("c")
        world.start("c")
    world.run(11_000)  # the calls that wait have ended
    cut = recover(world).shards[0].cut
    kept = held(world, "c")
    missing = clients.sent.keys() - clients.deleting - set(kept)
    assert len(kept) == len(set(kept))
    assert cut.complete_ms > EPOCH_MS, "the time must not be needlessly early"
    assert all(clients.sent[body] >= cut.complete_ms for body in missing), "lost before the stated time"
    assert all(clients.deleted.get(body, cut.complete_ms) >= cut.complete_ms for body in kept)
    for name in LOST:
        world.start(name)
    world.run(3_000)
    found = {*exported(world, "a", cut.cut), *exported(world, "b", cut.cut)}
    assert missing <= found
    assert (held(world, "c"), world.members) == (kept, "c")
    return missing


@pytest.mark.slow
def test_all_before_the_stated_time_is_kept_and_the_rest_is_exported(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(salvaging, "PAGE_MESSAGES_MAX", 7)
    assert sum(len(disaster(seed)) for seed in SEEDS) > 20


def test_uncommitted_entries_do_not_advance_the_stated_time(world: World) -> None:
    world.managers["m3"].take(SHARD)
    world.run(2_000)
    idle_from_ms = EPOCH_MS + world.ms
    world.run(5_000)
    world.deaf = {"a", "b"}
    world.submit(send("uncommitted"), manager="m3")
    destroy(world, *LOST)
    assert recover(world).shards[0].cut.complete_ms < idle_from_ms
    world.run(500)
    assert held(world, "c") == ["first", "uncommitted"]


def test_the_export_has_nothing_that_the_survivor_has(world: World) -> None:
    world.submit(send("in the tail of all"))
    world.run(1)
    world.deaf = {"c"}
    assert world.ask(send("only there"))[0] is Verdict.DONE
    destroy(world, *LOST)
    world.deaf = set()
    world.run(3_000)
    cut = recover(world).shards[0].cut.cut
    assert cut.last.seq > cut.committed_seq
    world.start("b")
    world.run(2_000)
    assert (held(world, "c"), exported(world, "b", cut)) == (["first", "in the tail of all"], ["only there"])


@pytest.mark.parametrize("down", [(), ("a", "m1")])
def test_a_shard_with_a_quorum_is_left_alone(world: World, down: tuple[str, ...]) -> None:
    destroy(world, *down)
    assert plan(world) == QueuePlan(world.queue, False, [])


def test_empty_stores_are_no_quorum_and_become_shadows(world: World) -> None:
    destroy(world, "m1", "m2")
    world.crash("m3")
    for node in "ab":
        world.replace_store(node)
    world.start("m3")
    world.run(2_000)
    assert recover(world).shards[0].record.primary == "c"
    world.run(15_000)
    assert (world.members, held(world, "a"), held(world, "b")) == ("abc", ["first"], ["first"])


def test_of_two_survivors_the_more_recent_one_counts() -> None:
    world = World(managers=3, spares="de")
    world.ask(send("first"))
    world.set_factor(4)
    world.run(15_000)
    assert world.members == "abcde"
    world.crash("c")
    world.ask(send("second"))
    destroy(world, "d", *LOST)
    world.start("c")
    world.run(2_000)
    recover(world)
    world.run(1_000)
    assert (world.members, held(world, "c")) == ("ce", ["first", "second"])


def test_the_export_follows_the_recovery_that_kept_the_least() -> None:
    world = World(managers=3, spares="de")
    world.ask(send("first"))
    world.set_factor(4)
    world.run(15_000)
    world.crash("c")
    world.ask(send("second"))
    destroy(world, "d", *LOST)
    world.start("c")
    world.run(2_000)
    first = recover(world, opens=False)
    destroy(world, "e")
    second = recover(world)
    assert held(world, "c") == ["first"]
    for name in "ae":
        world.start(name)
    world.run(2_000)
    for name in "ae":
        assert exported(world, name, first.shards[0].cut.cut) == []
        assert exported(world, name, cut_after(world, name, first, second)) == ["second"]
        assert cut_after(world, name, first) == WHOLE, "etcd has lost a cut"


def test_if_both_sides_are_recovered_the_earlier_one_is_exported_whole(world: World) -> None:
    destroy(world, *LOST)
    old_etcd = FaultyEtcd()
    old_etcd.restore(world.etcd.backup())
    recover(world)
    world.ask(send("second"), manager="m3")
    version = world.record.version
    destroy(world, "c", "m3")
    world.etcd = old_etcd
    world.start("a")
    world.start("m1")
    world.run(3_000)
    later = recover(world, "m1")
    world.start("c")
    world.run(2_000)
    assert (world.record.version, held(world, "a")) == (version, ["first"])
    assert exported(world, "c", cut_after(world, "c", later)) == ["first", "second"]


def test_a_shard_that_both_sides_have_added_is_exported_whole(world: World) -> None:
    destroy(world, *LOST)
    cuts, added = cuts_of(recover(world)), ShardRecord(primary="c", replicas=world.record.replicas)
    of_lost_region = HeldShard(f"{QUEUE_ID}/1", "q", added.version, since=0)
    lost_later = replace(of_lost_region, since=world.managers["m3"].core.recoveries.newest.since)
    assert (cut_for(of_lost_region, added, cuts), cut_for(lost_later, added, cuts)) == (WHOLE, None)


def test_a_shard_without_a_log_begins_empty_even_on_a_former_replica(world: World) -> None:
    world.set_factor(0)
    world.run(15_000)
    assert world.members == "a"
    destroy(world, *LOST)
    assert recover(world).shards[0].begins_empty
    world.ask(send("new"), manager="m3")
    world.start("a")
    world.run(2_000)
    assert (held(world, "c"), exported(world, "a", Cut())) == (["new"], ["first"])


def test_no_shard_begins_outside_its_allowed_regions(world: World) -> None:
    only_a = replace(world.queue, shadow_factor=0, attributes={"AllowedRegions": "a"}, version=2)
    world.put(meta_key(QUEUE_ID), encode_record(only_a))
    world.run(15_000)
    destroy(world, *LOST)
    assert "AllowedRegions" in plan(world).left_out


def test_no_encrypted_shard_begins_on_a_node_without_a_key(world: World) -> None:
    only_a = replace(world.queue, shadow_factor=0, attributes={"KmsMasterKeyId": "k"}, version=2)
    world.put(meta_key(QUEUE_ID), encode_record(only_a))
    world.run(15_000)
    destroy(world, *LOST)
    world.managers["m3"].core.env.links.encrypts["a"] = True
    assert "encryption key" in plan(world).left_out


def test_an_empty_etcd_is_filled_from_the_log(world: World) -> None:
    destroy(world, *LOST, "c", "m3")
    world.etcd = FaultyEtcd()
    world.start("c")
    world.start("m3")
    world.run(2_000)
    assert recover(world).unlisted
    assert (world.managers["m3"].directory.queue("q"), held(world, "c")) == (world.queue, ["first"])


def test_targets_take_an_outbox_number_again_after_a_recovery(world: World) -> None:
    def deliver(body: str, manager: str) -> None:
        outbox = outbox_name(SHARD, world.ask(None, manager=manager)[2].outbox_id)
        message = OutboxMessage(7, (1, 1, 0), Content(body), 0, "q", redriven=True)
        world.ask(Accept(outbox, [message]), manager=manager)

    deliver("before", "m1")
    deliver("a repeat", "m1")
    destroy(world, *LOST)
    recover(world)
    deliver("after", "m3")
    assert held(world, "c") == ["first", "before", "after"]


@pytest.mark.parametrize("deletes", [False, True])
def test_lost_regions_that_return_with_their_etcd_serve_and_erase_nothing(world: World, deletes: bool) -> None:
    destroy(world, *LOST)
    old_etcd = FaultyEtcd()
    old_etcd.restore(world.etcd.backup())
    recover(world)
    world.etcd = old_etcd
    for manager, peer in [("m3", "a"), ("m3", "b"), ("m1", "m3"), ("m2", "m3")]:
        world.unlink(manager, peer)
    for name in LOST:
        world.start(name)
    if deletes:
        world.write_key(tombstone_key(QUEUE_ID), encode_record(Tombstone(name="q", deleted_ms=1, replicas=("c",))))
    assert world.ask(send("second cluster"), within_ms=15_000)[0] is not Verdict.DONE
    assert world.ask(send("second"), manager="m3")[0] is Verdict.DONE
    world.run(1_000)
    assert held(world, "c") == ["first", "second"]
    assert all(world.nodes[node].store.identity.standing.given_up for node in "ab")
    assert "lacks the recovery" in world.managers["m1"].core.recoveries.outdated_etcd


async def test_a_plan_waits_for_the_links_of_a_manager_with_an_outdated_etcd(world: World) -> None:
    core = world.managers["m1"].core
    core.recoveries.newest = msgspec.structs.replace(core.recoveries.newest, number=1)
    plan = (await survey(core, None, etcd_serves=True)).plan
    assert plan.outdated_etcd
    assert (plan.obstacles, len(plan.delays)) == ([], 1)


def test_an_etcd_from_before_the_recovery_has_to_be_accepted(world: World) -> None:
    backup = world.etcd.backup()
    destroy(world, *LOST)
    recover(world)
    world.ask(send("second"), manager="m3")
    world.etcd.restore(backup)
    world.run(2_000)
    core = world.managers["m3"].core
    assert core.recoveries.outdated_etcd
    assert not core.env.links.nodes
    world.etcd.transact(core.recoveries.begin(None, []))
    for node in "ab":
        world.start(node)
    world.run(2_000)
    planned = plan(world)
    assert [shard.cut for shard in planned.shards] == [None]
    world.etcd.transact(planned.transaction())
    world.run(10)
    assert world.ask(send("third"), manager="m3", within_ms=10_000)[0] is Verdict.DONE
    world.run(1_000)
    assert (held(world, "c"), list(core.env.links.nodes)) == (["first", "second", "third"], ["c"])


@pytest.mark.parametrize(
    ("before", "incarnation", "has_logs", "given_up"),
    [
        (FIRST_STANDING, "kept", True, False),
        (FIRST_STANDING, "kept+restored", True, False),
        (FIRST_STANDING, "other", False, False),
        (FIRST_STANDING, "other", True, True),
        (Standing(Recovery(5, 5)), "joined-since", True, False),
        (Standing(Recovery(12, 4)), "of-the-other-side", True, True),
        (Standing(Recovery(5, 5), given_up=True), "other", True, True),
    ],
)
def test_which_stores_are_given_up(before: Standing, incarnation: str, has_logs: bool, given_up: bool) -> None:
    recovery = Recovery(9, 5, ("kept",))
    after = before.after(recovery, incarnation, has_logs=has_logs)
    assert (after.recovery, after.given_up) == (recovery, given_up)


def test_a_given_up_store_remembers_which_recoveries_it_has_missed() -> None:
    standing = Standing(Recovery(6, 5))
    for number in (7, 8):
        standing = standing.after(Recovery(number, number), "other", has_logs=True)
        assert standing == Standing(Recovery(number, number), True, 5)


def test_a_lost_side_that_only_replaced_its_etcd_does_not_win(world: World) -> None:
    destroy(world, *LOST)
    recover(world)
    store = world.nodes["a"].store
    store.write([], replace(store.identity, standing=Standing(Recovery(EPOCH_MS + world.ms + 1_000))))
    world.start("a")
    world.run(3_000)
    assert [world.nodes[node].store.identity.standing.given_up for node in "ac"] == [True, False]
    assert world.ask(send("second"), manager="m3")[0] is Verdict.DONE


def test_a_quarantined_replica_is_not_erased() -> None:
    world = World(managers=3, spares="de")
    world.ask(send("first"))
    world.set_factor(4)
    world.run(15_000)
    destroy(world, "d", *LOST)
    world.nodes["c"].core.replicas[SHARD].quarantined = "another history"
    planned = plan(world)
    assert (planned.shards, "on c is quarantined" in planned.left_out) == ([], True)
