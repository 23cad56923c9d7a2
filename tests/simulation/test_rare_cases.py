"""Scripts for cases that few seeds reach. Each finds a deliberate fault: see catches.json."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from distribution_manager.core.manager_messages import Verdict
from distribution_manager.core.queue_config.queue_attributes import configure_commands
from shadowq.protocol.commands import (
    Cancel,
    ChangeVisibility,
    Configure,
    Content,
    OutboxMessage,
    Refusal,
    Refused,
    Send,
    Undo,
)
from shadowq.protocol.node_messages import Appended
from shadowq.protocol.tasks import Limits, TaskRules
from tests.simulation.cluster.cluster import SHARD
from tests.simulation.cluster.loop import SECOND
from tests.simulation.cluster.sharded_world import ShardedWorld
from tests.simulation.cluster.virtual_cluster import World
from tests.simulation.outages.script import BEGIN_US, Script, fault
from tests.simulation.plan import Fault
from tests.simulation.test_task_rules import LEASE_MS, AuditedShard, failed_family
from tests.unit.distribution_manager.core.consensus.test_delegations import SEND, TRIP_MS, distant
from tests.unit.distribution_manager.core.consensus.test_shard_time import (
    assert_hidden_for_its_time,
    receive,
    set_clocks,
)
from tests.unit.distribution_manager.core.sharding.test_without_etcd import FOR_EVER_MS, grown_behind_m4


def test_plain_messages_count_against_a_new_limit_in_flight() -> None:
    shard = AuditedShard(status_ms=0)
    shard.do(Send([Content("first"), Content("second")]))
    shard.receive()
    shard.do(Configure(replace(shard.settings, version=2, rules=TaskRules(queue_limits=Limits(in_flight=1)))))
    shard.check("nobody")


def test_a_former_consumer_saves_no_progress() -> None:
    shard = AuditedShard()
    shard.submit("task")
    former = shard.receive()
    shard.receive(after_hours=13)
    shard.do(ChangeVisibility([(*former, LEASE_MS)], ("late",)))
    shard.check("task")


def test_a_cancelled_task_holds_its_group_while_it_may_run() -> None:
    shard = AuditedShard(fifo=True)
    shard.submit("first")
    shard.submit("second")
    shard.receive()
    shard.do(Cancel([("first", shard.group)], running=True))
    shard.check("second")


def test_a_dependency_that_is_redriven_later_releases_its_task() -> None:
    shard = failed_family()
    shard.redrive("child")
    shard.redrive("parent")
    shard.finish()
    shard.check("child")


def test_a_status_is_forgotten_once_its_dependents_have_ended() -> None:
    shard = AuditedShard()
    shard.submit("parent")
    shard.submit("child", "parent")
    shard.finish()
    shard.finish()
    shard.check("parent", after_hours=5)


def assert_a_and_b_commit_nothing(world: World) -> None:
    """The send comes from b's region, so the owner would delegate its commit to b."""
    world.delays |= {(node, "disk"): 5 * TRIP_MS for node in "cd"}
    answers = world.submit(SEND, manager="m2")
    world.run(3 * TRIP_MS)
    assert world.nodes["b"].core.replicas[SHARD].log.last == world.managers["m1"].leader(SHARD).replication.last
    assert answers == []
    world.loses = lambda *_: False
    world.run(5_000)
    assert [verdict for verdict, *_ in answers] == [Verdict.DONE]


def test_a_store_that_has_no_vote_yet_completes_no_quorum() -> None:
    world = distant()
    world.loses = lambda source, target, _: (source, target) == ("m1", "etcd")
    world.replace_store("b")
    world.run(1_000)
    assert_a_and_b_commit_nothing(world)


def test_a_delegated_commit_needs_both_quorums_while_the_set_changes() -> None:
    world = distant(spares="d")
    replication = world.managers["m1"].leader(SHARD).replication
    world.loses = lambda source, target, _: (source, target) == ("m1", "etcd") and len(replication.voters.sets) == 2
    world.set_factor(3)
    world.run(2_000)
    assert [len(voters) for voters in replication.voters.sets] == [3, 4]
    assert_a_and_b_commit_nothing(world)


