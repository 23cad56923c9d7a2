"""The part of the queue service that keeps a message's protection when settings pass the message to another queue.

Model: a *leak* is a link from a queue or topic to a queue that may store its messages outside its regions, without its
consent (core/queue_config/regions.py). Followers (core/queue_config/protection.py) are changed after their source,
and by the sweep of keepers.py if that fails.
Invariants: no change adds a leak, at either end of a link. One that an older release has accepted may stay. A follower
has its copy of a source's Deny before that source is deleted or unlinked.
"""

import logging
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress

from msgspec.structs import replace

from distribution_manager.access.access_control import AccessDeniedError
from distribution_manager.access.principals import INTERNAL, Principal
from distribution_manager.core.etcd.records import QueueMetadata
from distribution_manager.core.metadata import queue_transactions
from distribution_manager.core.metadata.followers import Followers
from distribution_manager.core.queue_config import keeper_queues, protection
from distribution_manager.core.queue_config.history_attributes import HISTORY
from distribution_manager.core.queue_config.queue_attributes import (
    ALLOWED_REGIONS,
    SHADOW_FACTOR,
    configure_commands,
)
from distribution_manager.core.queue_config.regions import forbidden_regions, why_leaves_regions
from distribution_manager.service.attribute_validation import check_attributes
from distribution_manager.service.consent import sources_of, targets_in
from distribution_manager.service.errors import InvalidAttributeError, NoSuchQueueError
from distribution_manager.service.honoured_settings import HonouredSettings
from distribution_manager.service.shard_calls import together
from distribution_manager.service.task_checks import Asker
from shadowq.protocol.dead_letter_queues import ANY_REGION, PROTECT_LIKE, dead_letter_queue_name
from shadowq.protocol.errors import RejectedError
from shadowq.protocol.limits import HISTORY_SECONDS_DEFAULT

LEAKS_READ_MAX = 20
"""Before a change is refused, the ends of so many leaks are read from etcd: another manager may have changed them."""
FOLLOWERS_AT_ONCE_MAX = 20
"""A change waits for so many followers. The sweep changes the others."""
NEW_QUEUE_MS = 60_000
"""A dead-letter queue is made before its source links it. So a link may freely shorten the history of one this new."""

Link = tuple[QueueMetadata, QueueMetadata]
"""(source, target)"""

log = logging.getLogger(__name__)


