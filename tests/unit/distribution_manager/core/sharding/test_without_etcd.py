"""P7: a manager that is cut off from etcd finds shards and their owners all the same."""

from __future__ import annotations

from itertools import permutations

import pytest

from distribution_manager.core import ownership
from distribution_manager.core.etcd.records import (
    ManagerProcess,
    QueueMetadata,
    ReplicaId,
    ShardRecord,
    encode_record,
    shard_record_key,
)
from distribution_manager.core.etcd.transactions import KeyValue
from distribution_manager.core.limits import LOCK_OVERDUE_MS, UNREACHED_MS
from distribution_manager.core.metadata.etcd_cache import Directory
from shadowq.protocol.commands import Content, Receive, Refusal, Refused, Send
from shadowq.protocol.node_messages import Appended
from tests.simulation.cluster.cluster import SHARD
from tests.simulation.cluster.crowded_world import CrowdedWorld
from tests.simulation.cluster.sharded_world import ShardedWorld, bodies
from tests.simulation.cluster.virtual_cluster import World

FOR_EVER_MS = 10**9


def cut_off(world: World, *managers: str) -> None:
    world.delays |= {("watch", manager): FOR_EVER_MS for manager in managers}
    world.loses = lambda source, target, message: source in managers and target == "etcd"


def end_lease(world: World, manager: str) -> None:
    lease = world.managers[manager].etcd.lease
    assert lease is not None
    world.etcd.expire(lease)


def grown_behind_m4(**attributes: str) -> ShardedWorld:
    world = ShardedWorld(1, managers=4, **attributes)
    cut_off(world, "m4")
    world.change(Shards="3")
    world.reach("open", "open", "open")
    assert world.managers["m4"].directory.queues[world.stored.queue_id].shards == 1
    return world


def test_it_says_empty_only_after_it_has_asked_the_new_shards() -> None:
    world = grown_behind_m4()
    world.give("m3", "x")
    assert [world.take("m4"), world.take("m4")] == [["x"], []]


def test_a_backlog_in_the_home_shard_hides_no_new_shard() -> None:
    world = grown_behind_m4()
    world.give("m3", "old")
    world.run(3_000)
    world.give("m1", *"123456789")
    assert ["old"] in [world.take("m4") for _ in range(4) if not world.run(400)]


@pytest.mark.parametrize("shards", [1, 2])
def test_its_waiting_consumer_follows_several_changes(shards: int) -> None:
    world = ShardedWorld(shards, managers=4)
    cut_off(world, "m4")
    answers = world.submit(Receive(), 600_000, "m4")
    for count in (3, 1, 3):
        world.change(Shards=str(count))
        world.reach(*["open"] * count, *["idle"] * (3 - count))
    world.give("m3", "x")
    world.wait(answers.copy, within_ms=2_000)
    assert bodies(answers[0]) == ["x"]


def test_it_stops_asking_shards_that_are_idle() -> None:
    world = grown_behind_m4()
    directory = world.managers["m4"].directory
    assert (world.take("m4"), directory.hinted_shards(world.stored)) == ([], {1, 2})
    world.change(Shards="1")
    world.reach("open", "idle", "idle")
    assert (world.take("m4"), directory.hinted_shards(world.stored)) == ([], set())


def test_its_sends_are_refused_only_when_the_new_shards_are_full_too() -> None:
    world = grown_behind_m4(MaxMessagesPerShard="10")
    for _ in range(3):
        world.give("m4", *"0123456789")
    assert world.ask(Send([Content("x")]), manager="m4")[1] == Refused(Refusal.FULL)
    assert world.held() == [10, 10, 10]


@pytest.mark.parametrize("was_open", [False, True])
def test_a_shard_that_it_should_open_is_taken_from_it_when_its_lease_ends(was_open: bool) -> None:
    """m1 is in its region, so the shard's place stays a good one."""
    world = ShardedWorld(4 if was_open else 3, managers=4)
    world.change(Shards="3")
    world.reach("open", "open", "open", *["idle"] * was_open)
    cut_off(world, "m4")
    world.change(Shards="4")
    world.run(5_000)
    assert world.states[3] != "open"
    end_lease(world, "m4")
    world.reach("open", "open", "open", "open")
    assert world.take("m4") == []


def test_a_shard_that_it_is_offered_stays_in_reach() -> None:
    world = ShardedWorld(1)
    cut_off(world, "m2")
    world.managers["m2"].take(SHARD)
    assert world.wait(world.submit(Send([Content("x")]), manager="m2").copy) < 2 * LOCK_OVERDUE_MS
    assert world.take("m2") == ["x"]


