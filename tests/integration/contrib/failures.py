"""The same failures under Celery and under Django."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

from shadowq_tools.local_cluster.cluster import LocalCluster
from tests.integration.contrib.conftest import WAIT_S, Workers, is_empty, queues_at, url_of
from tests.waiting import wait_for

TASKS_PER_FAILURE = 100


def fail_managers_and_a_worker(
    cluster: LocalCluster, workers: Workers, queue: str, send_note: Callable[[int], object]
) -> None:
    """Two workers run, and one gets the task "long". No send may fail. Only a killed worker's tasks repeat."""
    (holder,) = workers.wait_for_runs("long")
    first, second, _ = (f"manager-{region}" for region in cluster.endpoints)  # clients move on in this order
    sent: list[int] = []

    def under_load(failure: Callable[[], object]) -> None:
        numbers = range(len(sent), len(sent) + TASKS_PER_FAILURE)
        sent.extend(numbers)
        with ThreadPoolExecutor(1) as sender:
            sends = [sender.submit(send_note, number) for number in numbers]
            sends[TASKS_PER_FAILURE // 4].result()
            failure()
        for send, number in zip(sends, numbers, strict=True):
            send.result()
            workers.wait_for_runs(number)

    under_load(lambda: cluster.kill(first, first.replace("manager", "node")))
    under_load(lambda: cluster.freeze(second))
    cluster.resume(second)
    assert len(workers.journal()) == len(sent) + 1, "a task ran twice, though no worker has died"
    under_load(lambda: workers.kill(holder))
    workers.wait_for_runs("long", 2)
    workers.release("long")
    queues = queues_at(url_of(cluster))
    wait_for(lambda: is_empty(queues, queue), WAIT_S, "all tasks are acknowledged")
    for text in ("long", *sent):
        assert workers.who_ran(text)[:-1] in ([], [holder])
