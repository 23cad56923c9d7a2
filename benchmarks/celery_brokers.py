"""Celery on ShadowQ beside Celery on RabbitMQ's quorum queues: near and distant regions, with and without events.

    python -m benchmarks.celery_brokers [--tasks 4000] [--rounds 3]

Both have three replicas. In each round a queue is filled, and a new worker of worker_programs.py empties it, in the
region of the queue's leader. With events, a monitor's queue is bound, and must have each task's last event afterwards.
Distance needs root: it is the network of network.py, seen from the region that is 40 ms from both others.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import socket
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from statistics import median
from typing import NamedTuple

from kombu import pools

from benchmarks.harness import network_peers
from benchmarks.harness.measuring import Usage, python_build, table
from benchmarks.harness.network import ADDRESS, REGIONS, Network, Processes
from benchmarks.harness.network_cluster import SQS_PORT, ShadowQ, note, wait_until
from benchmarks.harness.peers import Rabbit
from benchmarks.harness.queue_sets import BODY
from benchmarks.harness.spawning import HOST, Absent, end, spawn
from benchmarks.harness.worker_programs import CELERY_QUEUE, celery_app
from shadowq.contrib.queues import UNIQUE_S, Queues
from shadowq.contrib.sqs_client import Address, SqsClient
from shadowq_tools.local_cluster.cluster import LocalCluster

HOME = "b"
SENDERS = 48
WARM_UP_TASKS = 200
WAIT_S_MAX = 120
SETTLE_S = 0.2
"""For the last acknowledgements."""


class Result(NamedTuple):
    tasks_per_s: float
    worker_us: float


@contextlib.contextmanager
def near(folder: Path) -> Iterator[dict[str, str]]:
    with LocalCluster(folder / "shadowq", port=0) as cluster, asyncio.Runner() as runner:
        rabbit, region = Rabbit(), cluster.regions[0]
        url = cluster.endpoints[region].replace("http", "shadowq")
        Queues(SqsClient(Address.parse(url)), {"PreferredPrimaryRegion": region}).create(CELERY_QUEUE)
        try:
            runner.run(rabbit.start(folder))
            yield {"ShadowQ": url, "RabbitMQ": rabbit.url}
        finally:
            runner.run(rabbit.stop())


@contextlib.contextmanager
def distant(folder: Path) -> Iterator[dict[str, str]]:
    with Network() as network, Processes(network, folder) as processes:
        for cluster in (network_peers.Rabbit(processes), ShadowQ(processes)):
            for region in REGIONS:
                cluster.start(region)
            for step in (cluster.require_whole, partial(cluster.create, {CELERY_QUEUE: HOME}), cluster.require_leaders):
                wait_until(processes, step)
        url, as_usual = f"shadowq://{ADDRESS[HOME]}:{SQS_PORT}", {"UniqueSeconds": str(UNIQUE_S)}
        with network.at(HOME):
            SqsClient(Address.parse(url)).call("SetQueueAttributes", QueueUrl=CELERY_QUEUE, Attributes=as_usual)
            yield {"ShadowQ": url, "RabbitMQ": network_peers.amqp_url(HOME)}


@contextlib.contextmanager
def monitor(broker: str, tasks: int) -> Iterator[None]:
    """It reads only afterwards: a real monitor has cores of its own."""
    with celery_app(broker) as app, app.connection() as connection:
        succeeded: set[str] = set()
        handlers = {"task-succeeded": lambda event: succeeded.add(event["uuid"])}
        receiver = app.events.Receiver(connection, handlers, queue_ttl=600, queue_expires=600)
        (consumer,) = receiver.get_consumers(connection.Consumer, None)  # this declares its queue
        yield
        with consumer:
            while len(succeeded) < tasks:
                connection.drain_events(timeout=WAIT_S_MAX)


def fill(broker: str, tasks: int) -> None:
    """Each in its fastest way: ShadowQ from many threads, RabbitMQ from one that waits for no confirmations."""
    with celery_app(broker) as app, ThreadPoolExecutor(1 if broker.startswith("amqp") else SENDERS) as senders:
        app.conf.update(broker_pool_limit=SENDERS, broker_transport_options={})
        app.send_task("work", [BODY])  # Celery sets itself up, which is not thread-safe
        list(senders.map(lambda _: app.send_task("work", [BODY]), range(tasks - 1)))
        with app.connection() as connection:
            deadline_s = time.monotonic() + WAIT_S_MAX
            while (stored := connection.default_channel.queue_declare(CELERY_QUEUE, True).message_count) < tasks:
                if time.monotonic() > deadline_s:
                    raise RuntimeError(f"only {stored} of {tasks} tasks are in the queue")
                time.sleep(SETTLE_S)
        pools.reset()


def measure(broker: str, kind: str, tasks: int, folder: Path) -> Result:
    fill(broker, WARM_UP_TASKS + tasks)
    with contextlib.ExitStack() as stack:
        if kind == "celery-events":
            stack.enter_context(monitor(broker, WARM_UP_TASKS + tasks))
        server = stack.enter_context(socket.create_server((HOST, 0)))
        server.settimeout(WAIT_S_MAX)
        arguments = [kind, broker, str(server.getsockname()[1])]
        worker = spawn([sys.executable, "-m", "benchmarks.harness.worker_programs", *arguments], folder / "workers.log")
        stack.callback(lambda: asyncio.run(end([worker])))
        told = stack.enter_context(server.accept()[0])
        told.settimeout(WAIT_S_MAX)
        done, clocks = stack.enter_context(told.makefile("rb")), []
        for count in (WARM_UP_TASKS, tasks):
            marks = b""
            with contextlib.suppress(TimeoutError):
                marks = done.read(count)
            if len(marks) < count:
                raise RuntimeError(f"the worker has stopped: {(folder / 'workers.log').read_text()[-2000:]}")
            clocks.append((time.perf_counter(), Usage.of([worker.pid]).cpu_seconds))
        time.sleep(SETTLE_S)
    wall_s, cpu_s = (after - before for before, after in zip(*clocks, strict=True))
    return Result(tasks / wall_s, 1e6 * cpu_s / tasks)


def compare(distance_ms: int, tasks: int, rounds: int) -> None:
    results: dict[str, list[Result]] = defaultdict(list)
    brokers_in = distant if distance_ms else near
    with tempfile.TemporaryDirectory(prefix="shadowq-celery-") as folder, brokers_in(Path(folder)) as brokers:
        runs = [(system, system, "celery") for system in brokers]
        if distance_ms:  # ShadowQ's read-ahead may hold a second prefetch, so RabbitMQ gets that too
            runs.append(("RabbitMQ with twice the prefetch", "RabbitMQ", "celery-double"))
            runs += [(f"{system} with events", system, "celery-events") for system in brokers]
        for name, system, kind in runs * rounds:
            results[name].append(measure(brokers[system], kind, tasks, Path(folder)))
            note(f"{distance_ms} ms, {name}: {results[name][-1].tasks_per_s:,.0f} tasks/s")
    rows = []
    for name, found in results.items():
        beside = "RabbitMQ" if name in brokers else name.split()[0]
        ratio = median(one.tasks_per_s / other.tasks_per_s for one, other in zip(found, results[beside], strict=True))
        medians = (f"{median(column):,.0f}" for column in zip(*found, strict=True))
        rows.append([name, *medians, "" if beside == name else f"{ratio:.2f} of {beside}"])
    print(table([f"{distance_ms} ms between regions", "tasks/s", "worker, us/task", "median ratio"], rows), flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--tasks", type=int, default=4000)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--distance-ms", type=int, nargs="+", choices=[0, 40], default=[0, 40])
    options = parser.parse_args()
    print(python_build())
    try:
        for distance_ms in options.distance_ms:
            compare(distance_ms, options.tasks, options.rounds)
    except Absent as error:
        parser.exit(1, f"cannot run: {error}\n")


if __name__ == "__main__":
    main()
