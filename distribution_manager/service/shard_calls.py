"""How the queue service asks the shards of a queue: one of them, several at once, or all.

Sends to standard queues and all receives are addressed to the home shard: core/sharding/ chooses for them.
Invariant: "all" are those that the home shard's log names, even if this manager's copy of etcd lacks some.
"""

import asyncio
from collections.abc import Awaitable, Iterable, Sequence
from typing import NoReturn

from distribution_manager.access.principals import Principal
from distribution_manager.coordination.interface import Coordination
from distribution_manager.core.etcd.records import QueueMetadata, shard_record_key, shards_of
from distribution_manager.core.manager_messages import Verdict
from distribution_manager.core.metadata import queue_transactions
from distribution_manager.core.queue_config.shard_layout import (
    fixed_shards,
    further_shards,
    live_shards_with,
    shard_of_group,
)
from distribution_manager.driver import Answer, ManagerDriver
from distribution_manager.service.errors import (
    NoQuorumError,
    NoSuchQueueError,
    OverloadedError,
    ShardNotNamedError,
    refusal_error,
)
from distribution_manager.service.etcd_procedures import Procedures
from distribution_manager.service.receipt_routing import name_unknown_shard
from shadowq.protocol.commands import Command, Refused, Result, ShardKey, Summary


class ShardCalls:
    def __init__(self, driver: ManagerDriver, coordination: Coordination) -> None:
        self.driver = driver
        self._directory = driver.directory
        self._etcd = Procedures(driver, coordination)

    @property
    def unix_ms(self) -> int:
        return self.driver.now().clock_ms

    async def read_queue(self, name: str) -> QueueMetadata | None:
        """The queue as etcd has it now, not as this manager remembers it. Costs a round trip."""
        return await self._etcd.run(lambda: queue_transactions.look_up(name))

    async def read_again(self, queue: QueueMetadata) -> QueueMetadata:
        found = await self.read_queue(queue.name)
        if found is None or found.queue_id != queue.queue_id:
            raise NoSuchQueueError(queue.name)
        return found

    async def live_shards(self, queue: QueueMetadata) -> tuple[list[ShardKey], Summary]:
        """The shards that may hold acknowledged messages, and the summary of the first: the home shard."""
        home = await self.summarize(queue, queue.home)
        return live_shards_with(queue, further_shards(home)), home

    async def _shards_of_receipts(self, queue: QueueMetadata, receipts: Sequence[str]) -> list[ShardKey]:
        """Shards of the queue that its record may lack. If a receipt names yet another, the home shard is asked."""
        hinted = [queue.shard(number) for number in self._directory.hinted_shards(queue)]
        if not name_unknown_shard(queue, receipts, hinted):
            return hinted
        return shards_of(queue.queue_id, len((await self.summarize(queue, queue.home)).states))

    async def summarize_all(self, queue: QueueMetadata) -> dict[ShardKey, Summary]:
        """Return a summary of every shard that may hold messages, in the order of their numbers."""
        shards, home = await self.live_shards(queue)
        others = await together(self.summarize(queue, shard) for shard in shards[1:])
        return dict(zip(shards, [home, *others], strict=True))

    async def execute(
        self, queue: QueueMetadata, shard: ShardKey, command: Command, principal: Principal
    ) -> tuple[int, int, Result | None]:
        """(session, counter, result). The first two are the operation's id: protocol/ids.py makes message ids of it.

        Raises OperationRefusedError where the shard refuses the whole command.
        """
        answer = await self.driver.submit(shard, command, principal.access_key_id)
        return answer.session, answer.counter, self._result(answer, queue)

    def _result(self, answer: Answer, queue: QueueMetadata) -> Result | None:
        """Raises unless the operation was carried out."""
        if answer.verdict is not Verdict.DONE:
            self._raise_failure(answer.verdict, queue, answer.shard)
        if type(answer.result) is Refused:
            if answer.overload is not None:
                raise OverloadedError(answer.overload)
            raise refusal_error(answer.result.refusal, queue.name)
        return answer.result

    async def summarize(self, queue: QueueMetadata, shard: ShardKey) -> Summary:
        """What the shard holds, linearizably."""
        answer = await self.driver.submit(shard, None)
        self._result(answer, queue)
        assert answer.summary is not None
        return answer.summary

    def _raise_failure(self, verdict: Verdict, queue: QueueMetadata, shard: ShardKey) -> NoReturn:
        if verdict is Verdict.GONE:
            raise NoSuchQueueError(queue.name)
        self._directory.check(shard_record_key(shard))
        if outdated := self.driver.outdated_etcd:
            raise NoQuorumError(outdated)
        if (reach := self.driver.reach).refuses(shard):
            raise NoQuorumError(f"queue {queue.name} is unreachable; this manager is cut off: {reach.cut_off}")
        raise NoQuorumError(f"no quorum of queue {queue.name} answered in time")


async def together[T](calls: Iterable[Awaitable[T]]) -> list[T]:
    """Makes the calls at the same time. A single one needs no task."""
    begun = list(calls)
    return [await begun[0]] if len(begun) == 1 else list(await asyncio.gather(*begun))


def batched[T](items: list[T], size: int) -> list[list[T]]:
    return [items[start : start + size] for start in range(0, len(items), size)]


def references_by_shard(queue: QueueMetadata, references: list[tuple[str, str]]) -> dict[ShardKey, list[int]]:
    """The places of the (id or name, group) that each shard may know. An id without a group may be in any."""
    found: dict[ShardKey, list[int]] = {}
    for place, (_, group_id) in enumerate(references):
        for shard in [shard_of_group(queue, group_id)] if group_id else fixed_shards(queue):
            found.setdefault(shard, []).append(place)
    return found


def named_shard(queue: QueueMetadata, number: str) -> ShardKey:
    """The shard that an operator names by its number; "" will do if the queue has one. Raises ShardNotNamedError."""
    if number == "" and queue.shards == 1:
        return queue.home
    if number not in map(str, range(queue.shards)):
        raise ShardNotNamedError(f"queue {queue.name} has {queue.shards} shards: name one, from 0, with --shard")
    return queue.shard(int(number))
