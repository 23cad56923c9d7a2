"""The workers of the benchmarks: ``python -m benchmarks.harness.worker_programs KIND ADDRESS PORT``.

Each is one process that holds up to HELD tasks, and confirms a task after its work.
The work is to write a byte to PORT. For Django, ADDRESS is a backend of django_app.py.
"""

from __future__ import annotations

import asyncio
import socket
import sys
from collections.abc import Callable
from typing import Any

import uvloop

import shadowq
from benchmarks.harness.client import SqsClient

QUEUE = "work"
CELERY_QUEUE = "celery-work"
DJANGO_QUEUE = "django-work"
HELD = 60
CELERY_SETTINGS = {
    "celery": {},
    "celery-events": {"worker_send_task_events": True},
    "celery-double": {"worker_prefetch_multiplier": 2 * HELD},
}
WAKE_S = 0.05
"""With RabbitMQ, kombu's event loop can go to sleep with acknowledgements unsent, until the next message or timer.
A worker without heartbeats would stall for up to 10 s, and take as long to stop."""

Work = Callable[[], object]


def celery_app(broker: str) -> Any:
    from celery import Celery  # noqa: PLC0415 - a bench-only dependency

    app = Celery(broker=broker)
    app.conf.update(task_default_queue=CELERY_QUEUE, task_acks_late=True, worker_prefetch_multiplier=HELD)
    if broker.startswith("amqp"):
        app.conf.update(task_default_queue_type="quorum", broker_transport_options={"confirm_publish": True})
        arguments = {"x-queue-type": "quorum", "x-quorum-initial-group-size": 3}
        app.conf.task_queues = {CELERY_QUEUE: {"queue_arguments": arguments}}
    return app


def run_celery(broker: str, work: Work, kind: str) -> None:
    from celery.signals import worker_ready  # noqa: PLC0415 - a bench-only dependency
    from celery.worker.consumer.delayed_delivery import DelayedDelivery  # noqa: PLC0415 - a bench-only dependency

    # No task is delayed here, and RabbitMQ is slow to declare the 28 queues for that between distant regions.
    DelayedDelivery.include_if = lambda *_: False
    app = celery_app(broker)
    app.conf.update(CELERY_SETTINGS[kind])
    worker_ready.connect(lambda sender, **_: sender.timer.call_repeatedly(WAKE_S, lambda: None), weak=False)

    @app.task(name="work")  # type: ignore[untyped-decorator]
    def handle(body: str) -> None:
        work()

    app.worker_main(["worker", "--pool=solo", "-c1", "--without-gossip", "--without-mingle", "--without-heartbeat"])


async def run_stream(address: str, work: Work) -> None:
    app = shadowq.Worker(concurrency=HELD)

    @app.task(QUEUE)
    async def handle(_: shadowq.Task) -> None:
        work()

    await app.run(shadowq.Client(address))


async def run_polling(url: str, work: Work) -> None:
    async def poll() -> None:
        while True:
            if messages := await client.receive(url, 10, wait_s=20):
                for _ in messages:
                    work()
                await client.delete_batch(url, [message["ReceiptHandle"] for message in messages])

    async with SqsClient(url) as client:
        await asyncio.gather(*(poll() for _ in range(HELD // 10)))


def main(kind: str, address: str, port: str) -> None:
    told = socket.create_connection(("127.0.0.1", int(port)))
    told.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    if kind in CELERY_SETTINGS:
        run_celery(address, lambda: told.send(b"."), kind)
    elif kind == "django":
        from benchmarks.harness import django_app  # noqa: PLC0415 - optional

        django_app.run_worker(address, lambda: told.send(b"."))
    else:
        uvloop.run({"stream": run_stream, "polling": run_polling}[kind](address, lambda: told.send(b".")))


if __name__ == "__main__":
    main(*sys.argv[1:])
