"""Makes batches of a client's single sends, and of its single deletes, as the client itself could have done.

Model: calls that come in one turn (driver.py), from one address and key, for one shard, are a *bundle*. At the end of
the turn it becomes one operation. No call waits for that. A busy manager has long turns, and saves the most.
Invariants: a bundle is no larger than a batch of SQS. None of its calls was answered before another began, so any order
among them is right. The operation log knows the request of each call.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Generic, TypeVar

from msgspec.structs import replace

from distribution_manager.access.principals import Principal
from distribution_manager.core.cluster.manager_messages import Origin
from distribution_manager.core.cluster.queue_attributes import MESSAGE_BYTES_MAX
from distribution_manager.core.cluster.records import QueueMetadata
from distribution_manager.driver import ORIGIN, ManagerDriver
from distribution_manager.later import Later
from shadowq.protocol.commands import ShardKey
from shadowq.protocol.limits import BATCH_MESSAGES_MAX

BUNDLED_BYTES_MAX = MESSAGE_BYTES_MAX // BATCH_MESSAGES_MAX
"""A larger message goes alone."""

Item = TypeVar("Item")
Outcome = TypeVar("Outcome")


class Bundles(Generic[Item, Outcome]):
    """``carry_out`` makes the operation of a bundle. It has one outcome for each item, or one error for all."""

    def __init__(
        self,
        driver: ManagerDriver,
        carry_out: Callable[[QueueMetadata, ShardKey, list[Item], Principal], Later[list[Outcome]]],
    ) -> None:
        self._driver = driver
        self._carry_out = carry_out
        self._open: dict[
            tuple[ShardKey, Principal, str, str, str],
            tuple[QueueMetadata, Origin, list[tuple[Item, int, Later[Outcome]]]],
        ] = {}
        """With the origin of the first call; and the item, the request's number and the outcome of each."""

    def add(self, queue: QueueMetadata, shard: ShardKey, item: Item, principal: Principal) -> Later[Outcome]:
        later: Later[Outcome] = Later()
        self._driver.calls += 1
        origin = ORIGIN.get()
        name = shard, principal, origin.client, origin.prefix, origin.trace
        if name in self._open:
            self._open[name][2].append((item, origin.number, later))
        else:
            if not self._open:
                self._driver.at_end_of_turn(self._close)
            self._open[name] = queue, origin, [(item, origin.number, later)]
        return later

    def _close(self) -> None:
        bundles, self._open = self._open, {}
        for (shard, principal, *_), (queue, origin, calls) in bundles.items():
            for start in range(0, len(calls), BATCH_MESSAGES_MAX):
                items, numbers, laters = zip(*calls[start : start + BATCH_MESSAGES_MAX], strict=True)
                before = ORIGIN.set(replace(origin, number=numbers[0], bundled=numbers[1:]))
                try:
                    self._carry_out(queue, shard, list(items), principal).always(partial(_hand_out, laters))
                except Exception as error:
                    _hand_out(laters, error)
                finally:
                    ORIGIN.reset(before)


def _hand_out(laters: tuple[Later[Outcome], ...], outcomes: list[Outcome] | BaseException) -> None:
    if isinstance(outcomes, BaseException):
        for later in laters:
            later.settle(outcomes)
    else:
        for later, outcome in zip(laters, outcomes, strict=True):
            later.settle(outcome)