class ProtectedQueues(HonouredSettings):
    # --- checks ----------------------------------------------------------------------------------------------------

    def protected(self, before: QueueMetadata | None, after: QueueMetadata, asker: Asker | None) -> QueueMetadata:
        """Return the record that is to be written, with all that it inherits. ``before`` is None for a new queue.

        Raises InvalidAttributeError, AccessDeniedError.
        """
        self._check_not_inherited(before, after)
        planned = self.followers.after(before, after, keeps_copies=self.keeps_copies)
        for source, target in self._new_leaks(before, planned):
            raise InvalidAttributeError(ALLOWED_REGIONS, why_leaves_regions(source, target))
        for name, record in planned.planned.items():
            self.check_schedules_stay(before if name == after.name else self.followers.queue(name), record)
        if asker is not None:
            self._check_new_pairs(before, after, planned, asker)
        record = planned.planned[after.name]  # A keeper may not fit its source's shadows yet, so the sweep adds them.
        return replace(record, shadow_factor=min(record.shadow_factor, after.shadow_factor))

    async def protected_new(self, wanted: QueueMetadata, asker: Asker | None) -> QueueMetadata:
        """Run ``protected`` for a new queue. If the queue exists, the call changes nothing, and is not refused."""
        with suppress(RejectedError):
            if self.protected(None, wanted, asker) == wanted:
                return wanted
        if await self.read_queue(wanted.name) is not None:
            return wanted
        await self.read_leaks_again(None, wanted)
        return self.protected(None, wanted, asker)

    async def read_leaks_again(self, before: QueueMetadata | None, after: QueueMetadata) -> None:
        leaks = self._new_leaks(before, self.followers.after(before, after, keeps_copies=self.keeps_copies))
        for name in sorted({one.name for leak in leaks for one in leak} - {after.name})[:LEAKS_READ_MAX]:
            await self.read_queue(name)

    def leaks_of(self, queue: QueueMetadata) -> list[Link]:
        """Return the leaks of the queue's own settings, and those into it as a follower."""
        return [link for link in _links(self.followers, queue, ()) if forbidden_regions(*link)]

    async def recreated_sources(self, dead: QueueMetadata) -> list[QueueMetadata]:
        """Return the queues that have the name of a confined, deleted source. A redrive to them may leak."""
        confined = {one.name: one.queue_id for one in dead.sources if ALLOWED_REGIONS in one.attributes}
        found = [await self.find_queue(name) for name in confined]
        return [one for one in found if one is not None and one.queue_id != confined[one.name]]

    def _new_leaks(self, before: QueueMetadata | None, planned: Followers) -> Iterator[Link]:
        present = Followers(self._directory, {before.name: before} if before else {})
        for name, after in planned.planned.items():
            stored = present.queue(name)
            confined: list[QueueMetadata] = []
            if stored is None or stored.attributes.get(ALLOWED_REGIONS) != after.attributes.get(ALLOWED_REGIONS):
                confined = [one for one in self._directory.queues.values() if ALLOWED_REGIONS in one.attributes]
            links = _links(present, stored, confined) if stored else ()
            known = {(source.name, target.name): forbidden_regions(source, target) for source, target in links}
            for source, target in _links(planned, after, confined):
                leaked = known.get((source.name, target.name), set())
                if ANY_REGION not in leaked and forbidden_regions(source, target) - leaked:
                    yield source, target

    def _check_not_inherited(self, before: QueueMetadata | None, after: QueueMetadata) -> None:
        """A follower's own value may only be stricter than its sources'. A keeper has no values of its own."""
        held = dict.fromkeys(protection.FOLLOWED, "") if before is None else protection.protection_of(before)
        changes = {name: text for name, text in protection.protection_of(after).items() if text != held[name]}
        if kept := keeper_queues.source_of(after, self._directory.queues):
            if before is not None and (changes or before.shadow_factor != after.shadow_factor):
                reason = f"This queue follows its source: set it on {kept.name}."
                raise InvalidAttributeError(min(changes, default=SHADOW_FACTOR), reason)
            return
        present, former = self.followers.copies(after) if changes else ([], [])
        for source in (*present, *former):
            for name, text in changes.items():
                if protection.strictest(name, [source], text) != text:
                    remedy = f"set it on {source.name}"
                    if source in former:
                        remedy = f"first set an empty {PROTECT_LIKE}, to end what it has kept from that queue"
                    elif name == ALLOWED_REGIONS:
                        remedy += f", or consent by adding {after.name} to its AllowedExports"
                    raise InvalidAttributeError(name, f"This queue is protected like {source.name}: {remedy}.")

    def _check_new_pairs(
        self, before: QueueMetadata | None, after: QueueMetadata, planned: Followers, asker: Asker
    ) -> None:
        """A source's settings restrict its follower, and show in it. So connecting them needs rights at both ends."""
        stored, stated = set(protection.stated_pairs(before) if before else ()), set(protection.stated_pairs(after))
        for source, follower in sorted(stated ^ stored):
            if follower == after.name:
                action = "GetQueueAttributes" if (source, follower) in stated else "SetQueueAttributes"
                self._check_right(asker, action, source, instead="" if self.followers.queue(source) else "CreateQueue")
            elif (source, follower) in stated and (found := self.followers.queue(follower)):
                is_restricted = protection.has_deny(after) or planned.planned[follower].attributes != found.attributes
                if is_restricted or follower != dead_letter_queue_name(source):
                    self._check_right(asker, "SetQueueAttributes", follower, instead="CreateQueue")
        if before is None or stated - stored:
            self._check_histories(before, after, planned, asker, 0)
        elif before.attributes.get(HISTORY) != after.attributes.get(HISTORY):
            self._check_histories(before, after, planned, asker, _history_s(before))

    def _check_histories(
        self, before: QueueMetadata | None, after: QueueMetadata, planned: Followers, asker: Asker, guarded_s: int
    ) -> None:
        """Periods up to ``guarded_s`` are the source's own, and history_guard.py judges their change."""
        for name, record in planned.planned.items():
            found = (before and after) if name == after.name else self.followers.queue(name)
            is_shorter = found is not None and _history_s(found) > max(guarded_s, _history_s(record))
            if found and is_shorter and self.unix_ms > found.created_ms + NEW_QUEUE_MS:
                self._check_may_erase(asker, found, after)

    def _check_may_erase(self, asker: Asker, queue: QueueMetadata, source: QueueMetadata) -> None:
        """A worker that may delete NAME-dead may link it too, unless somebody has given it a period of its own."""
        with suppress(AccessDeniedError):
            if queue.name == dead_letter_queue_name(source.name) and HISTORY not in queue.attributes:
                return self._check_right(asker, "DeleteQueue", queue.name)
        return self.access.check_may_shorten_history(asker[0], queue, asker[1])

    def _check_right(self, asker: Asker, action: str, name: str, instead: str = "") -> None:
        queue = self.followers.queue(name)
        with suppress(AccessDeniedError):
            if instead:
                return self.access.check(asker[0], instead, name, None, asker[1])
        return self.access.check(asker[0], action, name, queue, asker[1], inherits=False)

    def check_deny_stays(self, source: QueueMetadata) -> None:
        """Call this before a source is deleted or unlinked. An older manager would drop the copy of its Deny."""
        if protection.has_deny(source) and not self.keeps_copies:
            for follower in self.followers.followers(source):
                if not keeper_queues.is_keeper(follower.name):
                    raise InvalidAttributeError(
                        "",
                        f"Queue {follower.name} would lose the Deny of {source.name}. First run shadowq upgrade "
                        f"--finish, or delete {follower.name}.",
                    )

    # --- changes ---------------------------------------------------------------------------------------------------

    async def follow(self, queue: QueueMetadata) -> None:
        """Give the queue all that it inherits now. This costs nothing if it has that."""

        def followed(record: QueueMetadata) -> QueueMetadata:
            return self.followers.followed(record, keeps_copies=self.keeps_copies)

        if followed(queue) != queue:
            with suppress(NoSuchQueueError):
                await self.edit_record(queue, followed)

    async def hand_down(self, source: QueueMetadata) -> None:
        """Bring all followers up to date, or raise. Call this before they lose the source."""
        for follower in self.followers.followers(source):
            await self.follow(follower)

    async def pass_on_change(self, before: QueueMetadata | None, source: QueueMetadata) -> None:
        """A follower without a quorum fails no change of its source, whose Deny binds it already."""
        for follower in self.followers.concerned(before, source)[:FOLLOWERS_AT_ONCE_MAX]:
            try:
                if not self.driver.is_unavailable(follower.home):
                    await self.follow(follower)
            except RejectedError as error:
                log.warning("queue %s follows %s later: %s", follower.name, source.name, error)

    async def edit_record(
        self, queue: QueueMetadata, edit: Callable[[QueueMetadata], QueueMetadata], *principals: Principal
    ) -> None:
        """Replaces the record with what ``edit`` makes of its newest version. In force when this returns.

        ``edit`` may be called several times. If it changes nothing, another call may have made the same change, which
        is not in force yet. The log names the ``principals`` as the callers.
        """
        logged, now_ms = await self._logged_version(queue), self.driver.now().clock_ms
        after = await self._etcd.run(lambda: queue_transactions.edit_queue(queue.queue_id, edit, now_ms, logged))
        if after.version > logged:
            commands = configure_commands(after)
            callers = {one.access_key_id: one for one in principals or [INTERNAL]}.values()
            await together(self.execute(after, shard, one, by) for shard, one in commands.items() for by in callers)

    async def _logged_version(self, queue: QueueMetadata) -> int:
        """The version of the queue's record that its replicas work by. etcd has an older one only after a restore.

        The question also gives the queue an owner, which then puts the newest record back.
        """
        return (await self.summarize(queue, queue.home)).settings_version


def with_protect_like(before: QueueMetadata, after: QueueMetadata, given: str | None) -> QueueMetadata:
    """Add the given names to ProtectLike, since many workers set it at once. An empty value drops former sources."""
    if not given:
        return replace(after, sources=())
    names = check_attributes({PROTECT_LIKE: f"{before.attributes.get(PROTECT_LIKE, '')},{given}"}, fifo=False)
    return replace(after, attributes=after.attributes | names)


def _history_s(queue: QueueMetadata) -> int:
    return int(queue.attributes.get(HISTORY, HISTORY_SECONDS_DEFAULT))


def _links(view: Followers, queue: QueueMetadata, others: Iterable[QueueMetadata]) -> Iterator[Link]:
    """Yield the links from the queue if it has regions, and those to it from its sources and from ``others``."""
    if ALLOWED_REGIONS in queue.attributes:
        yield from ((queue, one) for one in map(view.queue, targets_in(queue.attributes)) if one is not None)
    senders = (view.queue(one.name) or one for one in sources_of(queue.name, others))
    yield from ((one, queue) for one in senders if queue.name in targets_in(one.attributes))
    yield from ((one, queue) for one in view.sources(queue))
