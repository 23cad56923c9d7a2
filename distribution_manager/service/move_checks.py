"""Whether an operator's move, copy or redrive would break a promise (shadowq/protocol/moves.py).

Model: the checks scan the queue once, before the act's first step. What changes later is left to the state machine,
which passes over a message whose predecessor or dependency has stayed (machine/tasks/operator_repairs.py).
Invariant: a part of a group or workflow moves only if the scans have ended in time, or the operator has consented.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import dataclass, field

from distribution_manager.core.etcd.records import QueueMetadata
from distribution_manager.core.queue_config.regions import why_leaves_regions
from shadowq.protocol import moves, versions
from shadowq.protocol.browsing import Filter, Found
from shadowq.protocol.commands import Summary
from shadowq.protocol.ids import message_id
from shadowq.protocol.moves import Consent, ConsentError, Move, Property
from shadowq.protocol.task_options import STATUS_RETENTION
from shadowq.protocol.tasks import ANY_SHARD_KEY_PREFIX, EXCLUSIVE_KEY_PREFIX, NO_OPTIONS, Phase, Status

CHECK_SECONDS_MAX = 12.0
"""Clients wait for 20 seconds."""
_UPGRADE = "until you run shadowq upgrade --finish"
_WHOLE = "Select whole groups, with --group or --all"

Scan = Callable[[Filter | None, bool], AsyncIterator[Found]]
"""It yields the matches of a filter, or of the act for None, with their contents if the second argument is true."""
Describe = Callable[[QueueMetadata, list[tuple[str, str]]], Awaitable[list[Status | None]]]
"""It returns a queue's status of each (id or name, group)."""


def check_regions(move: Move, source: QueueMetadata, target: QueueMetadata, without: Consent) -> None:
    """Raises ConsentError."""
    moves.refuse(move, Property.REGIONS, without, why_leaves_regions(source, target))


def check_statuses(move: Move, target: QueueMetadata, without: Consent) -> None:
    """Call it for a task that has to wait for others at the target. Raises ConsentError."""
    if STATUS_RETENTION not in target.attributes:
        reason = (
            f"These tasks have dependencies, and {target.name} would forget which are done. Set its {STATUS_RETENTION}"
        )
        moves.refuse(move, Property.DEPENDENCIES, without, reason)


