"""Takeovers after restores of etcd, with wrong clocks, and in races."""

from __future__ import annotations

import pytest

from distribution_manager.core.consensus.takeover import Step, Takeover
from distribution_manager.core.etcd.records import ShardRecord
from distribution_manager.core.limits import HANDOFF_PAUSE_MS
from distribution_manager.core.manager_messages import Verdict
from shadowq.protocol.commands import Batch, Content, Receive, Send
from shadowq.protocol.node_messages import LOG_START, Fence, Fenced, Fetch, Position, Stale, Token
from tests.simulation.cluster.cluster import SHARD
from tests.simulation.cluster.process import EPOCH_MS
from tests.simulation.cluster.virtual_cluster import World

SEND = Send([Content("body")])
EMPTY = Batch([])
HOUR_MS = 3_600_000


def test_a_takeover_succeeds_if_a_restored_etcd_repeats_an_epoch() -> None:
    """P6: the replicas have promised this epoch to another attempt. The takeover must choose a greater epoch."""
    world = World(managers=2)
    world.run(10)
    backup = world.etcd.backup()
    assert world.ask(SEND)[0] is Verdict.DONE
    world.run(50)
    world.crash("m1")
    world.etcd.restore(backup)
    verdict, result, _ = world.ask(Receive(10), manager="m2", within_ms=5_000)
    assert verdict is Verdict.DONE
    assert isinstance(result, Batch)
    assert len(result.messages) == 1, "P1"


def test_takeovers_succeed_if_etcd_is_restored_past_several_owners() -> None:
    """P6: managers remember newer revisions than the restored etcd has. Nevertheless they must use its records."""
    world = World(managers=3)
    world.ask(SEND)
    world.run(50)
    backup = world.etcd.backup()
    world.crash("m1")
    assert world.ask(SEND, manager="m2", within_ms=5_000)[0] is Verdict.DONE
    assert world.ask(SEND, manager="m3", within_ms=5_000)[0] is Verdict.DONE
    world.run(50)
    alive = [manager for manager in world.managers.values() if manager.alive]
    owner = next(manager for manager in alive if SHARD in manager.owners)
    other = next(manager for manager in alive if manager is not owner)
    world.etcd.restore(backup)
    world.run(50)
    assert world.ask(SEND, manager=other.name, within_ms=5_000)[0] is Verdict.DONE, "the owner is alive"
    world.crash(owner.name)
    before = world.transactions(other.name)
    verdict, result, _ = world.ask(Receive(10), manager=other.name, within_ms=9_000)
    assert verdict is Verdict.DONE
    assert isinstance(result, Batch)
    assert len(result.messages) == 4, "P1"
    assert world.transactions(other.name) - before < 20


def test_a_takeover_survives_the_loss_of_the_store_it_fetches_from() -> None:
    """P6: the others are a quorum. The takeover must stop asking the replica that has lost everything."""
    world = World(managers=2)
    for _ in range(3):
        world.ask(SEND)
    world.crash("m1")
    answers = world.submit(SEND, manager="m2")
    for _ in range(5_000):
        fetched = [node for _, node, message in world.sent if isinstance(message, Fetch)]
        if fetched:
            break
        world.run(1)
    world.replace_store(fetched[0])
    world.run(5_000)
    assert answers == [(Verdict.DONE, None, None)]


def test_managers_that_lose_the_race_for_a_lock_forward_their_requests_at_once() -> None:
    world = World(managers=3)
    world.run(20)
    answers = [world.submit(SEND, manager=name) for name in world.managers]
    world.run(100)
    assert answers == [[(Verdict.DONE, None, None)]] * 3


def test_a_lock_that_only_the_watch_confirms_is_enough() -> None:
    world = World(managers=2)
    assert world.ask(SEND)[0] is Verdict.DONE
    world.loses = lambda source, target, message: source == "etcd" and message[1] is not None  # every outcome
    world.managers["m2"].take(SHARD)
    world.run(10)
    for manager in world.managers:
        assert world.ask(SEND, manager=manager, within_ms=9_000)[0] is Verdict.DONE
    assert world.managers["m2"].core.ownership.leader(SHARD) is not None


