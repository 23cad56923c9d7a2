"""Finds the sources and the followers of queues: see queue_config/protection.py.

Invariant: a source of a source is a source too, so no follower depends on another one's record being up to date.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import islice
from types import MappingProxyType

from msgspec.structs import replace

from distribution_manager.core.etcd.records import QueueMetadata
from distribution_manager.core.metadata.etcd_cache import Directory
from distribution_manager.core.queue_config import keeper_queues, protection
from distribution_manager.core.queue_config.keeper_queues import KEEPER_PREFIX, is_keeper, keeper_name
from distribution_manager.core.queue_config.queue_attributes import ALLOWED_EXPORTS


class Followers:
    """``planned`` has records that replace the directory's, by name. Only the first may change who follows whom."""

    def __init__(self, directory: Directory, planned: Mapping[str, QueueMetadata] = MappingProxyType({})) -> None:
        self._directory = directory
        self.planned = planned
        self._denying: dict[str, list[QueueMetadata]] = {}
        self._denying_at = 0

    def queue(self, name: str) -> QueueMetadata | None:
        """A source whose record cannot be read counts as a former one, so its copy stays in force."""
        return self.planned.get(name) or self._directory.queues.get(self._directory.queue_ids.get(name, ""))

    def denying(self, queue: QueueMetadata) -> Sequence[QueueMetadata]:
        """Return the present and former sources that have a Deny. Each call of a client asks this."""
        directory = self._directory
        queue = directory.queues.get(queue.queue_id, queue)
        if not (queue.sources or queue.name in directory.sources or queue.name.startswith(KEEPER_PREFIX)):
            return ()
        if self._denying_at != directory.queue_changes:
            self._denying_at, self._denying = directory.queue_changes, {}
        if (found := self._denying.get(queue.queue_id)) is None:
            present = self.sources(queue)
            found = self._denying[queue.queue_id] = [*filter(protection.has_deny, (*present, *_former(queue, present)))]
        return found

    def sources(self, queue: QueueMetadata) -> list[QueueMetadata]:
        """Return the present sources. The queue's record may have a newer copy of one than this manager has."""
        copies = {one.queue_id: one for one in queue.sources}
        found = _reachable(queue, self._direct_sources)
        return [max(one, copies.get(one.queue_id, one), key=lambda record: record.version) for one in found]

    def followers(self, source: QueueMetadata) -> list[QueueMetadata]:
        return _reachable(source, self._direct_followers)

    def concerned(self, before: QueueMetadata | None, after: QueueMetadata) -> list[QueueMetadata]:
        """Return the followers that this change of their source may concern."""
        return [] if before and _passed_on(before) == _passed_on(after) else self.followers(after)

    def copies(self, queue: QueueMetadata) -> tuple[list[QueueMetadata], list[QueueMetadata]]:
        """Return the copies of the present sources, and those of former ones."""
        sources = self.sources(queue)
        return [protection.copy_for(queue.name, one) for one in sources], _former(queue, sources)

    def followed(self, queue: QueueMetadata, *, keeps_copies: bool) -> QueueMetadata:
        """Return the record with all that it inherits now."""
        (present, former), copies = self.copies(queue), {one.queue_id: one for one in queue.sources}
        if (kept := keeper_queues.source_of(queue, self._directory.queues)) is not None:
            kept = self.planned.get(kept.name, kept)
            after = protection.with_attributes(queue, protection.protection_of(kept))
            after = replace(after, shadow_factor=kept.shadow_factor)
        else:
            after = protection.following(queue, present, former)
        if not keeps_copies:
            return after
        # An empty copy stays if there was one before, since its version keeps an outdated manager from going back.
        present = [_unless_same(one, copies) for one in present if one.attributes or one.queue_id in copies]
        return replace(after, sources=tuple(sorted([*present, *former], key=lambda one: one.queue_id)))

    def after(self, before: QueueMetadata | None, queue: QueueMetadata, *, keeps_copies: bool) -> Followers:
        """Return the queues as they will be once this record is written, and its followers have followed."""
        view = Followers(self._directory, planned := {queue.name: queue})
        for one in (queue, *view.concerned(before, queue)):
            planned[one.name] = view.followed(one, keeps_copies=keeps_copies)
        return view

    def _direct_sources(self, queue: QueueMetadata) -> Iterator[QueueMetadata]:
        if is_keeper(queue.name) and (source := keeper_queues.source_of(queue, self._directory.queues)):
            yield self.planned.get(source.name, source)
        own = {source for source, follower in protection.stated_pairs(queue) if follower == queue.name}
        for other in self._named({*own, *self._directory.sources.get(queue.name, ()), *islice(self.planned, 1)}):
            if other.name in own or (other.name, queue.name) in protection.stated_pairs(other):
                yield other

    def _direct_followers(self, source: QueueMetadata) -> Iterator[QueueMetadata]:
        ids = (source.queue_id, *source.former_ids)
        yield from self._named(keeper_name(replace(source, queue_id=one)) for one in ids)
        own = {follower for name, follower in protection.stated_pairs(source) if name == source.name}
        for other in self._named({*own, *self._directory.followers.get(source.name, ())}):
            if other.name in own or (source.name, other.name) in protection.stated_pairs(other):
                yield other

    def _named(self, names: Iterable[str]) -> Iterator[QueueMetadata]:
        return filter(None, map(self.queue, sorted(names)))


def _passed_on(queue: QueueMetadata) -> tuple[object, ...]:
    copy, exports = replace(protection.copy_for("", queue), version=0), queue.attributes.get(ALLOWED_EXPORTS)
    return copy, exports, queue.shadow_factor, queue.sources, set(protection.stated_pairs(queue))


def _reachable(start: QueueMetadata, step: Callable[[QueueMetadata], Iterable[QueueMetadata]]) -> list[QueueMetadata]:
    """Return the other queues to which the steps lead, the nearest first."""
    found, names = [start], {start.name}
    for queue in found:
        for other in step(queue):
            if other.name not in names:
                names.add(other.name)
                found.append(other)
    return found[1:]


def _former(queue: QueueMetadata, present: list[QueueMetadata]) -> list[QueueMetadata]:
    """Return the copies that still bind the queue, though it follows their sources no longer.

    Equal ones count once. Only a policy depends on the name, so other sources can come and go without adding copies.
    """
    ids = {queue_id for one in (queue, *present) for queue_id in (one.queue_id, *one.former_ids)}
    found: dict[object, QueueMetadata] = {}
    for copy in (*queue.sources, *(copy for one in present for copy in one.sources)):
        name = copy.name if "Policy" in copy.attributes else ""
        meaning = name, frozenset(copy.attributes.items()), frozenset(copy.tags.items()), copy.shadow_factor
        if copy.attributes and copy.queue_id not in ids and meaning not in found:
            ids.add(copy.queue_id)
            found[meaning] = copy
    return list(found.values())


def _unless_same(copy: QueueMetadata, copies: Mapping[str, QueueMetadata]) -> QueueMetadata:
    """A change of a source's other attributes must not cost a write for each follower."""
    stored = copies.get(copy.queue_id)
    return stored if stored is not None and _is_same(stored, copy) else copy


def _is_same(one: QueueMetadata, other: QueueMetadata) -> bool:
    return replace(one, queue_id=other.queue_id, version=other.version) == other
