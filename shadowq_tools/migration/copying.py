"""Makes the queues of a plan at the new endpoint.

Invariant: it adds what is lacking, and overwrites nothing. So it may be interrupted, repeated, and run the other way.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from shadowq.protocol.errors import ConfigError
from shadowq_tools.bridge.sqs.endpoint import Endpoint, InvalidRequestError
from shadowq_tools.bridge.sqs.remote_queue import RemoteQueue
from shadowq_tools.migration.plan import POLICIES, SETTINGS, Move, read


def copy_queues(moves: list[Move], new: Endpoint) -> None:
    """Raises ConfigError or EndError."""
    queues = {}
    for move in moves:
        with _explained(move, "ATTRIBUTE"):
            tags = move.lacking_tags()
            if move.new is None:
                more = {"tags": tags} if tags else {}
                url = new.call("CreateQueue", QueueName=move.name, Attributes=move.wanted(SETTINGS), **more)["QueueUrl"]
                move.new = read(RemoteQueue(url, new))
            elif tags:
                move.new.queue.call("TagQueue", Tags=tags)
        queues[move.name] = move.new.queue
    for name in POLICIES:
        for move in moves:
            if policy := move.lacking_policies().get(name):
                with _explained(move, name):
                    queues[move.name].call("SetQueueAttributes", Attributes={name: move.translated(policy)})


@contextmanager
def _explained(move: Move, attribute: str) -> Iterator[None]:
    try:
        yield
    except InvalidRequestError as error:
        advice = f"set it by hand, or add --without {attribute}, and rerun the command"
        raise ConfigError(f"cannot copy {move.name}: {error}: {advice}") from error
