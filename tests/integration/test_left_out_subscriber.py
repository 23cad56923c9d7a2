"""A topic keeps the copies for a queue that a recovery leaves out, with real processes."""

from __future__ import annotations

import shutil
from functools import partial
from pathlib import Path

import pytest

from shadowq.admin import routes
from shadowq.client.admin import ClusterError
from shadowq_tools.local_cluster.cluster import LocalCluster
from tests.backups import shadowq
from tests.topic_clients import QUEUE_ARN, TOPIC_ARN, Clients
from tests.waiting import wait_for

until = partial(wait_for, within_s=60)


def is_planned(cluster: LocalCluster, queues: int) -> bool:
    """Whether a manager has found etcd empty, and both nodes that run have answered it."""
    try:
        plan = cluster.admin.call(routes.RECOVERY_PLAN())
    except ClusterError:  # The managers are starting.
        return False
    return plan.etcd_serves and len(plan.survivors) == 2 and len(plan.queues) == queues


@pytest.mark.slow
@pytest.mark.parametrize("restarted", [[], ["manager-near", "manager-far", "manager-lonely"]], ids=["known", "unknown"])
def test_copies_wait_for_a_queue_that_a_recovery_leaves_out(tmp_path: Path, restarted: list[str]) -> None:
    with LocalCluster(tmp_path / "data", regions=["near", "far", "lonely"], port=0) as cluster:
        clients, data = Clients(cluster, "near"), ("--data", cluster.data_dir)
        clients.subscribe("news", "quick")
        clients.subscribe("news", "away", only_in="lonely")
        clients.publish("news", "a")
        until(lambda: not clients.waiting("news"))
        cluster.kill("node-lonely")
        clients.publish("news", "b", "c")
        until(lambda: clients.waiting("news") == {"away": 2})

        cluster.kill("etcd", *restarted)
        shutil.rmtree(cluster.data_dir / "etcd")
        for name in "etcd", *restarted:
            cluster.launch(name)
        until(lambda: is_planned(cluster, 2 if restarted else 3))
        shadowq("recover", "--yes", *data)

        # Once the copy for a queue that never existed is a dead letter, the manager has judged what is missing.
        clients.sns.subscribe(TopicArn=f"{TOPIC_ARN}news", Protocol="sqs", Endpoint=f"{QUEUE_ARN}never")
        clients.publish("news", "d")
        until(lambda: clients.waiting("news").keys() <= {"away"})
        assert clients.waiting("news") == {"away": 3}

        cluster.restart("node-lonely")
        until(cluster.admin.unlisted)
        assert shadowq("restored", "--put-back", "away", *data) == {"put_back": ["away"]}
        until(lambda: not clients.waiting("news"))
        assert [clients.bodies("quick"), clients.bodies("away")] == [[*"abcd"]] * 2
