"""Takeovers that do not wait for etcd: when a successor claims a shard, and when it must not."""

from __future__ import annotations

import copy

import msgspec
import pytest

from distribution_manager.core.etcd.records import (
    Drain,
    ManagerProcess,
    encode_record,
    manager_key,
    meta_key,
    node_drain_key,
    shard_record_key,
)
from distribution_manager.core.etcd.transactions import Remove, Transaction
from distribution_manager.core.limits import SETTLE_AFTER_MS, WELL_AFTER_MS
from distribution_manager.core.manager_messages import Forward, Verdict
from distribution_manager.core.queue_config.shard_layout import ACKNOWLEDGE
from distribution_manager.core.recovery.rolled_back_shards import set_back_shards
from shadow_nodes.core.replica_catch_up import Pull
from shadow_nodes.core.replica_fencing import _newest_set
from shadowq.protocol.commands import Content, Receive, Send
from shadowq.protocol.node_messages import Appended, Claim, Fence, Fenced, LinkState, Pulse, Relay, Sightings, Unsettled
from tests.simulation.cluster.cluster import QUEUE_ID, SHARD
from tests.simulation.cluster.virtual_cluster import World

KEY = shard_record_key(SHARD)
DONE = (Verdict.DONE, None, None)
QUICKLY_MS = 600


def send(body):
    return Send([Content(body)])


def busy(managers=3, **arguments):
    """m1 owns the shard, and all managers send quick pulses."""
    world = World(managers=managers, **arguments)
    world.ask(send("first"))
    world.run(1_500)
    keep_busy(world, 600)
    return world


