"""Tells a relay whether a queue has had rows before. They may have come back with a restore or a copy of a database.

Invariant: a row is called absent only if its shard's history is complete since before the row's insert, or if no queue
could have taken it.
"""

from distribution_manager.access.principals import Principal
from distribution_manager.core.etcd.records import QueueMetadata, deletion_key
from distribution_manager.core.queue_config.shard_layout import fixed_shards, shard_of_group
from distribution_manager.service.message_validation import check_references
from distribution_manager.service.queue_service import QueueService
from distribution_manager.service.shard_calls import together
from shadowq.protocol.browsing import Filter
from shadowq.protocol.commands import NEWEST_ROW, Accept, Reached
from shadowq.protocol.errors import InvalidMessageError
from shadowq.protocol.history import Search
from shadowq.protocol.ids import parts_of_id
from shadowq.protocol.relaying import Inquiry, Outcome, is_row_id
from shadowq.protocol.topics import is_topic

CLOCK_STEP_MS_MAX = 60_000
"""The search begins this much before a row's insert."""


async def newest_row_ms(queues: QueueService, queue: QueueMetadata, principal: Principal) -> int:
    """Return the latest time of an insert among the rows that the queue has taken, or 0."""
    question = Accept(NEWEST_ROW, [], after=0)
    answers = await together(queues.execute(queue, shard, question, principal) for shard in fixed_shards(queue))
    return max(result.position for _, _, result in answers if isinstance(result, Reached))


def forgotten_ms(queues: QueueService, queue: QueueMetadata, database_ms: int) -> int:
    """Return the time before which a row may have gone to a former queue of this name, or 0.

    The database's clock shows ``database_ms`` now. Whichever clock is ahead decides.
    """
    if (last := queues.driver.directory.deletions.get(deletion_key(queue.name))) is None:
        return 0
    deleted_ms = last.deleted_ms if queue.restored_from else min(last.deleted_ms, queue.created_ms)
    return deleted_ms + max(database_ms - queues.unix_ms, 0)


async def answer_inquiry(
    queues: QueueService, queue: QueueMetadata, inquiry: Inquiry, principal: Principal, outcome: Outcome
) -> Outcome:
    """Take one step of the search, for the rows of one shard. A task's status can stand in for the history."""
    if not outcome.cluster:
        raise InvalidMessageError("An inquiry needs a cluster at version 7.")
    outcome.absent = [row_id for row_id, group, _ in inquiry.rows if not _is_valid(row_id, group)]
    if outcome.absent:
        return outcome
    shards = [shard_of_group(queue, group) for _, group, _ in inquiry.rows]
    shard, up_to_seq = inquiry.resume if inquiry.resume[0] in shards else (shards[0], 0)
    rows = [row for row, its in zip(inquiry.rows, shards, strict=True) if its == shard]
    # Whichever clock is behind decides, since either may have been set.
    margin_ms = CLOCK_STEP_MS_MAX + max(inquiry.now_ms - queues.unix_ms, 0)
    since_ms = max(min(inserted_ms for _, _, inserted_ms in rows) - margin_ms, 0)
    up_to_seq = up_to_seq or (await queues.summarize(queue, shard)).seq
    asked = Search([], Filter(), up_to_seq, since_ms, messages=[parts_of_id(row_id) for row_id, _, _ in rows])
    found = await queues.search_history(shard, asked)
    outcome.stored, places = [rows[place][0] for place in found.seqs], set(found.seqs)
    if found.up_to_seq:
        outcome.resume = shard, found.up_to_seq
        return outcome
    rows = [row for place, row in enumerate(rows) if place not in places]
    outcome.absent += [row_id for row_id, _, inserted_ms in rows if inserted_ms - margin_ms >= found.horizon_ms]
    unproven = [(row_id, group) for row_id, group, inserted_ms in rows if inserted_ms - margin_ms < found.horizon_ms]
    statuses = await queues.describe_many(queue, [] if is_topic(queue.name) else unproven, principal, brief=True)
    known = {row_id for (row_id, _), status in zip(unproven, statuses, strict=False) if status}
    outcome.stored += known
    outcome.unknown = [row_id for row_id, _ in unproven if row_id not in known]
    return outcome


def _is_valid(row_id: str, group: str) -> bool:
    try:
        check_references([(row_id, group)])
    except InvalidMessageError:
        return False
    return bool(is_row_id(row_id))