@pytest.mark.parametrize("cut", ["m1", "m2"])
def test_it_finds_the_next_owner(cut: str) -> None:
    """m1 is the former owner. It dies, unless it is the one that is cut off."""
    world = ShardedWorld(1)
    cut_off(world, cut)
    world.managers["m3"].take(SHARD)
    if cut != "m1":
        world.crash("m1")
    world.run(500)
    world.give(cut, "x")
    assert world.take(cut) == ["x"]


def test_an_owner_that_seemed_gone_while_etcd_is_down_is_used_again(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("distribution_manager.core.failover.succession.CLAIM_REPLICAS_MIN", 4)  # takeovers need etcd
    world = ShardedWorld(1)
    cut_off(world, *world.managers)
    world.managers["m1"].pause()
    world.run(2_500)
    answers = world.submit(Send([Content("x")]), manager="m2")
    world.run(500)
    assert world.managers["m2"].owners[SHARD].taking
    world.managers["m1"].resume()
    world.wait(answers.copy, within_ms=2 * LOCK_OVERDUE_MS)
    assert world.take("m2", 10) == ["x"]


def test_another_manager_takes_over_for_its_clients(monkeypatch: pytest.MonkeyPatch) -> None:
    """With many queues, it is minutes until an orphan is adopted."""
    monkeypatch.setattr(ownership, "ADOPTIONS_MAX", 0)
    world = ShardedWorld(1)
    cut_off(world, "m2")
    world.crash("m1")
    world.wait(world.submit(Send([Content("x")]), manager="m2").copy, within_ms=2 * LOCK_OVERDUE_MS)
    assert world.take("m2", 10) == ["x"]


@pytest.mark.parametrize(("first_owner", "knows_it"), [("m1", True), ("m1", False), ("m2", True)])
def test_a_queue_that_it_has_never_served_is_taken_when_its_lease_ends(first_owner: str, knows_it: bool) -> None:
    """The client is at m2."""
    world = CrowdedWorld()
    if not knows_it:
        cut_off(world, first_owner)
    shard = world.add_queue("a b c" if first_owner == "m1" else "b a c", used=False)
    cut_off(world, first_owner)
    world.send_to(shard, 1)
    world.run(3 * LOCK_OVERDUE_MS)
    assert not world.sent_to[shard], "it may only be slow"
    end_lease(world, first_owner)
    world.check_messages()


def test_a_lock_whose_answer_it_has_missed_is_taken_when_its_lease_ends() -> None:
    world = ShardedWorld(1)
    world.delays["watch", "m2"] = FOR_EVER_MS
    world.loses = lambda source, target, message: (source, target) == ("etcd", "m2")
    world.managers["m2"].take(SHARD)
    world.wait(lambda: SHARD not in world.managers["m1"].owners)
    cut_off(world, "m2")
    end_lease(world, "m2")
    world.run(LOCK_OVERDUE_MS)
    world.give("m2", "x")
    assert world.take("m3") == ["x"]


def owner_without_lease(managers: int, *restarted: str) -> World:
    """m1 serves the queue. Managers that restart do not learn its address."""
    world = World(managers=managers)
    world.ask(Send([Content("x")]))
    cut_off(world, "m1")
    end_lease(world, "m1")
    for manager in restarted:
        world.crash(manager)
        world.start(manager)
        world.run(3_000)
    assert world.record.owner == world.managers["m1"].core.env.me, "nobody has missed the owner yet"
    return world


@pytest.mark.parametrize("others", [["m2"], ["m2", "m3"]])
def test_its_queue_is_taken_when_no_manager_knows_its_address_any_more(others: list[str]) -> None:
    world = owner_without_lease(1 + len(others), *others)
    assert bodies(world.ask(Receive(), manager="m2", within_ms=UNREACHED_MS + 500)) == ["x"]
    for _ in range(2):
        world.run(UNREACHED_MS)
        world.ask(None, manager="m2")
    assert world.record.owner.manager == "m2"
    world.ask(Send([Content("y")]), within_ms=3 * LOCK_OVERDUE_MS)
    assert bodies(world.ask(Receive(), manager="m2")) == ["y"], "the former owner's clients are served, too"


@pytest.mark.parametrize(("managers", "restarted"), [(3, ["m2"]), (4, ["m2", "m3"]), (4, ["m2", "m4"])])
def test_it_keeps_its_queue_while_one_manager_can_pass_requests_on(managers: int, restarted: list[str]) -> None:
    world = owner_without_lease(managers, *restarted)
    assert bodies(world.ask(Receive(), manager="m2")) == ["x"]
    assert world.record.owner == world.managers["m1"].core.env.me


@pytest.mark.parametrize("restarted", ["m3", "m4"])
def test_the_time_that_a_request_has_waited_at_it_does_not_count_against_it(restarted: str) -> None:
    world = owner_without_lease(4, restarted)
    m1, m2 = world.managers["m1"], world.managers["m2"]
    without_etcd = world.loses
    world.loses = lambda source, target, message: isinstance(message, Appended) or without_etcd(source, target, message)
    world.submit(Send([Content("y")]), manager="m2")
    world.run(UNREACHED_MS + 100)
    m2.links["m1"].close_end(m2)
    world.run(500)
    assert "m1" not in m2.core.env.links.managers
    assert world.record.owner == m1.core.env.me


def test_a_manager_without_a_lease_of_its_own_leaves_it_its_queue() -> None:
    world = owner_without_lease(2, "m2")
    end_lease(world, "m2")
    world.submit(Receive(), manager="m2")
    world.run(2 * UNREACHED_MS)
    assert world.record.owner == world.managers["m1"].core.env.me


def test_it_keeps_its_queue_if_it_has_a_lease_again_of_which_the_other_manager_has_not_heard() -> None:
    world = owner_without_lease(2, "m2")
    world.delays["watch", "m2"] = FOR_EVER_MS
    world.managers["m2"].core.etcd_split.tick = lambda: None  # its reads would bring the news
    (put,) = world.managers["m1"].registration().changes
    world.put(put.key, put.value)
    for _ in range(2):
        world.submit(Receive(), manager="m2")
        world.run(UNREACHED_MS)
    assert world.managers["m2"].core.ownership.takeovers == 1
    assert world.record.owner == world.managers["m1"].core.env.me


@pytest.mark.parametrize(("at_backup", "last"), [("m1", "m1"), ("m1", "m3"), ("m2", "m1")])
def test_the_dead_owner_that_it_knows_from_before_a_restore_keeps_nobody_from_the_shard(
    at_backup: str, last: str
) -> None:
    """m2 is cut off. Only m3 has read the restored etcd, and m2 tells it of a later epoch."""
    world = World(managers=3)
    world.ask(Send([Content("x")]), manager=at_backup)
    backup = world.etcd.backup()
    for manager in ("m3", "m2", last):
        world.managers[manager].take(SHARD)
        world.run(100)
    cut_off(world, "m2")
    world.crash("m1")
    world.crash("m3")
    world.run(2 * LOCK_OVERDUE_MS)
    world.etcd.restore(backup)
    world.start("m3")
    world.run(10)
    if at_backup == "m2":
        end_lease(world, "m2")
    assert bodies(world.ask(Receive(), manager="m3")) == ["x"]


def test_a_hint_without_an_owner_keeps_nobody_from_the_shard() -> None:
    """An operator's decision leaves such a record. A later restore may undo it."""
    world = World()
    world.run(10)
    world.managers["m1"].directory.hint(SHARD, 7, None)
    assert bodies(world.ask(Receive())) == []


def test_managers_that_take_each_other_for_the_owner_find_out() -> None:
    """Restores of etcd may give one epoch out several times."""
    world = World(managers=2)
    world.run(10)
    for one, other in permutations(world.managers.values()):
        one.directory.hint(SHARD, 7, other.core.env.me)
    assert bodies(world.ask(Receive())) == []


def test_an_answer_that_was_overtaken_takes_no_shard_away() -> None:
    directory, queue = Directory(), QueueMetadata(queue_id="a" * 16, name="q")
    directory.queues[queue.queue_id] = queue
    directory.hint_shards(queue.home, [1], since_ms=10, now_ms=20)
    directory.hint_shards(queue.home, [], since_ms=5, now_ms=30)
    assert directory.hinted_shards(queue) == {1}
    directory.hint_shards(queue.home, [2], since_ms=21, now_ms=40)
    assert directory.hinted_shards(queue) == {2}


def test_only_the_process_that_a_hint_names_can_refute_it() -> None:
    directory = Directory()
    named, other = (ManagerProcess(manager=name, process_id=1) for name in ("m1", "m2"))
    directory.hint(SHARD, 7, named)
    directory.refute_hint(SHARD, other)
    assert directory.epoch_and_owner(SHARD) == (7, named)
    directory.refute_hint(SHARD, named)
    assert directory.epoch_and_owner(SHARD)[0] < 7


def test_a_record_that_is_written_anew_after_a_restore_replaces_a_hint() -> None:
    directory, record = Directory(), ShardRecord(epoch=1, replicas=(ReplicaId(node="a", incarnation="1"),))
    directory.hint(SHARD, 7, ManagerProcess(manager="m1", process_id=1))
    directory.learn(KeyValue(shard_record_key(SHARD), encode_record(record), 5))
    assert directory.epoch_and_owner(SHARD) == (1, None)
