"""What a queue that ShadowQ has made takes from the queues whose messages it holds, which are its *sources*.

Model: such a queue is a *follower*. It is an automatic dead-letter queue, a keeper, or a queue with ProtectLike. Its
sources' Deny is evaluated at each call (access/access_control.py). Their regions, history and encryption are copied
into its attributes, because nodes and backups read them there. Its record also has a copy of what protects each
source. That copy tells inherited values from its own, and stays in force when the source is deleted or unlinked.
Invariant: ``following`` depends only on the records, so repeating it repairs whatever a failure has left undone.
"""

from collections.abc import Iterator, Mapping, Sequence

from msgspec.structs import replace

from distribution_manager.core.etcd.records import QueueMetadata
from distribution_manager.core.queue_config.history_attributes import HISTORY
from distribution_manager.core.queue_config.queue_attributes import (
    ALLOWED_EXPORTS,
    ALLOWED_REGIONS,
    PREFERRED_PRIMARY_REGION,
    asked_encryption,
    dead_letter_queue,
    region_names,
)
from shadowq.protocol.dead_letter_queues import ENCRYPTED, PROTECT_LIKE, dead_letter_queue_name, regions_in
from shadowq.protocol.topics import is_topic
from shadowq.v1 import DECLARATIONS

FOLLOWED = (ALLOWED_REGIONS, HISTORY, ENCRYPTED)
READING = frozenset({"GetQueueAttributes", "ReceiveMessage", "SetQueueAttributes"})
"""A follower that is no dead-letter queue has other users than its source, and inherits a Deny only of these."""


def stated_pairs(queue: QueueMetadata) -> Iterator[tuple[str, str]]:
    """Yield the names of each source and follower that this record connects. A keeper's own name does that.

    A dead-letter queue is automatic if it has the name that workers give, or if a worker declares the source.
    """
    dead = dead_letter_queue(queue)
    if dead not in ("", queue.name) and (
        dead == dead_letter_queue_name(queue.name) or DECLARATIONS in queue.attributes
    ):
        yield queue.name, dead
    for source in region_names(queue.attributes.get(PROTECT_LIKE, "")):
        yield source, queue.name


def inherits_deny(follower: QueueMetadata, source: QueueMetadata, action: str) -> bool:
    is_shared = PROTECT_LIKE in follower.attributes and dead_letter_queue(source) != follower.name
    return action in READING or not is_shared


def has_deny(queue: QueueMetadata) -> bool:
    """A topic's policy has other actions than a queue's. Policies are stored without needless escapes."""
    return '"Deny"' in queue.attributes.get("Policy", "") and not is_topic(queue.name)


def protection_of(queue: QueueMetadata) -> dict[str, str]:
    """Return the FOLLOWED attributes. Those that the queue lacks are empty."""
    attributes = {name: queue.attributes.get(name, "") for name in FOLLOWED}
    return attributes | {ENCRYPTED: "true" if asked_encryption(queue.attributes) else ""}


def copy_for(follower: str, source: QueueMetadata) -> QueueMetadata:
    """Return what protects the source and binds this follower. AllowedExports frees it by name, never by prefix."""
    attributes = protection_of(source) | {"Policy": source.attributes["Policy"] if has_deny(source) else ""}
    if follower in region_names(source.attributes.get(ALLOWED_EXPORTS, "")):
        attributes[ALLOWED_REGIONS] = ""
    return QueueMetadata(
        queue_id=source.queue_id,
        name=source.name,
        attributes={name: text for name, text in attributes.items() if text},
        tags=source.tags if "aws:resourcetag/" in attributes["Policy"].lower() else {},
        version=source.version,
        shadow_factor=source.shadow_factor if attributes[ALLOWED_REGIONS] else 0,
    )


def strictest(name: str, sources: Sequence[QueueMetadata], own: str = "") -> str | None:
    """Return the attribute's value that satisfies all these copies and ``own``. None: they share no region."""
    texts = [text for text in (own, *(one.attributes.get(name) for one in sources)) if text]
    if not texts:
        return ""
    if name == ALLOWED_REGIONS:
        return ",".join(sorted(set.intersection(*map(regions_in, texts)))) or None
    return min(texts, key=int) if name == HISTORY else "true"


def following(queue: QueueMetadata, present: Sequence[QueueMetadata], former: Sequence[QueueMetadata]) -> QueueMetadata:
    """Return the follower's record, given the copies of its present and former sources.

    An inherited value changes with the sources'. A value of its own only gets stricter, and so does encryption.
    Regions stay as they are if too few would be left for the replicas.
    """
    held, changes = protection_of(queue), {}
    for name, text in held.items():
        is_inherited = name != ENCRYPTED and text == strictest(name, queue.sources)
        wanted = strictest(name, [*present, *former]) if is_inherited else strictest(name, present, text)
        if wanted is not None and wanted != text:
            changes[name] = wanted
    if regions := region_names(changes.get(ALLOWED_REGIONS, "")):
        factors = (one.shadow_factor for one in (*present, *former) if ALLOWED_REGIONS in one.attributes)
        if len(regions) <= min([queue.shadow_factor, *factors]):
            del changes[ALLOWED_REGIONS]
        elif len(regions) <= queue.shadow_factor:
            queue = replace(queue, shadow_factor=len(regions) - 1, shadow_factor_grows=True)
    return with_attributes(queue, changes)


def with_attributes(queue: QueueMetadata, changes: Mapping[str, str]) -> QueueMetadata:
    """An empty value removes an attribute. The preferred region goes if the new regions exclude it."""
    attributes = {**queue.attributes, **changes}
    regions = region_names(changes.get(ALLOWED_REGIONS, ""))
    if regions and attributes.get(PREFERRED_PRIMARY_REGION) not in regions:
        attributes[PREFERRED_PRIMARY_REGION] = ""
    return replace(queue, attributes={name: text for name, text in attributes.items() if text})
