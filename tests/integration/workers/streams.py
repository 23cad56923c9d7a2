"""Work streams, without the worker library."""

from __future__ import annotations

from typing import Any

from shadowq import Client
from shadowq.v1 import tasks_pb2 as pb

OK, INVALID_ARGUMENT, ABORTED = 0, 3, 10


async def exchange(client: Client, queue: str = "q", **request: Any) -> pb.WorkResponse:
    """All responses of a new stream with one request."""
    work = client.managers.choose().methods["Work"]
    stream = work([pb.WorkRequest(**{"queues": {queue: 1}, **request})], metadata=client.managers.metadata())
    whole = pb.WorkResponse()
    async for response in stream:
        whole.MergeFrom(response)
    return whole


async def take(client: Client, queue: str = "q") -> pb.Task:
    (task,) = (await exchange(client, queue, more=1)).tasks
    return task


async def report(client: Client, task: pb.Task, **outcome: Any) -> int:
    (answer,) = (await exchange(client, reports=[{"queue": task.queue, "receipt": task.receipt, **outcome}])).answers
    return answer.code