def test_lost_fences_are_repeated_while_the_read_of_such_a_lock_has_no_answer() -> None:
    world = World(managers=2)
    assert world.ask(SEND)[0] is Verdict.DONE
    lost = []

    def loses(source, target, message) -> bool:
        if isinstance(message, Fence) and target not in lost:
            lost.append(target)
            return True
        return source == "etcd" and message[1] is not None

    world.loses = loses
    world.managers["m2"].take(SHARD)
    for _ in range(100):
        world.run(0 if lost else 100)
    assert len(lost) == 3
    world.run(800)
    assert world.managers["m2"].core.ownership.leader(SHARD) is not None


@pytest.mark.parametrize("error_ms", [-HOUR_MS, HOUR_MS])
def test_one_regions_wrong_clock_does_not_set_the_shards_time(error_ms: int) -> None:
    """P2, P6: the owner and the node of its region answer first, and agree on a wrong time."""
    world = World(delays={("m1", "b"): 20, ("m1", "c"): 40})
    world.managers["m1"].clock.offset_ms = world.nodes["a"].clock.offset_ms = error_ms
    answers = world.submit(Send([Content("body")]))
    world.run(3_000)
    time_ms = world.nodes["b"].core.replicas[SHARD].machine.now_ms
    assert abs(time_ms - world.ms - EPOCH_MS) < 10_000
    assert error_ms < 0 or answers == [(Verdict.DONE, None, None)]


def test_a_takeover_leaves_out_an_uncommitted_entry_from_the_future() -> None:
    """P6: the times of entries never go back. So the chosen log must not end with an entry that a quorum refused."""
    world = World(delays={("m1", "b"): 20})
    first = world.managers["m1"]
    first.clock.offset_ms = world.nodes["a"].clock.offset_ms = HOUR_MS
    world.run(20)
    world.unlink("m1", "c")
    world.submit(SEND)
    world.run(1_000)
    assert world.nodes["a"].core.replicas[SHARD].time_ms > world.ms + EPOCH_MS + HOUR_MS // 2
    world.link("m1", "c")
    assert world.ask(SEND, within_ms=5_000) == (Verdict.DONE, None, None)
    world.run(200)
    assert abs(world.nodes["b"].core.replicas[SHARD].machine.now_ms - world.ms - EPOCH_MS) < 10_000


def test_a_shard_ahead_of_all_clocks_causes_no_endless_takeovers() -> None:
    """All clocks were set back. Nothing can be appended until they have caught up. Repeated takeovers do not help."""
    world = World()
    world.ask(SEND)
    world.run(100)
    manager = world.managers["m1"]
    manager.clock.offset_ms = -60_000
    for node in world.nodes.values():
        node.clock.offset_ms = -60_000
    before = world.transactions(manager.name)
    for _ in range(10):
        world.submit(SEND)
        world.run(500)
    assert world.transactions(manager.name) - before <= 6


def test_of_two_logs_with_the_same_epoch_the_committed_one_is_chosen() -> None:
    """Etcd and a disk were restored, so the epoch was used twice. The wrong log is longer, and its token is greater."""
    world = World(managers=2)
    answers = {
        "a": Fenced(SHARD, Token(8, 9), "a1", Position(7, 5, 222), LOG_START, 0, 0),
        "b": Fenced(SHARD, Token(8, 9), "b1", Position(7, 3, 111), Position(7, 3, 111), 0, 0),
    }
    record = ShardRecord(epoch=8, attempt=9, replicas=world.record.replicas)
    takeover = Takeover(world.managers["m1"].core.env, SHARD, record, 1, granted=True)
    for node, answer in answers.items():
        takeover.receive(node, answer)
    takeover.retry()
    world.run(5_000)
    takeover.retry()
    assert takeover.step is Step.DONE
    assert takeover.log.base == Position(7, 3, 111)