@pytest.mark.parametrize("acknowledge", ["majority", "first"])
def test_a_send_for_a_shard_that_has_closed_goes_to_an_open_one(acknowledge: str) -> None:
    world = ShardedWorld(Acknowledge=acknowledge)
    world.change(Shards="2")
    world.reach("open", "open", "idle")
    world.give("m3", "before")
    world.delays["watch", "m3"] = FOR_EVER_MS
    world.change(Shards="1")
    world.reach("open", "closed", "idle")
    world.give("m3", "after")
    assert world.held() == [1, 1, 0]


def test_a_send_that_a_silent_shard_may_have_goes_to_no_other() -> None:
    world = ShardedWorld()
    silent = world.stored.shard(2)
    world.loses = lambda source, target, message: isinstance(message, Appended) and message.shard == silent
    answers = world.submit(Send([Content("x")]), manager="m3")
    world.wait(answers.copy, step_ms=500)
    assert (answers[0][0], world.held()[:2]) == (Verdict.EXPIRED, [0, 0])


def test_a_manager_without_etcd_reads_a_closed_shard_that_it_has_never_seen() -> None:
    world = grown_behind_m4()
    world.give("m3", "x")
    world.change(Shards="1")
    world.reach("open", "idle", "closed")
    assert world.take("m4") == ["x"]


def test_a_pause_holds_in_a_shard_whose_owner_has_not_seen_it_in_etcd() -> None:
    world, verdicts = ShardedWorld(), []
    world.give("m3", "x")
    world.delays["watch", "m3"] = FOR_EVER_MS
    world.change(Paused="true")
    commands = configure_commands(world.stored)
    for shard, command in commands.items():
        manager = world.managers["m1"]
        manager.input_now(manager.submit, shard, command, 0, lambda _, verdict, *__: verdicts.append(verdict))
    world.wait(lambda: verdicts == [Verdict.DONE] * len(commands))
    assert (world.take("m3"), world.held()) == ([], [0, 0, 1])


def test_of_two_undos_that_have_read_the_same_log_only_one_counts() -> None:
    world = World()
    seen_seq = world.ask(None)[2].seq
    deleted = OutboxMessage(1, (1, 1, 0), Content("x"), world.managers["m1"].now().clock_ms, "q", redriven=True)
    first, second = (world.ask(Undo(SHARD, [deleted], seen_seq=seen_seq))[1] for _ in range(2))
    assert (first.taken, second, world.ask(None)[2].held) == (1, Refused(Refusal.OUTDATED), 1)


def test_two_replicas_that_agree_outvote_all_clocks_that_were_set_back() -> None:
    world = World(managers=2, spares="de")
    world.ask(Send([Content("x")]))
    assert len(receive(world)) == 1
    received_ms = world.ms
    world.crash("c")
    world.run(5_000)
    set_clocks(world, -4_000)
    world.run(5_000)
    world.crash("m1")
    assert receive(world, "m2") == []
    assert_hidden_for_its_time(world, received_ms)


def test_no_receive_is_answered_late_after_a_manager_s_clock_has_stood_still() -> None:
    """The checkers alone judge. The stop is shorter than the difference between the clocks."""
    run = Script(Fault(BEGIN_US, "clock_stop", 2 * SECOND, 5), visible_ms_min=0, skew_ms=3_000, clients=20)
    assert {manager for one in run.history.faults for manager, _ in one.links} == {"mb"}


def test_messages_stay_for_their_whole_retention_period() -> None:
    """Calls are so rare that messages wait for most of it."""
    run = Script(attributes={"MessageRetentionPeriod": "2"}, think_us=3 * SECOND, load_us=30 * SECOND)
    assert any(op.status == "ok" and not op.got for op in run.history.of("receive"))


def test_each_layout_is_logged_before_the_next_although_disks_are_slow() -> None:
    plan = {"shards": True, "bounds": {"layout_step_ms": 0}, "think_us": SECOND}
    run = Script(fault("hasty_changes", 4), **plan)
    assert max(queue.layout_number for queue in run.metadata().values()) > 2
