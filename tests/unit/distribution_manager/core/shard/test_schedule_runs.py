"""Each time of a schedule gives one message: without clients, with clocks that are set, with changes that race."""

from __future__ import annotations

import json

import pytest
from msgspec.structs import replace

from distribution_manager.core.etcd.records import encode_record, meta_key
from distribution_manager.core.limits import SCHEDULE_CHECK_MS
from distribution_manager.core.queue_config.queue_attributes import settings_of
from shadowq.protocol.commands import Configure
from shadowq.protocol.message_rules import unpack_attributes
from shadowq.protocol.task_options import SCHEDULED_TIMESTAMP
from tests.simulation.cluster.cluster import QUEUE_ID, SHARD
from tests.simulation.cluster.process import EPOCH_MS
from tests.simulation.cluster.virtual_cluster import World

DAY_MS = 24 * 3_600_000
PERIOD_MS = 2_000
ATTRIBUTES = {"Schedule.s": json.dumps({"cron": "*/2 * * * * *", "body": "x"}), "MessageRetentionPeriod": "90"}


def scheduled(managers: int = 1) -> World:
    world = World(managers=managers)
    world.put(meta_key(QUEUE_ID), encode_record(replace(world.queue, attributes=ATTRIBUTES, version=3)))
    world.ask(None)
    world.run(1_000)
    return world


def check_runs(world: World) -> None:
    """Lets time pass. Runs for times that have not come are left out."""
    world.run(SCHEDULE_CHECK_MS + PERIOD_MS)
    now_ms = EPOCH_MS + world.ms - 100
    messages = world.nodes["a"].core.replicas[SHARD].machine.browse()
    attributes = [one for message in messages for one in unpack_attributes(message.content.attributes)]
    times_ms = [int(value) for name, _, value in attributes if name == SCHEDULED_TIMESTAMP]
    assert [one for one in times_ms if one < now_ms] == list(range(EPOCH_MS + PERIOD_MS, now_ms, PERIOD_MS))


@pytest.mark.parametrize("wrong_ms", [400 * DAY_MS, 60_000, -400 * DAY_MS])
def test_clocks_that_were_wrong_for_a_while_lose_and_double_no_run(wrong_ms: int) -> None:
    world = scheduled()
    for offset_ms in (wrong_ms, 0):
        world.run(2 * PERIOD_MS)
        for process in world.processes.values():
            process.clock.offset_ms = offset_ms
    check_runs(world)


def test_an_earlier_change_of_the_queue_that_arrives_late_does_not_end_a_schedule() -> None:
    world = scheduled()
    world.ask(Configure(settings_of(replace(world.queue, version=2))))
    check_runs(world)


def test_a_schedule_runs_on_if_a_restored_etcd_names_a_former_owner() -> None:
    world = scheduled(managers=2)
    backup = world.etcd.backup()
    world.managers["m2"].take(SHARD)
    world.run(1_000)
    world.crash("m2")
    world.etcd.restore(backup)
    check_runs(world)
