"""Whether a queue or topic may pass its messages to another queue, by the regions of both.

Invariant: every move and every setting asks these functions. An operator's command may have a consent of its own.
"""

from distribution_manager.core.etcd.records import QueueMetadata
from distribution_manager.core.queue_config.queue_attributes import (
    ALLOWED_EXPORTS,
    ALLOWED_EXPORTS_TAG,
    ALLOWED_REGIONS,
    region_names,
)
from shadowq.protocol.dead_letter_queues import regions_beyond


def exports_to(source: QueueMetadata, target: str) -> bool:
    names = region_names(source.attributes.get(ALLOWED_EXPORTS, ""))
    return any(target.startswith(one[:-1]) if one.endswith("*") else target == one for one in names)


def forbidden_regions(source: QueueMetadata, target: QueueMetadata) -> set[str]:
    """Return where the target may store messages, although the source allows that neither there nor to this target."""
    allowed = source.attributes.get(ALLOWED_REGIONS, "")
    if not allowed or exports_to(source, target.name):
        return set()
    return regions_beyond(allowed, target.attributes.get(ALLOWED_REGIONS, ""))


def leaves_regions(source: QueueMetadata, target: QueueMetadata) -> bool:
    return bool(forbidden_regions(source, target))


def why_leaves_regions(source: QueueMetadata, target: QueueMetadata) -> str:
    """Return the problem, its remedy and the way to consent, or "" if the target may have the source's messages."""
    if not (regions := forbidden_regions(source, target)):
        return ""
    return (
        f"Queue {target.name} could store messages of {source.name} in {', '.join(sorted(regions))}, outside its "
        f"{ALLOWED_REGIONS}. Keep the {ALLOWED_REGIONS} of {target.name} within {source.attributes[ALLOWED_REGIONS]}, "
        f"or consent: add {target.name} to the {ALLOWED_EXPORTS} of {source.name} (the tag {ALLOWED_EXPORTS_TAG})."
    )
