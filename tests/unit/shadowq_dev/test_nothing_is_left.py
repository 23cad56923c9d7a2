"""Queues are made, used and deleted. After the named times, no object of the manager or the node knows of them."""

from __future__ import annotations

import asyncio
import gc
import json
import logging
from collections import deque
from types import FunctionType, ModuleType
from typing import Any

import pytest

from distribution_manager.core.limits import SOURCES_CHECK_MS, TOMBSTONE_KEPT_MS
from shadowq_dev.testing import ShadowQ
from shadowq_tools.drills.workload import make_client
from tests.simulation.cluster.faulty_etcd import FaultyCoordination, FaultyEtcd
from tests.waiting import wait_for

ARN = "arn:aws:sqs:us-east-1:000000000000:"
NOT_FOLLOWED = (type, ModuleType, asyncio.AbstractEventLoop, logging.Logger)


def mentions(root: object, words: set[str]) -> set[str]:
    """The ways from ``root`` to texts that have one of the words."""
    found, seen, waiting = set(), set(), deque([(root, "")])
    while waiting:
        item, way = waiting.popleft()
        if isinstance(item, str):
            found |= {f"{way}: {item}" for word in words if word in item}
        elif id(item) not in seen and not isinstance(item, NOT_FOLLOWED):
            seen.add(id(item))
            parts = (item.__closure__ or ()) if isinstance(item, FunctionType) else gc.get_referents(item)
            keys = item if isinstance(item, dict) else ()
            fields = [getattr(item, name) for name in getattr(type(item), "__struct_fields__", ())]
            waiting += [(part, f"{way}/{type(item).__name__}") for part in (*parts, *keys, *fields)]
    return found


def policy(target: str) -> dict[str, str]:
    return {"RedrivePolicy": json.dumps({"deadLetterTargetArn": ARN + target, "maxReceiveCount": 1})}


def use_queues(sqs: Any) -> list[str]:
    """Copies, dead letters and a redrive reach the queue "stays"."""
    kinds = {
        "brief-dead": {},
        "brief-failing": policy("brief-dead"),
        "brief-sharded": policy("stays") | {"Shards": "2", "Acknowledge": "first"},
        "brief-copied": {"CopyTo": "stays", "StatusRetentionSeconds": "60"},
    }
    urls = [sqs.create_queue(QueueName=name, Attributes=attributes)["QueueUrl"] for name, attributes in kinds.items()]
    for url in urls:
        sqs.send_message(QueueUrl=url, MessageBody="x")
        for _ in range(2):
            sqs.receive_message(QueueUrl=url, VisibilityTimeout=0)
    sqs.start_message_move_task(SourceArn=ARN + "brief-dead", DestinationArn=ARN + "stays")
    return urls


def test_deleted_queues_leave_nothing_behind(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("shadowq_dev.cluster.MemoryCoordination", FaultyCoordination)
    monkeypatch.setattr("shadowq_dev.storage.MemoryCluster", FaultyEtcd)  # it can compact its history
    with ShadowQ() as shadowq:
        sqs = make_client(shadowq.url)
        kept = sqs.create_queue(QueueName="stays")["QueueUrl"]
        sqs.send_message(QueueUrl=kept, MessageBody="x")
        (cluster,) = shadowq._server.clusters._clusters.values()
        etcd, node, directory = cluster._storage.records, cluster.node.core, cluster.manager.core.directory
        (stays,) = node.replicas.values()

        async def sizes() -> tuple[object, ...]:
            bounded = ("ages/", "calls/", "deletions/", "fences/", "latency/")
            keys = sorted(key for key in etcd._items if not key.startswith(bounded))
            return keys, len(node.replicas), len(node.store.read_records()), len(stays.machine.sources)

        async def traces() -> set[str]:
            etcd.compact()
            directory.done_calls.clear()  # of a fixed size; it has to outlive a queue, to stop late attempts
            return mentions((cluster.manager.core, cluster.queues, cluster.sqs, node), words)

        before, urls = shadowq._run(sizes()), use_queues(sqs)
        wait_for(lambda: len(stays.machine.sources) == 3, 60, "all three sources have sent")
        for message in sqs.receive_message(QueueUrl=kept, MaxNumberOfMessages=10)["Messages"]:
            sqs.delete_message(QueueUrl=kept, ReceiptHandle=message["ReceiptHandle"])
        words = {"brief-", *directory.queues} - {directory.queue_ids["stays"]}
        for url in urls:
            sqs.delete_queue(QueueUrl=url)
        wait_for(lambda: not directory.redrives, 60, "the redrive is forgotten")
        assert shadowq._run(traces())
        shadowq.advance(TOMBSTONE_KEPT_MS / 1000)

        def is_clean() -> bool:
            shadowq.advance(SOURCES_CHECK_MS / 1000)
            sqs.receive_message(QueueUrl=kept)  # the last round of the read index goes when the next begins
            left = shadowq._run(sizes()) != before or shadowq._run(traces())
            print(left)
            return not left

        wait_for(is_clean, 30, "nothing is left")