@dataclass
class MoveChecks:
    """``target`` is None for a redrive. ``is_partial`` means that the act's filter can split a message group."""

    move: Move
    queue: QueueMetadata
    target: QueueMetadata | None
    without: Consent
    scan: Scan
    describe: Describe
    is_partial: bool
    _chosen: set[tuple[int, int]] | None = None
    _going: set[str] = field(default_factory=set)
    _awaited: dict[tuple[str, str], str] = field(default_factory=dict)
    """By (id or name, group) of a dependency, this has a dead letter that would wait for it at the target."""

    async def run(self, summaries: list[Summary], version: int, now_unix_ms: int) -> None:
        """Raises ConsentError."""
        has_delayed = any(one.delayed for one in summaries)
        has_blocked = has_delayed and STATUS_RETENTION in self.queue.attributes
        checks_order = self.queue.fifo and self.is_partial and self._is_guarded(Property.ORDER)
        checks_links = self.target is not None and has_blocked and self._is_guarded(Property.DEPENDENCIES)
        lacks_statuses = self.target is not None and STATUS_RETENTION not in self.target.attributes
        has_dead_letters = self.target is not None and any(one.dead_letters for one in summaries)
        is_old = version < versions.WHOLE_MOVES and self.move is not Move.COPY
        try:
            async with asyncio.timeout(CHECK_SECONDS_MAX):
                if checks_order:
                    await self._check_order()
                    checks_order = False
                if checks_links:
                    await self._check_links()
                    checks_links = False
                if is_old or has_dead_letters or (lacks_statuses and has_blocked):
                    async for one in self.scan(None, True):
                        self._check_options(one, now_unix_ms, is_old=is_old)
                        self._note_workflow(one, now_unix_ms)
                    await self._check_awaited()
        except TimeoutError:
            too_long = f"Queue {self.queue.name} is too long to check in time"
            reason = f"{too_long} whether this would split a group. {_WHOLE}"
            self._refuse(Property.ORDER, reason * checks_order)
            self._refuse(Property.DEPENDENCIES, reason * ((checks_links or bool(self._awaited)) and self.is_partial))
            if self.target is not None and has_blocked:
                check_statuses(self.move, self.target, self.without)
            if is_old and has_delayed:
                raise ConsentError(f"{too_long}, and messages could lose their delay {_UPGRADE}") from None
            for promise, lost in (Property.DEADLINE, "deadline"), (Property.UNIQUE_KEY, "unique key"):
                self._refuse(promise, f"{too_long}, and tasks could lose their {lost} {_UPGRADE}" * is_old)

    def _is_guarded(self, promise: Property) -> bool:
        return promise in moves.guarded(self.move) and promise not in self.without

    def _refuse(self, promise: Property, reason: str) -> None:
        moves.refuse(self.move, promise, self.without, reason)

    async def _is_chosen(self, found: Found) -> bool:
        if self._chosen is None:
            self._chosen = {(one.shard, one.message.key) async for one in self.scan(None, False)}
        return (found.shard, found.message.key) in self._chosen

    async def _check_order(self) -> None:
        """Dead letters that stay may follow later, so a redrive can take the first ones of a group."""
        previous: dict[tuple[str, str], bool] = {}
        async for one in self.scan(Filter(), False):
            group = one.message.source if self.move is Move.REDRIVE else "", one.message.content.group_id
            is_chosen = await self._is_chosen(one)
            if previous.get(group, is_chosen) != is_chosen and (is_chosen or self.move is Move.MOVE):
                reason = f"This takes only a part of the group {group[1]!r}, whose messages could then change order"
                self._refuse(Property.ORDER, f"{reason}. {_WHOLE}")
            previous[group] = is_chosen

    async def _check_links(self) -> None:
        """A node of release 0.6 does not tell what a task waits for."""
        dependents: dict[tuple[str, bool], str] = {}
        async for one in self.scan(Filter(phases=(Phase.BLOCKED,)), False):
            is_taken = await self._is_chosen(one)
            dependents |= {(parent, is_taken): message_id(*one.message.message_id) for parent in one.waits_for}
        if not dependents:
            return
        async for one in self.scan(Filter(), False):
            parent, runs = message_id(*one.message.message_id), one.phase is Phase.IN_FLIGHT
            is_copy = self.move is Move.COPY  # It takes tasks in flight too, and nothing from those that stay.
            runs, stays = runs and not is_copy, not await self._is_chosen(one)
            if (stays or not is_copy) and (child := dependents.get((parent, runs or stays))):
                remedy = f"That dependency is in flight: pause {self.queue.name}, and let it end" if runs else _WHOLE
                reason = f"This would separate the task {child} from {parent}, which it waits for. {remedy}"
                self._refuse(Property.DEPENDENCIES, reason)

    def _note_workflow(self, found: Found, now_unix_ms: int) -> None:
        message, options = found.message, found.message.content.task or NO_OPTIONS
        if self.target is None or moves.is_too_late(self.move, message.content, now_unix_ms, self.without):
            return
        self._going.update((task_id := message_id(*message.message_id), options.name))
        if options.unmet_unix_ms and message.source not in ("", self.target.name):
            self._awaited |= {(parent, message.content.group_id): task_id for parent in options.after}

    async def _check_awaited(self) -> None:
        """A dead letter would fail at the target, or wait in vain, unless its dependency goes along or is there."""
        absent = [one for one in self._awaited if one[0] not in self._going]
        if self.target is None or not absent or not self._is_guarded(Property.DEPENDENCIES):
            return
        for reference, status in zip(absent, await self.describe(self.target, absent), strict=True):
            if status is None or status.phase > Phase.DONE:
                reason = f"The task {self._awaited[reference]} waits for {reference[0]}, which would not go along"
                self._refuse(Property.DEPENDENCIES, f"{reason}, and is not in {self.target.name}")

    def _check_options(self, found: Found, now_unix_ms: int, *, is_old: bool) -> None:
        options, is_blocked = found.message.content.task or NO_OPTIONS, found.phase is Phase.BLOCKED
        if self.target is not None and options.after and (is_blocked or options.unmet_unix_ms):
            check_statuses(self.move, self.target, self.without)
        if not is_old:
            return
        if found.phase is Phase.DELAYED:
            raise ConsentError(f"Delayed messages would lose their delay {_UPGRADE}. --state waiting skips them")
        if found.message.source and options.delay_until_unix_ms > now_unix_ms and not options.unmet_unix_ms:
            raise ConsentError(f"Dead letters that are not due yet would lose their delay {_UPGRADE}")
        self._refuse(Property.DEPENDENCIES, f"A workflow could be torn apart {_UPGRADE}" * is_blocked)
        self._refuse(Property.DEADLINE, f"Tasks would lose their deadline {_UPGRADE}" * bool(options.expires_unix_ms))
        # Version 6 keeps an exclusive key, and Celery's keys only guard the retries of their own send.
        if options.unique_key and not options.unique_key.startswith((EXCLUSIVE_KEY_PREFIX, ANY_SHARD_KEY_PREFIX)):
            self._refuse(Property.UNIQUE_KEY, f"Tasks would lose their unique key {_UPGRADE}")