def keep_busy(world, duration_ms, managers=None):
    for _ in range(duration_ms // 100):
        for manager in managers or world.managers:
            world.submit(None, manager=manager)
        world.run(100)


def without_etcd(world):
    world.loses = lambda source, target, message: "etcd" in (source, target)


def bodies(world, manager):
    return sorted(one.content.body for one in world.ask(Receive(10, 60_000), manager=manager)[1].messages)


def sent(world, kind):
    messages = (
        (source, one)
        for source, _, message in world.sent
        for one in (message if isinstance(message, list) else [message])
    )
    return [(source, one) for source, one in messages if isinstance(one, kind)]


def owners(world):
    return [name for name, one in world.managers.items() if SHARD in one.owners]


def test_a_successor_serves_without_etcd_and_writes_the_record_later():
    world = busy()
    without_etcd(world)
    world.deaf |= {"m1", "a"}
    assert world.ask(send("x"), manager="m3", within_ms=QUICKLY_MS) == DONE
    assert {source for source, _ in sent(world, Claim)} == {"m2"}, "m3 has left it to the first successor"
    assert bodies(world, "m3") == ["first", "x"]
    assert (world.record.owner.manager, world.record.epoch) == ("m1", 1)
    world.loses = lambda *_: False
    world.run(10_000)
    assert (world.record.owner.manager, world.record.epoch, world.record.primary) == ("m2", 2, "b")


def test_an_owner_that_is_heard_but_hears_nothing_is_replaced():
    world = busy()
    world.loses = lambda source, target, message: target == "m1" and source != "a"
    assert world.ask(send("x"), manager="m2", within_ms=QUICKLY_MS) == DONE
    world.run(10)  # the record follows the first answer
    assert world.record.owner.manager == "m2"


@pytest.mark.parametrize(("times", "owner"), [(1, "m1"), (5, "m2")])
def test_an_owner_whose_links_are_late_again_and_again_is_replaced(times, owner):
    """No single gap is long enough for a suspicion."""
    world = busy()
    for _ in range(times):
        world.loses = lambda source, target, message: target == "m1" and source in {"b", "c"}
        keep_busy(world, 200, ["m2"])
        world.loses = lambda *_: False
        world.run(50)
    keep_busy(world, 1_000)
    assert world.record.owner.manager == owner


def test_a_second_failure_before_etcd_is_back():
    world = busy()
    without_etcd(world)
    world.crash("m1")
    assert world.ask(send("x"), manager="m2") == DONE
    world.crash("m2")
    assert world.ask(send("y"), manager="m3", within_ms=QUICKLY_MS) == DONE
    assert bodies(world, "m3") == ["first", "x", "y"]


def test_a_restarted_owner_leaves_the_shard_to_a_successor_that_etcd_does_not_name_yet():
    world = busy()
    world.delays["m2", "etcd"] = 4_000
    world.crash("m1")
    world.ask(send("x"), manager="m2")
    world.start("m1")
    world.run(2_000)
    world.ask(send("y"), manager="m1")
    assert owners(world) == ["m2"]
    assert world.managers["m2"].core.ownership.losses == 0


@pytest.mark.parametrize("unregistered", [[], ["m1", "m2", "m3"]])
def test_the_first_request_at_a_restarted_owner_spares_a_successor(unregistered):
    world = busy()
    world.delays["m2", "etcd"] = 300
    world.crash("m1")
    assert world.ask(send("x"), manager="m2") == DONE
    world.start("m1")
    keys = [manager_key(name) for name in unregistered]
    registry = world.etcd.transact(Transaction([], [], keys)).found
    world.etcd.transact(Transaction([], [Remove(key) for key in keys]))
    answers = world.submit(send("y"), manager="m1")
    world.run(100)
    for key, item in registry.items():
        world.write_key(key, item.value)
    world.run(QUICKLY_MS)
    assert answers == [DONE]
    world.run(2_000)
    assert (owners(world), world.managers["m2"].core.ownership.losses) == (["m2"], 0)


@pytest.mark.parametrize("down", [[], ["m2", "m3"]])
def test_a_restarted_owner_without_a_successor_waits_for_no_manager(down):
    world = busy()
    for name in ("m1", *down):
        world.crash(name)
    world.start("m1")
    assert world.ask(send("x"), manager="m1", within_ms=100) == DONE
    world.run(100)
    assert (owners(world), world.record.owner) == (["m1"], world.managers["m1"].core.env.me)


@pytest.mark.parametrize("far_nodes", ["", "bc"])
def test_a_restarted_owner_whose_lock_ties_with_a_claim_does_not_leave_the_shard_unserved(far_nodes):
    world = busy(delays={path: 20 for node in far_nodes for path in (("m1", node), (node, "m1"))})
    world.delays["m2", "etcd"] = 300
    world.crash("m1")
    assert world.ask(send("x"), manager="m2") == DONE
    world.start("m1")
    world.run(20)
    world.managers["m1"].take(SHARD)  # It locks by itself if no manager has told it of the claim.
    answers = world.submit(send("y"), manager="m1")
    world.run(QUICKLY_MS + (200 if far_nodes else 0))
    assert (answers, owners(world)) == ([DONE], ["m1"])


def test_a_takeover_that_has_waited_for_etcd_spares_a_successor_that_serves_by_now():
    world = busy()
    without_etcd(world)
    world.crash("m1")
    late = world.managers["m3"]
    late.step(late.core.ownership.take, SHARD)
    assert world.ask(send("x"), manager="m2") == DONE
    world.run(1_500)
    assert world.ask(send("y"), manager="m3") == DONE
    assert late.owners[SHARD].waits_for_etcd
    world.loses = lambda source, target, message: {source, target} == {"m2", "etcd"}
    keep_busy(world, 4_000, ["m2", "m3"])
    assert (SHARD in late.owners, world.managers["m2"].core.ownership.losses) == (False, 0)


def test_a_late_first_request_goes_to_the_first_successor_though_the_scan_has_met_the_shard():
    world = busy()
    world.delays["m2", "etcd"] = 4_000
    world.crash("m1")
    world.run(2_000)
    world.ask(send("x"), manager="m3")
    assert "m2" in owners(world)
    assert world.managers["m3"].core.ownership.takeovers == 0


@pytest.fixture
def rivals(monkeypatch):
    """Successors without a link do not wait for each other."""
    monkeypatch.setattr("distribution_manager.core.ownership.has_detour", lambda *_: False)
    return busy()


def deposed_by_a_lost_claim(world, *, stays_cut):
    """m2 and m3 both claim. m3 loses, but its promise stays on c, and deposes m2 when that reaches c again."""
    without_etcd(world)
    between = [("m2", "m3"), ("m3", "m2")]
    for link in [("m2", "c"), ("m3", "b"), *between]:
        world.unlink(*link)
    world.delays["m3", "a"] = 20
    keep_busy(world, 4_000)
    world.managers["m1"].pause()
    keep_busy(world, 600, ["m2", "m3"])
    world.managers["m1"].resume()
    world.loses = lambda *_: False
    for link in [("m3", "b"), *([] if stays_cut else between)]:
        world.link(*link)
    world.run(5_000)
    world.link("m2", "c")
    world.run(2_000)
    assert world.managers["m2"].core.ownership.losses
    return world


@pytest.mark.parametrize("stays_cut", [False, True])
def test_clients_of_an_owner_that_a_lost_claim_has_deposed_are_served(rivals, stays_cut):
    world = deposed_by_a_lost_claim(rivals, stays_cut=stays_cut)
    assert world.ask(send("x"), manager="m2", within_ms=20_000)[0] is Verdict.DONE


def test_a_shard_whose_owner_a_lost_claim_has_deposed_gets_an_owner_without_a_request(rivals):
    assert len(owners(deposed_by_a_lost_claim(rivals, stays_cut=False))) == 1


def test_a_former_owner_that_etcd_still_names_does_not_take_the_shard_back():
    world = busy()
    world.delays["m2", "etcd"] = 3_000
    world.managers["m1"].pause()
    assert world.ask(send("x"), manager="m2") == DONE
    world.managers["m1"].resume()
    assert world.ask(send("y")) == DONE
    assert world.managers["m1"].core.ownership.takeovers == 1
    assert owners(world) == ["m2"]


def replaced_without_etcd():
    """m1 runs, and etcd names it. m2 serves the shard."""
    world = busy()
    without_etcd(world)
    world.managers["m1"].pause()
    keep_busy(world, 600, ["m2", "m3"])
    world.managers["m1"].resume()
    keep_busy(world, 4_000)
    assert owners(world) == ["m2"]
    return world


@pytest.mark.parametrize("failure", ["pause", "crash"])
def test_a_former_owner_that_etcd_still_names_replaces_its_failed_successor(failure):
    world = replaced_without_etcd()
    world.crash("m2") if failure == "crash" else world.managers["m2"].pause()
    assert world.ask(send("x"), manager="m3", within_ms=1_500) == DONE
    assert bodies(world, "m3") == ["first", "x"]
    world.loses = lambda *_: False
    world.run(5_000)
    assert world.record.token == world.managers["m1"].owners[SHARD].record.token


def test_a_successor_is_found_by_managers_that_have_forgotten_it():
    world = replaced_without_etcd()
    for name in ("m1", "m3"):
        world.managers[name].core.directory.refute_hint(SHARD, world.managers["m2"].core.env.me)
    assert world.ask(send("x"), manager="m3") == DONE


def test_a_former_owner_that_has_forgotten_its_successor_spares_it_when_etcd_is_back():
    world = replaced_without_etcd()
    token = world.managers["m2"].owners[SHARD].record.token
    world.loses = lambda source, target, message: {source, target} == {"etcd", "m2"}
    world.managers["m1"].core.directory.refute_hint(SHARD, world.managers["m2"].core.env.me)  # A snapshot does so.
    assert world.ask(send("x"), manager="m1") == DONE
    assert (owners(world), world.managers["m2"].owners[SHARD].record.token) == (["m2"], token)


def test_the_promise_to_a_claim_that_has_lost_needs_no_etcd_either(rivals):
    """m2 and m3 both claim. m3's greater epoch stays on one replica, and deposes m2 when their link is back."""
    world = rivals
    without_etcd(world)
    cut = [("m2", "c"), ("m2", "m3"), ("m3", "m2"), ("m3", "b")]
    for link in cut:
        world.unlink(*link)
    world.delays["m3", "a"] = 20
    keep_busy(world, 4_000)
    world.managers["m1"].pause()
    keep_busy(world, 600, ["m2", "m3"])
    world.managers["m1"].resume()
    keep_busy(world, 1_000)
    assert [node.core.replicas[SHARD].promised.epoch for node in world.nodes.values()] == [2, 2, 3]
    for link in cut:
        world.link(*link)
    world.run(2_000)
    for manager in world.managers:
        assert world.ask(send(manager), manager=manager) == DONE
    assert bodies(world, "m1") == ["first", "m1", "m2", "m3"]


def test_nobody_claims_a_shard_whose_set_may_be_changing():
    world = busy()
    world.delays["m1", "etcd"] = 60_000
    world.replace_store("c")
    world.run(1_000)
    without_etcd(world)
    world.crash("m1")
    answers = world.submit(send("x"), manager="m2")
    world.run(900)
    assert sent(world, Unsettled)
    assert (answers, world.nodes["b"].core.replicas[SHARD].promised.epoch) == ([], 1)


def test_a_successor_with_an_old_record_does_not_serve_with_the_old_set():
    world = busy(managers=2, spares="de")
    world.managers["m2"].etcd.watch.interrupted = True
    world.set_factor(4)
    world.run(5_000)
    assert world.members == "abcde"
    world.crash("m1")
    assert world.ask(send("x"), manager="m2") == DONE
    assert len(world.managers["m2"].owners[SHARD].record.replicas) == 5


def b_learns_again(loses):
    """The set has gone from abc to ade, unknown to c and m3. Then b is asked to copy the log anew."""
    world = busy(spares="de", heal_after_ms=2_000)
    for _ in range(3):
        world.ask(send("x" * 200_000))
    world.run(500)
    world.managers["m3"].etcd.watch.interrupted = True
    world.loses = lambda *way: apart({"c", "m3"}, *way) or loses(*way)
    world.write_key(node_drain_key("b"), encode_record(Drain(evacuate=True)))
    world.run(12_000)
    assert (world.members, world.nodes["b"].core.replicas[SHARD].blank) == ("ade", True)
    world.etcd.transact(Transaction([], [Remove(node_drain_key("b"))]))
    world.set_factor(3)
    world.run(4_000)
    return world


def apart(group, source, target, _):
    return (source in group) != (target in group) and target != "disk"


@pytest.mark.slow
def test_a_former_member_that_copies_the_log_anew_grants_no_claim_on_its_former_set():
    world = b_learns_again(lambda source, _, message: source == "b" and isinstance(message, Pull) and message.after_seq)
    copied = world.nodes["b"].core.replicas[SHARD].machine.replica_set
    assert (copied.version, copied.settled) == (1, True)
    world.loses = lambda *way: apart({"b", "c", "m3"}, *way)
    world.run(6_000)
    assert world.ask(send("x"), manager="m3", within_ms=15_000)[0] is Verdict.EXPIRED
    assert "b" in {source for source, _ in sent(world, Unsettled)}


@pytest.mark.parametrize("restarts", [False, True])
def test_a_former_member_that_is_back_in_the_set_grants_claims(restarts):
    world = b_learns_again(lambda *_: False)
    assert world.members == "abde"
    if restarts:
        world.crash("b")
        world.start("b")
        world.run(2_000)
    world.loses = lambda *way: apart({"c", "m3"}, *way) or "etcd" in way[:2]
    world.crash("a")
    world.crash("m1")
    assert world.ask(send("x"), manager="m2") == DONE


def test_the_set_is_settled_again_if_the_announced_change_does_not_come():
    world = busy()
    world.managers["m1"].owners[SHARD].leader.membership._rules_out_claims()
    world.run(SETTLE_AFTER_MS + 2_000)
    without_etcd(world)
    world.crash("m1")
    assert world.ask(send("x"), manager="m2", within_ms=QUICKLY_MS) == DONE


def test_a_change_that_is_cancelled_and_begun_again_in_a_stall_still_unsettles_the_set():
    world = busy(spares="d")
    world.loses = lambda source, target, message: source in "bc" and isinstance(message, Appended | Fenced)
    world.submit(send("stuck"))
    world.run(1_000)
    for factor in (3, 2, 3):
        world.set_factor(factor)
        world.run(5_000)
    claimable = []

    def look():
        if world.members == "abcd" and not claimable:
            claimable.append(_newest_set(world.nodes["a"].core.replicas[SHARD]).settled)

    world.etcd.listeners.append(look)
    world.loses = lambda *_: False
    for node in "bc":
        world.crash(node)
        world.start(node)
    world.run(5_000)
    assert claimable == [False]


@pytest.mark.parametrize("lost", ["both ways", "to the nodes", "from the nodes"])
def test_a_lock_holder_without_a_quorum_leaves_a_working_successor_alone(lost):
    """m3 takes the lock, and reaches only c. The others have no etcd from then on."""
    world = busy()
    cut = {("m3", node) for node in "ab" if lost != "from the nodes"}
    cut |= {(node, "m3") for node in "ab" if lost != "to the nodes"}
    world.loses = lambda source, target, message: (source, target) in cut
    world.managers["m3"].step(world.managers["m3"].core.ownership.take, SHARD)
    world.run(20)
    cut |= {("m1", "etcd"), ("m2", "etcd")}
    keep_busy(world, 3_000)
    world.sent.clear()
    keep_busy(world, 5_000)
    assert sent(world, Claim | Fence) == []
    assert world.ask(send("x"), manager="m3") == DONE


def test_an_owner_that_etcd_does_not_name_changes_nothing():
    world = busy()
    world.delays["m2", "etcd"] = 3_000
    world.crash("m1")
    world.ask(send("x"), manager="m2")
    world.replace_store("c")
    world.run(2_000)
    assert not world.managers["m2"].owners[SHARD].leader.membership.idle
    assert world.nodes["b"].core.replicas[SHARD].machine.replica_set.settled
    del world.delays["m2", "etcd"]
    world.run(10_000)
    assert (world.record.owner.manager, world.record.version) == ("m2", 2)


@pytest.mark.parametrize(
    ("change", "wins"),
    [({"epoch": 2}, True), ({"owner": None}, True), ({"primary": "b", "outside": ("z",)}, False)],
    ids=["a later lock", "an operator", "the former owner"],
)
def test_a_record_that_has_changed_since_the_claim(change, wins):
    world = busy()
    world.delays["m2", "etcd"] = 500
    world.managers["m2"].etcd.watch.interrupted = True
    world.crash("m1")
    world.ask(send("x"), manager="m2")
    claimed = world.managers["m2"].owners[SHARD].record.token
    world.write_key(KEY, encode_record(msgspec.structs.replace(world.record, **change)))
    world.run(4_000)
    assert (world.record.token != claimed) == wins
    assert wins or world.record.outside == ("z",)
    assert bodies(world, "m3") == ["first", "x"]


@pytest.mark.parametrize("newer_by", [0, 1])
def test_a_claim_overwrites_no_other_set_unless_it_is_older(newer_by):
    world = busy(managers=2)
    world.delays["m2", "etcd"] = 500
    world.managers["m2"].etcd.watch.interrupted = True
    world.crash("m1")
    world.ask(send("x"), manager="m2")
    claimed, record = world.managers["m2"].owners[SHARD].record.token, world.record
    other = msgspec.structs.replace(record, replicas=record.replicas[:2], version=record.version + newer_by)
    world.write_key(KEY, encode_record(other))
    tokens = set()
    world.etcd.listeners.append(lambda: tokens.add(world.record.token))
    world.run(4_000)
    assert tokens
    assert claimed not in tokens


@pytest.mark.parametrize("has_lock", [False, True])
def test_an_owner_from_before_a_rollback_does_not_undo_the_operators_decision(has_lock):
    world = World(3, spares="de")
    for _ in range(12):
        world.ask(send("early"))
        world.run(1_000)
    stores, backup = {name: copy.deepcopy(world.nodes[name].store) for name in "abc"}, world.etcd.backup()
    world.set_factor(5)
    for lost in ("", "d", "e"):  # The replica set's version rises with each new store.
        if lost:
            world.replace_store(lost)
        for _ in range(12):
            world.ask(send("later"), within_ms=9_000)
            world.run(1_000)
    for name in ("m3", "m1") * 3:
        world.managers[name].step(world.managers[name].core.ownership.take, SHARD)
        world.run(1_500)
    world.run(6_000)
    keep_busy(world, 600)
    frozen, other = world.managers["m2"], world.managers["m3"]
    world.loses = lambda source, target, message: not has_lock and {source, target} == {"m2", "etcd"}
    world.crash("m1")
    world.ask(send("x"), manager="m2", within_ms=9_000)
    world.run(500)
    assert frozen.owners[SHARD].leader.membership.recorded == has_lock
    frozen.pause()
    other.pause()
    world.etcd.restore(backup)
    for name, node in world.nodes.items():
        world.crash(name)
        node.store = stores[name] if name in stores else node.new_store()
    for name in world.nodes:
        world.start(name)
    other.resume()
    world.run(12_000)
    (waiting,) = set_back_shards(other.core.env)
    world.write_key(KEY, encode_record(waiting.accepted))
    world.run(3_000)
    assert world.ask(send("accepted"), manager="m3", within_ms=20_000) == DONE
    world.loses = lambda *_: False
    frozen.resume()
    world.run(15_000)
    assert not set_back_shards(other.core.env)
    assert world.ask(send("resumed"), manager="m3", within_ms=20_000) == DONE


def test_a_successor_that_finds_an_older_set_in_a_restored_etcd_corrects_it():
    world = busy(managers=2, spares="de")
    backup = world.etcd.backup()
    world.set_factor(5)
    world.run(5_000)
    keep_busy(world, 600)
    world.managers["m2"].etcd.watch.interrupted = True
    world.crash("m1")
    world.etcd.restore(backup)
    assert world.members == "abc"
    keep_busy(world, 2_000, ["m2"])
    assert len({claim.token for _, claim in sent(world, Claim)}) == 1
    assert (world.record.owner.manager, world.members) == ("m2", "abcde")
    assert world.managers["m2"].core.records_restored == 1
    assert bodies(world, "m2") == ["first"]


@pytest.mark.parametrize("change", [{"owner": None}, {"epoch": 9}], ids=["an operator", "a later lock"])
def test_a_claim_that_loses_to_a_restored_record_is_not_repeated_without_end(change):
    world = busy(managers=2, spares="de")
    backup = world.etcd.backup()
    world.set_factor(5)
    world.run(5_000)
    keep_busy(world, 600)
    world.managers["m2"].etcd.watch.interrupted = True
    world.crash("m1")
    world.etcd.restore(backup)
    world.put(KEY, encode_record(msgspec.structs.replace(world.record, **change)))
    keep_busy(world, 3_000, ["m2"])
    assert len({claim.token for _, claim in sent(world, Claim)}) <= 2
    assert (world.record.owner.manager, world.members) == ("m2", "abcde")
    assert bodies(world, "m2") == ["first"]


def test_an_unreadable_record_is_not_overwritten_by_a_claim():
    world = busy(managers=2)
    world.managers["m2"].etcd.watch.interrupted = True
    world.put(KEY, b"?")
    world.crash("m1")
    assert world.ask(send("x"), manager="m2") == DONE
    world.run(2_000)
    assert not world.managers["m2"].owners[SHARD].leader.membership.recorded


def test_an_asynchronous_queue_keeps_the_long_bound():
    world = busy()
    queue = msgspec.structs.replace(world.queue, attributes={ACKNOWLEDGE: "first"}, version=9)
    world.put(meta_key(QUEUE_ID), encode_record(queue))
    world.managers["m1"].pause()
    keep_busy(world, 1_200, ["m2"])
    assert not sent(world, Claim)
    keep_busy(world, 1_000, ["m2"])
    assert "m2" in owners(world)


def test_nodes_that_have_stalled_suspect_nobody():
    world = busy()
    for node in world.nodes.values():
        node.pause()
    keep_busy(world, 800)
    for node in world.nodes.values():
        node.resume()
    keep_busy(world, 1_000)
    assert not [one for _, message in sent(world, Sightings) for one in message.sightings if one.state != LinkState.UP]
    assert world.record.epoch == 1


def test_a_manager_that_has_stalled_asks_for_more_patience_and_gets_no_shards_for_a_while():
    world = busy()
    m1 = world.managers["m1"]
    process, failures = (
        ManagerProcess(manager="m1", process_id=m1.core.env.me.process_id),
        world.managers["m2"].core.env.failures,
    )
    m1.pause()
    keep_busy(world, 700, ["m2"])
    m1.resume()
    keep_busy(world, 500)
    assert [one.bound_ms for source, one in sent(world, Pulse) if source == "m1"][-1] > 900
    assert not failures.is_well(process, world.managers["m2"].core.env.now.monotonic_ms)
    world.run(WELL_AFTER_MS)
    assert failures.is_well(process, world.managers["m2"].core.env.now.monotonic_ms)


@pytest.mark.parametrize(("kind", "relay"), [(Forward, "m3"), (Relay, "a")])
def test_requests_go_around_a_silent_link(monkeypatch, kind, relay):
    world = busy()
    if kind is Forward:
        monkeypatch.setattr(world.managers["m2"].core.router.forwarding.detours, "route_to", lambda _: None)
    world.loses = lambda source, target, message: {source, target} == {"m1", "m2"}
    assert world.ask(send("x"), manager="m2", within_ms=QUICKLY_MS) == DONE
    assert world.ask(send("y"), manager="m2", within_ms=20) == DONE
    assert relay in {source for source, one in sent(world, kind) if kind is Relay or one.command == send("x")}
    assert (bodies(world, "m2"), world.record.epoch) == (["first", "x", "y"], 1)


@pytest.mark.parametrize("later_writes", [0, 1])
def test_an_abandoned_takeover_does_not_shield_the_suspected_owner(monkeypatch, later_writes):
    core = busy().managers["m2"].core
    monkeypatch.setattr(core.env.failures, "suspected", lambda _, process, __: process.manager == "m1")
    core.ownership.take(SHARD)
    record, revision = core.directory.shards[SHARD]
    core.directory.shards[SHARD] = record, revision + later_writes
    core.ownership.owners[SHARD].lose()
    assert core.ownership.dismiss(SHARD)
    assert core.ownership.take_if_due(SHARD, stagger_ms=0)


def test_a_manager_without_a_quorum_takes_no_lock():
    world = busy()
    for node in "ab":
        world.unlink("m3", node)
    keep_busy(world, 2_000)
    world.managers["m3"].take(SHARD)
    keep_busy(world, 1_000)
    assert (owners(world), world.record.epoch) == (["m1"], 1)


def test_a_request_through_a_node_is_repeated_when_the_owner_connects_to_it_anew():
    world = busy(managers=2)
    world.unlink("m2", "m1")
    world.loses = lambda source, target, message: target == "m1" and isinstance(message, Relay)
    answers = world.submit(send("x"), manager="m2")
    world.run(100)
    assert answers == []
    world.loses = lambda *_: False
    world.unlink("m1", "a")
    world.link("m1", "a")
    world.run(QUICKLY_MS)
    assert (answers, bodies(world, "m2")) == ([DONE], ["first", "x"])
