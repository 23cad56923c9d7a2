"""Gives a task queue its dead-letter queue.

Model: a RedrivePolicy must limit the attempts, so a handler's queue gets the highest limit there is. Under that policy
the worker gives a task up earlier, once it has failed for a whole retention period or keeps crashing workers.
Invariants: a worker takes no task that its failure or expiry would drop, unless its handler asks for that. It never
replaces the RedrivePolicy of a handler's queue.
"""

import logging

from shadowq.protocol.dead_letter_queues import (
    RECEIVES_MAX,
    dead_letter_queue_attributes,
    dead_letter_queue_name,
    is_protected,
    redrive_in,
)
from shadowq.protocol.limits import RETENTION_SECONDS_DEFAULT
from shadowq.worker.channels import ClientError
from shadowq.worker.client import Client, redrive_policy

HANDLER_ATTEMPTS_MAX = RECEIVES_MAX
HANDLER_ATTEMPTS_MIN = 5
"""A task gets this many however old it is. It is given up when it has lost as many in a row to crashes."""

log = logging.getLogger("shadowq.worker")


async def create_if_missing(client: Client, queue: str, **attributes: object) -> None:
    try:
        await client.create_queue(queue, **attributes)
    except ClientError as error:
        if error.code != "ALREADY_EXISTS":
            raise


async def protect(client: Client, queue: str, present: dict[str, str]) -> int:
    """Prepares a handler's queue. Returns for how many seconds its tasks are retried, or 0 if its own policy says."""
    default = dead_letter_queue_name(queue), HANDLER_ATTEMPTS_MAX
    wanted = {"RedrivePolicy": redrive_policy(*default), "OnDeadline": "dead-letter"}
    redrive = redrive_in((wanted | present)["RedrivePolicy"])
    if missing := {name: text for name, text in wanted.items() if name not in present}:
        try:
            if "RedrivePolicy" in missing:
                await create_if_missing(client, redrive[0], **dead_letter_queue_attributes(present))
            await client.set_attributes(queue, **missing)
            log.info("queue %s now sends failed and expired tasks to %s", queue, redrive[0])
        except ClientError as error:
            if error.retry_after_s is not None:
                raise
            if not is_protected(present):
                raise unprotected(queue, error) from None
    return int(present.get("MessageRetentionPeriod", RETENTION_SECONDS_DEFAULT)) if redrive == default else 0


def unprotected(queue: str, cause: ClientError) -> ClientError:
    return ClientError(
        cause.code,
        f"Queue {queue} would drop failed or expired tasks, and this worker cannot change that. Give the queue a "
        "RedrivePolicy and OnDeadline=dead-letter, or run shadowq worker MODULE:NAME --declare with a key that has "
        f"CreateQueue and SendMessage on {dead_letter_queue_name(queue)}, and GetQueueAttributes and "
        f"SetQueueAttributes on {queue}. To drop such tasks, register the handler with dead_letters=False. "
        f"The cause: {cause.text}",
    )