def test_a_late_takeover_leaves_an_owner_alone_that_has_taken_the_lock_anew() -> None:
    """Otherwise a manager that was offered a shard while it had no etcd takes it at any later time."""
    world = World(managers=3)
    world.ask(SEND)
    world.run(50)
    env = world.managers["m3"].core.env
    outdated = env.directory.shards[SHARD]
    for name in ("m2", "m1"):
        world.managers[name].take(SHARD)
        world.run(1_000)
    before = world.record
    assert before.owner == outdated[0].owner
    takeover = Takeover(env, SHARD, *outdated, granted=False)
    world.run(1_000)
    assert (takeover.step, world.record) == (Step.LOST, before)


def test_a_takeover_that_was_given_up_ignores_a_late_answer_of_etcd(monkeypatch) -> None:
    world, asked = World(managers=2), []
    world.ask(SEND)
    world.run(50)
    core = world.managers["m2"].core
    monkeypatch.setattr(core.env, "transact", lambda _, done: asked.append(done))
    core.ownership.take(SHARD)
    core.ownership.owners[SHARD].lose()
    asked.pop()(None)
    assert not asked


@pytest.mark.parametrize("is_running", [(False, True), (False, False), (True, True)], ids=["back", "gone", "handoff"])
def test_no_lock_is_repeated_against_the_recovered_owner_of_an_asynchronous_queue(is_running, monkeypatch) -> None:
    """P10: the first lock fails, since its revision is outdated. The owner is judged before and after that."""
    world, begun, judged = World(managers=2), [], iter(is_running)
    world.ask(SEND)
    monkeypatch.setattr(f"{Takeover.__module__}.may_lose_sends", lambda *_: True)
    monkeypatch.setattr(f"{Takeover.__module__}.is_running_rival", lambda *_: next(judged, True))
    other = world.managers["m2"]
    record, revision = other.core.directory.shards[SHARD]
    other.step(lambda: begun.append(Takeover(other.core.env, SHARD, record, revision - 1)))
    world.run(200)
    is_spared = is_running == (False, True)
    assert (begun[0].step is Step.LOST, other.core.directory.shards[SHARD][0] == record) == (is_spared, is_spared)


@pytest.mark.parametrize("is_asynchronous", [False, True])
def test_a_late_handoff_repeats_no_lock_of_an_asynchronous_queue(is_asynchronous, monkeypatch) -> None:
    """P10: after its pause, the owner acknowledges early again."""
    world, begun = World(managers=2), []
    world.ask(SEND)
    monkeypatch.setattr(f"{Takeover.__module__}.may_lose_sends", lambda *_: is_asynchronous)
    other = world.managers["m2"]
    record, revision = other.core.directory.shards[SHARD]
    other.step(lambda: begun.append(Takeover(other.core.env, SHARD, record, revision - 1)))
    begun[0].began_ms -= HANDOFF_PAUSE_MS
    world.run(200)
    assert (other.core.directory.shards[SHARD][0] == record) == is_asynchronous


@pytest.mark.parametrize("is_asynchronous", [False, True])
def test_an_outbid_lock_is_not_repeated_against_the_successor_of_an_asynchronous_queue(is_asynchronous, monkeypatch):
    """P10: m3 has claimed the shard after m2's lock, and etcd does not name it yet."""
    world, begun = World(managers=3), []
    world.ask(SEND)
    world.run(1_000)
    monkeypatch.setattr(f"{Takeover.__module__}.must_spare_successor", lambda *_: is_asynchronous)
    monkeypatch.setattr(Takeover, "_yields", lambda _: False)  # as when m2 hears a quorum again
    world.loses = lambda source, target, message: type(message) is Fence
    other, successor = world.managers["m2"], world.managers["m3"].core.env.me
    other.step(lambda: begun.append(Takeover(other.core.env, SHARD, *other.core.directory.shards[SHARD])))
    world.run(50)
    token = begun[0].record.token
    claimed = Token(token.epoch + 1, 1)
    other.step(begun[0].on_stale, Stale(SHARD, token, claimed, (successor.manager, successor.process_id)))
    world.run(50)
    assert (begun[0].step is Step.LOST, begun[0].record.epoch > claimed.epoch) == (is_asynchronous, not is_asynchronous)
