"""What a recovery or a restore of etcd must not forget."""

from __future__ import annotations

import pytest

from distribution_manager.core.etcd.records import OperatorRecord, encode_record
from distribution_manager.core.metadata.revocations import revoke
from distribution_manager.core.recovery.recovery_isolation import LEFT_OUT_MAX
from distribution_manager.core.recovery.unlisted_queues import UnlistedQueues
from shadowq.protocol.versions import NEWEST
from tests.simulation.cluster.virtual_cluster import World


@pytest.mark.parametrize("is_empty", [False, True])
def test_a_running_manager_repeats_revocations_in_a_restored_etcd(is_empty: bool) -> None:
    world = World(version=NEWEST)
    backup = world.etcd.backup()
    for name in "ann", "bob":
        world.write_key(f"operators/{name}", encode_record(OperatorRecord("look", name)))
    world.run(100)
    backup, directory = backup if is_empty else world.etcd.backup(), world.managers["m1"].directory
    world.etcd.transact(revoke(directory, "operators/ann"))
    world.run(100)
    world.etcd.restore(backup)
    world.managers["m1"].core.recoveries.before_snapshot(world.etcd.list_prefix(""))
    world.run(5_000)
    assert (list(directory.operators), len(directory.revoked)) == ([] if is_empty else ["bob"], 1)


def test_copies_wait_for_more_missing_queues_than_a_recovery_can_list() -> None:
    world = World(version=NEWEST)
    world.run(100)
    core, names = world.managers["m1"].core, [f"q{number:05}" for number in range(LEFT_OUT_MAX + 1)]
    for left_out in names, []:
        world.etcd.transact(core.recoveries.begin(None, [], left_out))
        world.run(1_000)
        assert len(core.recoveries.recorded.left_out) == LEFT_OUT_MAX
        assert UnlistedQueues(core.env).is_left_out(names[-1])
