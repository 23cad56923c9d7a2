"""The numbers of receives, from the manager that gives them to the one that recalls them."""

from __future__ import annotations

import random
from collections import deque

import pytest

from distribution_manager.frontends.grpc.flow_control import Demand, Receive, Source
from distribution_manager.frontends.grpc.stream_recovery import searches
from shadowq.v1 import tasks_pb2 as pb
from shadowq.worker.stream_recovery import Seen


@pytest.mark.parametrize("seed", range(40))
def test_a_search_reaches_each_receive_that_the_worker_has_not_seen(seed: int) -> None:
    chance = random.Random(seed)
    slots, queues = chance.choice([1, 3, 50, 400]), chance.choice(["a", "abc"])
    demand, seen = Demand([Source(name, 1, chance.choice([1, 10])) for name in queues]), Seen("s", queues)
    under_way: list[Receive] = []
    on_the_wire: deque[pb.Task] = deque()
    for _ in range(300):
        demand.wanted += max(0, slots - demand.wanted - len(on_the_wire))
        seen.note_asked(slots)
        under_way.extend(demand.receives())
        if under_way:
            receive = under_way.pop(chance.randrange(len(under_way)))
            demand.ended(receive, tasks := chance.choice([0, 1, *[receive.tasks] * 6]))
            for left in reversed(range(tasks)):
                on_the_wire.append(pb.Task(queue=receive.source.queue, receive=receive.number, partial=left > 0))
        while on_the_wire and chance.random() < 0.4:
            seen.note_task(on_the_wire.popleft())
        with_tasks, reached = {(task.queue, task.receive) for task in on_the_wire}, set()
        for search in searches([seen.recall]):
            while numbers := {(search.queue, number) for number in search.numbers}:
                reached |= numbers
                search.advance(len(numbers & with_tasks))
        assert reached >= with_tasks | {(one.source.queue, one.number) for one in under_way}
